# Restores a site from one backup, `controller_restore_file`: a file on the control node, or s3://…. All controllers of the site
# go through each step together, because all must have stopped before the first is restored, and all must be restored before
# the first starts. The backup is verified before anything is stopped, and old data is moved away, never deleted.
# If a run is interrupted, run the same command again.
---
- name: Check the confirmation and the hosts
  ansible.builtin.assert:
    that:
      - controller_restore_file | length > 0
      - controller_restore_confirm | bool
      - cluster_controllers | symmetric_difference(ansible_play_hosts_all) | length == 0
    fail_msg: >-
      A restore stops site {{ cluster_site }} and returns it to the state of a backup; docs/backup.md says what is lost. To
      continue, give -e restore_file=FILE (on the control node, or s3://BUCKET/PREFIX/NAME) and -e restore_confirm=yes. The run
      must include all controllers of one site and no other ({{ cluster_controllers | join(',') }}); use --limit
    quiet: true

- name: Copy the backup to the host
  ansible.builtin.copy:
    src: "{{ controller_restore_file }}"
    dest: "{{ controller_state }}/restore.izarbak"
    owner: root
    group: root
    mode: "0600"
  when: not controller_restore_file.startswith('s3://')

# The header of an incremental backup names its base, in plain JSON. A chain has at most 24 backups.
- name: Find the bases of the backup
  ansible.builtin.shell: |
    set -o pipefail
    file={{ controller_restore_file | quote }}
    for _ in $(seq 23); do
      base=$(head -c 4108 "$file" | LC_ALL=C grep -ao '"base":."name":"[^"/]*' | cut -d '"' -f 6) || break
      file=$(dirname "$file")/$base
      echo "$file"
    done
  args:
    executable: /bin/bash
  delegate_to: localhost
  become: false
  check_mode: false
  changed_when: false
  register: controller_restore_bases
  when: not controller_restore_file.startswith('s3://')

- name: Copy the bases next to the backup
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: "{{ controller_state }}/{{ item | basename }}"
    owner: root
    group: root
    mode: "0600"
  loop: "{{ controller_restore_bases.stdout_lines | default([]) }}"

- name: Copy the erasure lists next to the backup
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: "{{ controller_state }}/{{ item | basename }}"
    owner: root
    group: root
    mode: "0600"
  with_fileglob: "{{ controller_restore_file | dirname }}/*.izarerased"
  when: not controller_restore_file.startswith('s3://')

# One controller is enough: the others fetch the segments from it.
- name: Copy the audit segments beside it
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: "{{ controller_state }}/{{ item | basename }}"
    owner: root
    group: root
    mode: "0600"
  with_fileglob: "{{ controller_restore_file | dirname }}/*.izaraudit"
  when:
    - not controller_restore_file.startswith('s3://')
    - inventory_hostname == ansible_play_hosts_all[0]

- name: Check whether the host keeps its secrets unencrypted
  ansible.builtin.stat:
    path: /etc/izar/credentials/controller
  register: controller_plain

- name: Restore the backup
  when: not ansible_check_mode
  vars:
    controller_restore_from: "{{ controller_restore_file if controller_restore_file.startswith('s3://') else controller_state ~ '/restore.izarbak' }}"
    controller_restore_izar: "{{ controller_run + controller_run_with_key + ['/opt/izar/current/bin/izar', '--json'] }}"
  block:
    - name: Verify the backup with the master key
      ansible.builtin.command:
        argv: "{{ controller_restore_izar + ['backup', 'verify', controller_restore_from, '--config', '/etc/izar/controller.toml'] }}"
      register: controller_verified
      changed_when: false
      # An incomplete backup can be restored, and only the first controller has the audit segments. An unusable one prints nothing.
      failed_when: controller_verified.rc != 0 and not controller_verified.stdout

    - name: Show what the restore does not bring back, and what it undoes
      ansible.builtin.debug:
        msg: >-
          Missing from the backup: {{ (controller_verified.stdout | from_json).missing | default([]) | join(', ') or 'nothing' }}.
          Repeat every revocation since the backup, and every erasure since the newest .izarerased file.
      run_once: true

    - name: Check that all controllers have the same backup
      ansible.builtin.assert:
        that:
          - (controller_verified.stdout | from_json).cluster == cluster_id
          - (controller_verified.stdout | from_json).site == cluster_site
          - >-
            ansible_play_hosts | map('extract', hostvars, 'controller_verified') | map(attribute='stdout') | map('from_json')
            | map(attribute='digest') | unique | length == 1
        fail_msg: "{{ inventory_hostname }}: the backup is from another site, or differs between controllers: {{ controller_verified.stdout }}"
        quiet: true

    - name: Choose the number of the new life
      ansible.builtin.include_tasks: life.yml

    # Before anything is stopped, so that a repeated run does not reuse the number when no controller answers.
    - name: Note the number on the host
      ansible.builtin.copy:
        content: "{{ controller_new_life }}\n"
        dest: "{{ controller_state }}/life"
        owner: root
        group: root
        mode: "0644"

    # The socket first, because a request to it would start the daemon again.
    - name: Stop the controller and its socket
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: stopped
      loop:
        - izar-controller.socket
        - izar-controller.service

    - name: Choose a name for the old data
      ansible.builtin.set_fact:
        controller_restore_old: "{{ controller_state }}/controller.{{ now(utc=true).strftime('%Y%m%dT%H%M%SZ') }}"

    - name: Move the old data away
      ansible.builtin.command:
        argv:
          - mv
          - --no-target-directory
          - "{{ controller_state }}/controller"
          - "{{ controller_restore_old }}"
        # An interrupted run may have moved it already.
        removes: "{{ controller_state }}/controller"
        creates: "{{ controller_restore_old }}"

    - name: Create the new data directory
      ansible.builtin.file:
        path: "{{ controller_state }}/controller"
        state: directory
        owner: izar-controller
        group: izar-controller
        mode: "0700"

    - name: Keep model files and requests that wait to be recorded
      ansible.builtin.include_tasks: keep.yml

    - name: Restore this controller
      ansible.builtin.command:
        argv: >-
          {{ controller_restore_izar + ['restore', controller_restore_from, '--config', '/etc/izar/controller.toml',
          '--incarnation', controller_new_life | string] }}
      register: controller_restored
      changed_when: true

    - name: Check that all controllers have the same state
      ansible.builtin.assert:
        that:
          - >-
            ansible_play_hosts_all | map('extract', hostvars, 'controller_restored') | map(attribute='stdout')
            | map('from_json') | map(attribute='digest') | unique | length == 1
        fail_msg: >-
          {{ inventory_hostname }}: the restored controllers differ, so none was started. Their old data is in
          {{ controller_state }}/controller.*. The result here: {{ controller_restored.stdout }}
        quiet: true

    # The limit of five starts in five minutes is meant for crashes, but systemd also counts planned ones.
    - name: Forget earlier starts
      ansible.builtin.command: systemctl reset-failed izar-controller.service # noqa: command-instead-of-module
      changed_when: false
      # A unit that is not loaded has none.
      failed_when: false

    - name: Start the controller
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: started
      loop:
        - izar-controller.socket
        - izar-controller.service

    - name: Wait until it is ready
      ansible.builtin.include_tasks: gate.yml

    - name: Delete the copied backup
      ansible.builtin.file:
        path: "{{ controller_state }}/{{ item | basename }}"
        state: absent
      loop: "{{ ['restore.izarbak'] + controller_restore_bases.stdout_lines | default([]) }}"

    - name: Find the copied audit segments
      ansible.builtin.find:
        paths: "{{ controller_state }}"
        patterns: ["*.izaraudit", "*.izarerased"]
      register: controller_restored_segments

    - name: Delete them
      ansible.builtin.file:
        path: "{{ item.path }}"
        state: absent
      loop: "{{ controller_restored_segments.files }}"
      loop_control:
        label: "{{ item.path }}"

    - name: Report the result
      ansible.builtin.debug:
        msg: >-
          {{ inventory_hostname }}: restored as life {{ (controller_restored.stdout | from_json).incarnation }}. The old data is in
          {{ controller_state }}/controller.*; delete it when you no longer need it
