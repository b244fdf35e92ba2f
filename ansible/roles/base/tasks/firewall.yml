# Checks with real packets that the hosts of this run reach each new controller. Changes nothing; firewalls are up to the site.
---
- name: Check the firewalls
  vars:
    base_reach: "{{ lookup('ansible.builtin.file', 'reach.py') }}"
    base_quic: "{{ controller_quic_address | default(cluster_address) }}"
    base_api_port: "{{ controller_api_port | default(8443) }}/tcp"
    base_open: >-
      Open them on the controller (`firewall-cmd --permanent --add-port=PORT/PROTOCOL && firewall-cmd --reload`, or
      `ufw allow PORT/PROTOCOL`), and in any firewall on the way
  block:
    - name: Listen on the ports of a new controller
      ansible.builtin.command:
        cmd: >-
          {{ cluster_python }} - listen '{{ controller_api_address | default(cluster_address) }} {{ base_api_port }}'
          '{{ base_quic }} {{ cluster_quic_port }}/udp' '{{ base_quic }} {{ cluster_quic_port }}/tcp'
          {% if cluster_partner_sites %}'{{ base_quic }} {{ cluster_partner_port }}/udp'{% endif %}
        stdin: "{{ base_reach }}"
      register: base_listener
      changed_when: false
      # Reported below, once the other hosts have stopped listening.
      failed_when: false
      check_mode: false
      when: inventory_hostname in base_new_controllers

    - name: Try to reach the new controllers
      ansible.builtin.command:
        cmd: >-
          {{ cluster_python }} - try
          {% for host in base_new_controllers %}
          {% if host in cluster_controllers %}
          '{{ hostvars[host].base_address }} {{ cluster_quic_port }}/udp'
          {% if 'agents' in group_names %}'{{ hostvars[host].base_address }} {{ cluster_quic_port }}/tcp'{% endif %}
          {% elif 'controllers' in group_names %}
          '{{ hostvars[host].base_address }} {{ cluster_partner_port }}/udp'
          {% endif %}
          {% endfor %}
        stdin: "{{ base_reach }}"
      register: base_closed
      changed_when: false
      check_mode: false

    - name: Try to reach the API from the control node
      ansible.builtin.command:
        argv: ["{{ ansible_playbook_python }}", "-", try, "{{ base_reached }} {{ base_api_port }}"]
        stdin: "{{ base_reach }}"
      register: base_api_closed
      changed_when: false
      check_mode: false
      delegate_to: localhost
      become: false
      when: base_listener.rc | default(1) == 0

    - name: Stop listening
      ansible.builtin.command:
        argv: [sh, -c, "kill {{ base_listener.stdout }}"]
      changed_when: false
      check_mode: false
      when: base_listener.rc | default(1) == 0

    # Only a warning, because the control node need not be in the clients' network.
    - name: Warn if the API cannot be reached
      ansible.builtin.debug:
        msg: "WARNING {{ inventory_hostname }}: clients need ports that the control node does not reach: {{ base_api_closed.stdout }}. {{ base_open }}"
      when: base_api_closed.stdout | default('') | length > 0

    - name: Check that the controller could listen
      ansible.builtin.assert:
        that: base_listener.rc | default(0) == 0
        fail_msg: "{{ inventory_hostname }}: {{ base_listener.stderr | default('') }}"
        quiet: true

    - name: Check that the ports are open
      ansible.builtin.assert:
        that: base_closed.stdout | length == 0
        fail_msg: "{{ inventory_hostname }}: it does not reach these ports: {{ base_closed.stdout }}. {{ base_open }}"
        quiet: true
