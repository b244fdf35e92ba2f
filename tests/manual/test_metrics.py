"""The reference of metrics agrees with what a controller exports.

    cargo build && python3 tests/manual/test_metrics.py

Names and types are checked for every metric, and labels for those that have a series here, which excludes the GPUs'.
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

from reference import PROGRAMS, ROOT

PAGES = ("docs/reference/metrics.md", "docs/zh-CN/reference/metrics.md")
# Generous, for a busy machine.
LIMIT_S = 180


class Metrics(unittest.TestCase):
    maxDiff = None

    def test_both_languages_list_the_same(self):
        self.assertEqual(*map(listed, PAGES))

    def test_the_page_lists_what_a_controller_exports(self):
        with two_sites() as socket:
            command = [PROGRAMS / "izar", "--socket", socket, "metrics"]
            text = subprocess.check_output(command, env={}, encoding="utf-8", timeout=LIMIT_S)
        rows = listed(PAGES[0])
        found = {name: (kind, labels_in(text, name)) for name, kind in re.findall(r"(?m)^# TYPE (\w+) (\w+)", text)}
        found = declared() | found

        self.assertEqual(set(rows), set(found), f"edit {' and '.join(PAGES)}")
        for name, (kind, labels) in found.items():
            listed_kind, listed_labels = rows[name]
            with self.subTest(name):
                self.assertEqual(listed_kind, kind)
                if labels is not None:
                    self.assertEqual(listed_labels, labels)


def listed(page):
    """The type and the labels of each metric in a page's tables."""
    rows = re.findall(r"(?m)^\| `(\w+)` \| (\w+) \|([^|]*)\| \S", (ROOT / page).read_text(encoding="utf-8"))
    return {name: (kind, set(re.findall(r"`(\w+)`", labels))) for name, kind, labels in rows}


def labels_in(text, name):
    """The labels of a metric's first series, or None if it has none."""
    series = re.search(rf"(?m)^{name}(?:_count)?[{{ ].*", text)
    return set(re.findall(r'(\w+)="', series[0])) if series else None


def declared():
    """Reads from the source what an idle controller may omit: families before their first event, and optional parts."""
    files = (file for file in (ROOT / "controller").rglob("*.rs") if "tests" not in (file.stem, file.parent.name))
    source = "".join(file.read_text(encoding="utf-8").partition("#[cfg(test)]\nmod tests {")[0] for file in files)
    found = {}
    for name, labels, maker in re.findall(r'(?s)Family::register\(\s*\w+,\s*"(\w+)".*?&\[(.*?)\],[\s|]*(\w+)', source):
        suffix, kind = ("_total", "counter") if maker == "Counter" else ("", "histogram")
        found[name + suffix] = (kind, set(re.findall(r"\w+", labels)))
    for name, kind in re.findall(r'(?s)\.register_(?:scalar|labeled)\(\s*"(izar_\w+)".*?Kind::(\w+)', source):
        found[name] = (kind.lower(), None)
    return found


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
