"""The comparison with vLLM: Izar on simulated cards, against a mock that is absurdly slow or fast."""

import json
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

from cards import GOLDEN, PROGRAMS, ROOT, Simulated

SLOW, FAST = 2.0**20, 2.0**-30
SMALL = "--long 2 --beside 1 --prompt 3 --tokens 2 --batch 2 1 --rounds 1"


class Bench(unittest.TestCase):
    def compare(self, seconds, options="", has_card=True):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "nvidia-smi").write_text(f"#!/bin/sh\necho A100 for $1\nexit {int(not has_card)}\n")
        (folder / "nvidia-smi").chmod(0o755)
        self.server = Simulated(folder, ",".join(["A100:80:8192"] * 3))
        self.report = folder / "report.json"
        environment = self.server.environment | {
            "PATH": f"{folder}:{self.server.environment['PATH']}",
            "PYTHONPATH": str(ROOT / "tests/gpu/mock"),
            "IZAR_PROGRAMS": str(PROGRAMS),
            "VLLM_PYTHON": sys.executable,
            "MOCK_SECONDS": json.dumps(seconds),
        }
        # With so short a context, there are few kernels to compile.
        model = shutil.copytree(GOLDEN / "llama", folder / "model")
        config = model / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 8}))
        line = [ROOT / "tests/bench/card", "--model", model, "--json", self.report]
        return subprocess.run([*line, *f"{SMALL} {options}".split()], env=environment, capture_output=True, text=True)

    def column(self, name):
        return [row[name] for row in json.loads(self.report.read_text())["rows"]]

    def test_decoding_is_measured_without_prompts_and_warm_up_on_the_same_cards(self):
        done = self.compare([SLOW, 4 * SLOW], "--device cuda:1 --split 2 --long 2 4")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(
            list(zip(self.column("name"), self.column("peer"), self.column("goal"), strict=True)),
            [
                ("prompt of 2 tokens", 1 / SLOW, 1.0),
                ("prompt of 4 tokens", 1 / SLOW, 1.0),
                ("decode, batch of 2", 0.5 / SLOW, 1.1),
                ("decode, batch of 1", 0.25 / SLOW, 1.1),
                ("top-p, batch of 2", 0.25 / SLOW, None),
                ("top-p, batch of 1", 0.125 / SLOW, None),
                ("first token beside 1", 10_000 * SLOW, None),
                ("longest pause beside 1", 5000 * SLOW, None),
            ],
        )
        self.assertGreater(min(self.column("ratio")), 1)
        self.assertIn("vllm 0.mock", done.stdout)
        self.assertIn("[2 of the cards 1,2]", done.stderr)
        self.assertEqual([["graph"] in self.server.calls(card) for card in range(3)], [False, True, True])
        self.check_report()

    def check_report(self):
        text = self.report.read_text()
        report = json.loads(text)
        self.assertRegex(report["izar"][0], r"izar-agent \d")
        self.assertEqual((report["version"], report["model"]["model_type"]), ("0.mock", "llama"))
        self.assertEqual(report["settings"]["split"], 2)
        self.assertRegex(report["cards"][0], "A100 for .*driver_version")
        self.assertEqual(report["runs"]["top-p"]["report"]["top_p"], report["settings"]["top_p"])
        for private in (str(self.report.parent), str(ROOT), "uuid", "serial"):
            self.assertNotIn(private, text)

    def test_one_missed_goal_fails_the_comparison(self):
        done = self.compare([FAST, SLOW])
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertEqual(self.column("is_met"), [False, True, True, None, None, None, None])
        self.assertRegex(done.stdout, "prompt of 2 tokens .* missed")

    def test_a_run_that_fails_leaves_the_other_figures_in_the_report(self):
        done = self.compare([], "--peer none --batch 2 --beside 9")
        self.assertEqual(done.returncode, 2, done.stderr)
        self.assertIn("failed in these runs: prompt of 2 tokens;", done.stderr)
        self.assertEqual([own is not None for own in self.column("izar")], [False, True, True, False, False])
        self.assertEqual(set(self.column("peer") + self.column("is_met")), {None})
        self.assertIn("--beside 9: answers of up to", self.report.read_text())

    def test_what_cannot_be_measured_is_named_and_gets_no_verdict(self):
        for said, seconds, options, has_card in (
            ("install NVIDIA's driver", [1, 1], "", False),
            ("raise --tokens", [1, 0], "", True),
            ("vllm failed", [], "", True),
            ("last card is cuda:2", [1, 1], "--device cuda:5", True),
            ("such as cuda:0", [1, 1], "--device gpu", True),
            ("must be at least 1", [1, 1], "--rounds 0", True),
            ("must be at least 1", [1, 1], "--beside 0", True),
            ("leaves 4 tokens for a prompt", [1, 1], "--long 5", True),
            ("cannot write", [1, 1], "--json /nowhere/report.json", True),
            ("has no config.json", [1, 1], "--model /nowhere", True),
        ):
            with self.subTest(said):
                done = self.compare(seconds, options, has_card)
                self.assertIn(said, done.stderr)
                self.assertEqual((done.returncode, self.report.exists()), (2, False))
