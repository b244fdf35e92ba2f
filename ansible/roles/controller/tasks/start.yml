# Enables an installed controller and its hourly backups, and starts what does not run. Needs install.yml in the same run.
---
# After five failed starts, systemd refuses another one for five minutes, even if this run has removed the cause.
- name: Forget failed starts
  ansible.builtin.shell:
    cmd: if systemctl is-failed --quiet 'izar-controller.*'; then systemctl reset-failed 'izar-controller.*'; fi
  changed_when: false

- name: Start the admin socket and the controller
  ansible.builtin.systemd:
    name: "{{ item }}"
    state: started
    enabled: true
  loop:
    - izar-controller.socket
    - izar-controller.service
  # In check mode, a new host has no unit yet.
  when: controller_current.stat.exists or not ansible_check_mode

- name: Turn hourly backups on
  ansible.builtin.systemd:
    name: izar-backup.timer
    state: started
    enabled: true
  when:
    - controller_backup_to | length > 0
    - controller_current.stat.exists or not ansible_check_mode

- name: Turn hourly backups off
  ansible.builtin.systemd:
    name: izar-backup.timer
    state: stopped
    enabled: false
  when:
    - controller_backup_to | length == 0
    - controller_current.stat.exists or not ansible_check_mode

- name: Delete the settings for backups
  ansible.builtin.file:
    path: /etc/izar/backup.env
    state: absent
  when: controller_backup_to | length == 0
