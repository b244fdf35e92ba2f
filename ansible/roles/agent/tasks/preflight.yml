# Checks an agent's configuration with the agent's own program, on the control node, before any host is changed. The files that
# it refers to are on the host and are not checked. Changes nothing.
---
# systemd would skip a wrong name with only a line in its log. Without quotes, YAML would change `on`, `no` and `1.10`.
- name: Check the environment
  ansible.builtin.assert:
    that:
      - item.key | string is match('[A-Za-z_][A-Za-z0-9_]*$')
      - item.value is string or item.value is integer
    fail_msg: >-
      {{ inventory_hostname }}: agent_environment: {{ item.key }}: a name has only letters, digits and underscores, and a
      value is a whole number or a text in quotes
    quiet: true
  loop: "{{ agent_environment | dict2items }}"
  loop_control:
    label: "{{ item.key }}"

- name: Check agent.toml
  ansible.builtin.command:
    argv:
      - "{{ cluster_files }}/bin/izar-agent"
      - --check-config
      - --config
      - /dev/stdin
    stdin: "{{ lookup('ansible.builtin.template', 'agent.toml.j2') }}"
  register: agent_checked
  changed_when: false
  failed_when: false
  check_mode: false
  delegate_to: localhost
  become: false

# Two errors do not count here: the control node may be unable to run the program, and only the host knows whether gpu.probe
# exists. The host checks the file again when it is written.
- name: Check the result
  ansible.builtin.assert:
    that: "agent_said is not search('izar-agent: ') or agent_said is search('gpu.probe: .* no program')"
    fail_msg: >-
      {{ inventory_hostname }}: its agent.toml would be refused, so correct agent_settings or the agent's other variables
      in the inventory: {{ agent_said | regex_replace('/dev/stdin', 'agent.toml') }}
    quiet: true
  vars:
    agent_said: "{{ agent_checked.stderr | default('') }}"
