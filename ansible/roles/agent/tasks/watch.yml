# Watches an agent's drain for drain.yml, and sets `agent_emptied`.
# `agent_announces`: return early if answers that cannot move are awaited, because a module can print nothing while it runs.
---
- name: Wait until all that can move has moved
  agent_drain:
    agent: "{{ cluster_node }}"
    may_stay: "{{ agent_may_stay | default('none') }}"
    limit_s: "{{ omit if agent_drain_s is none else agent_drain_s }}"
    within_s: "{{ omit if agent_within_s is none else agent_within_s }}"
    announce: "{{ agent_announces | default(false) }}"
  register: agent_emptied
  failed_when: agent_emptied is failed or agent_emptied.refused + agent_emptied.late != []
  delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"
