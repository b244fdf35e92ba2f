# Two sites that serve as one (docs/sites.md).
# Each has its own controllers; the cluster's name, CA and secrets are shared. controller_member must be unique
# within a site. Upgrade one site after the other: --limit berlin, then --limit munich.
---
all:
  vars:
    cluster_id: example
    cluster_allowed_signers: /etc/izar-deploy/allowed_signers
    cluster_pki_dir: /etc/izar-deploy/pki
  children:
    berlin:
      vars:
        cluster_site: berlin
      hosts:
        b-c1:
          ansible_host: 192.0.2.11
          controller_member: 1
        b-c2:
          ansible_host: 192.0.2.12
          controller_member: 2
        b-c3:
          ansible_host: 192.0.2.13
          controller_member: 3
        b-a1:
          ansible_host: 192.0.2.21
          gpu_expected: 8
    munich:
      vars:
        cluster_site: munich
      hosts:
        m-c1:
          ansible_host: 198.51.100.11
          controller_member: 1
        m-a1:
          ansible_host: 198.51.100.21
          gpu_expected: 8
    controllers:
      hosts:
        b-c1:
        b-c2:
        b-c3:
        m-c1:
    agents:
      hosts:
        b-a1:
        m-a1:
