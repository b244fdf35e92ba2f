//! The variables that CUDA and NCCL need in a process that runs Izar's own kernels.
//!
//! Child processes inherit them, so neither the daemon nor the worker of an external engine may set them.
#![allow(unsafe_code, reason = "libraries in C read these variables")]

/// Environment variables that are set unless the operator has set them.
const CUDA_NCCL_ENV_DEFAULTS: [(&str, &str); 5] = [
    // Number the GPUs as NVML does.
    ("CUDA_DEVICE_ORDER", "PCI_BUS_ID"),
    // All GPUs are in one process, and the systemd unit may forbid the server's other addresses.
    ("NCCL_SOCKET_IFNAME", "lo"),
    // NCCL before 2.23 reads the other GPUs' tensors directly, which their allocator does not allow.
    ("NCCL_P2P_DIRECT_DISABLE", "1"),
    // With its other allocator, NCCL 2.21 takes 2 MiB for each call in a graph.
    ("NCCL_CUMEM_ENABLE", "0"),
    // Newer NCCL versions would allocate at some later all-reduce, after the KV cache has filled the GPU.
    ("NCCL_RUNTIME_CONNECT", "0"),
];

/// Sets the defaults of NVIDIA's libraries. Call it before the process starts a thread.
pub fn set_environment() {
    for (name, value) in CUDA_NCCL_ENV_DEFAULTS {
        if std::env::var_os(name).is_none() {
            // SAFETY: `main` calls this early, when no other thread can read the environment.
            unsafe { std::env::set_var(name, value) };
        }
    }
}
