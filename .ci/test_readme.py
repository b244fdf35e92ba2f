"""Tests that tests/README.md keeps up with the folders and runners."""

import re
import subprocess
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


class Readme(unittest.TestCase):
    def setUp(self) -> None:
        self.rows = re.findall(r"(?m)^\| `(.+?)`", (ROOT / "tests/README.md").read_text())
        line = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "tests"]
        self.paths = set(subprocess.check_output(line, cwd=ROOT, text=True).splitlines())

    def test_every_folder_has_one_line(self) -> None:
        folders = {path.split("/")[1] + "/" for path in self.paths if path.count("/") > 1}
        self.assertCountEqual([row for row in self.rows if row.endswith("/")], folders)

    def test_every_script_named_run_has_a_line_and_every_runner_exists(self) -> None:
        runners = {row for row in self.rows if not row.endswith("/")}
        self.assertLessEqual({path for path in self.paths if path.endswith("/run")}, runners)
        self.assertLessEqual(runners, self.paths)
