"""An `izar dev` with the echo model, and what the parts of the benchmark read from it."""

import contextlib
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any


def until(what: str, condition: Callable[[], object], seconds: float = 1800, pause: float = 0.05) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what}")
        time.sleep(pause)


class Cluster:
    """`izar dev` starts a process again when it ends."""

    def __init__(self, izar: Path, folder: Path) -> None:
        self.izar = izar
        self.folder = folder

    @property
    def ready(self) -> Any:
        return json.loads((self.folder / "ready.json").read_text())

    def controller(self, at: int = 0) -> Any:
        return [one for one in self.ready["processes"] if one["role"] == "controller"][at]

    def admin(self, words: str, at: int = 0) -> Any:
        line = [str(self.izar), "--json", "--socket", self.controller(at)["admin_socket"], *words.split()]
        return json.loads(subprocess.check_output(line))

    def memory_mib(self, at: int = 0) -> float:
        return status_mib(self.controller(at)["pid"], "VmRSS")


def status_mib(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


@contextlib.contextmanager
def started(izar: Path, options: str = "") -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="izar-growth-") as name:
        folder = Path(name) / "cluster"
        words = f"dev --model echo --echo-first-ms 0 --api-port 0 {options}".split()
        with subprocess.Popen([izar, *words, "--dir", folder], stdout=subprocess.DEVNULL) as dev:
            try:
                until("izar dev", lambda: (folder / "ready.json").exists() or dev.poll() is not None)
                if dev.poll() is not None:
                    raise ChildProcessError(f"`{izar} dev` exited with status {dev.returncode}")
                yield Cluster(izar, folder)
            finally:
                dev.send_signal(signal.SIGINT)


def restart(cluster: Cluster) -> None:
    def running() -> set[int]:
        return {one["pid"] for one in cluster.ready["processes"] if one["role"] == "controller"}

    (pid,) = running()
    os.kill(pid, signal.SIGKILL)
    until("a new process", lambda: running() - {pid}, pause=0.01)


def age_s(pid: int) -> float:
    """How long a process has run. This leaves out the pause before `izar dev` starts it again."""
    ticks = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
