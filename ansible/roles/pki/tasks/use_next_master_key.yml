# Once all controllers accept the next master key, makes it the current one on the control node.
---
- name: Wait until all controllers accept it
  ansible.builtin.command: izar --json master-key
  register: pki_replacement
  until: pki_replacement.rc == 0 and (pki_replacement.stdout | from_json).stage in ['switching', 'resealing', 'removable']
  retries: 30
  delay: 2
  changed_when: false

# `ln` fails instead of overwriting a previous key.
- name: Swap the master key files
  ansible.builtin.shell:
    cmd: ln master-key previous-master-key && mv next-master-key master-key
    chdir: "{{ cluster_pki_dir }}"
    removes: "{{ cluster_pki_dir }}/next-master-key"
  delegate_to: localhost
  become: false
