# Installs another version while the cluster serves: one controller at a time, the leader last, then one agent at a time. Each is
# drained first, and must be ready again before the next one is upgraded. If a run is interrupted, run it again; nodes that
# already have the new version are skipped.
#
# Run it from the new release's folder, with your existing inventory. With `-e upgrade_hold_level=true`, the feature level
# stays where it is, so that you can roll back until you run release_level.yml.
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
    - name: Check that the run is limited to one site
      ansible.builtin.assert:
        that: upgrade_sites | length == 1
        fail_msg: >-
          The sites {{ upgrade_sites | join(' and ') }} would be upgraded together. Upgrade one after the other, so that a bad
          version affects only one of them: --limit the run to the hosts of one site
        quiet: true
      vars:
        upgrade_sites: >-
          {{ ansible_play_hosts_all | map('extract', hostvars) | selectattr('cluster_site', 'defined')
          | map(attribute='cluster_site') | unique | sort }}
      run_once: true
    - name: Check the host
      ansible.builtin.include_role:
        name: base
        tasks_from: preflight
      vars:
        base_same_version: false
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
    - name: Get the feature level
      ansible.builtin.command: izar --json status
      register: upgrade_running
      changed_when: false
      failed_when: false
      check_mode: false
      when: inventory_hostname in groups['controllers'] | default([])
    - name: Check that the running nodes can work with the new ones
      ansible.builtin.assert:
        that: (upgrade_running.stdout | from_json).level | default(1) >= 5
        fail_msg: >-
          {{ inventory_hostname }}: nothing was changed, because the site is below feature level 5. Upgrade it to Izar 0.5.0
          first, and run that release's release_level.yml (docs/migration.md)
        quiet: true
      when: upgrade_running.rc | default(1) == 0
    - name: Check that no model would stop
      ansible.builtin.include_role:
        name: agent
        tasks_from: outage
      when: inventory_hostname in groups['agents'] | default([])

- name: Find the leader
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Get the controller's status
      ansible.builtin.command: izar --json status
      register: upgrade_status
      changed_when: false
      failed_when: false
      check_mode: false
    - name: Put the leader last
      ansible.builtin.group_by:
        key: "{{ (upgrade_status.rc == 0 and (upgrade_status.stdout | from_json).role == 'leader') | ternary('upgrade_last', 'upgrade_first') }}"
      changed_when: false

# Before any restart. Unlike `izar level hold`, the file also reaches a controller that is stopped.
- name: Hold the feature level
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Create the hold
      ansible.builtin.copy:
        content: ""
        dest: /var/lib/izar/controller/hold-level
        force: false
        owner: izar-controller
        mode: "0600"
      when: upgrade_hold_level | default(false) | bool

- name: Install the new release beside the old one
  hosts: controllers:agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: base
  tasks:
    - name: Free older secrets from the state of Secure Boot
      ansible.builtin.include_role:
        name: pki
        tasks_from: unbind
      vars:
        pki_must_open: true

- name: Upgrade the controllers, the leader last
  hosts: upgrade_first:upgrade_last
  order: inventory
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    # Checked here too, not only before the restart, so that a run that stops here has changed nothing on this controller.
    - name: Compare what runs with what is installed
      ansible.builtin.include_role:
        name: controller
        tasks_from: compare
    - name: Check that the others are a majority without it
      ansible.builtin.include_role:
        name: controller
        tasks_from: majority
      when:
        - controller_old
        - not ansible_check_mode
    - name: Install the new version
      ansible.builtin.include_role:
        name: controller
    - name: Drain and restart it
      ansible.builtin.include_role:
        name: controller
        tasks_from: renew

- name: Upgrade the agents
  hosts: agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Install the new version
      ansible.builtin.include_role:
        name: agent
    - name: Drain and restart it
      ansible.builtin.include_role:
        name: agent
        tasks_from: renew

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
