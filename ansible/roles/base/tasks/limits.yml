# Warns about the units' limits that this host ignores. It never fails, because a site may have other protections in their place.
---
- name: Test which of the units' limits the host enforces
  ansible.builtin.command:
    argv: [bash, -s]
    stdin: "{{ lookup('ansible.builtin.file', 'limits') }}"
  register: base_limits
  changed_when: false
  failed_when: false
  check_mode: false

- name: Warn about limits that are not in force
  ansible.builtin.debug:
    msg: "WARNING {{ inventory_hostname }}: {{ item[0] }}: {{ item[1] }}. Remedy: {{ item[2] }}"
  loop: "{{ base_limits.stdout | default('') | regex_findall('(.+)\\t(.+)\\t(.+)') | map('list') | list }}"
  loop_control:
    label: "{{ item[0] }}"

- name: Warn if the limits could not be tested
  ansible.builtin.debug:
    msg: "WARNING {{ inventory_hostname }}: the units' limits could not be tested, so do not rely on them: {{ base_limits.stderr | default('') }}"
  when: base_limits.rc | default(1) != 0
