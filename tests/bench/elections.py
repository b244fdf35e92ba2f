#!/usr/bin/env python3
"""Measures Raft's default timing with three controllers.

--minutes counts the elections beside busy processes, during one write a second.
--kills times the first write after `kill -9` of the leader, on an otherwise idle host.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from tenants import ROOT, until

NODES = ("c1", "c2", "c3")
WRITE = "tenants set default"


class Site:
    def __init__(self, izar: Path, folder: Path) -> None:
        self.izar = izar
        self.folder = folder

    def admin(self, node: str, words: str) -> Any:
        """The answer to a command, or None if it failed."""
        socket = self.folder / "cluster" / node / "admin.sock"
        done = subprocess.run([self.izar, "--json", "--socket", socket, *words.split()], capture_output=True)
        return None if done.returncode else json.loads(done.stdout)

    def is_whole(self) -> bool:
        statuses = (self.admin(node, "status") for node in NODES)
        return all(status and status["leader"] and not status["away"] for status in statuses)

    def fail_over(self) -> float:
        until("all controllers", self.is_whole)
        # The restarted member catches up.
        time.sleep(1)
        leader = self.admin("c1", "status")["leader"]
        survivor = next(node for node in NODES if node != leader)
        processes = json.loads((self.folder / "ready.json").read_text())["processes"]
        began = time.monotonic()
        os.kill(next(process["pid"] for process in processes if process["id"] == leader), signal.SIGKILL)
        until("a write", lambda: self.admin(survivor, WRITE))
        return time.monotonic() - began

    def endure(self, busy: int, minutes: float) -> str:
        with contextlib.ExitStack() as stack:
            term = self.admin("c1", "status")["term"]
            for _ in range(busy):
                stack.callback(stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"])).kill)
            writes: list[Any] = []
            end = time.monotonic() + 60 * minutes
            while time.monotonic() < end:
                writes.append(self.admin(NODES[len(writes) % 3], WRITE))
                time.sleep(1)
        elections = self.admin("c1", "status")["term"] - term
        return f"{elections} elections in {minutes} minutes; {writes.count(None)} of {len(writes)} writes failed"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--izar", type=Path, default=ROOT / "target/release/izar")
    parser.add_argument("--busy", type=int, default=30)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--kills", type=int, default=100)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="izar-elections-")))
        words = f"dev --model echo --controllers 3 --api-port 0 --dir {folder}/cluster --ready-file {folder}/ready.json"
        dev = stack.enter_context(subprocess.Popen([options.izar, *words.split()], stdout=subprocess.DEVNULL))
        stack.callback(dev.send_signal, signal.SIGINT)
        until("the cluster", (folder / "ready.json").exists)
        site = Site(options.izar, folder)
        if options.minutes:
            print(site.endure(options.busy, options.minutes), flush=True)
        if times := sorted(site.fail_over() for _ in range(options.kills)):
            for percent in (50, 99, 100):
                print(f"first write, p{percent}: {times[math.ceil(len(times) * percent / 100) - 1]:.3f} s")


if __name__ == "__main__":
    main()
