# Restores the installed controllers of a site as restorable.yml has planned, and starts them. All go through each step together,
# because all must have stopped before the first is restored, and all must be restored before the first starts.
---
- name: Replace the data with the backup's
  ansible.builtin.include_tasks: replace_data.yml
  when: not controller_restore_resumes

# From here on, a repeated run goes on with this life. restored.yml removes the note.
- name: Note that the data is restored
  ansible.builtin.copy:
    content: "{{ controller_restore_id }}\n"
    dest: "{{ controller_state }}/controller/unfinished-restore"
    owner: izar-controller
    group: izar-controller
    mode: "0600"

# The limit of five starts in five minutes is meant for crashes, but systemd also counts planned ones.
- name: Forget earlier starts
  ansible.builtin.command: systemctl reset-failed izar-controller.service # noqa: command-instead-of-module
  changed_when: false
  # A unit that is not loaded has none.
  failed_when: false

- name: Start the controller
  ansible.builtin.include_tasks: start.yml

- name: Wait until it is ready
  ansible.builtin.include_tasks: gate.yml
