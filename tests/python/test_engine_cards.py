"""External engines on simulated GPUs: whose processes may use a card, and the guide's commands for DeepSeek-V4.1."""

import os
import re

from cluster import ROOT, until
from engines import mock
from test_engines import Engines

ATTACHED = '[engines.old]\nkind = "vllm"\nurl = "unix:{}/old.sock"\ncards = [3]\n'


class Cards(Engines):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.agent = cls.join("g1", mock("vllm") + ATTACHED.format(cls.folder), gpus=8)
        cls.agents = {"g1": cls.agent}
        cls.izar(f"models import {ROOT}/tests/golden/deepseek-v4.1-fp4 --name v41")

    def test_v41_runs_on_vllm_and_only_a_stranger_degrades_a_card(self):
        guide = (ROOT / "docs/engines.md").read_text()
        order = re.search(r"izar models deploy (v41 --engine vllm .*) --wait", guide)[1]
        # The small checkpoint has neither that context nor those tables.
        order = re.sub(r"(--max-context|--memory-mib) \d+", r"\1 256", order)
        self.assertTrue(self.izar(f"models deploy {order} --dry-run")["fits"])
        self.deploy(order)

        worker, engine, child = (self.agent.pid(word) for word in (" worker ", "mock.py", "sleep"))
        for card, pid in enumerate((worker, engine, child, os.getpid(), os.getpid())):
            self.agent.happen(f"gpu{card} process {pid}")

        def cards():
            return self.izar("gpus")["gpus"]

        until(lambda: cards()[4]["state"] == "degraded")
        self.assertIn("does not belong to Izar", str(cards()[4]))
        self.assertEqual([card["state"] for card in cards()[:4]], ["healthy"] * 4)
