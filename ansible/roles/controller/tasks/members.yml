# Asks the site's other controllers for its members. Sets `controller_speaker` to one that knows a leader, and
# `controller_listed` to this host's entries in its list. Sets neither if none does. Changes nothing.
---
- name: List the site's controllers
  ansible.builtin.command: izar --json controllers list
  register: controller_lists
  changed_when: false
  failed_when: false
  check_mode: false
  ignore_unreachable: true
  any_errors_fatal: false
  loop: "{{ cluster_controllers | difference([inventory_hostname]) }}"
  delegate_to: "{{ item }}"

- name: Choose one that knows a leader
  ansible.builtin.set_fact:
    controller_speaker: "{{ controller_led[0].item }}"
    controller_listed: "{{ (controller_led[0].stdout | from_json).controllers | selectattr('node', 'equalto', cluster_node) | list }}"
  when: controller_led | length > 0
  vars:
    controller_led: >-
      {{ controller_lists.results | selectattr('rc', 'defined') | selectattr('rc', 'equalto', 0)
      | rejectattr('stdout', 'search', '"leader": ?null') | list }}
