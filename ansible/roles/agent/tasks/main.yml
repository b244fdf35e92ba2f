# Installs an agent's units and configuration, and starts it if it does not run. A running agent is not restarted here;
# renew.yml does that, one agent at a time.
---
- name: Install the units
  ansible.builtin.copy:
    src: "{{ cluster_files }}/systemd/{{ item }}"
    dest: /etc/systemd/system/{{ item }}
    owner: root
    group: root
    mode: "0644"
  loop:
    - izar-agent.service
    - izar-gpu.socket
    - izar-gpu@.service
    - izar-nvidia.service

- name: Create the folder for changes to the unit
  ansible.builtin.file:
    path: /etc/systemd/system/izar-agent.service.d
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Set the allowed networks
  ansible.builtin.template:
    src: networks.conf.j2
    dest: /etc/systemd/system/izar-agent.service.d/networks.conf
    owner: root
    group: root
    mode: "0644"
  when: agent_networks | length > 0

- name: Use the unit's own networks
  ansible.builtin.file:
    path: /etc/systemd/system/izar-agent.service.d/networks.conf
    state: absent
  when: agent_networks | length == 0

# The file stays when the last variable goes, because only a newer file makes compare.yml restart the agent.
- name: Set the environment
  ansible.builtin.template:
    src: environment.conf.j2
    dest: /etc/systemd/system/izar-agent.service.d/environment.conf
    owner: root
    group: root
    mode: "0644"

- name: Install the CUDA libraries
  ansible.builtin.include_role:
    name: gpu
    tasks_from: libraries

- name: Prepare the directory for model files
  ansible.builtin.include_role:
    name: cluster
    tasks_from: models_dir
  vars:
    cluster_daemon: agent
    cluster_models_dir: "{{ agent_models_dir }}"

- name: Write the configuration
  ansible.builtin.template:
    src: agent.toml.j2
    dest: /etc/izar/agent.toml
    owner: root
    group: izar
    mode: "0640"
    validate: /opt/izar/{{ cluster_version }}/bin/izar-agent --check-config --config %s

- name: Check whether a version is current
  ansible.builtin.stat:
    path: /opt/izar/current
  register: agent_current

- name: Make this version the current one if there is none
  ansible.builtin.file:
    src: "{{ cluster_version }}"
    dest: /opt/izar/current
    state: link
    force: true
    follow: false
  when: not agent_current.stat.exists

# Asks systemd instead of relying on this run's changes: an interrupted run may have written the units and stopped.
- name: Check whether systemd must reload the units
  ansible.builtin.shell:
    cmd: >-
      for unit in izar-agent.service izar-gpu.socket izar-nvidia.service; do
      systemctl show -p NeedDaemonReload --value $unit; done
  register: agent_units
  changed_when: false
  check_mode: false

- name: Reload the units
  ansible.builtin.systemd:
    daemon_reload: true
  when: "'yes' in agent_units.stdout_lines"

# After five failed starts, systemd refuses another one for five minutes, even if this run has removed the cause.
- name: Forget failed starts
  ansible.builtin.shell:
    cmd: if systemctl is-failed --quiet izar-agent.service; then systemctl reset-failed izar-agent.service; fi
  changed_when: false

- name: Start the agent
  ansible.builtin.systemd:
    name: izar-agent.service
    state: started
    enabled: true
  # In check mode, a new host has no unit yet.
  when: agent_current.stat.exists or not ansible_check_mode

# Each start of the agent does this too, but a running agent may need no restart.
- name: Turn persistence mode on
  ansible.builtin.systemd:
    name: izar-nvidia.service
    state: started
  when:
    - "'persistence mode is off' in gpu_found.stdout | default('')"
    - not ansible_check_mode

- name: Enable the root helper for GPU repair
  ansible.builtin.systemd:
    name: izar-gpu.socket
    state: started
    enabled: true
  when:
    - agent_gpu_repair | bool
    - gpu_expected | default(0) | int > 0
    - agent_current.stat.exists or not ansible_check_mode

- name: Disable the root helper for GPU repair
  ansible.builtin.systemd:
    name: izar-gpu.socket
    state: stopped
    enabled: false
  when:
    - not agent_gpu_repair | bool or gpu_expected | default(0) | int == 0
    - agent_current.stat.exists or not ansible_check_mode
