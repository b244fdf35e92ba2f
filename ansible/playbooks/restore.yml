# Restores a site from a backup: -e restore_file=FILE -e restore_confirm=yes. FILE is on the control node, or
# s3://BUCKET/PREFIX/NAME. With several sites, --limit the run to the controllers of one.
#
# All controllers are stopped, and clients get no answers until the restore is done. Everything after the backup is lost, so
# keys that were revoked since then work again (docs/backup.md). A site with a partner first fetches all of that from there
# (docs/sites.md).
#
# The restored cluster is a new life, whose number must be higher than any before. It is derived from the backup, from the
# controllers that answer, and from /var/lib/izar/life, where each restore notes it. If that is not enough, the playbook asks
# for -e restore_incarnation=N.
#
# If a run is interrupted, run the same command again.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Restore the site
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Restore the backup
      ansible.builtin.include_role:
        name: controller
        tasks_from: restore
      vars:
        controller_restore_file: "{{ restore_file | default('') }}"
        controller_restore_confirm: "{{ restore_confirm | default(false) }}"
        controller_restore_incarnation: "{{ restore_incarnation | default(0) }}"
