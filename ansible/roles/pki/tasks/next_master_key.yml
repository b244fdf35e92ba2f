# Creates the next master key on the control node. After an interrupted run, the next one continues with the same key.
---
- name: Check that the master key is a file on the control node
  ansible.builtin.assert:
    that:
      - not pki_master_key
      - (cluster_pki_dir ~ '/master-key') is exists
    fail_msg: >-
      This playbook can only replace {{ cluster_pki_dir }}/master-key. If pki_master_key comes from a vault, follow
      docs/encryption.md, and run site.yml after each step
    quiet: true

- name: Create the next master key, unless a change is in progress
  ansible.builtin.copy:
    content: "{{ lookup('ansible.builtin.password', '/dev/null', chars=['abcdef', 'digits'], length=64) }}\n"
    dest: "{{ cluster_pki_dir }}/next-master-key"
    mode: "0600"
    force: false
  when: (cluster_pki_dir ~ '/previous-master-key') is not exists
  no_log: true

- name: Finish an interrupted swap
  ansible.builtin.command:
    cmd: mv next-master-key master-key
    chdir: "{{ cluster_pki_dir }}"
    removes: "{{ cluster_pki_dir }}/next-master-key"
  when:
    - (cluster_pki_dir ~ '/previous-master-key') is exists
    - (cluster_pki_dir ~ '/previous-master-key') is same_file(cluster_pki_dir ~ '/master-key')
