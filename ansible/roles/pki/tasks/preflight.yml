# Checks that new certificates and secrets would not cut the host off from the others. Changes nothing.
---
- name: Get the host's CA and certificate
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - cat /etc/izar/pki/ca.pem && echo =shows= && cat /etc/izar/pki/{{ pki_shown }}
  register: pki_host
  changed_when: false
  # A new host has none.
  failed_when: false
  check_mode: false
  vars:
    pki_shown: "{{ (pki_role == 'agent' and inventory_hostname in groups['controllers']) | ternary('agent.pem', 'node.pem') }}"

- name: Check that the files of your own CA exist
  ansible.builtin.assert:
    that: pki_missing | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: pki_external is set, but {{ pki_missing | join(', ') }} is not on the control node. Copy the
      files from your CA there, or set other paths (docs/bare-metal.md)
    quiet: true
  vars:
    pki_files:
      agent:
        - "{{ pki_ca_file }}"
        - "{{ pki_node_cert_file }}"
        - "{{ pki_node_key_file }}"
      controller:
        - "{{ pki_api_cert_file }}"
        - "{{ pki_api_key_file }}"
    pki_missing: "{{ (pki_files.agent + (pki_files[pki_role] if pki_role == 'controller' else [])) | reject('exists') | list }}"
  when: pki_external | bool

# Daemons use a new CA file without a restart. So if no CA stayed trusted, nodes would refuse each other immediately.
- name: Check that one trusted CA remains
  ansible.builtin.assert:
    that: pki_trusted | intersect(pki_trusts_then) | length > 0
    fail_msg: >-
      {{ inventory_hostname }}: {{ pki_ca_file }} has no CA that this host trusts now, so it could not connect to the others.
      If the CA's folder was lost, restore it from your backup. To replace the CA, run rotate_certs.yml three times: with both CAs
      in this file, then with the new certificates, then without the old CA
    quiet: true
  when: pki_trusted | length > 0
  # Compares certificates without their line breaks.
  vars: &certificates
    pki_block: '(?s)-----BEGIN CERTIFICATE-----(.+?)-----END CERTIFICATE-----'
    pki_trusted: "{{ pki_host.stdout.split('=shows=') | first | regex_findall(pki_block) | map('regex_replace', '\\s', '') | list }}"
    pki_trusts_then: >-
      {{ (lookup('ansible.builtin.file', pki_ca_file) if pki_ca_file is exists else '')
      | regex_findall(pki_block) | map('regex_replace', '\s', '') | list }}
    pki_ca_goes: "{{ pki_trusted | difference(pki_trusts_then) | length > 0 }}"
    pki_shows: "{{ pki_host.stdout.split('=shows=') | last | regex_findall(pki_block) | map('regex_replace', '\\s', '') | list }}"
    pki_shows_then: >-
      {{ (lookup('ansible.builtin.file', pki_node_cert_file) if pki_node_cert_file is exists else '')
      | regex_findall(pki_block) | map('regex_replace', '\s', '') | list }}

- name: Note whether the agent would get another certificate or CA
  ansible.builtin.set_fact:
    pki_agent_differs: >-
      {{ pki_trusted != pki_trusts_then or pki_shows != pki_shows_then
      or (not pki_external | bool and pki_names_file is exists and lookup('ansible.builtin.file', pki_names_file) != pki_names) }}
  when: pki_role == 'agent'
  vars:
    <<: *certificates
    pki_names_file: "{{ pki_node_cert_file }}.names"
    pki_names: "{{ cluster_id }} {{ cluster_site }} {{ cluster_address }}"

- name: Check that no CA is removed before its certificates
  ansible.builtin.assert:
    that: not pki_ca_goes or pki_shows == pki_shows_then
    fail_msg: >-
      {{ inventory_hostname }}: {{ pki_ca_file }} lacks a CA that this host trusts now, and the host does not use
      {{ pki_node_cert_file }} yet. Run rotate_certs.yml with both CAs in the file first, and remove the old CA when all hosts
      use their new certificates
    quiet: true
  vars: *certificates

# A daemon uses its old certificate until it is restarted with the new key, even if the new certificate is installed. Nodes that
# trust only the new CA would refuse it. So this checks all hosts, including those outside this run.
- name: Find daemons that still use their old certificate
  ansible.builtin.shell:
    cmd: |
      for unit in izar-controller:node.pem izar-agent:{{ pki_of_agent }}; do
        began=$({{ cluster_started }} ${unit%:*})
        systemctl is-active --quiet ${unit%:*} && find /etc/izar/pki/${unit#*:} -newermt "$began" -printf "${unit%:*}\n"
      done
  register: pki_showing
  changed_when: false
  failed_when: false
  check_mode: false
  # Hosts that are down use no certificate.
  ignore_unreachable: true
  any_errors_fatal: false
  loop: "{{ [inventory_hostname] + (pki_nodes | difference(ansible_play_hosts_all)) }}"
  delegate_to: "{{ item }}"
  when: pki_ca_goes
  vars:
    <<: *certificates
    pki_nodes: "{{ (groups['controllers'] | default([]) + groups['agents'] | default([])) | unique }}"
    pki_of_agent: "{{ (item in groups['controllers'] | default([])) | ternary('agent.pem', 'node.pem') }}"

- name: Check that no daemon uses a certificate of a removed CA
  ansible.builtin.assert:
    that: pki_late | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: {{ pki_ca_file }} lacks a CA that this host trusts now, and on {{ pki_late | join(', ') }} a
      daemon still uses its old certificate. Run rotate_certs.yml with both CAs in the file, which restarts it, and then without
      the old CA
    quiet: true
  when: pki_ca_goes
  vars:
    <<: *certificates
    pki_late: >-
      {{ pki_showing.results | selectattr('stdout', 'defined') | selectattr('stdout', 'search', 'izar-')
      | map(attribute='item') | list }}

- name: Check that the secrets stay the same
  ansible.builtin.include_tasks: secrets.yml
  when: pki_role == 'controller'
