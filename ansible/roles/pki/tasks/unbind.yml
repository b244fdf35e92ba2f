# Encrypts secrets again that are bound to the TPM's PCR 7, as those of earlier releases are. No daemon needs a restart for it.
# `pki_must_open`: fail if one cannot be decrypted, because the playbook does not install them again.
---
- name: Free the secrets from PCR 7
  ansible.builtin.command:
    argv: "{{ ['bash', '-s', pki_credstore] + (['--check'] if ansible_check_mode else []) }}"
    stdin: "{{ lookup('ansible.builtin.file', 'unbind') }}"
  register: pki_unbound
  changed_when: pki_unbound.stdout is search('(?m)^freed ')
  check_mode: false
  when: not pki_seal_to_secure_boot | bool

# Their daemon may still run, but would not start again.
- name: Check that all of them can be decrypted
  ansible.builtin.assert:
    that: pki_shut | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: {{ pki_shut | join(', ') }} cannot be decrypted, probably because Secure Boot or its keys have
      changed. Run site.yml of the version that is installed, which installs the secrets again, and then run this again
    quiet: true
  when: pki_must_open | default(false)
  vars:
    pki_shut: "{{ pki_unbound.stdout | default('') | regex_findall('(?m)^shut (.*)$') }}"
