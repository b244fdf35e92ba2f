# Checks every host for known problems before any host is changed. Changes nothing.
---
- name: Note the addresses for nodes and clients
  ansible.builtin.set_fact:
    base_address: "{{ cluster_address }}"
    base_reached: "{{ pki_api_hosts | default([cluster_address]) | first }}"

# Compares with all hosts in the inventory, including those outside this run.
- name: Check that no two hosts share a name or address
  ansible.builtin.assert:
    that: base_twins | length == 0
    fail_msg: >-
      {{ inventory_hostname }} and {{ base_twins | join(', ') }} have the same name or address ({{ cluster_node }},
      {{ cluster_address }}): give each its own cluster_node and ansible_host
    quiet: true
  vars:
    base_nodes: "{{ (groups['controllers'] | default([]) + groups['agents'] | default([])) | unique }}"
    base_alike: >-
      {% for host in base_nodes | difference([inventory_hostname]) %}
      {% set other = hostvars[host] %}
      {% set address = other.cluster_address | default(other.ansible_host | default(host)) %}
      {{ host if other.cluster_node | default(host) == cluster_node or address == cluster_address else '' }}
      {% endfor %}
    base_twins: "{{ base_alike | default('', true) | split | sort }}"

- name: Check that the address is an IP address
  ansible.builtin.assert:
    that: cluster_address is match('^([0-9]{1,3}(\.[0-9]{1,3}){3}|[0-9a-fA-F:]*:[0-9a-fA-F:.]*)$')
    fail_msg: >-
      {{ inventory_hostname }}: {{ cluster_address }} is not an IP address. Set cluster_address: nodes connect to
      each other by address, so that they do not depend on DNS
    quiet: true

- name: Check the number of controllers
  ansible.builtin.assert:
    that: cluster_controllers | length in [1, 3, 5, 7]
    fail_msg: >-
      {{ inventory_hostname }}: site {{ cluster_site }} has {{ cluster_controllers | length }} controllers
      ({{ cluster_controllers | join(', ') }}); it needs 1, 3, 5 or 7. An even number
      survives no more failures than the odd number below it
    quiet: true

- name: Check the number of sites
  ansible.builtin.assert:
    that: cluster_partner_sites | length <= 1
    fail_msg: >-
      The inventory has the sites {{ ([cluster_site] + cluster_partner_sites) | join(', ') }}, but a cluster has one or two.
      Check cluster_site, or use a separate inventory for each cluster
    quiet: true

- name: Check that controller_member is unique
  ansible.builtin.assert:
    that:
      - controller_member is defined
      - cluster_controllers | map('extract', hostvars, 'controller_member') | select('equalto', controller_member) | length == 1
    fail_msg: >-
      {{ inventory_hostname }}: controller_member ({{ controller_member | default('missing') }}) must be a number that
      no other controller of site {{ cluster_site }} has or ever had
    quiet: true
  when: inventory_hostname in groups['controllers']

- name: Check that each controller has an address of its own
  ansible.builtin.assert:
    that: base_twins | length == 0
    fail_msg: >-
      {{ inventory_hostname }} and {{ base_twins | join(', ') }} have the same API address ({{ base_reached }}). The first entry
      in pki_api_hosts must belong to this controller alone; shared names come after it
    quiet: true
  vars:
    base_twins: >-
      {{ groups['controllers'] | difference([inventory_hostname]) | map('extract', hostvars)
      | selectattr('base_reached', 'defined') | selectattr('base_reached', 'equalto', base_reached)
      | map(attribute='inventory_hostname') | sort }}
  when: inventory_hostname in groups['controllers']

- name: Check the release's signature and its unpacked folder
  ansible.builtin.command:
    argv:
      - "{{ cluster_files }}/ansible/release/verify"
      - "{{ cluster_release }}"
      - "{{ cluster_allowed_signers }}"
      - "{{ cluster_files }}"
  changed_when: false
  check_mode: false
  delegate_to: localhost
  become: false
  run_once: true

- name: Check that the unpacked release fits the control node
  ansible.builtin.assert:
    # An emulator may run the programs of another architecture.
    that: ('-' ~ base_control ~ '-') in (cluster_release | basename) or lookup('ansible.builtin.pipe', base_try_izar) == '0'
    fail_msg: >-
      {{ cluster_release | basename }} does not fit the control node's architecture, {{ base_control }}. Unpack the archive
      for {{ base_control }}, keep both archives in one folder, and run the playbook from the new release folder
    quiet: true
  vars:
    base_control: "{{ lookup('ansible.builtin.pipe', 'uname -m') }}"
    base_try_izar: "{{ cluster_files | quote }}/bin/izar --version >/dev/null 2>&1; echo $?"
  run_once: true

- name: Get clock, free space and ports
  ansible.builtin.shell:
    # One command instead of seven, and no facts, because each would cost another round trip.
    cmd: |
      set -o pipefail
      echo "clock $(( $(date +%s) - {{ now().timestamp() | int }} ))"
      echo "machine $(uname -m) $(test -d /run/systemd/system && echo systemd || echo other)"
      echo "systemd $(systemctl --version | head -n 1 | cut -d ' ' -f 2)"
      getconf GNU_LIBC_VERSION || echo "glibc 0"
      for tool in tar gzip ss find; do
        command -v $tool >/dev/null || echo "lacks $tool"
      done
      df --output=avail,target -BM /opt /var/lib /var/lib/izar /var/lib/izar/controller /var/lib/izar/agent 2>/dev/null |
        awk -v need={{ base_free_mib }} 'NR > 1 && $1 + 0 < need { print "full " $2 }'
      for unit in izar-controller izar-agent; do
        echo "unit $unit $(systemctl is-active $unit || true)"
      done
      ss -Hlnt "sport = :{{ controller_api_port | default(8443) }}" | sed 's/^/api /'
      ss -Hlnu "sport = :{{ cluster_quic_port }}" | sed 's/^/quic /'
      ss -Hlnu "sport = :{{ cluster_partner_port if cluster_partner_sites else 0 }}" | sed 's/^/quic /'
      ss -Hlnt "sport = :{{ cluster_quic_port }}" | sed 's/^/tripwire /'
      echo "version $(readlink /opt/izar/current || true)"
    executable: /bin/bash
  register: base_host
  changed_when: false
  check_mode: false

