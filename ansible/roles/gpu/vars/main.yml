# What follows from the output of files/survey, which main.yml registers as `gpu_found`.
---
gpu_driver: "{{ gpu_found.stdout | regex_search('(?m)^driver (\\S+)', '\\1') | first }}"
gpu_machine: "{{ gpu_found.stdout | regex_search('(?m)^machine (\\S+)', '\\1') | first }}"
gpu_is_new: "{{ 'agent installed' not in gpu_found.stdout_lines }}"
# Blackwell begins at compute capability 10. If nvidia-smi names no capability, the libraries on the server decide, so that
# one faulty card does not cost the others their compiler.
gpu_capabilities: "{{ gpu_found.stdout | regex_findall('(?m)^capability (\\d+)') | map('int') | list }}"
gpu_has_blackwell: "{{ gpu_capabilities | max >= 10 if gpu_capabilities else 'has /opt/izar/cuda-12.8-' in gpu_found.stdout }}"
# A driver accepts no kernels from a newer NVRTC than its own CUDA: 535 has 12.2, 570 has 12.8, and 575 has 12.9.
# NVRTC knows Blackwell from 12.8 on, and so does the driver from 570 on. Older GPUs need no other wheels for that driver.
gpu_cuda: "cuda-{{ '12.9' if gpu_driver.split('.')[0] | int >= 575 else '12.8' if gpu_has_blackwell | bool else '12.2' }}"
gpu_cuda_pins: "{{ role_path }}/files/{{ gpu_cuda }}.txt"
# A release that pins other wheels gets another folder.
gpu_cuda_home: "/opt/izar/{{ gpu_cuda }}-{{ (lookup('ansible.builtin.file', gpu_cuda_pins) | hash('sha256'))[:8] }}"
gpu_wants_cuda: "{{ gpu_expected | int > 0 and gpu_cuda_dir | length > 0 }}"
gpu_lacks_cuda: "{{ ('has ' ~ gpu_cuda_home) not in gpu_found.stdout_lines }}"
gpu_report: /var/log/izar-kernels.txt
