# The GPUs that a server should have.
---
argument_specs:
  main:
    short_description: Checks a server's GPUs
    options:
      gpu_expected:
        type: int
        description: How many GPUs the server should have.
      gpu_driver_at_least:
        type: str
        description: The oldest accepted driver version.
      gpu_cuda_dir:
        type: str
        description: NVIDIA's wheels on the control node. If empty, the site installs NVRTC, the headers and NCCL itself.
