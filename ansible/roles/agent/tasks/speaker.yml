# Finds a controller to ask about agents: the first one that answers and knows a leader. Changes nothing.
# If there is none and `agent_needs_speaker` is false, `agent_speaker` is empty.
# Ansible evaluates `delegate_to` even in a skipped task, so every task that delegates to a speaker gives a default.
---
- name: Get every controller's status
  ansible.builtin.command: izar --json status
  register: agent_asked
  changed_when: false
  failed_when: false
  check_mode: false
  # If a host is down, the next one is asked.
  ignore_unreachable: true
  any_errors_fatal: false
  loop: "{{ cluster_controllers }}"
  delegate_to: "{{ item }}"

- name: Check that one answers
  ansible.builtin.assert:
    that: agent_speakers | length > 0 or not agent_needs_speaker | default(true)
    fail_msg: >-
      {{ inventory_hostname }}: no controller of site {{ cluster_site }} answers and knows a leader
      ({{ cluster_controllers | join(', ') }}). `izar status` and `{{ cluster_journal }} -u izar-controller -e` on
      these hosts say why. Fix it, then run this again
    quiet: true
  vars: &answers
    agent_speakers: >-
      {{ agent_asked.results | selectattr('rc', 'defined') | selectattr('rc', 'equalto', 0)
      | rejectattr('stdout', 'search', '"leader": ?null') | map(attribute='item') | list }}

- name: Choose the first one
  ansible.builtin.set_fact:
    agent_speaker: "{{ agent_speakers | first | default('') }}"
  vars: *answers
