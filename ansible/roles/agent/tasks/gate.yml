# Waits until an agent is connected and as many replicas are ready as before it was stopped. Changes nothing.
---
- name: Find a controller to ask
  ansible.builtin.include_tasks: speaker.yml

- name: Wait for the agent
  block:
    - name: Wait until it is connected and replicas are ready
      ansible.builtin.command: izar --json status
      register: agent_status
      changed_when: false
      until: >-
        agent_status.rc == 0
        and (agent_status.stdout | from_json).agents | selectattr('agent', 'equalto', cluster_node)
        | selectattr('connected') | length == 1
        and (agent_status.stdout | from_json).deployments | map(attribute='ready') | sum
        >= agent_replicas | default(0) | int
      retries: "{{ agent_ready_s }}"
      delay: 1
      delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"
  rescue:
    - name: Fail because the agent is not ready
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }}: after {{ agent_ready_s }} s the agent is not connected, or fewer than
          {{ agent_replicas | default(0) }} replicas are ready: {{ agent_status.stdout | default('', true) }}{{ agent_status.stderr | default('', true) }}.
          `{{ cluster_journal }} -u izar-agent -e` on that host says why. Fix it, then run this again
