"""The metrics that the reference reads from the source are those that a controller exports.

    cargo build && python3 tests/manual/test_metrics.py

An idle controller omits some metrics, and has no series, and so no labels, for others, such as the GPUs'.
"""

import json
import os
import re
import subprocess
import tempfile
import time
import unittest
from contextlib import contextmanager
from pathlib import Path

import metrics
from reference import PROGRAMS, ROOT

# Generous, for a busy machine.
LIMIT_S = 180


class Metrics(unittest.TestCase):
    maxDiff = None

    def test_the_page_lists_what_a_controller_exports(self):
        with two_sites() as socket:
            command = [PROGRAMS / "izar", "--socket", socket, "metrics"]
            text = subprocess.check_output(command, env={}, encoding="utf-8", timeout=LIMIT_S)
        listed = metrics.in_source(ROOT)
        exported = re.findall(r"(?m)^# TYPE (\w+) (\w+)", text)

        self.assertIn(("izar_raft_leader", "gauge"), exported)
        for name, kind in exported:
            with self.subTest(name):
                self.assertIn(name, listed)
                self.assertEqual(listed[name].kind, kind)
                self.assertIn(f"# HELP {name} {listed[name].help}\n", text)
                self.assertIn(labels_in(text, name), (None, set(listed[name].labels)))


def labels_in(text, name):
    """The labels of a metric's first series, or None if it has none."""
    series = re.search(rf"(?m)^{name}(?:_count)?[{{ ].*", text)
    return set(re.findall(r'(\w+)="', series[0])) if series else None


@contextmanager
def two_sites():
    """Runs `izar dev`, and yields the admin socket of a controller."""
    with tempfile.TemporaryDirectory() as folder:
        ready = Path(folder) / "cluster/ready.json"
        command = [PROGRAMS / "izar", *"dev --model echo --sites 2 --api-port 0 --dir".split(), ready.parent]
        # Other `izar` commands on this machine must not find this cluster.
        environment = {**os.environ, "XDG_RUNTIME_DIR": folder}
        with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as dev:
            try:
                deadline = time.monotonic() + LIMIT_S
                while not ready.exists():
                    assert dev.poll() is None and time.monotonic() < deadline, "izar dev did not become ready"
                    time.sleep(0.1)
                processes = json.loads(ready.read_text())["processes"]
                yield next(process["admin_socket"] for process in processes if process["role"] == "controller")
            finally:
                dev.terminate()


if __name__ == "__main__":
    unittest.main()
