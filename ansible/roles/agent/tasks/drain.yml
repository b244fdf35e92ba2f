# Drains an agent: its replicas and running answers move to others. If they cannot, it fails, says why, and undoes the drain.
# Needs `agent_speaker` from speaker.yml.
# `agent_may_stay`: which replicas may stay if they fit nowhere else: none (the default), spare (another one serves) or all.
# `agent_waits`: an operator is already draining the agent, so this only waits, and leaves the agent drained.
# `agent_takes_back`: the command that restores the agent's earlier state, uncordon or cordon.
---
- name: Start the drain
  ansible.builtin.command:
    argv: >-
      {{ ['izar', '--json', 'agents', 'drain', '--no-wait']
      + ([] if agent_within_s is none else ['--within', agent_within_s | string]) + [cluster_node] }}
  register: agent_asked_to_drain
  changed_when: agent_asked_to_drain.rc | default(1) == 0
  # An agent that the controllers do not know has nothing to move.
  failed_when:
    - agent_asked_to_drain.rc | default(0) != 0
    - "'there is no agent' not in agent_asked_to_drain.stderr"
  when: not agent_waits | default(false)
  delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"

- name: Wait for the drain
  # In check mode, no drain was started.
  when: not ansible_check_mode
  block:
    - name: Watch it
      ansible.builtin.include_tasks: watch.yml
      vars:
        agent_announces: true
    - name: Report the answers that it waits for
      ansible.builtin.debug:
        msg: >-
          {{ inventory_hostname }}: waiting for answers that cannot move: {{ agent_emptied.awaited | join(', ') }}.
          To cut them after a time, set agent_within_s
      when: agent_emptied.awaited is defined
    - name: Watch it until they have ended
      ansible.builtin.include_tasks: watch.yml
      when: agent_emptied.awaited is defined
    - name: Report the models that restart in place
      ansible.builtin.debug:
        msg: "{{ inventory_hostname }}: these models cannot move, so they restart in place: {{ agent_emptied.staying | join(', ') }}"
      when: agent_emptied.staying | length > 0
  rescue:
    - name: Undo the drain
      ansible.builtin.command: izar agents {{ agent_takes_back | default('uncordon') }} {{ cluster_node }}
      changed_when: true
      when: not agent_waits | default(false)
      delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"
    - name: Delete the note that this playbook drained it
      ansible.builtin.file:
        path: /opt/izar/.emptied
        state: absent
    - name: Fail because the agent cannot be drained
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }}:
          {% if 'late' not in agent_emptied %}
          left in service, because its drain could not be watched: {{ agent_emptied.msg }}
          {% elif agent_emptied.late %}
          not empty after {{ 600 if agent_drain_s is none else agent_drain_s }} s, so it was left in service. These models were still moving:
          {{ agent_emptied.late | join(', ') }}. `izar models list` says why; if they load slowly, raise agent_drain_s
          {% elif agent_may_stay is defined %}
          left in service, because {{ agent_outage }}
          {% else %}
          left in service, because these models have no room on another agent: {{ agent_stranded | join(', ') }}. Add room, or
          reduce their replicas with `izar models scale`
          {% endif %}
      vars:
        agent_stranded: "{{ agent_emptied.refused }}"
