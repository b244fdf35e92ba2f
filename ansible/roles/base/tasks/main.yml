# Installs the release in /opt/izar/<version>, with users, folders and the journal's namespace. It does not touch the running
# version: `current` is switched when a daemon is restarted.
---
# Compares with the checksums in the signed tarball, because those on the host match whatever was unpacked with them.
- name: Check whether the release is installed and unchanged
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - cd /opt/izar/{{ cluster_version }} && {{ cluster_compare }}
  register: base_intact
  changed_when: false
  failed_when: false
  check_mode: false

- name: Create the release's folder
  ansible.builtin.file:
    path: /opt/izar/{{ cluster_version }}
    state: directory
    owner: root
    group: root
    mode: "0755"

# Not `unarchive`, which decompresses it several times, and overlooks a damaged file whose time is unchanged.
- name: Unpack the release
  when:
    - base_intact.rc != 0
    - not ansible_check_mode
  block:
    - name: Copy the archive
      ansible.builtin.copy:
        src: "{{ cluster_archive }}"
        dest: /opt/izar/release.tar.gz
        mode: "0600"
    - name: Unpack and delete it # noqa: command-instead-of-module
      ansible.builtin.shell:
        cmd: tar -xzpf /opt/izar/release.tar.gz --strip-components=1 --no-same-owner && rm /opt/izar/release.tar.gz
        chdir: /opt/izar/{{ cluster_version }}
      changed_when: true

# In check mode, nothing is unpacked.
- name: Report that the release would be unpacked
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }}: {{ cluster_archive | basename }} would be unpacked, and daemons that run from it restarted"
  changed_when: true
  when:
    - base_intact.rc != 0
    - ansible_check_mode

- name: Create folders that Debian lacks
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    owner: root
    group: root
    mode: "0755"
  loop:
    - /etc/sysusers.d
    - /etc/tmpfiles.d

- name: Define users and groups
  ansible.builtin.copy:
    src: "{{ cluster_files }}/systemd/sysusers.d/izar.conf"
    dest: /etc/sysusers.d/izar.conf
    owner: root
    group: root
    mode: "0644"

- name: Define folders
  ansible.builtin.copy:
    src: "{{ cluster_files }}/systemd/tmpfiles.d/izar.conf"
    dest: /etc/tmpfiles.d/izar.conf
    owner: root
    group: root
    mode: "0644"

- name: Configure the journal's namespace
  ansible.builtin.copy:
    src: "{{ cluster_files }}/systemd/journald@izar.conf"
    dest: /etc/systemd/journald@izar.conf
    owner: root
    group: root
    mode: "0644"

- name: Install the explanations for journalctl -x
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /usr/lib/systemd/catalog/izar.catalog
    owner: root
    group: root
    mode: "0644"
  # Early releases have no catalog.
  with_fileglob: "{{ cluster_files }}/systemd/izar.catalog"

# On the Red Hat family, the path of sudo lacks /usr/local/bin.
- name: Put izar into the path
  ansible.builtin.file:
    src: /opt/izar/current/bin/izar
    dest: "{{ item }}/izar"
    state: link
    # The link's target does not exist until a daemon is installed.
    force: true
    follow: false
  loop:
    - /usr/local/bin
    - /usr/sbin

# From here on, the host's own state decides, not what this run has copied, because an interrupted run may have copied the
# files and stopped. Users come before folders, which need owners.
- name: Create users and folders
  ansible.builtin.shell:
    # Existing ones stay as they are.
    cmd: |
      set -e
      shown() {
        sha256sum /etc/passwd /etc/group
        stat --format='%n %U %G %a' /run/izar /etc/izar /etc/izar/pki /var/lib/izar 2>&1 || true
      }
      before=$(shown)
      systemd-sysusers
      systemd-tmpfiles --create /etc/tmpfiles.d/izar.conf
      # Unpacked programs inherit their folder's SELinux type instead of getting that of programs.
      if selinuxenabled 2>/dev/null; then restorecon -R /opt/izar; fi
      [ "$before" = "$(shown)" ] || echo made
  register: base_made
  changed_when: "'made' in base_made.stdout_lines | default([])"

- name: Check what the journal has not read yet
  ansible.builtin.shell:
    cmd: |
      began=$({{ cluster_started }} systemd-journald@izar.service)
      systemctl is-active --quiet systemd-journald@izar.service &&
        find /etc/systemd/journald@izar.conf -newermt "$began" -printf 'namespace\n'
      read=/var/lib/systemd/catalog/database
      find /usr/lib/systemd/catalog/izar.catalog $([ ! -e $read ] || echo -newer $read) -printf 'catalog\n'
  register: base_unread
  changed_when: false
  # In check mode, a new host has none of the files.
  failed_when: false
  check_mode: false

- name: Restart the namespace's journal
  ansible.builtin.systemd:
    name: systemd-journald@izar.service
    state: restarted
  when: "'namespace' in base_unread.stdout_lines"

- name: Update the catalog
  ansible.builtin.command: journalctl --update-catalog
  changed_when: true
  when: "'catalog' in base_unread.stdout_lines"
