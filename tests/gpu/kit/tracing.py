"""Builds `tracer.c` with the server's CUPTI, and reads what it has recorded."""

import threading
from pathlib import Path
from typing import NamedTuple

from kit import cuda
from kit.context import Context
from kit.processes import Failure, output_of

BUILD_LOCK = threading.Lock()


class Kernel(NamedTuple):
    """A kernel or a copy. All kernels of one replay of a graph have the same `launch`."""

    start_ns: int
    end_ns: int
    launch: int
    graph: int
    blocks: int
    threads: int
    registers: int
    shared_bytes: int
    name: str


def variables(context: Context, name: str) -> dict[str, str]:
    """Returns the environment that makes a program write the trace of this name."""
    return {"CUDA_INJECTION64_PATH": str(library(context)), "IZAR_TRACE_FILE": str(context.scratch / f"{name}.trace")}


def library(context: Context) -> Path:
    built = context.scratch / "tracer.so"
    with BUILD_LOCK:
        if not built.exists():
            # PyTorch loads the CUPTI of Python's packages, and a process can have only one.
            roots = [*cuda.package_roots(), *cuda.roots(), *(root / "extras/CUPTI" for root in cuda.roots())]
            cupti = cuda.find("lib*/libcupti.so.*", roots)
            if not cupti:
                raise Failure("libcupti is not installed; it comes with PyTorch, and with CUDA's toolkit")
            headers = [f"-I{root}/include" for root in (cupti.parents[1], *cuda.roots())]
            source = Path(__file__).with_name("tracer.c")
            flags = ["-O2", "-shared", "-fPIC", "-pthread", f"-Wl,-rpath,{cupti.parent}"]
            output_of("cc", *flags, *headers, source, cupti, "-o", built, timeout_s=60)
    return built


def read(context: Context, name: str) -> list[Kernel]:
    """Returns a trace in the order of the kernels' ends, and deletes its files, which are large."""
    kernels = []
    for path in context.scratch.glob(f"{name}.trace.*"):
        with path.open(errors="replace") as lines:
            # A killed process may leave half a line.
            for fields in (line[:-1].split("\t") for line in lines if line.endswith("\n")):
                kernels.append(Kernel._make([*map(int, fields[:-1]), fields[-1]]))
        path.unlink()
    if not kernels:
        raise Failure(f"CUPTI recorded no kernels; see the log of {name}")
    return sorted(kernels, key=lambda kernel: kernel.end_ns)
