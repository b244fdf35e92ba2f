# Installs NVRTC, the CUDA headers and NCCL from the control node, and names them in the agent's unit. If main.yml has warned
# that the driver or the wheels are missing, an existing agent keeps what it has.
---
- name: Check the GPUs, unless the playbook has
  ansible.builtin.include_tasks: main.yml
  when: gpu_found is undefined

- name: Install the CUDA libraries
  when:
    - gpu_wants_cuda
    - gpu_driver != 'none'
    - gpu_wheels.rc | default(0) == 0
  block:
    - name: Install those that the server lacks
      when: gpu_lacks_cuda and not ansible_check_mode
      block:
        - name: Copy the wheels
          ansible.builtin.copy:
            src: "{{ item }}"
            dest: /opt/izar/wheels/
            owner: root
            group: root
            mode: "0600"
          loop: "{{ gpu_wheels.stdout_lines | default([]) }}"

        - name: Unpack them
          ansible.builtin.command:
            argv: "{{ [cluster_python, '-', 'unpack', gpu_cuda_home] + gpu_wheels.stdout_lines | map('basename') | list }}"
            stdin: "{{ lookup('ansible.builtin.file', 'wheels.py') }}"
            chdir: /opt/izar/wheels
            creates: "{{ gpu_cuda_home }}"

    - name: Delete the wheels
      ansible.builtin.file:
        path: /opt/izar/wheels
        state: absent

    - name: Name the libraries in the agent's unit
      ansible.builtin.template:
        src: cuda.conf.j2
        dest: /etc/systemd/system/izar-agent.service.d/cuda.conf
        owner: root
        group: root
        mode: "0644"

- name: Leave the CUDA libraries to the site
  ansible.builtin.file:
    path: /etc/systemd/system/izar-agent.service.d/cuda.conf
    state: absent
  when: not gpu_wants_cuda
