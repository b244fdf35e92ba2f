"""The kit for GPU servers, packed and run as an operator does: on a simulated GPU, beside a mock of vLLM."""

import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import unittest

from cards import PROGRAMS, ROOT

# With such short texts, there are few kernels to compile and to simulate.
SMALL = (
    "--checkpoints qwen2 awq --answer-context 8 --answer-streams 2 --parallel 2 --sanitize qwen2 "
    "--sanitizer-tools memcheck --models tiny --cells 2x1 2x2 4 --tokens 2 --rounds 1 --gpu-memory-gib 80 "
    "--step-timeout 3000 --deadline 3600"
)
# Runs the program after the sanitizer's four options, and finds nothing. It skips `probe`, which takes minutes here.
SANITIZER = '#!/bin/sh\nshift 8\n[ "$2" = probe ] || "$@" && echo "========= ERROR SUMMARY: 0 errors"\n'


class Kit(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.packed = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        line = [ROOT / "tests/gpu/kit/pack", cls.packed, "--level", "0", "--part-mb", "20"]
        subprocess.run(line, env=os.environ | {"IZAR_PROGRAMS": str(PROGRAMS)}, check=True)

    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.folder / "compute-sanitizer").write_text(SANITIZER)
        (self.folder / "compute-sanitizer").chmod(0o755)
        self.kit = pathlib.Path(shutil.copytree(self.packed, self.folder / "kit"))

    def run_kit(self, arguments, **variables):
        variables |= {
            "IZAR_KIT_HOME": str(self.folder / "home"),
            "PYTHONPATH": str(ROOT / "tests/gpu/mock"),
            "PATH": f"{self.folder}:{os.environ['PATH']}",
        }
        line = [sys.executable, self.kit / "run", *arguments.split()]
        if arguments != "--unpack":
            line += [*SMALL.split(), "--weights", self.folder / "weights"]
        return subprocess.run(line, cwd=self.folder, env=os.environ | variables, capture_output=True, text=True)

    def report(self):
        return (self.folder / "izar-report/report.md").read_text()

    def leave_out_the_cluster(self):
        for part in self.kit.glob("izar.xz.*"):
            part.unlink()

    def test_sound_kernels_pass_and_both_engines_are_in_the_report(self):
        done = self.run_kit("answers sanitizer speed")
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        self.assertIn("2 of 2 checkpoints and formats hold", done.stdout)
        self.assertRegex(self.report(), r"\| 2 streams after 2 tokens \| [\d.,]+ \| 200 \| 100(\.0)? \|")
        self.assertRegex(self.report(), r"\| a prompt of 4 tokens \| [\d.,]+ \| 1,000 \| 500 \|")
        with tarfile.open(self.folder / "izar-report/logs.tar.gz") as archive:
            engines = {record["engine"] for record in json.load(archive.extractfile("logs/speed.json"))}
        self.assertEqual(engines, {"izar", "vllm", "vllm-invariant"})

    def test_a_feature_that_fails_does_not_stop_the_others(self):
        done = self.run_kit("features --feature-model tiny --feature-seconds 3000")
        self.assertEqual(done.returncode, 1, done.stdout + done.stderr)
        failed = re.findall(r"\*\*Failed:\*\* (.*?):", self.report())
        self.assertEqual(failed, ["vllm, schema", "vllm, adapters"])
        self.assertRegex(self.report(), r"\| with top-p \| [\d.,]+ \| 200.0 \| vllm \|")
        self.assertRegex(self.report(), r"\| with 2 adapters \| [\d.,]+ \| - \| vllm \|")

    def test_a_wrong_kernel_is_named(self):
        self.leave_out_the_cluster()
        # The GPU fails soon after the first check, which spares the simulator minutes of further ones.
        done = self.run_kit("probe", FAKE_CORRUPT="matmul", FAKE_FAULT="12")
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertRegex(self.report(), r"## probe: FAILED\n\n\*\*Failed:\*\* .*the kernel matmul, .*failed its check")

    def test_a_kernel_that_hangs_is_named_and_the_other_engine_is_still_measured(self):
        self.leave_out_the_cluster()
        done = self.run_kit("probe speed --engines vllm --stage-timeout 15", FAKE_HANG_KERNEL="matmul")
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertRegex(self.report(), r"\*\*Failed:\*\* the kernel matmul hangs while checking products")
        self.assertIn("## speed: passed", self.report())

    def test_parts_may_arrive_one_at_a_time_and_a_damaged_one_is_refused(self):
        parts = sorted(self.packed.glob("*.xz.*"))
        for part in parts:
            self.assertLessEqual(part.stat().st_size, 20_000_000)
            (self.kit / part.name).unlink()
        (self.kit / parts[0].name).write_bytes(b"damaged")
        self.assertIn(f"{parts[0].name} does not match", self.run_kit("--unpack").stderr)

        for part in parts:
            shutil.copy(part, self.kit)
            done = self.run_kit("--unpack")
            self.assertEqual("yet to arrive" in done.stderr, part != parts[-1])
            (self.kit / part.name).unlink()
        self.assertEqual(self.run_kit("speed --engines vllm").returncode, 0)
