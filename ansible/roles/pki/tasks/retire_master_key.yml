# Once no stored data needs the previous master key, sets it aside on the control node, where older backups may need it.
---
- name: Wait up to a day until stored data is resealed (izar master-key shows the progress)
  ansible.builtin.command: izar --json master-key
  register: pki_replacement
  until: pki_replacement.rc == 0 and (pki_replacement.stdout | from_json).stage == 'removable'
  retries: 8640
  delay: 10
  changed_when: false

- name: Keep it under its fingerprint
  ansible.builtin.command:
    cmd: mv previous-master-key retired-master-key-{{ (pki_replacement.stdout | from_json).controllers[0].report.held.previous }}
    chdir: "{{ cluster_pki_dir }}"
    removes: "{{ cluster_pki_dir }}/previous-master-key"
  delegate_to: localhost
  become: false
