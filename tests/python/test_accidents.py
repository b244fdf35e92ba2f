"""Accidents of single controllers: an old copy of the data directory, lag, a wrong secret, and a small disk."""

import json
import os
import secrets
import shutil
import signal
import subprocess
import unittest
from concurrent.futures import ThreadPoolExecutor

from changing import CHAT, Changing
from testbed import ROOT, TIMEOUT_S, Failure

ALL = C1, C2, C3 = "a-c1", "a-c2", "a-c3"
AGENT = "a-agent"
NOTICE = "rolled back to an old copy"
TURN = {"model": "echo", "input": "hi", "max_output_tokens": 16}


class Site(unittest.TestCase):
    def setUp(self):
        self.bed = self.enterContext(Changing())

    def begin(self):
        self.bed.begin(*ALL, AGENT)
        self.key = self.bed.deploy()
        self.wait_until_serving(*ALL)

    def readyz(self, node):
        return self.bed.request(self.key, "GET /readyz", node=node)

    def chat(self, node):
        return self.bed.request(self.key, "POST /v1/chat/completions", CHAT, node)

    def upload(self, node, size=10):
        form = {"files": {"file": ("a.txt", b"a" * size)}, "data": {"purpose": "assistants"}}
        return self.bed.request(self.key, "POST /v1/files", node=node, **form)

    def wait_until_serving(self, *nodes):
        for node in nodes:
            self.bed.until(f"{node} to be ready", lambda node=node: '"ready":true' in self.readyz(node).text)
            self.bed.until(f"{node} to answer", lambda node=node: self.chat(node).is_success)

    def wait_for_alert(self, name, words, at=C1):
        def is_listed():
            listed = self.bed.izar("--json alerts list", at)
            return name in listed and words in listed

        self.bed.until(name, is_listed)

    def follower(self):
        return min(set(ALL) - {self.bed.leader(C1)})


class OldCopies(Site):
    def snapshot(self, node):
        """Copies a running controller's directory as of one moment."""
        daemon = self.bed.daemons[node]
        daemon.send_signal(signal.SIGSTOP)
        os.waitpid(daemon.pid, os.WUNTRACED)
        shutil.copytree(self.bed.folder / node, self.bed.folder / f"{node}.snapshot")
        daemon.send_signal(signal.SIGCONT)
        self.wait_until_serving(node)

    def restart(self, node):
        self.bed.kill(node)
        self.bed.start(node)
        self.wait_until_serving(node)

    def roll_back(self, *nodes):
        self.bed.kill(*nodes)
        for node in nodes:
            self.assertNotIn(NOTICE, self.bed.log(node))
            shutil.rmtree(self.bed.folder / node)
            (self.bed.folder / f"{node}.snapshot").rename(self.bed.folder / node)

    def check_recovery(self, file, *nodes):
        """The waits also fail if a process ends."""
        for node in nodes:
            self.bed.until("the recovery", lambda node=node: "has rejoined" in self.bed.log(node))
        self.wait_until_serving(*ALL)
        for node in ALL:
            self.assertEqual(NOTICE in self.bed.log(node), node in nodes)
            self.assertEqual(self.bed.request(self.key, f"GET /v1/files/{file}/content", node=node).text, "a" * 10)
        self.wait_for_alert("IzarControllerRolledBack", NOTICE)
        self.bed.wait_for_agreement(*ALL)

    def test_a_follower_rejoins_although_the_log_was_purged_since_its_snapshot(self):
        self.begin()
        node = self.follower()
        self.snapshot(node)
        kept, erased = (self.upload(node).json()["id"] for _ in range(2))
        log = self.bed.folder / self.bed.leader(C1) / "raft.redb"
        before = log.stat().st_ino
        self.bed.api(self.key, f"DELETE /v1/files/{erased}", node=node)
        self.bed.until("a purge", lambda: log.stat().st_ino != before)
        self.roll_back(node)
        self.bed.start(node)
        self.check_recovery(kept, node)
        self.assertEqual(self.bed.request(self.key, f"GET /v1/files/{erased}", node=node).status_code, 404)

    def test_a_former_leader_that_is_three_starts_old_rejoins(self):
        self.begin()
        node = self.bed.leader(C1)
        self.snapshot(node)
        for _ in range(3):
            self.restart(node)
        file = self.upload(node).json()["id"]
        self.roll_back(node)
        self.bed.start(node)
        self.check_recovery(file, node)

    def test_an_old_copy_waits_for_the_only_controller_that_has_what_it_forgot(self):
        self.begin()
        self.bed.izar("projects set default --available true", C3)
        self.snapshot(C3)
        self.restart(C3)
        self.bed.wait_for_quorum(C2)
        self.bed.stop(C2)
        self.wait_until_serving(C3)
        file = self.upload(C3).json()["id"]
        self.bed.kill(C1)
        self.roll_back(C3)

        self.bed.start(C2)
        # Another start must not make it forget what it has noticed.
        for _ in range(2):
            self.bed.start(C3)
            self.bed.until("advice", lambda: f"start {C1}" in self.readyz(C3).text)
            self.assertEqual((self.readyz(C3).status_code, self.chat(C3).status_code), (503, 503))
            self.bed.kill(C3)
        self.bed.start(C1, C3)
        self.check_recovery(file, C3)

    def test_every_answer_of_an_old_copy_is_audited_although_all_controllers_have_restarted(self):
        self.begin()
        self.snapshot(C3)
        self.restart(C3)
        for _ in range(20):
            self.chat(C3)
        file = self.upload(C3).json()["id"]
        self.bed.kill(C1, C2)
        self.roll_back(C3)
        self.bed.start(C3)
        self.bed.until("a listener", lambda: self.readyz(C3))

        def ask(_):
            return self.bed.until("an answer", lambda: (got := self.chat(C3)).is_success and got)

        with ThreadPoolExecutor(8) as pool:
            answers = pool.map(ask, range(8))
            self.bed.start(C1, C2)
            requests = [answer.headers["x-request-id"] for answer in answers]
        self.check_recovery(file, C3)
        for request in requests:
            self.assertIn("turn_opened", self.bed.izar(f"audit search --request {request}"))

    def test_two_old_copies_recover_from_the_third_controller(self):
        self.begin()
        for node in (C2, C3):
            self.snapshot(node)
        for node in (C2, C3):
            self.restart(node)
        file = self.upload(C1).json()["id"]
        self.roll_back(C2, C3)
        self.bed.start(C2, C3)
        self.check_recovery(file, C2, C3)

        self.bed.kill(*ALL)
        self.bed.start(C2, C3)
        self.wait_until_serving(C2, C3)


