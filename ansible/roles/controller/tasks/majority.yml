# Checks that the others are a majority without this controller, so that it can be restarted. Skipped if this controller does not
# run or knows no leader, because then nothing depends on it. Changes nothing.
---
- name: Get this controller's status
  ansible.builtin.command: izar --json status
  register: controller_here
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that a majority remains
  when:
    - controller_here.rc == 0
    - controller_here.stdout is not search('"leader":\s*null')
    - cluster_controllers | length > 1
    - not controller_without_majority | bool
  block:
    - name: Get the status of the others
      ansible.builtin.command: izar --json status
      register: controller_asked
      changed_when: false
      # A controller that has just started, or whose leader has just restarted, needs a moment to know a leader.
      until: controller_asked.rc | default(1) == 0 and controller_asked.stdout is not search('"leader":\s*null')
      retries: 15
      delay: 1
      ignore_errors: true
      ignore_unreachable: true
      any_errors_fatal: false
      check_mode: false
      loop: "{{ cluster_controllers | difference([inventory_hostname]) }}"
      delegate_to: "{{ item }}"

    - name: Check how many of the others know a leader
      ansible.builtin.assert:
        that: controller_well | length >= controller_needed | int
        fail_msg: >-
          {{ inventory_hostname }}: not restarted, because without it site {{ cluster_site }} has no majority and clients get no
          answers. {{ controller_needed }} other controllers must know a leader. These do:
          {{ controller_well | join(', ') | default('none', true) }}. These do not:
          {{ cluster_controllers | difference(controller_well + [inventory_hostname]) | join(', ') }}. Fix them first
          (`{{ cluster_journal }} -u izar-controller -e` there says why; add_node.yml replaces a lost server), then run this
          again. To accept the interruption, add -e controller_without_majority=true
        quiet: true
      vars:
        controller_well: >-
          {{ controller_asked.results | selectattr('rc', 'defined') | selectattr('rc', 'equalto', 0)
          | rejectattr('stdout', 'search', '"leader":\s*null') | map(attribute='item') | list }}
        controller_needed: "{{ (cluster_controllers | length) // 2 + 1 }}"
