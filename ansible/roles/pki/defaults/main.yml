# Certificates and secrets of a node.
---
# controller or agent. A host that is both runs this role twice.
pki_role: controller

# Names and addresses at which clients reach this controller's API. The first must be its own, because Prometheus and verify.yml
# use it. Shared ones follow, such as a virtual address. In the inventory, you can use other inventory variables here, such as
# ansible_host, but not the default of a role.
pki_api_hosts:
  - "{{ cluster_address }}"

# Files on the control node. Izar's CA creates them. With pki_external, your own CA does, and they must exist.
# A node's certificate contains the URI izar://<cluster>/<site>/<controller or agent>/<node>.
pki_external: false
pki_ca_file: "{{ cluster_pki_dir }}/ca.pem"
pki_node_cert_file: "{{ cluster_pki_dir }}/{{ pki_role }}/{{ cluster_node }}.pem"
pki_node_key_file: "{{ cluster_pki_dir }}/{{ pki_role }}/{{ cluster_node }}.key"
pki_api_cert_file: "{{ cluster_pki_dir }}/api/{{ cluster_node }}.pem"
pki_api_key_file: "{{ cluster_pki_dir }}/api/{{ cluster_node }}.key"

# Secrets that all controllers of all sites share: 64 hexadecimal digits each. If empty, they are created once, as `pepper` and
# `master-key` in cluster_pki_dir. To keep them in a vault, set them from it.
pki_pepper: ""
pki_master_key: ""
# Whether to replace the secrets that controllers use (-e pki_replace_secrets=true). Otherwise such a run is refused.
pki_replace_secrets: false

# Whether to issue new certificates even if there are some (rotate_certs.yml).
pki_renew: false

# How systemd-creds encrypts keys on the host. auto: with the TPM, if there is one, and the host's own key.
pki_seal_with: auto
# Whether to bind keys to the state of Secure Boot, as systemd does by default. After a change to it, the daemons cannot start.
pki_seal_to_secure_boot: false
# How daemons get their secrets. auto: the first of these that the host's systemd supports.
#   encrypted (250): systemd decrypts them.
#   loaded (247): systemd copies them from files that only root can read.
#   files: the daemon reads them from a folder that only it and root can open.
pki_credentials: auto
