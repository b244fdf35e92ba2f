# Refuses an Ansible that is too old for the roles. Every other playbook begins with this. It connects to no host.
---
- name: Check the control node
  # Not localhost, which --limit would leave out.
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check the version of Ansible
      ansible.builtin.assert:
        that: (ansible_version.major, ansible_version.minor) >= (2, 14)
        fail_msg: >-
          Nothing was changed, because the playbooks need ansible-core 2.14 or newer, and this is {{ ansible_version.full }}.
          Install a newer one on the control node, for example with `pip install 'ansible-core>=2.14'` under Python 3.9 or newer.
          Servers with RHEL 8 or Kylin have an old Python; for them, install 'ansible-core>=2.14,<2.17'
        quiet: true
      run_once: true
