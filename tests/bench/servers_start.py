"""Starts the servers that servers.py and risk.py measure, on loopback, and stops them again."""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
SMOLLM2 = CACHE / "izar/models/HuggingFaceTB/SmolLM2-135M-Instruct"
MODEL = "measured"
CORES = len(os.sched_getaffinity(0))
START_SECONDS = 120
# Room for the longest request of any load.
SLOT_TOKENS = 2048


@dataclass
class Izar:
    program: Path
    socket: str
    url: str
    ca: str
    key: str

    def run(self, *words: str | Path) -> Any:
        return json.loads(subprocess.check_output([self.program, "--json", "--socket", self.socket, *words]))


@contextlib.contextmanager
def izar(program: Path, model: Path, folder: Path, kernels: str = "auto") -> Iterator[Izar]:
    """One controller and one agent, with TLS and the audit trail, and a deployment with the default options."""
    file = folder / "cluster/ready.json"
    line = [str(program), "dev", "--model", "echo", "--api-port", "0", "--dir", str(file.parent)]
    with running(line, folder / "izar.log", file.exists):
        ready = json.loads(file.read_text())
        controller = next(process for process in ready["processes"] if process["role"] == "controller")
        cluster = Izar(program, controller["admin_socket"], controller["endpoint"], ready["ca"], ready["key"])
        cluster.run("models", "import", model.resolve(), "--name", MODEL)
        cluster.run("models", "deploy", MODEL, "--kernels", kernels, "--wait")
        yield cluster


@contextlib.contextmanager
def llama_server(command: list[str], model: Path, slots: int, folder: Path) -> Iterator[str]:
    """Yields its URL. The command's own flags come last, so they replace those here."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url = f"http://127.0.0.1:{port}"

    def is_ready() -> bool:
        with contextlib.suppress(OSError), urllib.request.urlopen(f"{url}/health", timeout=5):
            return True
        return False

    flags = f"--host 127.0.0.1 --port {port} -t {CORES} -np {slots} -c {slots * SLOT_TOKENS}".split()
    log = folder / f"peer-{port}.log"
    with running([command[0], "-m", str(model), *flags, *command[1:]], log, is_ready):
        if " avx2" in Path("/proc/cpuinfo").read_text() and "AVX2 = 1" not in log.read_text(errors="replace"):
            sys.exit(f"{command[0]} does not report AVX2, which this CPU has; build it with -DGGML_NATIVE=ON")
        yield url


@contextlib.contextmanager
def running(line: list[str], log: Path, is_ready: Callable[[], bool]) -> Iterator[None]:
    with log.open("w") as output, subprocess.Popen(line, stdout=output, stderr=output) as process:
        try:
            deadline = time.monotonic() + START_SECONDS
            while not is_ready():
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"{line[0]} did not start:\n{log.read_text(errors='replace')[-2000:]}")
                time.sleep(0.1)
            yield
        finally:
            process.terminate()


def hardware() -> str:
    described = Path("/proc/cpuinfo").read_text()
    name = re.search(r"model name\s*: (.*)", described)
    vectors = [flag for flag in ("avx2", "avx512f", "asimd") if flag in described.split()]
    return ", ".join([name[1] if name else os.uname().machine, f"{CORES} cores", *vectors])
