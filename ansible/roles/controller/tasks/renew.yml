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
      ansible.builtin.command: izar --json drain
      register: controller_drained
      changed_when: true
      # A controller that does not answer cannot be drained, and needs the restart anyway.
      failed_when: false

    - name: Let running answers finish
      when: controller_drained.rc == 0
      block:
        - name: Wait until no request is running
          ansible.builtin.command: izar --json status
          register: controller_left
          changed_when: false
          until: controller_left.rc == 0 and (controller_left.stdout | from_json).running == 0
          retries: "{{ controller_drain_s }}"
          delay: 1
      rescue:
        - name: Report that some answers will move
          ansible.builtin.debug:
            msg: "{{ inventory_hostname }}: some answers are still running after {{ controller_drain_s }} s; they resume on other controllers"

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
