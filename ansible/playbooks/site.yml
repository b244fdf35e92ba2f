# Installs a cluster on bare servers, or brings an existing one in line with the inventory. A second run changes nothing.
# Daemons that need a restart are drained and restarted one at a time. To install another version, use upgrade.yml.
#
# A model whose only replica fits on no other agent would stop during the restart. Such a run is refused, unless you add
# -e agent_accept_outage=true.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Check everything before changing anything
  hosts: controllers:agents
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
      when: inventory_hostname in groups['agents']
    - name: Check that no model would stop
      ansible.builtin.include_role:
        name: agent
        tasks_from: outage
      vars:
        agent_gets_certificate: "{{ pki_agent_differs }}"
      when: inventory_hostname in groups['agents'] | default([])

- name: Create the CA and the secrets
  hosts: controllers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Create them on the control node
      ansible.builtin.include_role:
        name: pki
        tasks_from: authority
        apply:
          delegate_to: localhost
          run_once: true

- name: Install the release
  hosts: controllers:agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: base

- name: Install the controllers
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: pki
      vars:
        pki_role: controller
    - role: controller

- name: Find controllers that need a restart
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Compare what runs with what is installed
      ansible.builtin.include_role:
        name: controller
        tasks_from: compare
    - name: Note whether it needs a restart
      ansible.builtin.group_by:
        key: "{{ controller_old | ternary('site_old_controllers', 'site_new_controllers') }}"
      changed_when: false

- name: Restart these controllers, one at a time
  hosts: site_old_controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Drain and restart it
      ansible.builtin.include_role:
        name: controller
        tasks_from: renew

- name: Wait for the controllers
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Wait until it is ready
      ansible.builtin.include_role:
        name: controller
        tasks_from: gate
      when: not ansible_check_mode

- name: Install the agents
  hosts: agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: pki
      vars:
        pki_role: agent
    - role: agent

- name: Find agents that need a restart
  hosts: agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Compare what runs with what is installed
      ansible.builtin.include_role:
        name: agent
        tasks_from: compare
    - name: Note whether it needs a restart
      ansible.builtin.group_by:
        key: "{{ agent_old | ternary('site_old_agents', 'site_new_agents') }}"
      changed_when: false

- name: Restart these agents, one at a time
  hosts: site_old_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Drain and restart it
      ansible.builtin.include_role:
        name: agent
        tasks_from: renew

- name: Wait for the agents
  hosts: agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Wait until it is ready
      ansible.builtin.include_role:
        name: agent
        tasks_from: gate
      when: not ansible_check_mode

- name: Wait for the link between two sites
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Wait until it reaches the other site
      ansible.builtin.include_role:
        name: controller
        tasks_from: partner
      when: not ansible_check_mode

- name: Configure Prometheus
  hosts: monitoring
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: monitoring

- name: Check the GPUs' kernels
  hosts: agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Compare each card with the CPU
      ansible.builtin.include_role:
        name: gpu
        tasks_from: kernels

- name: Check the firewalls between agents
  hosts: agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Try the port for model files
      ansible.builtin.include_role:
        name: base
        tasks_from: spread
