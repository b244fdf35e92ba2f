"""The form that deploys a model checks all of its fields against the free memory."""

from browser import Single, expect
from cluster import ROOT


class Fit(Single):
    def test_the_verdict_follows_the_whole_form(self) -> None:
        self.izar(f"models import {ROOT}/tests/golden/llama --name golden")
        user = self.changer("models")
        user.tab("Library")
        user.press("Deploy", user.row("golden", "Library"))
        user.front.get_by_text("More settings").click()
        verdict = user.front.locator(".verdict")
        for field, wrong, right, reason in (
            ("Device", "cuda", "cpu", "without a place"),
            ("KV cache (MiB)", "9000000", "", "free memory"),
            ("Replicas", "1000", "1", "without a place"),
            ("Only on agents with these labels", "rack=r9", "", "has no label"),
            ("Speculative decoding", "mtp", "golden", "no draft layers"),
        ):
            expect(verdict).to_contain_text("Every replica has a place.")
            user.fill({field: wrong})
            expect(verdict).to_contain_text(reason)
            expect(verdict).not_to_contain_text("Every replica has a place.")
            user.fill({field: right})
        expect(verdict).to_contain_text("more than half the size")
        self.photograph(user.page, "fit")
        self.assertEqual(len(self.izar("models list")["deployments"]), 1)
        user.submit("Deploy", {"Replicas": "0"})
        self.assertRegex(self.izar("models list")["deployments"][1]["draft"], "^golden@")
