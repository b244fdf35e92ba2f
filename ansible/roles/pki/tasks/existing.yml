# Checks that the control node has the CA and the secrets of an existing site. preflight.yml notices missing ones only while a
# controller still has them. Changes nothing.
---
- name: Check that no secret is missing
  ansible.builtin.assert:
    that: pki_lacking | length == 0
    fail_msg: >-
      Nothing was changed, because the control node lacks {{ pki_lacking | join(', ') }}. A restore never creates secrets, since
      the backup and its API keys work only with the old ones. Put back your copy of {{ cluster_pki_dir }}, or give the vault
      with pki_master_key and pki_pepper. Do not run site.yml, which would create new ones (docs/backup.md)
    quiet: true
  run_once: true
  vars:
    pki_needed: >-
      {{ ([] if pki_master_key else [cluster_pki_dir ~ '/master-key']) + ([] if pki_pepper else [cluster_pki_dir ~ '/pepper'])
      + [pki_ca_file] + ([] if pki_external | bool else [cluster_pki_dir ~ '/ca.key']) }}
    pki_lacking: "{{ pki_needed | reject('file') | list }}"

# A copy from offline storage may have lost its modes, and `izar pki issue` would refuse the key in the middle of the run.
- name: Get the mode of the CA's key
  ansible.builtin.stat:
    path: "{{ cluster_pki_dir }}/ca.key"
    follow: true
  register: pki_ca_key
  delegate_to: localhost
  become: false
  run_once: true

- name: Check that only its owner can read it
  ansible.builtin.assert:
    that: pki_ca_key.stat.mode.endswith('00')
    fail_msg: >-
      Nothing was changed, because {{ cluster_pki_dir }}/ca.key has the mode {{ pki_ca_key.stat.mode }}, so others can read it.
      Run `chmod -R go= {{ cluster_pki_dir }}`
    quiet: true
  run_once: true
  when: not pki_external | bool
