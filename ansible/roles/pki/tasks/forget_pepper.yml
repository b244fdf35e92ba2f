# Deletes the previous pepper on the control node if no API key needs it any more. `pki_speaker` is the controller to ask.
---
- name: List the API keys
  ansible.builtin.command: izar --json keys list
  register: pki_keys
  changed_when: false
  check_mode: false
  become: true
  delegate_to: "{{ pki_speaker | default(inventory_hostname, true) }}"

- name: Check that none needs it
  ansible.builtin.assert:
    that: pki_waiting | length == 0
    fail_msg: >-
      {{ pki_waiting | join(', ') }} would be refused without the previous pepper: they were not used since the pepper changed. Wait
      until they are, or revoke them (izar keys revoke), then run this again
    quiet: true
  vars:
    pki_waiting: >-
      {{ (pki_keys.stdout | from_json)['keys'] | selectattr('status', 'equalto', 'active')
      | selectattr('pepper', 'equalto', 'previous') | map(attribute='id') | list }}

- name: Delete it
  ansible.builtin.file:
    path: "{{ cluster_pki_dir }}/previous-pepper"
    state: absent
  delegate_to: localhost
  become: false
