# Replaces the master key at both sites while the cluster serves (docs/encryption.md). It restarts each controller three times.
# If a run is interrupted, run it again. The old key stays in cluster_pki_dir as retired-master-key-FINGERPRINT, for older backups.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Create the new master key
  hosts: controllers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Create it on the control node
      ansible.builtin.include_role:
        name: pki
        tasks_from: next_master_key
        apply:
          delegate_to: localhost
          run_once: true
      when: not ansible_check_mode

- name: Let controllers accept the new master key
  ansible.builtin.import_playbook: site.yml

- name: Make the new master key the current one
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Wait, and swap the files on the control node
      ansible.builtin.include_role:
        name: pki
        tasks_from: use_next_master_key
        apply:
          run_once: true
      when: not ansible_check_mode

- name: Let controllers use the new master key
  ansible.builtin.import_playbook: site.yml

- name: Retire the old master key
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Wait, and set it aside on the control node
      ansible.builtin.include_role:
        name: pki
        tasks_from: retire_master_key
        apply:
          run_once: true
      when: not ansible_check_mode

- name: Remove the old master key from the controllers
  ansible.builtin.import_playbook: site.yml
