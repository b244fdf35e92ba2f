# Chooses the host's archive: that for its architecture, `base_architecture`, beside cluster_release. Changes nothing.
---
- name: Choose the archive for the host's architecture
  ansible.builtin.set_fact:
    base_archive: "{{ cluster_release | regex_replace('\\w+(?=-unknown-linux-[^/]*$)', base_architecture) }}"

- name: Check that the control node has this archive
  ansible.builtin.assert:
    that:
      - ('-' ~ base_architecture ~ '-') in (base_archive | basename)
      - base_archive == cluster_release or base_archive is file
    fail_msg: >-
      {{ inventory_hostname }}: {{ cluster_release | basename }} does not fit its architecture, {{ base_architecture }}.
      {{ ('Put ' ~ base_archive ~ ' and its .sig file on the control node')
      if base_architecture in ['x86_64', 'aarch64'] else 'Izar runs only on x86_64 and aarch64' }}
    quiet: true

# The caller has checked cluster_release, together with its unpacked folder.
- name: Check the signatures of the other archives
  ansible.builtin.command:
    argv:
      - "{{ role_path }}/files/check-archive"
      - "{{ cluster_files }}/ansible/release/verify"
      - "{{ base_other_archive }}"
      - "{{ cluster_allowed_signers }}"
  loop: "{{ ansible_play_batch | map('extract', hostvars, 'base_archive') | unique | reject('equalto', cluster_release) | list }}"
  loop_control:
    loop_var: base_other_archive
  register: base_other_archives
  changed_when: false
  check_mode: false
  delegate_to: localhost
  become: false
  run_once: true
