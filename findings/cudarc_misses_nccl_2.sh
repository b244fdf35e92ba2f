#!/usr/bin/env bash
# cudarc 0.19.10 with nvidia-nccl-cu12 2.27.3 from PyPI: cudarc finds PyPI's libnvrtc.so.12 in LD_LIBRARY_PATH, but not
# its NCCL. For every library it tries the bare name and CUDA's versions (.so.9 to .so.13) and .so.1. NCCL has its own
# version, and the package has only libnccl.so.2. CubeCL, and so Burn, then has no transport between cards.
#
# Seen: "nvrtc true, nccl false", and after linking libnccl.so to it, "nvrtc true, nccl true".
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m pip install -q --disable-pip-version-check --target . nvidia-nccl-cu12==2.27.3 nvidia-cuda-nvrtc-cu12==12.9.86
cargo new -q probe
cd probe
cargo add -q cudarc@=0.19.10 --no-default-features --features std,driver,nvrtc,nccl,dynamic-loading,cuda-12090
cat >src/main.rs <<'RUST'
fn main() {
    let found = unsafe { (cudarc::nvrtc::sys::is_culib_present(), cudarc::nccl::sys::is_culib_present()) };
    println!("nvrtc {}, nccl {}", found.0, found.1);
}
RUST
cargo build -q --target-dir target
export LD_LIBRARY_PATH=$folder/nvidia/nccl/lib:$folder/nvidia/cuda_nvrtc/lib
before=$(target/debug/probe)
ln -s libnccl.so.2 "$folder/nvidia/nccl/lib/libnccl.so"
after=$(target/debug/probe)
echo "$before; with the link: $after"
[ "$before" = "nvrtc true, nccl false" ] && [ "$after" = "nvrtc true, nccl true" ]
