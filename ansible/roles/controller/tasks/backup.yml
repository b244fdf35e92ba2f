# Takes a backup on the leader and stores it in `controller_backup_place`, with the same user and environment as the hourly
# backups. `controller_backup_fetch` also copies it to the control node.
---
- name: Check where the backup goes
  ansible.builtin.assert:
    that:
      - controller_backup_place | length > 0
      - controller_backup_fetch | length == 0 or not controller_backup_place.startswith('s3://')
    fail_msg: >-
      -e backup_to={{ controller_backup_place | default('PLACE', true) }}: give a folder on the controllers that izar-controller
      can write to, or s3://BUCKET/PREFIX; or set controller_backup_to in the inventory. backup_fetch works only with a folder,
      not with a bucket
    quiet: true

- name: Take the backup on the leader
  ansible.builtin.command:
    argv: "{{ controller_run + controller_run_as_daemon + ['/opt/izar/current/bin/izar', '--json', 'backup', '--if-leader', '--to', controller_backup_place] }}"
  register: controller_backup
  changed_when: not ansible_check_mode and 'kept_as' in (controller_backup.stdout | from_json)

- name: Handle the new backup
  when:
    - not ansible_check_mode
    - controller_backup is changed
  block:
    - name: Copy it to the control node
      ansible.builtin.fetch:
        src: "{{ (controller_backup.stdout | from_json)[item] }}"
        dest: "{{ controller_backup_fetch }}/"
        flat: true
      loop: [kept_as, erasures]
      when: controller_backup_fetch | length > 0

    - name: Report where it is
      ansible.builtin.debug:
        msg: "{{ (controller_backup.stdout | from_json).kept_as }} on {{ inventory_hostname }}"
