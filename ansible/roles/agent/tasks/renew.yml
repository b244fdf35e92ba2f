# Restarts an agent whose version, configuration, unit or key has changed. The agent is drained first, and this waits until it
# serves again. Called for one host at a time. Replicas that fit nowhere else restart in place, if another one serves meanwhile
# or agent_accept_outage is set.
#
# A file on the host, /opt/izar/.emptied, says that the playbook drained the agent, and whether an operator had cordoned it. So
# an interrupted run can be repeated, and an agent that an operator cordoned or drained is left that way.
---
- name: Compare what runs with what is installed
  ansible.builtin.include_tasks: compare.yml

- name: Report that it would be restarted
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }}: the agent would be drained and restarted"
  changed_when: true
  when:
    - ansible_check_mode
    - agent_old
    - "'none' not in agent_runs.stdout_lines"

- name: Find a controller to ask
  ansible.builtin.include_tasks: speaker.yml
  when: not ansible_check_mode

- name: Check whether the playbook drained it
  ansible.builtin.command: cat /opt/izar/.emptied
  register: agent_mark
  changed_when: false
  # Usually the file does not exist.
  failed_when: false
  check_mode: false

- name: Drain and restart it
  when:
    - not ansible_check_mode
    - agent_old
  block:
    - name: Get the agents' states
      ansible.builtin.command: izar --json agents list
      register: agent_before
      changed_when: false
      delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"

    - name: Get the number of ready replicas
      ansible.builtin.command: izar --json status
      register: agent_cluster
      changed_when: false
      delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"

    - name: Note how many must be ready afterwards
      ansible.builtin.set_fact:
        agent_replicas: "{{ (agent_cluster.stdout | from_json).deployments | map(attribute='ready') | sum }}"

    # If an operator drained the agent, wait for that drain and leave it in place. A cordoned agent keeps its work, so it is
    # drained like any other and cordoned again afterwards.
    - name: Note who drains it and how to undo that
      ansible.builtin.set_fact:
        agent_waits: "{{ agent_drains and agent_mark.rc != 0 }}"
        agent_takes_back: "{{ (agent_cordoned or (agent_drains and agent_mark.stdout == 'cordoned')) | ternary('cordon', 'uncordon') }}"
      vars:
        agent_standing: >-
          {{ (agent_before.stdout | from_json).agents | selectattr('agent', 'equalto', cluster_node)
          | map(attribute='standing') | map('string') | first | default('None') }}
        agent_drains: "{{ 'draining' in agent_standing }}"
        agent_cordoned: "{{ agent_standing == 'cordoned' }}"

    - name: Note on the host that the playbook drains it
      ansible.builtin.copy:
        content: "{{ (agent_takes_back == 'cordon') | ternary('cordoned', cluster_version) }}\n"
        dest: /opt/izar/.emptied
        owner: root
        group: root
        mode: "0644"
      when: not agent_waits

    - name: Drain it
      ansible.builtin.include_tasks: drain.yml
      vars:
        agent_may_stay: "{{ agent_accept_outage | bool | ternary('all', 'spare') }}"

    - name: Stop it
      ansible.builtin.systemd:
        name: izar-agent.service
        state: stopped

    - name: Make this version the current one
      ansible.builtin.file:
        src: "{{ cluster_version }}"
        dest: /opt/izar/current
        state: link
        force: true
        follow: false

    # The limit of five starts in five minutes is meant for crashes, but systemd also counts planned ones.
    - name: Forget earlier starts
      ansible.builtin.command: systemctl reset-failed izar-agent.service # noqa: command-instead-of-module
      changed_when: false
      # A unit that is not loaded has none.
      failed_when: false

    - name: Start it
      ansible.builtin.systemd:
        name: izar-agent.service
        state: started
        daemon_reload: true

    - name: Return it to service
      when: not agent_waits
      block:
        - name: Undo the drain
          ansible.builtin.command: izar agents {{ agent_takes_back }} {{ cluster_node }}
          changed_when: true
          delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"
        - name: Delete the note that the playbook drained it
          ansible.builtin.file:
            path: /opt/izar/.emptied
            state: absent

- name: Wait until it is ready
  ansible.builtin.include_tasks: gate.yml
  when: not ansible_check_mode
