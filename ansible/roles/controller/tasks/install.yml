# Installs a controller's units and configuration. It neither starts nor enables anything.
---
- name: Install the units
  ansible.builtin.copy:
    src: "{{ cluster_files }}/systemd/{{ item }}"
    dest: /etc/systemd/system/{{ item }}
    owner: root
    group: root
    mode: "0644"
  loop:
    - izar-controller.service
    - izar-controller.socket
    - izar-backup.service
    - izar-backup.timer

- name: Create the folder for changes to the unit
  ansible.builtin.file:
    path: /etc/systemd/system/izar-controller.service.d
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Set the allowed networks
  ansible.builtin.template:
    src: networks.conf.j2
    dest: /etc/systemd/system/izar-controller.service.d/networks.conf
    owner: root
    group: root
    mode: "0644"
  when: (controller_networks + controller_added_networks) | length > 0

- name: Use the unit's own networks
  ansible.builtin.file:
    path: /etc/systemd/system/izar-controller.service.d/networks.conf
    state: absent
  when: (controller_networks + controller_added_networks) | length == 0

- name: Create tenant storage folders
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    owner: izar-controller
    group: izar-controller
    mode: "0700"
  loop: "{{ controller_storage }}"

- name: Let the controller write there
  ansible.builtin.template:
    src: storage.conf.j2
    dest: /etc/systemd/system/izar-controller.service.d/storage.conf
    owner: root
    group: root
    mode: "0644"

- name: Install LibreOffice, which converts older office files
  ansible.builtin.package:
    name: [libreoffice-writer, libreoffice-calc, libreoffice-impress, libreoffice-math]
  when: controller_libreoffice | bool

- name: Write the secrets of outside services
  ansible.builtin.copy:
    content: "{{ item.value }}"
    dest: /etc/izar/{{ item.key }}.secret
    owner: root
    group: izar-controller
    mode: "0640"
  loop: "{{ controller_secrets | dict2items }}"
  no_log: true

- name: Prepare the directory for model files
  ansible.builtin.include_role:
    name: cluster
    tasks_from: models_dir
  vars:
    cluster_daemon: controller
    cluster_models_dir: "{{ controller_models_dir }}"

- name: Write the configuration
  ansible.builtin.template:
    src: controller.toml.j2
    dest: /etc/izar/controller.toml
    owner: root
    group: izar
    mode: "0640"
    validate: /opt/izar/{{ cluster_version }}/bin/izar-controller --check-config --config %s

- name: Configure hourly backups
  ansible.builtin.template:
    src: backup.env.j2
    dest: /etc/izar/backup.env
    owner: root
    group: root
    # It may contain the access key of a bucket. systemd reads it as root.
    mode: "0600"
  no_log: "{{ controller_backup_env | length > 0 }}"
  # A restore reads the bucket with these settings too.
  when: controller_backup_to | length > 0 or controller_restore_from_bucket

- name: Check whether a version is current
  ansible.builtin.stat:
    path: /opt/izar/current
  register: controller_current

- name: Make this version the current one if there is none
  ansible.builtin.file:
    src: "{{ cluster_version }}"
    dest: /opt/izar/current
    state: link
    force: true
    follow: false
  when: not controller_current.stat.exists

# Asks systemd instead of relying on this run's changes: an interrupted run may have written the units and stopped.
- name: Check whether systemd must reload the units
  ansible.builtin.shell:
    cmd: >-
      for unit in izar-controller.service izar-controller.socket izar-backup.service izar-backup.timer; do
      systemctl show -p NeedDaemonReload --value $unit; done
  register: controller_units
  changed_when: false
  check_mode: false

- name: Reload the units
  ansible.builtin.systemd:
    daemon_reload: true
  when: "'yes' in controller_units.stdout_lines"
