# Adds a controller to its site, or records the address of its new server. Does nothing while the site has no leader.
---
- name: Find the site's members
  ansible.builtin.include_tasks: members.yml

# In a delegated task, ansible_host would be that of the other host.
- name: Note its address
  ansible.builtin.set_fact:
    controller_reached: "{{ ('[' ~ cluster_address ~ ']') if ':' in cluster_address else cluster_address }}:{{ cluster_quic_port }}"

- name: Tell the site where it is
  ansible.builtin.command:
    argv: [izar, controllers, "{{ 'set-address' if controller_listed else 'add' }}", "{{ cluster_node }}", "{{ controller_reached }}"]
  changed_when: true
  delegate_to: "{{ controller_speaker | default(inventory_hostname, true) }}"
  when:
    - controller_speaker is defined
    - controller_reached not in controller_listed | map(attribute='address')
