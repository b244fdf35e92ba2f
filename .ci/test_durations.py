"""Tests what tests/run reads from the output of cargo-nextest and pytest."""

import subprocess
import tomllib
import unittest
from pathlib import Path

HARNESS = Path(__file__).resolve().parents[1] / "tests/harness"

LOG = """\
        PASS [  31.500s] (   1/2500) izar-tests::stories backup::restores
        SLOW [>300.000s] (─────────) izar-cpu attention::hangs
     TIMEOUT [1200.002s] (   2/2500) izar-cpu attention::hangs
        FAIL [   0.100s] (   3/2500) izar::bin/izar show::tests::fails
     Summary [1300.000s] 3 tests run: 1 passed, 1 failed, 1 timed out, 7 skipped
     TIMEOUT [1200.002s] (   2/2500) izar-cpu attention::hangs
        FAIL [   0.100s] (   3/2500) izar::bin/izar show::tests::fails
40.00s call     tests/manual/test_guides.py::Guides::test_backup
20.00s call     tests/python/test_api.py::Api::test_one
15.00s call     tests/python/test_api.py::Api::test_two
6.00s setup    tests/python/test_api.py::Api::test_two
=== 3 passed, 2 deselected in 81.00s (0:01:21) ===
"""


def output(*command):
    return subprocess.run(command, input=LOG, stdout=subprocess.PIPE, text=True, check=True).stdout


class Durations(unittest.TestCase):
    def test_the_slowest_tests_of_both_runners_are_listed_together(self):
        lines = output(HARNESS / "durations.py", "slowest", "/dev/stdin").splitlines()[1:]
        self.assertEqual([line.split()[0] for line in lines], ["1200.0", "40.0", "31.5", "21.0", "20.0", "0.1"])
        self.assertEqual(lines[3], "    21.0 s  tests/python/test_api.py::Api::test_two")

    def test_a_class_counts_as_one_but_each_guide_alone(self):
        lines = output(HARNESS / "durations.py", "longest", "/dev/stdin").splitlines()
        expected = [
            "1200 attention::hangs",
            "41 tests/python/test_api.py::Api",
            "40 tests/manual/test_guides.py::Guides::test_backup",
            "31 backup::restores",
        ]
        self.assertEqual([line for line in lines if not line.startswith("#")], expected)

    def test_the_longest_rust_test_has_the_highest_priority(self):
        overrides = tomllib.loads(output(HARNESS / "durations.py", "priorities"))["profile"]["default"]["overrides"]
        names = [line.split()[1] for line in (HARNESS.parent / "longest.txt").read_text().splitlines()[3:]]
        longest = next(name for name in names if ".py" not in name)
        self.assertEqual(max(overrides, key=lambda override: override["priority"])["filter"], f"test(={longest})")

    def test_the_totals_count_and_name_each_failure_once(self):
        self.assertEqual(
            output("awk", "-f", HARNESS / "totals.awk"),
            "  FAILED izar-cpu attention::hangs\n  FAILED izar::bin/izar show::tests::fails\n4 passed, 2 failed\n",
        )
