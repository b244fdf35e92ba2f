# What follows from the output of files/survey, which main.yml registers as `gpu_found`.
---
gpu_driver: "{{ gpu_found.stdout | regex_search('(?m)^driver (\\S+)', '\\1') | first }}"
gpu_machine: "{{ gpu_found.stdout | regex_search('(?m)^machine (\\S+)', '\\1') | first }}"
gpu_is_new: "{{ 'agent installed' not in gpu_found.stdout_lines }}"
# A driver accepts no kernels from a newer NVRTC than its own CUDA: 535 has 12.2, and 575 has 12.9.
gpu_cuda: "cuda-{{ '12.9' if gpu_driver.split('.')[0] | int >= 575 else '12.2' }}"
gpu_cuda_pins: "{{ role_path }}/files/{{ gpu_cuda }}.txt"
# A release that pins other wheels gets another folder.
gpu_cuda_home: "/opt/izar/{{ gpu_cuda }}-{{ (lookup('ansible.builtin.file', gpu_cuda_pins) | hash('sha256'))[:8] }}"
gpu_wants_cuda: "{{ gpu_expected | int > 0 and gpu_cuda_dir | length > 0 }}"
gpu_lacks_cuda: "{{ ('has ' ~ gpu_cuda_home) not in gpu_found.stdout_lines }}"
gpu_report: /var/log/izar-kernels.txt
