# Ends the hold of `upgrade.yml -e upgrade_hold_level=true`. The feature level then rises as soon as every node of the site has
# the new version. After that, the previous version no longer starts.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Release the feature level
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Remove the hold
      ansible.builtin.command:
        cmd: izar level release
        removes: /var/lib/izar/controller/hold-level
