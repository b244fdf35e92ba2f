# Refuses to restore onto new servers while the site still runs on others, because two clusters would then serve under one name.
# Controllers of this run do not count once all have data: the restore stops them. Needs survey.yml. Changes nothing.
---
- name: Check that no new server stands beside a working site
  ansible.builtin.assert:
    that: controller_leaders | length == 0 or controller_bare | length == 0
    fail_msg: >-
      Nothing was changed, because site {{ cluster_site }} still runs, with the leader {{ controller_leaders | join(', ') }}.
      Only {{ controller_bare | join(', ') }} has no data, and add_node.yml replaces a lost controller without losing anything.
      To go back to the backup all the same, stop the controllers and their sockets first
    quiet: true
  run_once: true
  vars:
    controller_leaders: "{{ controller_surveys | map(attribute='status') | map(attribute='leader', default='') | select | unique | list }}"
    controller_bare: "{{ controller_surveys | rejectattr('found.data', 'defined') | map(attribute='host') | list }}"

# The file beside each certificate that Izar's CA has issued reads CLUSTER SITE ADDRESS.
- name: Find the addresses of former controllers
  ansible.builtin.set_fact:
    controller_former: >-
      {{ query('ansible.builtin.file', *query('ansible.builtin.fileglob', cluster_pki_dir ~ '/controller/*.names')) | map('split')
      | selectattr(0, 'equalto', cluster_id | string) | selectattr(1, 'equalto', cluster_site | string) | map('last') | unique
      | difference(controller_current_addresses.split() + controller_restore_ignored_addresses) | sort }}
  run_once: true
  vars:
    controller_current_addresses: >-
      {% for host in groups['controllers'] %}
      {{ hostvars[host].cluster_address | default(hostvars[host].ansible_host | default(host)) }}
      {% endfor %}

- name: Try to reach them
  ansible.builtin.command:
    argv: "{{ [cluster_python, '-', 'try'] + controller_former | map('regex_replace', '$', ' ' ~ cluster_quic_port ~ '/tcp') | list }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/../base/files/reach.py') }}"
  register: controller_silent
  changed_when: false
  check_mode: false
  when: controller_former | length > 0

- name: Check that none answers
  ansible.builtin.assert:
    that: controller_running | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: nothing was changed, because site {{ cluster_site }} still runs: a controller that is not in the
      inventory answers at {{ controller_running | join(', ') }}. Stop and disable it and its socket, or switch that server off.
      If the address belongs to something else now, add -e restore_ignored_addresses={{ controller_running | join(',') }}
    quiet: true
  when: controller_former | length > 0
  vars:
    controller_running: "{{ controller_former | difference(controller_silent.stdout.split()) | sort }}"

# The other site may reach old controllers that the new ones do not.
- name: Ask the other site
  when: controller_surveys | map(attribute='found') | map(attribute='process', default=0) | map('int') | max == 0
  run_once: true
  block:
    - name: Get its view of this site
      ansible.builtin.command: izar --json sites
      register: controller_partner_views
      changed_when: false
      failed_when: false
      check_mode: false
      # It may be lost as well.
      ignore_unreachable: true
      any_errors_fatal: false
      loop: "{{ cluster_partner_controllers }}"
      delegate_to: "{{ item }}"

    - name: Check that it has no link to this site
      ansible.builtin.assert:
        that: controller_linked | length == 0
        fail_msg: >-
          Nothing was changed, because site {{ cluster_site }} still runs: site {{ cluster_partner_sites | join }} is connected to
          controllers of it that are not in this run. `izar sites` on {{ cluster_partner_controllers | join(', ') }} shows the link.
          Stop them and their sockets, or switch their servers off
        quiet: true
      vars:
        controller_linked: >-
          {{ controller_partner_views.results | default([]) | selectattr('rc', 'defined') | selectattr('rc', 'equalto', 0)
          | map(attribute='stdout') | map('from_json') | map(attribute='partner', default='') | select
          | selectattr('site', 'equalto', cluster_site | string) | selectattr('connected') | list }}
