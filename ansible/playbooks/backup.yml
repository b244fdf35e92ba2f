# Takes a backup of each site now, while it serves. It goes to the same place as the hourly backups, or to -e backup_to=PLACE
# (a folder on the controllers, or s3://BUCKET/PREFIX). -e backup_fetch=FOLDER also copies it to the control node. Ansible
# holds the whole file in memory for this, so do not use it for backups with model weights.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Back up the cluster's state
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Take the backup
      ansible.builtin.include_role:
        name: controller
        tasks_from: backup
      vars:
        controller_backup_place: "{{ backup_to | default(controller_backup_to | default('')) }}"
        controller_backup_fetch: "{{ backup_fetch | default('') }}"
