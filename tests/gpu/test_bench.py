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
SMALL = "--long 2 --prompt 3 --tokens 2 --batch 2 1 --rounds 1"


class Bench(unittest.TestCase):
    def compare(self, seconds, options="", has_card=True):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "nvidia-smi").symlink_to("/bin/true" if has_card else "/bin/false")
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
        done = self.compare([SLOW, 4 * SLOW], "--device cuda:1 --split 2")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(self.column("peer"), [1 / SLOW, 0.5 / SLOW, 0.25 / SLOW])
        self.assertEqual(self.column("goal"), [1.0, 1.1, 1.1])
        self.assertIn("vllm 0.mock", done.stdout)
        self.assertIn("[2 of the cards 1,2]", done.stderr)
        self.assertEqual([["graph"] in self.server.calls(card) for card in range(3)], [False, True, True])

    def test_one_missed_goal_fails_the_comparison(self):
        done = self.compare([FAST, SLOW])
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertEqual(self.column("is_met"), [False, True, True])
        self.assertRegex(done.stdout, "prompt of 2 tokens .* missed")

    def test_what_cannot_be_measured_is_named_and_gets_no_verdict(self):
        for said, seconds, options, has_card in (
            ("install NVIDIA's driver", [1, 1], "", False),
            ("raise --tokens", [1, 0], "", True),
            ("vllm failed", [], "", True),
            ("last card is cuda:2", [1, 1], "--device cuda:5", True),
            ("such as cuda:0", [1, 1], "--device gpu", True),
            ("must be at least 1", [1, 1], "--rounds 0", True),
            ("has no config.json", [1, 1], "--model /nowhere", True),
        ):
            with self.subTest(said):
                done = self.compare(seconds, options, has_card)
                self.assertIn(said, done.stderr)
                self.assertEqual((done.returncode, self.report.exists()), (2, False))
