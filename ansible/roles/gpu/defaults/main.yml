# The GPUs that a server should have.
---
# How many. 0 means that models run on the CPU.
gpu_expected: 0
# The oldest accepted driver version, as in "550". A new server needs 535 in any case.
gpu_driver_at_least: ""
# A folder on the control node with the wheels of the file files/cuda-*.txt that suits the server's driver and GPUs.
# Empty: the site installs NVRTC, the CUDA headers and NCCL itself.
gpu_cuda_dir: "{{ inventory_dir }}/cuda"
