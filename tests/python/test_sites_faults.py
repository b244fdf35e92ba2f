"""A site is lost, restored or replaced, and operators make mistakes."""

import re
import secrets
import shutil
import subprocess

from cluster import HELLO, IZAR, until
from sites import A, B, Sites


class Disasters(Sites):
    def test_clients_move_when_a_site_is_lost(self):
        self.izar("projects set strict --replicated strict")
        strict, doomed = self.izar("keys create --project strict"), self.izar("keys create")
        client, long = self.client(self.pair(), A, max_retries=4), {**HELLO, "prompt": "a river " * 50, "max_tokens": 300}
        expected = client.chat.complete(**long)["data"]["text"]
        self.assertIn("is not lost", self.fails("sites declare-lost a", B))
        self.assertIn("is not the other site", self.fails("sites declare-lost b", B))

        # Site b never gets the record of this stream.
        self.set_faults(cut=True)
        until(lambda: not self.partner(B)["connected"])
        release = self.enterContext(self.hold(10))
        stream = iter(client.chat.stream_complete(**long))
        chunks = [next(stream)]
        with self.fault(off="a"):
            release()
            chunks += stream
            self.assertEqual("".join(chunk["data"]["text"] for chunk in chunks), expected)
            context = chunks[-1]["data"]["context_id"]
            self.assertEqual(len(client.contexts.get(context)["data"]["messages"]), 2)
            both = f"--ready-file {self.file} --endpoint {','.join(self.endpoints)}"
            self.assertTrue(subprocess.check_output([IZAR, "chat", *both.split(), "--max-tokens", "4", "--once", "hello"]))
            self.assertEqual(self.izar(f"bench api {both} --requests 4 --concurrency 2 --warmup 0")["requests"], 4)

            self.assertEqual(self.chat(B, strict).status_code, 503)
            until(lambda: self.izar("sites declare-lost a", B))
            self.assertEqual(self.chat(B, strict).status_code, 200)
            self.assertEqual(self.izar(f"keys revoke {doomed['id']}", B)["pending_at"], "a")

            # Its very first answer reflects the revocation.
            self.set_faults(round_trip_ms=200)
            self.assertEqual(until(lambda: self.chat(A, doomed).status_code), 401)
        self.assertFalse(self.partner(B)["declared_lost"])

    def test_a_backup_brings_back_nothing_that_was_revoked_or_deleted(self):
        pair, doomed = self.pair(), self.izar("keys create")
        erased = self.client(pair).chat.complete(**HELLO)["data"]["context_id"]
        self.change("models alias old echo")
        backup = self.izar(f"backup --to {self.folder}", B)["kept_as"]
        later = self.client(pair, B).chat.complete(**HELLO)["data"]["context_id"]
        for words in (f"keys revoke {doomed['id']}", f"keys remove {doomed['id']}", "models unalias old", f"contexts remove default {erased} --yes"):
            self.change(words, B)
        trails = len(self.izar("sites audit")["trails"])

        with self.fault(off="b"):
            shutil.rmtree(self.config(B).with_name("data"))
            self.izar(f"restore {backup} --config {self.config(B)}")
            self.set_faults(cut=True)
            self.assertIn("waiting for the other site's data", until(lambda: self.chat(B, doomed).text))
            self.assertEqual(self.http.get(f"{self.endpoints[B]}/readyz").status_code, 503)
        for at in (A, B):
            self.assertEqual((self.chat(at, doomed).status_code, self.chat(at, model="old").status_code), (401, 404))
            self.refused(40401, self.client(pair, at).contexts.get, erased)
            self.client(pair, at).chat.complete(**HELLO, context_id=later)
            self.settle()
        self.assertEqual(len(self.izar("sites audit")["trails"]), trails + 1)

    def test_an_empty_site_joins_a_running_one(self):
        pair = self.pair()
        context = self.client(pair).chat.complete(**HELLO)["data"]["context_id"]
        with self.fault(off="b"):
            for data in self.folder.glob("cluster/b-*/data"):
                shutil.rmtree(data)
        self.client(pair, B).chat.complete(**HELLO, context_id=context)
        running = [trail for trail in self.izar("sites audit", B)["trails"] if not trail["trail"].startswith("b.")]
        self.assertEqual([trail["first"] for trail in running], [1, 1])

    def test_drills_report_recovery_and_loss(self):
        for fault in ("link", "site"):
            before = self.controllers()[B]["pid"]
            report = self.izar(f"sites drill --fault {fault} --seconds 3 --ready-file {self.file}")
            self.recover()
            self.assertEqual((report["passed"], self.controllers()[B]["pid"] != before), (True, fault == "site"))


class Mistakes(Sites):
    def restart_b(self, text):
        self.config(B).write_text(text)
        old = self.controllers()[B]["pid"]
        self.kill(B)
        until(lambda: self.controllers()[B]["pid"] != old and self.partner(B))

    def test_a_row_that_was_never_sent_is_found_by_the_digests_and_repaired(self):
        original = self.config(B).read_text()
        self.addCleanup(self.restart_b, original)
        self.restart_b(original.replace("drills = true", "drills = true\ncompare_s = 2"))
        self.settle()
        self.assertEqual(self.izar("sites drill --fault row")["differing"], 1)
        self.assertGreater(self.partner(B)["repairs"], 0)

    def test_two_sites_need_two_names(self):
        wrong = self.folder / "wrong.toml"
        wrong.write_text(self.config(B).read_text().replace('site = "b"', 'site = "a"'))
        done = subprocess.run([f"{IZAR}-controller", "--check-config", "--config", wrong], capture_output=True, text=True)
        self.assertIn("both sites are named a", done.stderr)

    def test_other_secrets_stop_replication(self):
        right, secret, pki = self.config(B).read_text(), self.folder / "secret", self.folder / "pki"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        self.izar(f"pki init --dir {pki} --cluster dev")
        self.izar(f"pki issue --dir {pki} --cluster dev --site b --role controller --node b-c1 --out {pki}")
        for words, wrong in {
            "another pepper": re.sub("pepper = .*", f'pepper = "{secret}"', right),
            "the same CA": right.replace("/cluster/pki/", "/pki/"),
        }.items():
            with self.subTest(words):
                self.restart_b(wrong)
                key = self.izar("keys create")
                self.reported(A, words)
                self.reported(B, words)
                self.assertEqual(self.chat(A, key).status_code, 200)
                self.assertNotIn(key["id"], str(self.izar("keys list", B)))

        self.restart_b(right.replace("drills = true", ""))
        until(lambda: self.chat(B, key).is_success)
        self.settle()
        self.assertIn("allows no drills", self.fails(f"sites drill --ready-file {self.file}"))

    def test_it_is_enough_if_one_site_can_connect(self):
        with self.fault(firewalled="a"):
            self.reported(A, "no answer")
            for here, there in ((A, B), (B, A)):
                self.assertEqual(self.chat(there, self.change("keys create", here)).status_code, 200)

    def test_a_link_that_carries_one_direction_counts_as_cut(self):
        key = self.change("keys create")
        with self.fault(muted="a"):
            for at in (A, B):
                until(lambda: not self.partner(at)["connected"])
                self.reported(at, "no answer")
                self.assertEqual(self.chat(at).status_code, 200)
            self.assertIn("site a has not confirmed", self.fails(f"keys revoke {key['id']}", B))
        self.assertEqual(self.chat(A, key).status_code, 401)
