"""Quotas keep serving when a site is lost or rebuilt, and an overdraft is reported."""

import shutil

from cluster import until
from sites import A, B, Sites


class Recovery(Sites):
    def served(self, at, key, attempts):
        statuses = [self.chat(at, key).status_code for _ in range(attempts)]
        self.assertLessEqual(set(statuses), {200, 429})
        return statuses.count(200)

    def wait_for_sites(self):
        until(lambda: all(self.izar("tenants list", at) for at in (A, B)))
        self.settle()

    def test_the_survivor_serves_the_known_remainder_and_the_overdraft_is_reported(self):
        self.wait_for_sites()
        exact, overdrawn = [self.change("keys create --calls-per-day 12") for _ in range(2)]
        self.assertEqual(self.served(B, exact, 2), 2)
        self.settle()
        self.set_faults(cut=True)
        until(lambda: not self.partner(A)["connected"])
        self.assertEqual(self.served(B, overdrawn, 3), 3)

        with self.fault(off="b"):
            self.assertEqual(self.served(A, exact, 8), 6)
            self.assertIn("izar sites declare-lost", self.chat(A, exact).text)
            until(lambda: self.izar("sites declare-lost b"))
            self.assertEqual((self.served(A, exact, 1), self.served(A, overdrawn, 14)), (1, 12))
        self.assertEqual((self.served(B, exact, 5), self.served(B, overdrawn, 1)), (3, 0))

        for at in (A, B):
            self.reported(at, f"key {overdrawn['id']} exceeded its quota")
            self.assertIn("with 15 of 12 calls", str(self.partner(at)["problems"]))
            self.assertNotIn(exact["id"], str(self.partner(at)["problems"]))
        until(lambda: "calls_per_day: 15 / 12" in str(self.izar("alerts list")))

    def test_a_monthly_budget_is_exact_through_a_cut_and_a_declared_loss(self):
        self.wait_for_sites()
        tokens = self.chat(A, ignore_eos=True).json()["usage"]["total_tokens"]
        self.izar(f"tenants set bank --tokens-per-month {12 * tokens}")
        self.izar("projects set risk --tenant bank")
        key = self.change("keys create --project risk")
        with self.fault(cut=True):
            self.assertEqual((self.served(A, key, 7), self.served(B, key, 2)), (6, 2))
        with self.fault(off="b"):
            until(lambda: self.izar("sites declare-lost b"))
            self.assertEqual(self.served(A, key, 5), 4)
        self.assertIn("tenant bank has 0 tokens left this month", self.chat(B, key).text)
        bills = [self.izar("usage --project risk --monthly", at)["usage"] for at in (A, B)]
        self.assertEqual([(line["calls"], line["cached_tokens"]) for [line] in bills], [(12, 0)] * 2)

    def test_a_reinstalled_site_serves_on_the_same_day_without_the_other(self):
        self.wait_for_sites()
        key = self.change("keys create --calls-per-day 12")
        self.assertEqual(self.served(B, key, 2), 2)
        self.settle()
        with self.fault(off="b"):
            for data in self.folder.glob("cluster/b-*/data"):
                shutil.rmtree(data)
        self.wait_for_sites()
        with self.fault(cut=True):
            self.assertEqual((self.served(B, key, 6), self.served(A, key, 8)), (4, 6))
