# Stops an agent for good and deletes its units, configuration, keys and model files. The controllers then forget it. An
# interrupted run can be repeated. Needs `agent_speaker` from speaker.yml.
---
- name: Stop it
  ansible.builtin.systemd:
    name: "{{ item }}"
    state: stopped
    enabled: false
  register: agent_stopped
  failed_when:
    - agent_stopped is failed
    - "'Could not find the requested service' not in agent_stopped.msg"
  loop:
    - izar-gpu.socket
    - izar-agent.service

- name: Delete its files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /etc/systemd/system/izar-agent.service
    - /etc/systemd/system/izar-agent.service.d
    - /etc/systemd/system/izar-gpu.socket
    - /etc/systemd/system/izar-gpu@.service
    - /etc/systemd/system/izar-nvidia.service
    - /etc/izar/agent.toml
    - /etc/izar/pki/{{ agent_certificate }}
    - /etc/credstore.encrypted/izar-agent.node.key
    - /etc/izar/credentials/agent
    - /var/lib/izar/agent
    - /opt/izar/.emptied

- name: Delete its folder in the directory for model files
  ansible.builtin.file:
    path: "{{ agent_models_dir }}/{{ cluster_id }}-{{ cluster_site }}-agent-{{ cluster_node }}"
    state: absent
  when: agent_models_dir | length > 0

- name: Check whether systemd still has the units
  ansible.builtin.shell:
    cmd: for unit in izar-agent.service izar-gpu.socket; do systemctl show -p LoadState --value $unit; done
  register: agent_units
  changed_when: false
  check_mode: false

- name: Reload systemd
  ansible.builtin.systemd:
    daemon_reload: true
  when: "'loaded' in agent_units.stdout_lines"

- name: Undo the drain
  ansible.builtin.command: izar agents uncordon {{ cluster_node }}
  register: agent_uncordoned
  changed_when: agent_uncordoned.rc | default(1) == 0
  failed_when:
    - agent_uncordoned.rc | default(0) != 0
    - "'there is no agent' not in agent_uncordoned.stderr"
  delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"

- name: Make every controller forget it
  ansible.builtin.command: izar agents remove {{ cluster_node }}
  register: agent_forgotten
  changed_when: agent_forgotten.rc | default(1) == 0
  # A controller that is down or never saw the agent has nothing to forget.
  failed_when: "'is connected' in agent_forgotten.stderr | default('')"
  until: agent_forgotten is not failed
  retries: 10
  delay: 1
  ignore_unreachable: true
  any_errors_fatal: false
  loop: "{{ cluster_controllers }}"
  delegate_to: "{{ item }}"