class Readiness(Site):
    def wait_until_unready(self, node, words):
        self.bed.until(words, lambda: words in self.readyz(node).text)
        self.assertEqual(self.readyz(node).status_code, 503)
        self.assertRaisesRegex(Failure, words, self.bed.izar, "doctor", node)

    def test_lag_and_timeouts_end_readiness_and_it_returns_without_requests(self):
        self.begin()
        leader = self.bed.leader(C1)
        one, other = set(ALL) - {leader}
        self.bed.izar("projects set triage --available true")
        leaked = self.bed.admin("keys create --project triage", one)
        with self.bed.hanging_disk(one):
            self.assertTrue(self.chat(leader).is_success)
            self.bed.izar(f"keys revoke {leaked['id']}", leader)
            self.assertEqual(self.bed.request(leaked["key"], "GET /v1/models", node=one).status_code, 503)
            self.wait_until_unready(one, "behind the leader")
            self.assertTrue(self.readyz(leader).is_success)
            with self.bed.hanging_disk(other):
                self.assertEqual(self.chat(leader).status_code, 503)
                self.wait_until_unready(leader, "proposals time out")
        self.bed.until("readiness", lambda: all(self.readyz(node).is_success for node in ALL))

    def test_no_erasure_counts_as_complete_while_a_controller_is_silent(self):
        self.begin()
        bed = self.bed
        bed.api(self.key, f"DELETE /v1/files/{self.upload(C1).json()['id']}")
        bed.until("the purge", lambda: bed.admin("contexts erasures")["log_purged"])
        bed.kill(C3)
        bed.until("doubt", lambda: not bed.admin("contexts erasures")["log_purged"])
        bed.start(C3)
        bed.until("certainty", lambda: bed.admin("contexts erasures")["log_purged"])

    def test_a_wrong_secret_is_refused_with_data_and_without(self):
        self.begin()
        bed, config = self.bed, self.bed.folder / f"{C3}.toml"
        right = config.read_text()
        (bed.folder / "wrong").touch(0o600)
        (bed.folder / "wrong").write_text(secrets.token_hex(32))
        bed.until("a recorded key", lambda: bed.admin("master-key", C3)["controllers"][2]["report"]["in_use"])

        for is_replaced in (False, True):
            bed.stop(C3)
            if is_replaced:
                shutil.rmtree(bed.folder / C3)
            config.write_text(right.replace('"master.key"', '"wrong"'))
            bed.start(C3)
            self.assertEqual(bed.daemons[C3].wait(TIMEOUT_S), 1)
            bed.stop(C3)
            bed.until("an alarm", lambda: "wrong_secret" in bed.admin("status").get("alarms", {}))
            self.wait_for_alert("IzarControllerSecretWrong", f"{C3} has another master key")

            config.write_text(right.replace('"pepper"', '"wrong"'))
            bed.start(C3)
            bed.until("a refusal", lambda: "another pepper than the other" in self.chat(C3).text)
            self.assertEqual((self.readyz(C3).status_code, self.chat(C3).status_code), (503, 503))
            self.assertRaisesRegex(Failure, "secrets.pepper", bed.izar, "keys create", C3)
            self.assertRaisesRegex(Failure, "may still work", bed.izar, f"keys revoke {self.key}", C3)
            self.wait_for_alert("IzarControllerSecretWrong", f"{C3}: this controller has another pepper")

        bed.stop(C3)
        config.write_text(right)
        bed.start(C3)
        self.wait_until_serving(*ALL)
        self.assertNotIn(NOTICE, bed.log(C3), "a replaced controller is no old copy")
        bed.until("no alarm", lambda: not any("wrong_secret" in bed.izar("--json status", node) for node in ALL))


