# Revokes all certificates of a host except its newest one. `pki_speaker` is the controller that runs the command.
---
- name: Revoke its older certificates
  ansible.builtin.command:
    cmd: izar pki revoke -
    stdin: "{{ lookup('ansible.builtin.file', pki_node_cert_file) }}"
  changed_when: true
  delegate_to: "{{ pki_speaker | default(inventory_hostname, true) }}"
