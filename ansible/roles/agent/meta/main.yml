# Ansible's description of this role.
---
galaxy_info:
  author: The Izar authors
  description: An Izar agent
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions:
        - bullseye
        - bookworm
dependencies:
  - role: cluster
