# Removes an agent or a controller for good: -e node=NAME. It is drained and stopped, and its keys and data are deleted; its
# programs stay. Delete it from the inventory afterwards, and after a controller, run site.yml.
#
# A controller also needs -e remove_controller=true. If its server is lost, run `izar controllers remove` instead.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Check that the node can be removed
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Check that it is in the inventory
      ansible.builtin.assert:
        that:
          - node is defined
          - node in groups['agents'] | default([]) + groups['controllers'] | default([])
        fail_msg: >-
          -e node={{ node | default('NAME') }}: it must be in the inventory, in the group agents or controllers
        quiet: true
    - name: Check that a controller is meant
      ansible.builtin.assert:
        that: node not in groups['controllers'] | default([]) or remove_controller | default(false) | bool
        fail_msg: "{{ node }} is a controller; to remove it and delete its data, add -e remove_controller=true"
        quiet: true

- name: Remove the agent
  hosts: "{{ node | default('none') }}:&agents"
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Find a controller to ask
      ansible.builtin.include_role:
        name: agent
        tasks_from: speaker
    - name: Drain it
      ansible.builtin.include_role:
        name: agent
        tasks_from: drain
    - name: Delete what belongs to it
      ansible.builtin.include_role:
        name: agent
        tasks_from: remove

- name: Remove the controller
  hosts: "{{ node | default('none') }}:&controllers"
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Take it out of its site, and delete what belongs to it
      ansible.builtin.include_role:
        name: controller
        tasks_from: remove
