# Waits until a controller replicates with the other site, if that site is part of this run. Changes nothing.
---
- name: Wait for the other site
  when: cluster_partner_controllers | intersect(ansible_play_hosts) | length > 0
  block:
    - name: Wait until the sites are connected
      ansible.builtin.command: izar --json sites
      register: controller_sites
      changed_when: false
      until: controller_sites.rc == 0 and (controller_sites.stdout | from_json).partner.connected | default(false)
      retries: "{{ controller_ready_s }}"
      delay: 1
  rescue:
    - name: Fail because the sites are not connected
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }}: no link to site {{ cluster_partner_sites[0] }} after {{ controller_ready_s }} s. Open UDP port
          {{ cluster_partner_port }} between the controllers, and check controller_networks. `izar sites` on that host says more
