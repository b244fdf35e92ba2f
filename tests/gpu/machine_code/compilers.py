"""Compiles kernels for an A100 without a card: Izar's with NVRTC, and the yardsticks with Triton."""

import ctypes
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import triton  # type: ignore[import-not-found]
from cards import ROOT
from triton.backends.compiler import GPUTarget  # type: ignore[import-not-found]

SOURCES = ROOT / "agent/kernels/src/cuda/tensor_cores"
# What CubeCL allows a kernel; `tensor_cores.rs` passes the same.
SHARED_BYTES = 48 << 10


@dataclass(frozen=True)
class Kernel:
    ptx: str
    cubin: bytes
    threads: int
    # What a launch must ask for. Izar's kernels declare their shared memory instead.
    dynamic_shared_bytes: int = 0


def with_nvrtc(file: str, name: str, constants: Mapping[str, int], sources: Path = SOURCES) -> Kernel:
    """Compiles a kernel as `CudaKernelSource` in `tensor_cores.rs` does. The constants include THREADS."""
    lines = [f"#define NAME {name}_entry", f"#define {name}", f"#define SHARED_BYTES {SHARED_BYTES}u"]
    lines += [f"#define {constant} {value}u" for constant, value in constants.items()]
    lines += [(sources / part).read_text() for part in ("instructions.cu", file)]
    nvrtc, program = ctypes.CDLL("libnvrtc.so.12"), ctypes.c_void_p()

    def output(kind: str) -> bytes:
        size = ctypes.c_size_t()
        getattr(nvrtc, f"nvrtcGet{kind}Size")(program, ctypes.byref(size))
        buffer = ctypes.create_string_buffer(size.value)
        getattr(nvrtc, f"nvrtcGet{kind}")(program, buffer)
        return buffer.raw

    options = [b"--gpu-architecture=sm_80", b"-lineinfo"]
    nvrtc.nvrtcCreateProgram(ctypes.byref(program), "\n".join(lines).encode(), None, 0, None, None)
    if nvrtc.nvrtcCompileProgram(program, len(options), (ctypes.c_char_p * len(options))(*options)):
        raise RuntimeError(f"{name} in {file} does not compile:\n{output('ProgramLog').decode()}")
    return Kernel(output("PTX").rstrip(b"\0").decode(), output("CUBIN"), constants["THREADS"])


def with_triton(
    function: Any, types: Mapping[str, str], constants: Mapping[str, int], warps: int, stages: int
) -> Kernel:
    """Compiles a `triton.jit` function. Its other arguments have these types. Sizes are multiples of 16."""
    signature = {name: "constexpr" if name in constants else types[name] for name in function.arg_names}
    aligned = {(function.arg_names.index(name),): [["tt.divisibility", 16]] for name in types if types[name] != "fp32"}
    compiled = triton.compile(
        triton.compiler.ASTSource(function, signature, dict(constants), aligned),
        target=GPUTarget("cuda", 80, 32),
        options={"num_warps": warps, "num_stages": stages},
    )
    return Kernel(compiled.asm["ptx"], compiled.asm["cubin"], 32 * warps, compiled.metadata.shared)


def output_of_rust(program: Path) -> str:
    """Runs one file of Rust. It can include a module of Izar that needs only `std`, so no rule is written twice."""
    with tempfile.TemporaryDirectory() as folder:
        built = Path(folder) / program.stem
        subprocess.run(["rustc", "--edition=2024", "-Adead_code", "-o", built, program], check=True, cwd=ROOT)
        return subprocess.check_output([built], text=True)
