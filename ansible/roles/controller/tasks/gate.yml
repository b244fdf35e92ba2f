# Waits until a controller knows a leader, has caught up with the others, and sees the same agents and replicas as they do.
# Changes nothing.
---
- name: Get the status of the others
  ansible.builtin.command: izar --json status
  register: controller_others
  changed_when: false
  failed_when: false
  # Hosts that are down do not count.
  ignore_unreachable: true
  any_errors_fatal: false
  loop: "{{ cluster_controllers | difference([inventory_hostname]) }}"
  delegate_to: "{{ item }}"

- name: Wait for the controller
  vars:
    controller_answers: >-
      {{ controller_others.results | selectattr('rc', 'defined') | selectattr('rc', 'equalto', 0)
      | map(attribute='stdout') | map('from_json') | list }}
    controller_applied: "{{ ([0] + (controller_answers | map(attribute='applied') | list)) | max }}"
    controller_agents: >-
      {{ controller_answers | map(attribute='agents') | flatten | selectattr('connected') | map(attribute='agent')
      | unique | length }}
    controller_replicas: >-
      {{ ([0] + (controller_answers | map(attribute='deployments') | map('map', attribute='ready') | map('sum') | list)) | max }}
  block:
    - name: Wait until it has caught up
      ansible.builtin.command: izar --json status
      register: controller_status
      changed_when: false
      until: >-
        controller_status.rc == 0
        and (controller_status.stdout | from_json).leader is not none
        and not (controller_status.stdout | from_json).draining
        and (controller_status.stdout | from_json).applied >= controller_applied | int
        and (controller_status.stdout | from_json).agents | selectattr('connected') | length >= controller_agents | int
        and (controller_status.stdout | from_json).deployments | map(attribute='ready') | sum >= controller_replicas | int
      retries: "{{ controller_ready_s }}"
      delay: 1
  rescue:
    - name: Fail because the controller is not ready
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }}: the controller is not ready after {{ controller_ready_s }} s. It should know a leader,
          have applied entry {{ controller_applied }}, and see {{ controller_agents }} agents and {{ controller_replicas }}
          replicas. Its status: {{ controller_status.stdout | default('', true) }}{{ controller_status.stderr | default('', true) }}.
          `{{ cluster_journal }} -u izar-controller -e` on that host says why. Fix it, then run this again
