# Adds an agent or a controller, or replaces a lost one with a new server: -e node=NAME, as in the inventory.
#
# A controller starts with an empty disk, and copies the state from the leader, for which every other controller of the site
# must run. To add two, put both into the inventory and run this for each. The other hosts are not touched; site.yml updates
# their configuration afterwards.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Check that the node can be added
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Check that it is in the inventory
      ansible.builtin.assert:
        that:
          - node is defined
          - node in groups['agents'] | default([]) + groups['controllers'] | default([])
        fail_msg: >-
          -e node={{ node | default('NAME') }}: it must be in the inventory, in the group agents or controllers
        quiet: true
    - name: Note which group it belongs to
      ansible.builtin.add_host:
        name: "{{ node }}"
        groups: "added_{{ (node in groups['controllers'] | default([])) | ternary('controller', 'agent') }}"
      changed_when: false

- name: Check the node before changing it
  hosts: added_agent:added_controller
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check the host
      ansible.builtin.include_role:
        name: base
        tasks_from: preflight
    - name: Check its certificates
      ansible.builtin.include_role:
        name: pki
        tasks_from: preflight
      loop:
        - controller
        - agent
      loop_control:
        loop_var: pki_role
      when: inventory_hostname in groups[pki_role ~ 's'] | default([])
    - name: Check its configuration
      ansible.builtin.include_role:
        name: "{{ item }}"
        tasks_from: preflight
      loop:
        - controller
        - agent
      when: inventory_hostname in groups[item ~ 's'] | default([])
    - name: Check its sandbox for uploads
      ansible.builtin.include_role:
        name: controller
        tasks_from: sandbox
      when: inventory_hostname in groups['controllers'] | default([])
    - name: Check its GPUs
      ansible.builtin.include_role:
        name: gpu
      when: inventory_hostname in groups['agents'] | default([])
    - name: Check that no model would stop
      ansible.builtin.include_role:
        name: agent
        tasks_from: outage
      vars:
        agent_gets_certificate: "{{ pki_agent_differs }}"
      when: inventory_hostname in groups['agents'] | default([])

- name: Install a controller
  hosts: added_controller
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: base
    - role: pki
      vars:
        pki_role: controller
  tasks:
    - name: Make it a member of its site
      ansible.builtin.include_role:
        name: controller
        tasks_from: join
    - name: Start it
      ansible.builtin.include_role:
        name: controller
    - name: Wait until it is ready
      ansible.builtin.include_role:
        name: controller
        tasks_from: gate
      when: not ansible_check_mode
    - name: Wait until it votes
      ansible.builtin.command: izar --json controllers list
      register: node_members
      changed_when: false
      until: node_members.rc == 0 and 'joining' not in (node_members.stdout | from_json).controllers | map(attribute='stage')
      retries: 60
      delay: 1
      when: not ansible_check_mode

- name: Install an agent
  hosts: added_agent
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: base
    - role: pki
      vars:
        pki_role: agent
    - role: agent
  tasks:
    - name: Wait until it is connected
      ansible.builtin.include_role:
        name: agent
        tasks_from: renew
    # If the old server was lost while it was drained, its replacement would never get work.
    - name: Undo a drain of the old server
      when: not ansible_check_mode
      block:
        - name: Get the agents' states
          ansible.builtin.command: izar --json agents list
          register: node_agents
          changed_when: false
          delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"
        - name: Uncordon it
          ansible.builtin.command: izar agents uncordon {{ cluster_node }}
          changed_when: true
          when: node_drained
          delegate_to: "{{ agent_speaker | default(inventory_hostname, true) }}"
          vars: &drained
            node_drained: >-
              {{ (node_agents.stdout | from_json).agents | selectattr('agent', 'equalto', cluster_node)
              | selectattr('standing', 'mapping') | length > 0 }}
        - name: Report that it was drained
          ansible.builtin.debug:
            msg: "{{ node }} was still marked as drained, and gets work again"
          when: node_drained
          vars: *drained

- name: Check the GPUs' kernels
  hosts: added_agent
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Compare each card with the CPU
      ansible.builtin.include_role:
        name: gpu
        tasks_from: kernels