class Room(Site):
    def small_disk(self, node):
        """Puts a controller's directory on 120 MiB, which are mounted in a namespace."""
        folder = self.bed.folder / "disk"
        folder.mkdir()
        script = f"mount -t tmpfs -o size=120m,mode=700 tmpfs {folder} && echo && exec cat"
        line = ["unshare", "--mount", "--map-root-user", "sh", "-c", script]
        holder = self.enterContext(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.assertTrue(holder.stdout.readline(), "this kernel allows no mount namespace")
        (self.bed.folder / node).symlink_to(f"/proc/{holder.pid}/root{folder}")

    def fill(self, node):
        """Leaves less than the reserve of 12 MiB, but enough for the audit trail."""
        filler = self.bed.folder / node / "filler"
        filler.write_bytes(bytes(shutil.disk_usage(filler.parent).free - (11 << 20)))
        return filler

    def test_parallel_uploads_end_before_another_controller_is_full(self):
        self.small_disk(C3)
        self.begin()
        bed = self.bed
        with ThreadPoolExecutor(16) as pool:
            answers = list(pool.map(lambda node: self.upload(node, 1 << 20), [C1, C2] * 40))
        self.assertLessEqual({200, 507}, {answer.status_code for answer in answers})
        self.wait_until_serving(*ALL)
        self.assertGreater(shutil.disk_usage(bed.folder / C3).free, 11 << 20)

    def test_a_full_controller_stops_stored_data_of_both_sites_and_nothing_else(self):
        bed, other = self.bed, "b-c1"
        self.small_disk(C3)
        for node in ALL:
            bed.write(node, list(ALL), ("b", bed.address(other, "partner")))
        bed.write(AGENT, list(ALL))
        bed.write(other, [other], ("a", bed.address(C1, "partner")))
        bed.start(*ALL, AGENT, other)
        bed.wait_for_partner(C1)
        self.key = bed.deploy()
        leaked = bed.admin("keys create")
        bed.izar("projects set desk --audit-texts true")
        audited = bed.admin("keys create --project desk")["key"]
        early = self.upload(C1).json()["id"]
        bed.wait_for_partner(C1)

        def status(route, body=None, key=self.key):
            return bed.request(key, route, body).status_code

        filler = self.fill(C3)
        bed.until("alarms", lambda: all("no_room" in bed.izar("--json status", node) for node in ALL))
        self.wait_for_alert("IzarStorageRefused", f"controller {C3} is nearly full")
        self.assertEqual(self.upload(C1).status_code, 507)
        self.assertEqual(status("POST /v1/responses", TURN), 507)
        self.assertEqual(status("POST /v1/responses", {**TURN, "store": False}), 200)
        self.assertEqual(status("POST /v1/chat/completions", CHAT, audited), 200)
        padded = {"content": json.dumps(CHAT) + " " * 70_000, "headers": {"Content-Type": "application/json"}}
        self.assertEqual(bed.request(audited, "POST /v1/chat/completions", **padded).status_code, 507)
        model = f"models import {ROOT}/tests/golden/llama --name llama"
        self.assertRaisesRegex(Failure, f"model files on controller {C3}", bed.izar, model)

        late = self.upload(other).json()["id"]
        bed.until("a refusal", lambda: "nearly full" in str(bed.admin("sites", other)))
        bed.api(self.key, f"DELETE /v1/files/{early}", node=other)
        bed.izar(f"keys revoke {leaked['id']}", other)
        bed.until("the erasure", lambda: status(f"GET /v1/files/{early}") == 404)
        bed.until("the revocation", lambda: status("GET /v1/files", key=leaked["key"]) == 401)
        self.assertEqual(status(f"GET /v1/files/{late}"), 404)

        filler.unlink()
        bed.until("the file", lambda: status(f"GET /v1/files/{late}/content") == 200)
        bed.until("room", lambda: self.upload(C1).is_success)
