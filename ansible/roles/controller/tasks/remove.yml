# Takes a controller out of its site, and then deletes its units, configuration, secrets and data. Its backups stay. An
# interrupted run can be repeated.
---
- name: Find the site's members
  ansible.builtin.include_tasks: members.yml

- name: Check that the site works without it
  ansible.builtin.assert:
    that: controller_speaker is defined
    fail_msg: "{{ inventory_hostname }}: no other controller of site {{ cluster_site }} answers and knows a leader"
    quiet: true

- name: Drain it, and take it out of its site
  when: controller_listed | length > 0
  block:
    - name: Drain it
      ansible.builtin.include_tasks: drain.yml
      when: not ansible_check_mode

    - name: Take it out of its site
      ansible.builtin.command: izar controllers remove {{ cluster_node }} --yes
      register: controller_taken_out
      changed_when: true
      delegate_to: "{{ controller_speaker | default(inventory_hostname, true) }}"
  rescue:
    - name: Undo the drain
      ansible.builtin.command: izar undrain
      changed_when: true
      failed_when: false

    - name: Fail because it cannot be taken out
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }}: left in service: {{ controller_taken_out.stderr | default('its answers did not end') }}"

- name: Stop it
  ansible.builtin.systemd:
    name: "{{ item }}"
    state: stopped
    enabled: false
  register: controller_stopped
  failed_when:
    - controller_stopped is failed
    - "'Could not find the requested service' not in controller_stopped.msg"
  loop:
    - izar-backup.timer
    - izar-controller.socket
    - izar-controller.service

- name: Find its encrypted secrets, and its folders on other disks
  ansible.builtin.find:
    paths: "{{ ['/etc/credstore.encrypted'] + controller_storage + [controller_models_dir] | select | list }}"
    file_type: any
    use_regex: true
    patterns:
      - izar-controller[.](node|api)[.]key$
      - izar[.](next-|previous-)?(pepper|master-key)$
      - "{{ (cluster_id ~ '-' ~ cluster_site ~ '-' ~ cluster_node) | regex_escape }}[.][0-9]+$"
      - "{{ (cluster_id ~ '-' ~ cluster_site ~ '-controller-' ~ cluster_node) | regex_escape }}$"
  register: controller_found

- name: Delete its files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ controller_files + controller_found.files | map(attribute='path') | list }}"
  vars:
    controller_files:
      - /etc/systemd/system/izar-controller.service
      - /etc/systemd/system/izar-controller.service.d
      - /etc/systemd/system/izar-controller.socket
      - /etc/systemd/system/izar-backup.service
      - /etc/systemd/system/izar-backup.timer
      - /etc/izar/controller.toml
      - /etc/izar/backup.env
      - /etc/izar/credentials/controller
      - /var/lib/izar/controller

- name: Delete the secrets of outside services
  ansible.builtin.file:
    path: /etc/izar/{{ item }}.secret
    state: absent
  loop: "{{ controller_secrets | list }}"

- name: Reload systemd
  ansible.builtin.systemd:
    daemon_reload: true
