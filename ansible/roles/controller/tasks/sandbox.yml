# Refuses a host on which a controller would refuse uploads, because it cannot confine their parser. Changes nothing.
---
- name: Test whether the host can confine the parser of uploads
  ansible.builtin.command:
    argv: ["{{ cluster_python }}", "-"]
    stdin: "{{ lookup('ansible.builtin.file', 'sandbox.py') }}"
  register: controller_sandbox
  changed_when: false
  check_mode: false

- name: Check that uploads are parsed confined, or with consent
  ansible.builtin.assert:
    that: controller_sandbox.stdout_lines | length == 0 or controller_settings.reader.allow_unconfined | default(false)
    fail_msg: >-
      {{ inventory_hostname }}: its controller would refuse uploads, because the kernel lacks
      {{ controller_sandbox.stdout_lines | join(' and ') }}. Enable that; only LibreOffice needs Landlock, so you can also remove
      it. To accept the risk, add `reader: {allow_unconfined: true}` to controller_settings (docs/documents.md)
    quiet: true
