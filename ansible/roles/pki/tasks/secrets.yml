# Checks that the controllers would keep their pepper and master key. With another pepper, every API key would be refused; with
# another master key, nothing that the old one encrypted could be opened. A secret that the controllers already accept as the
# next one is allowed (rotate_pepper.yml, rotate_master_key.yml). Compares only hashes. Changes nothing.
---
- name: Get hashes of the controllers' secrets
  ansible.builtin.shell:
    cmd: |
      set -o pipefail
      for name in pepper master-key next-pepper next-master-key previous-master-key; do
        sealed={{ pki_credstore }}/izar.$name plain={{ pki_plain }}/$name
        [ -e $plain ] || [ -e $sealed ] || continue
        digits=$({ cat $plain || systemd-creds decrypt --name=$name $sealed -; } 2>/dev/null | tr -d '[:space:]' | tr A-F a-f)
        echo "$name $([ -z "$digits" ] && echo shut || printf %s "$digits" | sha256sum)"
      done
    executable: /bin/bash
  register: pki_kept
  changed_when: false
  failed_when: false
  check_mode: false
  no_log: true
  # Hosts that are down are skipped; the others have the same secrets.
  ignore_unreachable: true
  any_errors_fatal: false
  # Hosts in this run check themselves; the others are checked from here.
  loop: "{{ [inventory_hostname] + (groups['controllers'] | difference(ansible_play_hosts_all)) }}"
  delegate_to: "{{ item }}"

# In the same format as above.
- name: Get hashes of the secrets that this host would get
  ansible.builtin.set_fact:
    pki_given: |
      {% for name, digits in pki_digits.items() %}
      {{ name }} {{ 'none' if not digits else digits | hash('sha256') ~ '  -' if digits is match('^[0-9a-f]{64}$') else 'wrong' }}
      {% endfor %}
  no_log: true
  vars:
    pki_pepper_there: "{{ (cluster_pki_dir ~ '/pepper') is exists }}"
    pki_master_key_there: "{{ (cluster_pki_dir ~ '/master-key') is exists }}"
    pki_digits:
      pepper: >-
        {{ (pki_pepper if pki_pepper else lookup('ansible.builtin.file', cluster_pki_dir ~ '/pepper') if pki_pepper_there else '')
        | string | lower | regex_replace('\s', '') }}
      master-key: >-
        {{ (pki_master_key if pki_master_key else lookup('ansible.builtin.file', cluster_pki_dir ~ '/master-key')
        if pki_master_key_there else '') | string | lower | regex_replace('\s', '') }}

- name: Check the format of the secrets
  ansible.builtin.assert:
    that: pki_wrong | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: {{ pki_wrong | join(' and ') }} must be 64 hexadecimal digits. Correct pki_pepper or
      pki_master_key, or, if these are not set, the file of that name in {{ cluster_pki_dir }}
    quiet: true
  vars:
    pki_wrong: "{{ pki_given.splitlines() | select('search', ' wrong$') | map('split') | map('first') | list }}"

- name: Check that no existing secret would be created again
  ansible.builtin.assert:
    that: pki_owners | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: {{ pki_absent | join(' and ') }} would be created, although already in use on
      {{ pki_owners | join(', ') }}. Set pki_pepper or pki_master_key to the existing secret, or put its file back into
      {{ cluster_pki_dir }}, from your backup or from one of these hosts, where root can read it with
      `systemd-creds decrypt --name={{ pki_absent[0] }} /etc/credstore.encrypted/izar.{{ pki_absent[0] }} -`, or in {{ pki_plain }}
    quiet: true
  when: pki_absent | length > 0
  vars:
    pki_absent: "{{ pki_given.splitlines() | select('search', ' none$') | map('split') | map('first') | list }}"
    pki_owners: >-
      {{ groups['controllers'] | intersect(ansible_play_hosts_all) | map('extract', hostvars) | selectattr('pki_kept', 'defined')
      | map(attribute='pki_kept.results') | flatten | selectattr('stdout', 'defined')
      | selectattr('stdout', 'search', '(?m)^(' ~ (pki_absent | join('|')) ~ ') ') | map(attribute='item') | unique | list }}

- name: Check that the secrets stay the same
  ansible.builtin.assert:
    that: pki_replaced | default('', true) | split | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: the secrets in use ({{ pki_replaced | default('', true) | split | join(', ') }}) differ from
      those in pki_pepper, pki_master_key or {{ cluster_pki_dir }}. With another pepper, every API key is refused; with another
      master key, existing backups cannot be opened. Check that this is the right vault or folder. To replace the pepper and keep
      the API keys, use rotate_pepper.yml; for the master key, rotate_master_key.yml.
      To replace the secrets anyway, add -e pki_replace_secrets=true
    quiet: true
  when: not pki_replace_secrets | bool
  # A secret that the host cannot decrypt is not in use, so it can be replaced.
  vars:
    pki_replaced: >-
      {% for host in pki_kept.results | selectattr('stdout', 'defined') %}
      {% set next = host.stdout.splitlines() | select('match', 'next-') | map('replace', 'next-', '') | list %}
      {% set accepted = next | intersect(pki_given.splitlines()) | map('split') | map('first') | list %}
      {% for kept in host.stdout.splitlines() | difference(pki_given.splitlines()) | reject('search', ' shut$|^next-|^previous-') %}
      {{ '' if (kept.split()[0] ~ ' none') in pki_given.splitlines() or kept.split()[0] in accepted
      else host.item ~ ':' ~ kept.split()[0] }}
      {% endfor %}
      {% endfor %}

- name: Check that no master key is removed while stored data needs it
  when:
    - not pki_replace_secrets | bool
    - cluster_master_keys_beside | length == 0
    - pki_kept.results[0].stdout | default('') is search('(next|previous)-master-key ')
  block:
    - name: Ask how far the replacement is
      ansible.builtin.command: izar --json master-key
      register: pki_replacement
      changed_when: false
      check_mode: false
    - name: Check that this controller needs only one key
      ansible.builtin.assert:
        that: (pki_replacement.stdout | from_json).stage in ['idle', 'accepting', 'removable']
        fail_msg: >-
          {{ inventory_hostname }}: stored data may still need both master keys. Put the other one back, until izar master-key
          says that it can be removed
        quiet: true
