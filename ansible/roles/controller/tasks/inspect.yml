# Reads the backup with the secrets that the controllers would get, and refuses what would make the restore fail later. Sets
# `controller_backup_found` to the report of `izar backup verify`, and `controller_backups_beside` to the headers of the site's
# backups in the same place. Changes nothing.
#
# Bare servers have no programs, so the control node does this. A bucket is read by a controller, if one is installed.
---
- name: Check whether the programs are installed
  ansible.builtin.stat:
    path: /opt/izar/current/bin/izar
    get_checksum: false
  register: controller_program

- name: Inspect the backup
  run_once: true
  vars:
    controller_readers: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('controller_program.stat.exists')
      | map(attribute='inventory_hostname') | list if controller_restore_from_bucket else [] }}
    controller_reader: "{{ controller_readers | first | default('localhost') }}"
    controller_reader_izar: "{{ '/opt/izar/current' if controller_readers else cluster_files }}/bin/izar"
    controller_from_vault:
      master-key: "{{ pki_master_key | default('') }}"
      next-master-key: "{{ cluster_next_master_key }}"
      pepper: "{{ pki_pepper | default('') }}"
      next-pepper: "{{ cluster_next_pepper }}"
      previous-pepper: "{{ cluster_previous_pepper }}"
  block:
    # Secrets go through standard input and pipes, so that no file and no command line has them.
    - name: List the backups, and verify this one
      ansible.builtin.command:
        cmd: bash
        stdin: |
          {% for name, value in controller_backup_env.items() %}
          export {{ name }}={{ value | string | quote }}
          {% endfor %}
          {% if item == 'list' %}
          {{ controller_reader_izar | quote }} --json backup list --to {{ (controller_restore_file | dirname or '.') | quote }}
          {% else %}
          {{ controller_reader_izar | quote }} --json backup verify \
          {% for name in controller_restore_master_keys + ['pepper'] + cluster_peppers_beside %}
          {% set secret = controller_from_vault[name] or lookup('ansible.builtin.file', cluster_pki_dir ~ '/' ~ name) %}
            --{{ name | regex_replace('^(next|previous)-', '') }} <(echo {{ secret | string | quote }}) \
          {% endfor %}
            -- {{ controller_restore_file | quote }}
          {% endif %}
      loop: [list, verify]
      register: controller_read
      changed_when: false
      # An incomplete backup can be restored, and has a report. An unusable one prints nothing.
      failed_when: false
      check_mode: false
      no_log: true
      delegate_to: "{{ controller_reader | default(inventory_hostname, true) }}"
      become: "{{ controller_readers | length > 0 }}"

    - name: Note what they say
      ansible.builtin.set_fact:
        controller_backups_listed: "{{ (controller_read.results[0].stdout or '{\"backups\": []}') | from_json }}"
        controller_backup_found: "{{ (controller_read.results[1].stdout or '{}') | from_json }}"
        controller_backup_errors: "{{ controller_read.results[1].stderr }}"

    # First, and from the header, because another cluster's backup also has another master key.
    - name: Check that it is a backup of this site
      ansible.builtin.assert:
        that: "[controller_header.cluster, controller_header.site] == [cluster_id | string, cluster_site | string]"
        fail_msg: >-
          Nothing was changed, because {{ controller_restore_file }} is a backup of cluster {{ controller_header.cluster }}, site
          {{ controller_header.site }}, but the inventory is for cluster {{ cluster_id }}, site {{ cluster_site }}. Choose another
          backup, or correct cluster_id and cluster_site; new servers must keep both names
        quiet: true
      when: controller_header is mapping
      vars:
        controller_header: >-
          {{ controller_backup_found or controller_backups_listed.backups
          | selectattr('name', 'equalto', controller_restore_file | basename) | map(attribute='header') | first | default('') }}

    - name: Check that it opens
      ansible.builtin.assert:
        that: controller_backup_found | length > 0
        fail_msg: >-
          Nothing was changed, because {{ controller_reader | replace('localhost', 'the control node') }} cannot read the backup
          with the master key in {{ 'pki_master_key' if pki_master_key | default('') else cluster_pki_dir }}:
          {{ controller_backup_errors }}
        quiet: true

    - name: Check that its API keys work with the pepper
      ansible.builtin.assert:
        that: controller_backup_found.pepper.working_keys > 0 or controller_backup_found.pepper.refused_keys == 0
        fail_msg: >-
          Nothing was changed, because no API key in the backup works with the pepper in
          {{ 'pki_pepper' if pki_pepper | default('') else cluster_pki_dir }}. Put back the pepper that the site had at the time
          of the backup; if it has been replaced since, name the old one previous-pepper. If it is lost, add
          -e restore_without_keys=true, and give every client a new key
        quiet: true
      when: not controller_restore_without_keys | bool

    - name: Check that the list of erasures can be read
      ansible.builtin.assert:
        that:
          - "'an .izarerased file' not in controller_backup_found.missing"
          - not controller_locked
        fail_msg: >-
          Nothing was changed, because erased data would come back:
          {{ controller_locked or 'there is no .izarerased file next to the backup that is as new and of its history' }}.
          Copy the newest one there; docs/encryption.md says how to restore across two master keys. If it is lost, add
          -e restore_without_erasures=true, and repeat the erasures yourself
        quiet: true
      when: not controller_restore_without_erasures | bool
      vars:
        controller_locked: "{{ controller_backup_errors | regex_findall('the later erasures in [^;]*') | join }}"

    - name: Note the site's other backups
      ansible.builtin.set_fact:
        controller_backups_beside: >-
          {{ controller_backups_listed.backups | map(attribute='header') | select
          | selectattr('cluster', 'equalto', cluster_id | string) | selectattr('site', 'equalto', cluster_site | string) | list }}
