# Checks with real packets that running agents reach each other. Only warns, because controllers also send model files.
---
- name: Try to reach the other agents of the site
  ansible.builtin.command:
    cmd: >-
      {{ cluster_python }} - try
      {% for host in ansible_play_hosts if host != inventory_hostname and hostvars[host].cluster_site == cluster_site %}
      {% set other = hostvars[host] %}
      '{{ other.cluster_address | default(other.ansible_host | default(host)) }}
      {{ other.agent_settings.spread.port | default(other.cluster_spread_port | default(cluster_spread_port)) }}/udp'
      {% endfor %}
    stdin: "{{ lookup('ansible.builtin.file', 'reach.py') }}"
  register: base_agents_closed
  changed_when: false
  when:
    - base_check_firewall | bool
    - agent_settings.spread.between_agents | default(true)

- name: Warn if other agents cannot be reached
  ansible.builtin.debug:
    msg: >-
      WARNING {{ inventory_hostname }}: models spread more slowly, because it does not reach these ports:
      {{ base_agents_closed.stdout }}. Open them on those agents
      (`firewall-cmd --permanent --add-port=PORT/udp && firewall-cmd --reload`, or `ufw allow PORT/udp`), and check agent_networks
  when: base_agents_closed.stdout | default('') | length > 0
