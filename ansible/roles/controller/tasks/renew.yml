# Restarts a controller whose version, configuration, unit or key has changed. It is drained first, and this waits until it has
# caught up again. Called for one host at a time.
---
- name: Compare what runs with what is installed
  ansible.builtin.include_tasks: compare.yml

- name: Report that it would be restarted
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }}: the controller would be drained and restarted"
  changed_when: true
  when:
    - ansible_check_mode
    - controller_old
    - "'none' not in controller_runs.stdout_lines"

- name: Check that the others are a majority without it
  ansible.builtin.include_tasks: majority.yml
  when:
    - not ansible_check_mode
    - controller_old

- name: Drain and restart it
  when:
    - not ansible_check_mode
    - controller_old
  block:
    - name: Drain it
      ansible.builtin.include_tasks: drain.yml

    - name: Make this version the current one
      ansible.builtin.file:
        src: "{{ cluster_version }}"
        dest: /opt/izar/current
        state: link
        force: true
        follow: false

    # The limit of five starts in five minutes is meant for crashes, but systemd also counts planned ones.
    - name: Forget earlier starts
      ansible.builtin.command: systemctl reset-failed izar-controller.service # noqa: command-instead-of-module
      changed_when: false
      # A unit that is not loaded has none.
      failed_when: false

    - name: Restart it
      ansible.builtin.systemd:
        name: izar-controller.service
        state: restarted
        daemon_reload: true

- name: Wait until it is ready
  ansible.builtin.include_tasks: gate.yml
  when: not ansible_check_mode
