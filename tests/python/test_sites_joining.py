"""A site is installed on empty disks, and is used before it reaches the other one."""

import shutil

from cluster import HELLO, until
from sites import CHAT, A, B, Sites


class Joining(Sites):
    def statuses(self, at, pair):
        """What the cluster's first key and a key pair get, in each dialect."""
        headers = {"Authorization": f"Bearer {self.ready['key']}"}
        bodies = {"v1/chat/completions": CHAT, "v1/messages": CHAT, "api/chat": {**CHAT, "options": {"num_predict": 4}}}
        answers = [
            self.http.post(f"{self.endpoints[at]}/{path}", headers=headers, json=body) for path, body in bodies.items()
        ]
        return {answer.status_code for answer in [*answers, self.send(self.signed(pair), at)]}

    def is_ready(self, at):
        return self.http.get(f"{self.endpoints[at]}/readyz").is_success

    def test_a_site_that_was_tried_out_takes_nothing_from_the_older_one(self):
        pair = self.pair()
        context = self.client(pair).chat.complete(**HELLO)["data"]["context_id"]
        revoked = self.izar(f"pki revoke {self.folder}/cluster/pki/b-a1.pem", B)
        self.change("routes set desk echo")
        words = self.folder / "words.txt"
        words.write_text("[trial] block\nhello\n")

        with self.fault(off="b"):
            shutil.rmtree(self.config(B).with_name("data"))
            self.set_faults(cut=True)
            until(lambda: self.izar("tenants list", B) and self.partner(B))
            self.assertEqual(self.statuses(B, pair), {503})
            missing = self.izar(f"audit export --to {self.folder}/empty", B)["missing"]
            self.assertEqual(missing, [{"site": None, "life": None, "range": None}])
            key = self.izar("audit key", B)["public_key"]
            self.assertIn("unchanged, but incomplete", self.fails(f"audit verify {self.folder}/empty --key {key}", B))

            self.izar("models import --echo --name trial", B)
            for name in ("echo", "desk", "extra"):
                self.izar(f"models deploy trial --name {name} --wait", B)
            self.assertFalse(self.is_ready(B), "no request could be answered")

            # The partner that it has never met limits nothing.
            self.izar("projects set default --replicated strict", B)
            own, doomed = self.izar("keys create", B), self.izar("keys create", B)
            self.assertEqual(until(lambda: self.is_ready(B) and self.chat(B, own).status_code), 200)
            self.assertFalse(self.izar(f"keys revoke {doomed['id']}", B).get("pending_at"))
            self.assertEqual(self.chat(B, doomed).status_code, 401)
            self.assertEqual(self.statuses(B, pair), {503})
            self.izar(f"filters set default {words}", B)
            self.izar("tenants erase default --yes", B)
            until(lambda: self.izar("contexts erasures", B)["confirmed_by_partner"])

        self.check_joined(A, pair, own, context)
        self.check_joined(B, pair, own, context)
        self.assertEqual([self.izar("pki revoked", at)["revocations"] for at in (A, B)], [[], [revoked]])

    def check_joined(self, at, pair, trial_key, context):
        until(lambda: self.statuses(at, pair) == {200})
        models = {one["name"]: one["model"] for one in self.izar("models list", at)["deployments"]}
        self.assertEqual(models, {"echo": "echo", "extra": "trial"})
        self.assertEqual(self.chat(at, trial_key, model="desk").status_code, 200)
        self.assertEqual(self.chat(at, {"key": trial_key["key"][:-4] + "0000"}).status_code, 401)
        self.client(pair, at).contexts.get(context)
        lost = ["deployment/echo", "deployment/desk", "filter/default", "project/default", "tenant/default"]
        until(lambda: all(subject in str(self.izar("alerts list", at)) for subject in lost))


class RestoredTrial(Sites):
    def test_the_erasure_of_a_trial_stays_there_after_a_restore(self):
        def upload(name, key, at):
            return self.openai(key, at=at, max_retries=3).files.create(file=(name, b"aspirin"), purpose="assistants")

        def bearer(key):
            return {"Authorization": f"Bearer {key['key']}"}

        def names(at):
            answer = self.http.get(f"{self.endpoints[at]}/v1/files", headers=bearer(self.ready))
            return answer.is_success and [file["filename"] for file in answer.json()["data"]]

        upload("production.txt", self.ready, A)
        data = self.config(B).with_name("data")
        with self.fault(off="b"):
            shutil.rmtree(data)
            self.set_faults(cut=True)
            until(lambda: self.izar("tenants list", B) and self.partner(B))
            key = self.izar("keys create", B)
            until(lambda: self.http.get(f"{self.endpoints[B]}/v1/files", headers=bearer(key)).is_success)
            upload("trial.txt", key, B)
            backup = self.izar(f"backup --to {self.folder}/trial", B)["kept_as"]
            self.izar("tenants erase default --yes", B)
            self.izar(f"backup --to {self.folder}/trial", B)

        with self.fault(off="b"):
            shutil.rmtree(data)
            self.izar(f"restore {backup} --config {self.config(B)}")
        until(lambda: names(B) is not False)
        self.settle()
        self.assertEqual([names(A), names(B)], 2 * [["production.txt"]])
