"""Scans with the real SmolVLM that `izar dev --vision` serves. `.ci/run clients/vision` runs this."""

import subprocess

from cluster import IZAR, Cluster, until
from test_knowledge import EXAMPLES, found


class RealScans(Cluster):
    OPTIONS = "--vision"

    def run_izar(self, *words):
        return subprocess.check_output([IZAR, *map(str, words), "--ready-file", self.file], text=True)

    def test_a_scan_is_found_by_a_word_in_its_picture_until_it_is_removed(self):
        client = self.openai(max_retries=5)
        until(lambda: any(one.id == "smolvlm-256m" and one.ready for one in client.models.list()), 900)
        self.run_izar("knowledge", "create", "post", "--vision-model", "smolvlm-256m")
        self.run_izar("knowledge", "add", "post", EXAMPLES / "referral.pdf", EXAMPLES / "pharmacy.pdf")
        (store,) = client.vector_stores.list()
        self.assertNotIn(b"penicillin", (EXAMPLES / "referral.pdf").read_bytes())
        self.assertEqual(found(client, store, "penicillin"), ["referral.pdf"])
        shown = self.run_izar("knowledge", "search", "post", "penicillin")
        self.assertIn("referral.pdf, page 1, read by smolvlm-256m", shown)

        self.run_izar("knowledge", "remove", "post", "referral.pdf")
        self.assertEqual(found(client, store, "penicillin"), [])
        self.assertNotIn("referral", self.run_izar("knowledge", "search", "post", "penicillin"))
