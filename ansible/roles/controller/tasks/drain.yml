# Drains a controller, and waits for its answers: they cannot move, because their clients are connected to it. Only
# `controller_drain_s` cuts them. Requests that arrive after the first minute (`controller_drain_grace_s`) are not awaited, or
# clients that ignore /readyz would hold up the run for ever.
---
- name: Start the drain
  ansible.builtin.command: izar --json drain
  register: controller_drained
  changed_when: true
  # A site's only controller refuses. One that does not answer cannot be drained, and must stop anyway.
  failed_when: false

- name: Let running answers finish
  block:
    - name: Wait until no request is running
      ansible.builtin.command: izar --json requests list
      register: controller_left
      changed_when: false
      # ansible-core 2.14 needs the outer parentheses.
      until: ((controller_left.stdout | from_json).requests == [] if controller_left.rc == 0 else controller_drained.rc != 0)
      retries: "{{ controller_drain_grace_s | default(60) if controller_drain_s is none else controller_drain_s }}"
      delay: 1
  rescue:
    - name: Note the requests that still run
      ansible.builtin.set_fact:
        controller_running: >-
          {{ (controller_left.stdout | from_json).requests | map(attribute='turn') | list if controller_left.rc == 0 else [] }}

    - name: Report them
      ansible.builtin.debug:
        msg: >-
          {{ inventory_hostname }}:
          {% if controller_drain_s is none %}
          waiting for answers that cannot move: {{ controller_running | join(', ') }}. To cut them after a time, set controller_drain_s
          {% else %}
          these answers still run after {{ controller_drain_s }} s, and will be cut: {{ controller_running | join(', ') }}
          {% endif %}
      when: controller_running | length > 0

    # The controller ends an answer that stops advancing. Ansible needs a number of retries; these last for a day.
    - name: Wait until they have ended
      ansible.builtin.command: izar --json requests list
      register: controller_left
      changed_when: false
      failed_when: false
      until: >-
        controller_left.rc != 0
        or (controller_left.stdout | from_json).requests | selectattr('turn', 'in', controller_running) | list == []
      retries: 17280
      delay: 5
      when:
        - controller_drain_s is none
        - controller_running | length > 0
