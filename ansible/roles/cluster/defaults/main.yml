# Variables about the cluster that all other roles use, with their defaults. This role has no tasks.
---
# The node's name in the cluster, and its address for other nodes.
cluster_node: "{{ inventory_hostname }}"
cluster_address: "{{ ansible_host | default(inventory_hostname) }}"

# The controllers' port for other nodes: UDP for QUIC, and TCP to notice at once when an agent dies.
cluster_quic_port: 7400
# The controllers' UDP port for the other site, if there is one.
cluster_partner_port: 7401
# The agents' UDP port, on which they pass model files on to each other.
cluster_spread_port: 7402

# The unpacked release on the control node, from which this playbook runs. It provides the PKI tools and unit files.
cluster_files: "{{ playbook_dir | dirname | dirname }}"
# The release's tarball. Its signature (.sig) must be in the same folder, and so must the tarball and
# signature for hosts of another architecture than the control node's.
cluster_release: "{{ cluster_files }}.tar.gz"
# The keys that the site trusts to sign releases (see release/verify). Do not take this file from the release.
cluster_allowed_signers: "{{ inventory_dir }}/allowed_signers"
# The version in the tarball's name. `verify` checks that the file was not renamed.
cluster_version: "{{ cluster_release | basename | regex_replace('^izar-(.+?)-[a-z0-9_]+-unknown-linux-.*$', '\\1') }}"
# The command that compares an unpacked release on a host with the tarball.
cluster_compare: >-
  echo '{{ cluster_sums }}  SHA256SUMS' | sha256sum --check --quiet - && sha256sum --check --quiet SHA256SUMS
# The checksum of SHA256SUMS in the tarball, computed on the control node. `pipe` strips the last newline, so it is added again.
cluster_sums: "{{ (lookup('ansible.builtin.pipe', cluster_read_sums) ~ '\n') | hash('sha256') }}"
cluster_read_sums: >-
  tar -xzOf {{ cluster_archive | quote }} --occurrence=1
  {{ (cluster_archive | basename | regex_replace('[.]tar[.]gz$', '') ~ '/SHA256SUMS') | quote }}

# The private CA, the certificates it issued, and the secrets, on the control node. Keep it off the servers, and back it up.
cluster_pki_dir: "{{ inventory_dir }}/pki"

# The peppers that controllers accept besides the current one while it is replaced: next-pepper and previous-pepper. They are files
# in cluster_pki_dir. If your pepper comes from a vault, set these two variables from it as well.
cluster_next_pepper: ""
cluster_previous_pepper: ""
cluster_peppers_beside: >-
  {{ (['next-pepper'] if cluster_next_pepper or (cluster_pki_dir ~ '/next-pepper') is exists else [])
  + (['previous-pepper'] if cluster_previous_pepper or (cluster_pki_dir ~ '/previous-pepper') is exists else []) }}
# The same for the master key.
cluster_next_master_key: ""
cluster_previous_master_key: ""
cluster_master_keys_beside: >-
  {{ (['next-master-key'] if cluster_next_master_key or (cluster_pki_dir ~ '/next-master-key') is exists else [])
  + (['previous-master-key'] if cluster_previous_master_key or (cluster_pki_dir ~ '/previous-master-key') is exists else []) }}

# The controllers of this host's site, by inventory name.
cluster_controllers: >-
  {{ groups['controllers'] | default([]) | map('extract', hostvars)
     | selectattr('cluster_site', 'defined') | selectattr('cluster_site', 'equalto', cluster_site)
     | map(attribute='inventory_hostname') | list }}

# The controllers of the other site, and its name as a list (empty with one site).
cluster_partner_controllers: "{{ groups['controllers'] | default([]) | reject('in', cluster_controllers) | list }}"
cluster_partner_sites: "{{ cluster_partner_controllers | map('extract', hostvars, 'cluster_site') | unique | list }}"
