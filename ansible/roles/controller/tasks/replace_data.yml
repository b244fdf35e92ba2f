# Stops the controllers, and gives each a new data directory from `controller_restore_file`. Every host verifies the backup
# before any is stopped, and old data is moved away, never deleted.
---
# Lists of erasures from another place could differ between the hosts.
- name: Delete the copies of an interrupted run
  ansible.builtin.file:
    path: "{{ controller_restore_copies }}"
    state: absent

- name: Copy the backup, its bases, the lists of erasures and the audit segments
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: "{{ controller_restore_copies }}/"
    owner: root
    group: root
    mode: "0600"
    directory_mode: "0700"
  # One controller is enough for the segments: the others fetch them from it.
  loop: >-
    {{ [] if controller_restore_from_bucket else
    [controller_restore_file] + controller_backup_found.bases | map('regex_replace', '^', controller_place) | list
    + query('ansible.builtin.fileglob', controller_place ~ '*.izarerased')
    + (query('ansible.builtin.fileglob', controller_place ~ '*.izaraudit') if inventory_hostname == ansible_play_hosts_all[0] else []) }}
  vars:
    controller_place: "{{ controller_restore_file | dirname or '.' }}/"

- name: Check whether the host keeps its secrets unencrypted
  ansible.builtin.stat:
    path: /etc/izar/credentials/controller
  register: controller_plain

- name: Restore the backup
  vars:
    controller_restore_from: >-
      {{ controller_restore_file if controller_restore_from_bucket else controller_restore_copies ~ '/' ~ controller_restore_file | basename }}
    controller_restore_izar: "{{ controller_run + controller_run_with_key + ['/opt/izar/current/bin/izar', '--json'] }}"
  block:
    - name: Verify the backup with the host's master key
      ansible.builtin.command:
        argv: "{{ controller_restore_izar + ['backup', 'verify', controller_restore_from, '--config', '/etc/izar/controller.toml'] }}"
      register: controller_verified
      changed_when: false
      # An incomplete backup can be restored, and only the first controller has the audit segments. An unusable one prints nothing.
      failed_when: not controller_verified.stdout or (controller_verified.stdout | from_json).digest != controller_backup_found.digest

    # So that a later restore, which may know nothing of this one, gets a higher number from the clock (life.yml). A number that is far
    # ahead of the clock was an operator's choice.
    - name: Wait until the clock has passed the number of the life
      ansible.builtin.wait_for:
        timeout: "{{ controller_wait_s }}"
      when: 0 < controller_wait_s | int <= 3 * controller_life_step_s
      delegate_to: localhost
      become: false
      run_once: true
      vars:
        controller_wait_s: "{{ controller_life_epoch_s + (controller_new_life | int + 1) * controller_life_step_s - now().timestamp() | int }}"

    # Before anything is stopped, so that a repeated run does not reuse the number when no controller answers.
    - name: Note the number on the host
      ansible.builtin.copy:
        content: "{{ controller_new_life }}\n"
        dest: "{{ controller_state }}/life"
        owner: root
        group: root
        mode: "0644"

    # The socket first, because a request to it would start the daemon again. Disabled, so that a server that boots in the middle
    # of the restore starts no empty or old controller.
    - name: Stop and disable the controller and its socket
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: stopped
        enabled: false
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
        # A new server has none, and an interrupted run may have moved it already.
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
          '--incarnation', controller_new_life | string] + (['--without-erasures'] if controller_restore_without_erasures | bool else []) }}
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
