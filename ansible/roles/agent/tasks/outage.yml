# Refuses a run that would restart an agent with a model's only replica, if that fits nowhere else. Changes no host.
# `agent_gets_release`: whether the playbook installs the programs, the unit and the configuration. It does by default.
# `agent_gets_certificate`: whether it installs another certificate or CA.
---
- name: Find out whether the agent would be restarted
  when: not agent_accept_outage | bool
  block:
    - name: Compare what runs with what is installed
      ansible.builtin.include_tasks: compare.yml

    - name: Compare what is installed with what would be
      ansible.builtin.command:
        cmd: sha256sum --check --quiet
        stdin: |-
          {{ cluster_sums }}  /opt/izar/{{ cluster_version }}/SHA256SUMS
          {{ agent_unit | hash('sha256') }}  /etc/systemd/system/izar-agent.service
          {{ lookup('ansible.builtin.template', 'agent.toml.j2') | hash('sha256') }}  /etc/izar/agent.toml
          {{ lookup('ansible.builtin.template', 'environment.conf.j2') | hash('sha256') }}  /etc/systemd/system/izar-agent.service.d/environment.conf
          {% if agent_networks %}
          {{ lookup('ansible.builtin.template', 'networks.conf.j2') | hash('sha256') }}  /etc/systemd/system/izar-agent.service.d/networks.conf
          {% endif %}
      register: agent_same
      changed_when: false
      failed_when: false
      check_mode: false
      when: agent_gets_release | default(true)
      vars:
        agent_unit: "{{ lookup('ansible.builtin.file', cluster_files ~ '/systemd/izar-agent.service', rstrip=false) }}"

- name: Check that no model would stop
  when:
    - not agent_accept_outage | bool
    - "'none' not in agent_runs.stdout_lines"
    - agent_old or agent_same.rc | default(0) != 0 or agent_gets_certificate | default(false)
  block:
    # Without a leader, the run may be the repair. The drain checks again.
    - name: Find a controller to ask
      ansible.builtin.include_tasks: speaker.yml
      vars:
        agent_needs_speaker: false

    - name: Find models that cannot leave the agent
      agent_drain:
        agent: "{{ cluster_node }}"
        trial: true
      register: agent_trial
      throttle: 1
      delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"
      when: agent_speaker | length > 0

    - name: Check that there are none
      ansible.builtin.assert:
        that: agent_stranded | length == 0
        fail_msg: "{{ inventory_hostname }}: nothing was changed, because {{ agent_outage }}"
        quiet: true
      vars:
        agent_stranded: "{{ agent_trial.refused | default([]) }}"
