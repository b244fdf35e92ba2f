# Replaces the pepper while the cluster serves and every API key stays valid. All controllers first accept the new pepper, then
# use it and still accept the old one. If a run is interrupted, run it again; it resumes where it stopped.
#
# Each API key moves to the new pepper when it is next used. When `izar doctor` says that no key needs the old one, remove it
# with -e pki_forget_pepper=true. Only then can you replace the pepper again.
---
- name: Refuse an old Ansible
  ansible.builtin.import_playbook: check_ansible.yml

- name: Create the new pepper
  hosts: controllers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Create it on the control node
      ansible.builtin.include_role:
        name: pki
        tasks_from: next_pepper
        apply:
          delegate_to: localhost
          run_once: true
      when: not pki_forget_pepper | default(false) | bool

- name: Remove the old pepper, if requested
  hosts: controllers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Find a controller to ask
      ansible.builtin.include_role:
        name: agent
        tasks_from: speaker
      when: pki_forget_pepper | default(false) | bool
    - name: Remove it on the control node
      ansible.builtin.include_role:
        name: pki
        tasks_from: forget_pepper
        apply:
          run_once: true
      vars:
        pki_speaker: "{{ agent_speaker }}"
      when: pki_forget_pepper | default(false) | bool

- name: Let controllers accept the new pepper
  ansible.builtin.import_playbook: site.yml

- name: Make the new pepper the current one
  hosts: controllers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Swap the files on the control node
      ansible.builtin.include_role:
        name: pki
        tasks_from: use_next_pepper
        apply:
          delegate_to: localhost
          run_once: true

- name: Let controllers use the new pepper
  ansible.builtin.import_playbook: site.yml
