"""A site that was reinstalled or restored gets its audit trail back from the other."""

import shutil
import subprocess

from cluster import IZAR, until
from sites import A, B, Sites


class ReturnedTrails(Sites):
    def wait_for_records(self):
        def is_empty(at):
            partner = self.partner(at)
            return partner["connected"] and partner["outgoing"]["records"] + partner["incoming"]["records"] == 0

        self.settle()
        until(lambda: is_empty(A) and is_empty(B))

    def ask(self, at, key=None):
        return self.chat(at, key).raise_for_status().headers["x-request-id"]

    def openings(self, request, at):
        return len(self.izar(f"audit search --request {request} --event turn_opened", at)["records"])

    def test_records_and_texts_outlive_a_restore_and_the_loss_of_each_site(self):
        self.izar("projects set default --audit-texts true")
        self.izar("projects set gone --audit-texts true")
        doomed = self.change("keys create --project gone")
        in_backup = self.ask(B)
        backup = self.izar(f"backup --to {self.folder}", B)["kept_as"]
        after_backup, erased, of_a = self.ask(B), self.ask(B, doomed), self.ask(A)
        self.settle()
        self.change("contexts remove gone --all --yes")
        self.change("audit hold case-7 --reason court")
        self.izar(f"audit export --to {self.folder}/signs-everything", B)
        self.wait_for_records()

        with self.fault(off="b"):
            shutil.rmtree(self.config(B).with_name("data"))
            self.izar(f"restore {backup} --config {self.config(B)}")
        self.wait_for_records()
        self.assertEqual([self.openings(request, B) for request in (in_backup, after_backup)], [1, 1])

        for site in "ab":
            with self.fault(off=site):
                for data in self.folder.glob(f"cluster/{site}-*/data"):
                    shutil.rmtree(data)
            self.wait_for_records()

        for at in (A, B):
            for request in (in_backup, after_backup, of_a):
                self.assertEqual(self.openings(request, at), 1)
                self.assertEqual(len(self.izar(f"audit texts {request}", at)["answers"]), 1)
                self.assertEqual(self.izar(f"explain {request}", at)["record"]["outcome"], "finished")
            self.assertTrue(self.izar(f"audit prove {after_backup}", at)["proofs"])
            self.assertIn("have been erased", self.fails(f"audit texts {erased}", at))
            self.assertEqual(sum(line["calls"] for line in self.izar("usage", at)["usage"]), 4)
            self.assertEqual(len(self.izar("sites audit", at)["trails"]), 5)

            folder = self.folder / f"evidence{at}"
            self.izar(f"audit export --to {folder}", at)
            verify = [IZAR, "audit", "verify", folder, "--key", self.izar("audit key", at)["public_key"]]
            self.assertIn("is intact", subprocess.check_output(verify, text=True))
