# Revokes all certificates of a host except its newest one. `pki_speaker` is the controller that runs the command.
---
- name: Revoke its older certificates
  ansible.builtin.command:
    cmd: izar pki revoke -
    stdin: "{{ lookup('ansible.builtin.file', pki_node_cert_file) }}"
  # It fails until the other site has the revocation, and the link may still be returning after a restart.
  register: pki_revoked
  until: pki_revoked.rc == 0
  retries: 10
  delay: 3
  changed_when: true
  delegate_to: "{{ pki_speaker | default(inventory_hostname, true) }}"
