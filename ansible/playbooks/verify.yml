# Checks a cluster: its programs match the release that this is run from, its services run, it has one leader, and all agents
# are connected. With -e verify_model=NAME and an API key in IZAR_KEY, it also requests an answer from each controller.
# Changes nothing.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Check the hosts
  hosts: controllers:agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: cluster
  tasks:
    - name: Check the release's signature and its unpacked folder
      ansible.builtin.command:
        argv:
          - "{{ cluster_files }}/ansible/release/verify"
          - "{{ cluster_release }}"
          - "{{ cluster_allowed_signers }}"
          - "{{ cluster_files }}"
      changed_when: false
      check_mode: false
      delegate_to: localhost
      become: false
      run_once: true
    - name: Get the architecture
      ansible.builtin.command: uname -m
      register: verify_machine
      changed_when: false
      check_mode: false
    - name: Choose and check the host's archive
      ansible.builtin.include_role:
        name: base
        tasks_from: archive
      vars:
        base_architecture: "{{ verify_machine.stdout | regex_search('\\w+') }}"
    - name: Compare the programs with the signed release
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - cd /opt/izar/current/ && {{ cluster_compare }}
      register: verify_programs
      changed_when: false
      failed_when: false
      check_mode: false
    - name: Check that they are the same
      ansible.builtin.assert:
        that: verify_programs.rc == 0
        fail_msg: >-
          {{ inventory_hostname }}: /opt/izar/current differs from {{ cluster_archive }}:
          {{ verify_programs.stdout }} {{ verify_programs.stderr }}. If this release should run, install it again with site.yml
          (or upgrade.yml, for another version). Otherwise run this playbook from the folder of the release that should run
        quiet: true
    - name: Check that the controller runs
      ansible.builtin.command: systemctl status --no-pager izar-controller.socket izar-controller.service
      changed_when: false
      check_mode: false
      when: inventory_hostname in groups['controllers']
    - name: Check that the agent runs
      ansible.builtin.command: systemctl status --no-pager izar-agent.service
      changed_when: false
      check_mode: false
      when: inventory_hostname in groups['agents']

- name: Check that the controllers agree
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: cluster
  tasks:
    - name: Get the controller's status
      ansible.builtin.command: izar --json status
      register: verify_status
      changed_when: false
      check_mode: false
    - name: Check leader, agents and replicas
      ansible.builtin.assert:
        that:
          - verify_said.leader is not none
          - verify_leaders | unique | length == 1
          - verify_said.agents | selectattr('connected') | length >= verify_agents | length
          - verify_said.deployments | map(attribute='ready') | sum == verify_said.deployments | map(attribute='wanted') | sum
        fail_msg: >-
          {{ inventory_hostname }}: there should be one leader (controllers name {{ verify_leaders | join(', ') }}),
          {{ verify_agents | length }} connected agents, and as many ready replicas as wanted. Its status: {{ verify_said }}
        quiet: true
      vars:
        verify_said: "{{ verify_status.stdout | from_json }}"
        verify_leaders: >-
          {{ cluster_controllers | map('extract', hostvars, 'verify_status') | map(attribute='stdout') | map('from_json')
          | map(attribute='leader') | list }}
        verify_agents: >-
          {{ groups['agents'] | map('extract', hostvars) | selectattr('cluster_site', 'equalto', cluster_site) | list }}
    - name: Request an answer
      ansible.builtin.uri:
        url: "https://{{ ('[' ~ verify_host ~ ']') if ':' in verify_host else verify_host }}:{{ controller_api_port | default(8443) }}/v1/chat/completions"
        method: POST
        ca_path: "{{ pki_ca_file | default(cluster_pki_dir ~ '/ca.pem') }}"
        headers:
          Authorization: Bearer {{ lookup('ansible.builtin.env', 'IZAR_KEY') }}
        body_format: json
        body:
          model: "{{ verify_model }}"
          max_tokens: 1
          messages:
            - role: user
              content: Are you there?
        timeout: 60
      register: verify_answer
      failed_when: false
      no_log: true
      delegate_to: localhost
      become: false
      vars:
        verify_host: "{{ pki_api_hosts | default([cluster_address]) | first }}"
      when: verify_model is defined
    - name: Check that it arrived
      ansible.builtin.assert:
        that:
          - verify_answer.status == 200
          - verify_answer.json.usage.completion_tokens >= 1
        fail_msg: >-
          {{ inventory_hostname }}: {{ verify_model }} does not answer: {{ verify_answer.status }}
          {{ verify_answer.msg | default('') }} {{ verify_answer.json | default('') }}. The API key is read from IZAR_KEY
        quiet: true
      when: verify_model is defined
