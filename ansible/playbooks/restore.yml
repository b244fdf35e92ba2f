# Restores a site from a backup: -e restore_file=FILE -e restore_confirm=yes. FILE is on the control node, or
# s3://BUCKET/PREFIX/NAME. With two sites, --limit the run to one. --check tests the backup and the secrets, and changes nothing.
#
# The servers may be the site's own, or bare ones with other names and addresses. They get what site.yml would install, but no
# controller starts before all are restored, and no secret is ever created. Agents that do not answer are left out.
#
# Clients get no answers until the restore is done. Everything after the backup is lost, unless the other site has it. The last
# task lists what is left to do (docs/backup.md). If a run is interrupted, run the same command again.
#
# Rarely needed, and named by the refusals that they lift:
#   -e restore_incarnation=N                       the lowest number of the new life, in place of the clock's
#   -e restore_without_erasures=true               the list of erasures is lost
#   -e restore_without_keys=true                   the pepper is lost
#   -e restore_ignored_addresses=ADDRESS,ADDRESS   something else now answers where a controller of the site was
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Choose the hosts
  hosts: controllers:agents:monitoring
  gather_facts: false
  any_errors_fatal: true
  vars: &options
    controller_restore_file: "{{ restore_file | default('') }}"
    controller_restore_confirm: "{{ restore_confirm | default(false) }}"
    controller_restore_incarnation: "{{ restore_incarnation | default(0) }}"
    controller_restore_without_erasures: "{{ restore_without_erasures | default(false) }}"
    controller_restore_without_keys: "{{ restore_without_keys | default(false) }}"
    controller_restore_ignored_addresses: "{{ (restore_ignored_addresses | default('')).split(',') }}"
  roles:
    - role: cluster
  tasks:
    - name: Check the confirmation and the hosts
      ansible.builtin.assert:
        that:
          - controller_restore_file | length > 0
          - controller_restore_confirm | bool or ansible_check_mode
          - cluster_controllers | symmetric_difference(ansible_play_hosts_all | intersect(groups['controllers'])) | length == 0
        fail_msg: >-
          A restore stops site {{ cluster_site }} and returns it to the state of a backup; docs/backup.md says what is lost. To
          continue, give -e restore_file=FILE (on the control node, or s3://BUCKET/PREFIX/NAME) and -e restore_confirm=yes. The run
          must include all controllers of one site and no other ({{ cluster_controllers | join(',') }}); use --limit
        quiet: true
      when: group_names | intersect(['controllers', 'agents']) | length > 0
    - name: Check that the number of the life is a number
      ansible.builtin.assert:
        that: controller_restore_incarnation | string is match('[0-9]+$')
        fail_msg: "Nothing was changed, because restore_incarnation must be a whole number, not {{ controller_restore_incarnation }}"
        quiet: true
      run_once: true
    # Only the controllers are needed, so a server that burnt with them does not hold up the restore.
    - name: Find out which other hosts answer
      ansible.builtin.ping:
      register: restore_answer
      ignore_unreachable: true
      any_errors_fatal: false
      when: "'controllers' not in group_names"
    - name: Note whether it takes part
      ansible.builtin.group_by:
        key: "{{ restore_answer.unreachable | default(false) | ternary('restore_left_out', 'restore_hosts') }}"
      changed_when: false

- name: Check the hosts before changing anything
  hosts: controllers:agents:&restore_hosts
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: *options
  tasks:
    - name: Check that the control node has the site's secrets
      ansible.builtin.include_role:
        name: pki
        tasks_from: existing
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
    - name: Check its GPUs
      ansible.builtin.include_role:
        name: gpu
      when: "'agents' in group_names"

- name: Check the site and the backup before changing anything
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: *options
  tasks:
    - name: Check that the site can be restored
      ansible.builtin.include_role:
        name: controller
        tasks_from: restorable

- name: Install the release
  hosts: controllers:agents:&restore_hosts
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: base

- name: Restore the controllers
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: *options
  roles:
    # A new server may have a lost one's name, whose certificate in an old copy of cluster_pki_dir may have expired.
    - role: pki
      vars:
        pki_role: controller
        pki_renew: "{{ base_is_new | bool }}"
  tasks:
    - name: Install the controller without starting it
      ansible.builtin.include_role:
        name: controller
        tasks_from: install
    - name: Restore and start it
      ansible.builtin.include_role:
        name: controller
        tasks_from: restore
      when: not ansible_check_mode

- name: Bring the agents to the restored site
  hosts: agents:&restore_hosts
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: pki
      vars:
        pki_role: agent
        pki_renew: "{{ base_is_new | bool }}"
    - role: agent
  tasks:
    - name: Make it follow the restored controllers
      ansible.builtin.include_role:
        name: agent
        tasks_from: follow
      when: not ansible_check_mode
    - name: Compare each card with the CPU
      ansible.builtin.include_role:
        name: gpu
        tasks_from: kernels
      when: base_is_new | bool

- name: Configure Prometheus
  hosts: monitoring:&restore_hosts
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: monitoring

- name: Finish the restore
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: *options
  tasks:
    - name: Check the restored site, and say what is left to do
      ansible.builtin.include_role:
        name: controller
        tasks_from: restored
      vars:
        controller_restore_left_out: "{{ groups['restore_left_out'] | default([]) }}"
        controller_restore_has_agents: "{{ groups['agents'] | default([]) | intersect(groups['restore_hosts']) | length > 0 }}"
      when: not ansible_check_mode
