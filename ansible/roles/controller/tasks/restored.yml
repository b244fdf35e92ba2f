# Ends a restore: checks the running site, cleans up, and lists what only an operator can do.
---
# Without agents or weights, a model cannot become ready, and a large one may need longer. The report names those.
- name: Wait for the models
  ansible.builtin.command: izar --json status
  register: controller_restored_status
  changed_when: false
  failed_when: false
  until: >-
    controller_restored_status.rc != 0 or not controller_expects_replicas
    or controller_restored_status.attempts | default(1) >= controller_ready_s | int
    or (controller_restored_status.stdout | from_json).deployments | selectattr('wanted') | rejectattr('ready') | list == []
  retries: "{{ controller_ready_s }}"
  delay: 1
  vars:
    controller_expects_replicas: "{{ controller_restore_has_agents and controller_backup_found.models | rejectattr('weights') | list == [] }}"

- name: Check that the controller serves the new life
  ansible.builtin.assert:
    that:
      - controller_restored_status.rc == 0
      - (controller_restored_status.stdout | from_json).leader is not none
      - (controller_restored_status.stdout | from_json).incarnation == controller_life | int
    fail_msg: >-
      {{ inventory_hostname }}: the controller should know a leader, in life {{ controller_life }}. Its status:
      {{ controller_restored_status.stdout }}{{ controller_restored_status.stderr }}.
      `{{ cluster_journal }} -u izar-controller -e` on that host says why. Fix it, then run this again
    quiet: true
  vars:
    controller_life: "{{ controller_survey.found.life if controller_restore_resumes else controller_new_life }}"

- name: Find old data
  ansible.builtin.find:
    paths: "{{ controller_state }}"
    patterns: controller.*
    file_type: directory
  register: controller_old_data

- name: Delete the copied backup, and the note that the restore is unfinished
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - "{{ controller_restore_copies }}"
    - "{{ controller_state }}/controller/unfinished-restore"

- name: Say what is left to do
  ansible.builtin.debug:
    msg: "{{ lookup('ansible.builtin.template', 'follow_ups.j2').splitlines() }}"
  run_once: true
