"""Finds the server's own CUDA, in a toolkit or in Python's packages, and asks nvidia-smi about the GPU."""

import os
import shutil
import sys
from pathlib import Path

from kit.processes import output_of


def roots() -> list[Path]:
    """Returns the folders that may have CUDA's `bin`, `include` and `lib`, the preferred ones first."""
    found = [Path(os.environ[name]) for name in ("CUDA_PATH", "CUDA_HOME") if os.environ.get(name)]
    if compiler := shutil.which("nvcc"):
        found.append(Path(compiler).resolve().parents[1])
    found += [Path("/usr/local/cuda"), Path("/opt/cuda"), *package_roots()]
    return [root for root in found if root.is_dir()]


def package_roots() -> list[Path]:
    return [root for folder in sys.path for root in sorted(Path(folder).glob("nvidia/cu*"))]


def find(pattern: str, folders: list[Path] | None = None) -> Path | None:
    return next((path for root in folders or roots() for path in sorted(root.glob(pattern))), None)


def izar_environment(links: Path) -> dict[str, str]:
    """Returns the variables with which Izar finds NVRTC and its headers. The caller's own settings come first."""
    environment = {}
    if "CUDA_PATH" not in os.environ and (header := find("include/cuda_fp16.h")):
        environment["CUDA_PATH"] = str(header.parents[1])
    if library := find("lib*/libnvrtc.so.*"):
        # Python's packages lack the name without a version.
        links.mkdir()
        (links / "libnvrtc.so").symlink_to(library)
        folders = [os.environ.get("LD_LIBRARY_PATH"), str(library.parent), str(links)]
        environment["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, folders))
    return environment


def query(gpu: int, *fields: str) -> list[str]:
    """Returns nvidia-smi's values, without units. Memory is in MiB."""
    text = output_of("nvidia-smi", f"--query-gpu={','.join(fields)}", "--format=csv,noheader,nounits", f"--id={gpu}")
    return [value.strip() for value in text.split(",")]
