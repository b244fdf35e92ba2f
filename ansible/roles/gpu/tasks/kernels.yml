# Compares the kernels of each card with the CPU. It comes last, so that a card that fails holds up no other server.
---
- name: Check the kernels
  when:
    - gpu_expected | int > 0
    - gpu_faults | length == 0
    - not ansible_check_mode
  block:
    - name: Run the kernels on every card
      ansible.builtin.script:
        cmd: check-kernels /opt/izar/current/bin/izar-agent {{ gpu_report }}
        executable: /bin/bash
      register: gpu_checked
      changed_when: false
      failed_when: false

    - name: Check their results
      ansible.builtin.assert:
        that: gpu_checked.rc == 0
        success_msg: "{{ gpu_checked.stdout_lines | select | join('; ') or 'nothing has changed since the last check' }}"
        fail_msg: >-
          {{ inventory_hostname }}: the kernel check failed: {{ gpu_checked.stdout_lines | select | join('; ') }}. The report is
          {{ gpu_report }} on that host. Fix it, then run this again; until then, `izar agents cordon {{ cluster_node }}` keeps
          new models away
