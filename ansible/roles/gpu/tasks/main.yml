# Checks a server's GPUs and driver against the inventory, and that the control node has CUDA libraries for that driver. Changes
# nothing; installing drivers is up to the site. libraries.yml and kernels.yml need its results.
#
# A new agent is refused if something is missing. An existing agent checks its GPUs itself and gets no work while one is missing,
# so here it only causes a warning: one faulty card must not block the upgrade of all other servers. A driver below
# gpu_driver_at_least is refused in both cases.
---
- name: Check the GPUs
  when: gpu_expected | int > 0
  block:
    - name: Get GPUs, device files and driver
      ansible.builtin.script:
        cmd: survey {{ gpu_expected | int }}
        executable: /bin/bash
      register: gpu_found
      changed_when: false
      check_mode: false

    - name: Warn about settings
      ansible.builtin.debug:
        msg: "WARNING {{ inventory_hostname }}: {{ item }}"
      loop: "{{ gpu_found.stdout_lines | default([]) | select('match', 'warning ') | map('regex_replace', '^warning ', '') | list }}"
      loop_control:
        label: "{{ item.split(':')[0] }}"

    - name: Check the driver's version
      ansible.builtin.assert:
        that: gpu_driver == 'none' or gpu_driver is version(gpu_driver_at_least, '>=')
        fail_msg: "{{ inventory_hostname }}: driver {{ gpu_driver }} is older than {{ gpu_driver_at_least }}; update it while the agent is drained"
        quiet: true
      when: gpu_driver_at_least | length > 0

    - name: Find the CUDA libraries for this driver
      ansible.builtin.command:
        argv:
          - "{{ ansible_playbook_python }}"
          - "{{ role_path }}/files/wheels.py"
          - find
          - "{{ gpu_cuda_pins }}"
          - "{{ gpu_cuda_dir }}"
          - "{{ gpu_machine }}"
      register: gpu_wheels
      changed_when: false
      failed_when: false
      check_mode: false
      delegate_to: localhost
      become: false
      when: gpu_wants_cuda and gpu_lacks_cuda and gpu_driver != 'none'

    - name: Collect the problems
      ansible.builtin.set_fact:
        gpu_faults: >-
          {{ gpu_found.stdout_lines | select('match', 'fault ') | map('regex_replace', '^fault ', '') | list
          + ([gpu_wheels.stderr ~ ', or set gpu_cuda_dir'] if gpu_wheels.rc | default(0) != 0 else [])
          + ([] if cluster_programs.cuda else ['the release has no CUDA: run ansible/release/build without --bin']) }}

    - name: Refuse a new server that has problems
      ansible.builtin.assert:
        that: gpu_faults | length == 0
        fail_msg: "{{ inventory_hostname }}: {{ gpu_faults | join('; ') }}"
        quiet: true
      when: gpu_is_new

    - name: Warn about problems on an existing agent
      ansible.builtin.debug:
        msg: >-
          WARNING {{ inventory_hostname }}: {{ gpu_faults | join('; ') }}. The run continues without the kernel check, because
          the agent itself takes faulty GPUs out of service; `izar gpus` says how to repair them
      when: gpu_faults | length > 0