- name: Check that the host runs systemd
  ansible.builtin.assert:
    that: base_host.stdout is search('machine [^ ]+ systemd')
    fail_msg: "{{ inventory_hostname }}: its init does not fit {{ cluster_release | basename }}, which needs systemd 239 or newer"
    quiet: true

- name: Choose and check the host's archive
  ansible.builtin.import_tasks: archive.yml
  vars:
    base_architecture: "{{ base_host.stdout | regex_search('machine (\\w+)', '\\1') | first }}"

# The first reading includes the time to log in. This one is compared when it has arrived, so no delay can put it ahead.
- name: Read the clock again if it seems to be ahead
  ansible.builtin.command: date +%s
  register: base_clock_again
  changed_when: false
  failed_when: base_clock_again.stdout | int - now().timestamp() > base_clock_s | int
  ignore_errors: true
  check_mode: false
  when: base_apart | int > base_clock_s | int
  vars: &apart
    base_apart: "{{ base_host.stdout | regex_search('clock (-?\\d+)', '\\1') | first | int }}"

- name: Check the clock
  ansible.builtin.assert:
    that:
      - base_apart | int >= -(base_clock_s | int)
      - base_clock_again is not failed
    fail_msg: >-
      {{ inventory_hostname }}: its clock is {{ base_apart }} s off the control node's. Certificates and deadlines need
      synchronized clocks: install chrony or systemd-timesyncd, and wait until `timedatectl` says synchronized
    quiet: true
  vars: *apart

- name: Note what the host has
  ansible.builtin.set_fact:
    base_systemd: "{{ base_host.stdout | regex_search('systemd (\\d+)', '\\1') | first }}"
    base_is_new: "{{ base_host.stdout is search('unit izar-controller (inactive|unknown)') and base_host.stdout is search('version ?$') }}"

- name: Check the versions of systemd and glibc
  ansible.builtin.assert:
    that:
      - base_systemd | int >= 239
      - base_glibc is version(cluster_programs.glibc, '>=')
    fail_msg: >-
      {{ inventory_hostname }}: it has systemd {{ base_systemd }} and glibc {{ base_glibc }}, but this release needs 239 and
      {{ cluster_programs.glibc }}. Upgrade the system. A release that is built without --bin needs glibc 2.28, as in RHEL 8
    quiet: true
  vars:
    base_glibc: "{{ base_host.stdout | regex_search('glibc (\\S+)', '\\1') | first }}"

- name: Check for tools that minimal systems lack
  ansible.builtin.assert:
    that: base_lacking | length == 0
    fail_msg: "{{ inventory_hostname }}: it lacks {{ base_lacking | join(', ') }}; install tar, gzip, findutils and iproute (or iproute2)"
    quiet: true
  vars:
    base_lacking: "{{ base_host.stdout | regex_findall('lacks (\\S+)') }}"

- name: Check free disk space
  ansible.builtin.assert:
    that: base_full | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: less than {{ base_free_mib }} MiB are free on {{ base_full | join(', ') }}; free some
      space or use a larger disk
    quiet: true
  vars:
    base_full: "{{ base_host.stdout_lines | select('match', '^full ') | map('split') | map(attribute=1) | unique | list }}"

# Only if no controller runs. One that is starting, or waiting for the others, is `activating` and already uses its ports.
- name: Check that the ports are free
  ansible.builtin.assert:
    that: base_taken | length == 0
    fail_msg: >-
      {{ inventory_hostname }}: something else listens on {{ base_taken | join(', ') }}; stop it (`ss -lntup` shows it)
      or choose other ports (controller_api_port, cluster_quic_port, cluster_partner_port)
    quiet: true
  vars:
    base_taken: "{{ base_host.stdout_lines | select('match', '^(api|quic|tripwire) ') | map('split') | map(attribute=4) | list }}"
  when:
    - inventory_hostname in groups['controllers']
    - base_host.stdout_lines | select('match', '^unit izar-controller (inactive|failed|unknown)$') | length > 0

- name: Check that no other version runs
  ansible.builtin.assert:
    that: base_version in ['', cluster_version]
    fail_msg: >-
      {{ inventory_hostname }}: it runs {{ base_version }}, but the release is {{ cluster_version }}; use upgrade.yml,
      which upgrades while the cluster serves
    quiet: true
  vars:
    base_version: "{{ base_host.stdout_lines | last | regex_replace('^version ?', '') }}"
  when: base_same_version | bool

- name: Check the units' limits
  ansible.builtin.import_tasks: limits.yml

- name: Check the firewalls of new controllers
  ansible.builtin.include_tasks: firewall.yml
  when: base_check_firewall | bool and base_new_controllers | length > 0
  vars:
    base_new_controllers: >-
      {{ ansible_play_hosts | select('in', groups['controllers']) | map('extract', hostvars) | selectattr('base_is_new')
      | map(attribute='inventory_hostname') | list }}
