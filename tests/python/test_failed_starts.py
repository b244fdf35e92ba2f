"""Workers that cannot start, because of their server or because of a change."""

import subprocess

from cluster import IZAR, until
from engines import ROOT, mock
from test_engines import Mocked

FAILS = 'env = { MOCK_FAIL = "CUDA out of memory" }'


class FailedStarts(Mocked):
    def warnings(self, words):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()]
        return subprocess.run(line, capture_output=True, text=True, check=True).stderr

    def workers(self):
        return [(one["agent"], one["state"], one["outdated"]) for one in self.deployment()["workers"]]

    def alerts(self):
        listed = self.izar("alerts list")["alerts"]
        return [one["detail"] for one in listed if (one["rule"], one["status"]) == ("IzarChangeFailed", "firing")]

    def test_neither_a_broken_server_nor_a_bad_change_leaves_a_model_down(self):
        self.join("g1", mock("vllm", more=FAILS), gpus=1)
        self.izar("models deploy novel --name m --device cuda")
        until(self.workers)
        self.join("g2", mock("vllm") + mock("vllm", "broken", FAILS), gpus=1)
        until(lambda: self.workers() == [("g2", "ready", False)])
        until(lambda: "IzarServerAvoided" in str(self.izar("alerts list")))
        self.izar("agents cordon g1")

        change, outage = "models deploy m --engine broken", "warning: this stops the only replica of m"
        self.assertRegex(self.warnings(f"{change} --dry-run"), f"{outage}.*requests are refused.*15 minutes")
        self.assertRegex(self.fails(f"{change} --wait"), f"(?s){outage}.*CUDA out of memory")
        until(lambda: self.workers() == [("g2", "ready", True)])
        self.check_stream(self.openai())
        self.assertEqual(self.deployment()["engine"]["name"], "broken")
        self.assertIn("CUDA out of memory", until(self.alerts)[0])

        # Only the same order tries again.
        self.assertTrue(self.izar("models scale m 1")["failed_change"]["reverted"])
        refusal = self.fails("models deploy m --idle-after 1h --wait")
        self.assertIn("CUDA out of memory", refusal)
        self.assertNotIn(outage, refusal)
        self.assertEqual(self.warnings("models deploy m --engine vllm --dry-run"), "")
        self.assertRegex(self.fails(f"{change} --wait"), f"(?s){outage}.*on g2.*CUDA out of memory")
        self.assertNotIn("failed_change", self.izar("models deploy m --engine vllm --wait"))

    def test_a_change_that_cannot_be_placed_says_that_the_model_still_serves(self):
        self.izar("models deploy echo --name kept --wait")
        self.addCleanup(self.izar, "models undeploy kept")
        refusal = self.fails("models deploy kept --label room=nowhere --wait")
        self.assertIn("Previous workers still serve", refusal)
        self.assertNotIn("undeploy", refusal)

    def test_another_kind_of_model_and_a_stop_draw_a_warning(self):
        self.izar(f"models import {ROOT}/tests/golden/bert --name vectors")
        self.izar("models deploy echo --name chat --wait")
        self.assertEqual(self.warnings("models deploy chat --max-batch 3 --dry-run"), "")
        self.assertIn("stops every replica", self.warnings("models deploy chat --replicas 0 --dry-run"))
        self.izar("models alias desk echo")
        for words in ("deploy vectors --name chat --dry-run", "deploy vectors --name chat", "alias desk chat"):
            self.assertRegex(self.warnings(f"models {words}"), "warning: .* from a language model to an embedder")
