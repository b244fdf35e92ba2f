# Renews the certificates and keys of all nodes while the cluster serves. Each node is drained and restarted, one at a time. A
# reload is not enough, because systemd passes a new key to a service only when it starts. Until then a daemon keeps its old
# certificate, because the new one does not match its key.
#
# With your own CA (pki_external), put its new files in place first. Replacing the CA takes three runs (docs/bare-metal.md).
#
# The old certificates stay valid until they expire. If a key may have leaked, add -e pki_revoke=true, and --limit to the host.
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
    - name: Check that no model would stop
      ansible.builtin.include_role:
        name: agent
        tasks_from: outage
      vars:
        agent_gets_release: false
        agent_gets_certificate: "{{ pki_agent_differs or not pki_external | default(false) | bool }}"
      when: inventory_hostname in groups['agents'] | default([])

- name: Install new certificates on controllers
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Issue and install them
      ansible.builtin.include_role:
        name: pki
      vars:
        pki_role: controller
        pki_renew: "{{ not pki_external | default(false) | bool }}"

- name: Restart the controllers, one at a time
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Drain and restart it
      ansible.builtin.include_role:
        name: controller
        tasks_from: renew

- name: Install new certificates on agents
  hosts: agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Issue and install them
      ansible.builtin.include_role:
        name: pki
      vars:
        pki_role: agent
        pki_renew: "{{ not pki_external | default(false) | bool }}"

- name: Restart the agents, one at a time
  hosts: agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Drain and restart it
      ansible.builtin.include_role:
        name: agent
        tasks_from: renew

- name: Revoke the old certificates, if requested
  hosts: controllers:agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Report that the old certificates stay valid
      ansible.builtin.debug:
        msg: >-
          The old certificates stay valid until they expire. If one of their keys may have leaked, run this again with
          -e pki_revoke=true; every node then refuses them
      run_once: true
      when: not pki_revoke | default(false) | bool
    - name: Find a controller to ask
      ansible.builtin.include_role:
        name: agent
        tasks_from: speaker
      when: pki_revoke | default(false) | bool
    - name: Revoke them
      ansible.builtin.include_role:
        name: pki
        tasks_from: revoke
      vars:
        pki_speaker: "{{ agent_speaker }}"
        pki_role: "{{ item }}"
      loop:
        - controller
        - agent
      when:
        - pki_revoke | default(false) | bool
        - not ansible_check_mode
        - inventory_hostname in groups[item ~ 's'] | default([])

- name: Update the CA for Prometheus
  hosts: monitoring
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: monitoring
