"""A site is stopped on purpose, lost, retired, or replaced by one with another name."""

import concurrent.futures
import contextlib
import json
import shutil
import signal
import subprocess
import threading
import time

import httpx
from cluster import HELLO, IZAR, until
from consent import assert_needs_consent
from sites import A, B, Sites
from test_batches import chat, codes, has_answered, results, submit
from waiting import HANG_LIMIT_S

LEAVE = "sites leave --grace-s 0"


class PlannedStops(Sites):
    def setUp(self):
        self.settle()

    def command_line(self, words, at):
        return [IZAR, "--socket", self.config(at).with_name("admin.sock"), *words.split()]

    def text(self, words, at=A):
        return subprocess.check_output(self.command_line(words, at), text=True)

    def begin(self, words, at):
        """Runs a command in the background."""
        line = self.command_line(words, at)
        command = self.enterContext(subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
        self.addCleanup(command.kill)
        return command

    def phase(self, at):
        return (self.izar("sites", at)["leave"] or {}).get("phase")

    def is_ready(self, at):
        return self.http.get(f"{self.endpoints[at]}/readyz").is_success

    def restart(self, at):
        old = self.controllers()[at]["pid"]
        self.kill(at)
        until(lambda: any(one["endpoint"] == self.endpoints[at] and one["pid"] != old for one in self.controllers()))
        until(lambda: self.izar("tenants list", at))

    def records(self, event, at=A):
        """The audit records of one kind, from the trails of both sites."""
        folder = self.folder / f"export-{time.monotonic_ns()}"
        self.izar(f"sites audit --export {folder}", at)
        records = (json.loads(line) for file in folder.glob("*.jsonl") for line in file.read_text().splitlines())
        return [record for record in records if record["what"]["event"] == event]


class UnderLoad(PlannedStops):
    maxDiff = None

    @contextlib.contextmanager
    def load(self, key):
        """Runs clients that try the other site after a 503, or without an answer. Yields their results."""
        statuses, is_over = [], threading.Event()

        def ask(order):
            refusals = []
            for at in order:
                with contextlib.suppress(httpx.TransportError):
                    if (response := self.chat(at, key)).status_code != 503:
                        return response.status_code
                    refusals.append((at, response.text))
            return str(refusals)

        def keep_asking(order):
            while not is_over.wait(0.1):
                statuses.append(ask(order))

        with concurrent.futures.ThreadPoolExecutor() as pool:
            clients = [pool.submit(keep_asking, order) for order in ((A, B), (B, A))]
            try:
                yield statuses
            finally:
                is_over.set()
        for client in clients:
            client.result()

    def test_each_site_leaves_and_returns_in_turn_and_no_request_fails(self):
        quota = 100_000
        self.izar(f"projects set risk --replicated strict --calls-per-day {quota}")
        key, batch_key = self.izar("keys create --project risk"), self.izar("keys create --max-concurrent 2")
        small = self.izar("keys create --calls-per-day 12")
        self.izar("models import --echo --name slow --first-ms 250")
        self.serve("slow", "slow")
        self.settle()
        until(lambda: all(self.chat(at, model="slow").is_success and self.chat(at, key).is_success for at in (A, B)))
        spent_before = sum(line["calls"] for line in self.izar("usage")["usage"] if line["key"] == key["id"])
        self.assertEqual(self.chat(A, small).status_code, 200)
        clients = {at: self.openai(batch_key, at) for at in (A, B)}
        batch = submit(clients[A], [chat(model="slow")] * 120)
        has_answered(clients[A], batch, 1)

        with self.load(key) as statuses:
            for leaver, stayer, name in ((A, B, "a"), (B, A, "b")):
                self.assertTrue(self.izar("sites leave --grace-s 1", leaver)["leave"]["can_stop"])
                self.assertEqual(self.izar("sites", stayer)["standing"], "away")
                with self.fault(off=name):
                    until(lambda stayer=stayer: not self.partner(stayer)["connected"])
                    asked = len(statuses)
                    until(lambda asked=asked: len(statuses) > asked + 4)
                    self.assertNotIn("IzarPartner", str(self.izar("alerts list", stayer)["alerts"]))
                    if leaver == A:
                        self.assertEqual([self.chat(B, small).status_code for _ in range(12)], [200] * 11 + [429])
                        counts = clients[B].batches.retrieve(batch.id).request_counts
                        self.assertLess(counts.completed, counts.total)
                        has_answered(clients[B], batch, counts.completed + 1)
                self.assertEqual([self.izar("sites", at)["standing"] for at in (A, B)], ["joined"] * 2)

        self.assertEqual([status for status in statuses if status != 200], [])
        self.assertEqual([self.chat(at, small).status_code for at in (A, B)], [429] * 2)
        self.assertEqual(codes(results(clients[A], batch)), [200] * 120)
        self.settle()
        spent = sum(line["calls"] for line in self.izar("usage")["usage"] if line["key"] == key["id"])
        self.assertGreaterEqual(spent, spent_before + len(statuses))
        self.assertEqual({record["site"] for record in self.records("turn_unacknowledged")}, {"a", "b"})

    def test_a_leave_waits_for_running_answers_and_can_be_repeated_and_cancelled(self):
        pair = self.pair()
        release = self.enterContext(self.hold(10))
        chunks = iter(self.openai(at=B).chat.completions.create(**chat(tokens=20), stream=True))
        next(chunks)
        self.izar("models deploy echo --name local --sites b", B)
        self.addCleanup(self.izar, "models undeploy local", B)
        patient = self.begin("sites leave --grace-s 3600", B)
        self.assertIn("deployment local runs only at site b", patient.stdout.readline())
        self.assertTrue(any("new requests for another 3" in line for line in patient.stdout))
        patient.send_signal(signal.SIGINT)
        interrupted = self.begin(LEAVE, B)
        self.assertTrue(any("running answers (1)" in line for line in interrupted.stdout))
        interrupted.send_signal(signal.SIGINT)

        self.assertEqual((self.phase(B), self.is_ready(B), self.izar("sites")["standing"]), ("closed", False, "joined"))
        refused = self.chat(B)
        self.assertEqual(refused.status_code, 503)
        self.assertIn("use the other site", refused.text)
        self.assertTrue(self.client(pair, B, max_retries=2).chat.complete(**HELLO)["data"]["text"])
        self.assertIn("site b is leaving too", self.fails(LEAVE, A))

        release()
        self.assertEqual([chunk.choices[0].finish_reason for chunk in chunks][-1], "length")
        for _ in range(2):
            self.assertIn("you can stop it now", self.text(LEAVE, B))
        self.assertIn("standing of b: away", self.text("sites"))
        self.assertEqual(self.izar("usage --monthly")["incomplete"], [])
        self.assertIn("site b is away", self.fails(LEAVE, A))
        self.assertIn("one of its controllers answers", self.fails("sites retire b --yes"))

        for _ in range(2):
            self.assertIn("site b is in service", self.text("sites leave --cancel", B))
        self.assertEqual((self.chat(B).status_code, self.izar("sites")["standing"]), (200, "joined"))

    def test_a_leave_that_would_stop_all_service_is_refused(self):
        too_long = self.begin("sites leave --grace-s 3601", A)
        self.assertIn("0..=3600", too_long.stdout.read())
        self.assertEqual(too_long.wait(HANG_LIMIT_S), 2)
        with self.fault(cut=True):
            self.assertIn("site b is unreachable", self.fails(LEAVE))
            self.assertEqual((self.phase(A), self.is_ready(A)), (None, True))

        with self.fault(round_trip_ms=400):
            both = [self.begin(LEAVE, at) for at in (A, B)]
            self.assertIn(1, [command.wait(HANG_LIMIT_S) for command in both])
            self.assertTrue(self.is_ready(A) or self.is_ready(B))
            for at in (A, B):
                self.izar("sites leave --cancel", at)


class ThreeControllers(PlannedStops):
    OPTIONS = "--echo-next-ms 5 --sites 2 --controllers 3"

    def test_a_leave_outlasts_its_leader_and_ends_when_most_controllers_were_started(self):
        leader = int(self.izar("status")["leader"][-1]) - 1
        second, third = (leader + 1) % 3, (leader + 2) % 3
        release = self.enterContext(self.hold(10))
        chunks = iter(self.openai(at=third).chat.completions.create(**chat(tokens=20), stream=True))
        next(chunks)
        command = self.begin(LEAVE, second)
        until(lambda: self.phase(leader) == "closed")
        self.restart(leader)
        release()
        self.assertEqual([chunk.choices[0].finish_reason for chunk in chunks][-1], "length")
        self.assertEqual(command.wait(HANG_LIMIT_S), 0, command.stdout.read())

        self.restart(second)
        self.assertEqual([(self.is_ready(at), self.chat(at).status_code) for at in range(3)], [(False, 503)] * 3)
        self.assertEqual((self.phase(second), self.izar("sites", B)["standing"]), ("away", "away"))
        self.restart(third)
        self.recover()
        self.assertEqual(self.izar("sites", B)["standing"], "joined")

    def test_a_leave_is_given_up_when_the_other_site_fails(self):
        release = self.enterContext(self.hold(10))
        chunks = iter(self.openai().chat.completions.create(**chat(tokens=20), stream=True))
        next(chunks)
        command = self.begin(LEAVE, A)
        until(lambda: self.phase(A) == "closed")
        with self.fault(off="b"):
            self.assertEqual(command.wait(HANG_LIMIT_S), 1)
            self.assertIn("do not stop it", command.stdout.read())
            release()
            self.assertEqual([chunk.choices[0].finish_reason for chunk in chunks][-1], "length")
            self.assertEqual(self.chat(A).status_code, 200)

    def test_a_site_that_has_left_says_when_the_other_one_fails(self):
        self.izar(LEAVE)
        with self.fault(off="b"):
            until(lambda: "problem: site a has left, but b is unreachable" in self.text("sites"))
            self.assertIn("no site may be serving", self.fails(LEAVE))
            cancel = self.begin("sites leave --cancel", A)
            self.assertIn("izar sites declare-lost b", cancel.stdout.read())
            self.assertEqual(cancel.wait(HANG_LIMIT_S), 0)
            self.assertEqual(self.chat(A).status_code, 200)


class Retirement(PlannedStops):
    def test_a_site_is_lost_retired_refused_and_replaced(self):
        turn = self.chat(B).headers["x-request-id"]
        backup = self.izar(f"backup --to {self.folder}", B)["kept_as"]
        stored_ms = time.time() * 1000
        until(lambda: (self.izar("sites")["recovery_point"]["complete_ms"] or 0) > stored_ms)
        assert_needs_consent([IZAR, "--socket", self.config(A).with_name("admin.sock"), "sites", "retire", "b"])
        self.assertIn("is not the other site", self.fails("sites retire c --yes"))

        self.set_faults(cut=True)
        until(lambda: not self.partner(A)["connected"])
        cut_ms = time.time() * 1000
        unsent = self.izar("keys create", B)
        self.set_faults(off="b")
        point = until(lambda: self.izar("sites declare-lost b"))["recovery_point"]
        self.assertTrue(stored_ms < point["complete_ms"] < cut_ms and point["last_data_ms"] < cut_ms, point)
        self.assertEqual([record["what"]["recovery_point"] for record in self.records("site_loss")], [point])
        self.assertEqual([gap["reason"] for gap in self.izar("usage --monthly")["incomplete"]], ["other_site"])
        self.assertRegex(self.text("audit search --event site_loss"), r"from \d{4}-\d\d-\d\dT")
        self.restart(A)
        self.assertEqual([self.izar("sites")[field] for field in ("standing", "recovery_point")], ["lost", point])
        guarantee = time.strftime("by %F %T UTC is here", time.gmtime(point["complete_ms"] // 1000))
        for words in ("sites", "sites declare-lost b"):
            self.assertIn(guarantee, self.text(words))

        until(lambda: self.chat(A).is_success)
        self.erase_a_file()
        self.assertFalse(self.izar("contexts erasures")["confirmed_by_partner"])
        for _ in range(2):
            self.assertIn("destroy its disks", self.text("sites retire b --yes"))
        self.assertIn("site b is retired", self.fails("sites declare-lost b"))
        self.erase_a_file()
        self.assertTrue(self.izar("contexts erasures")["confirmed_by_partner"])
        self.assertEqual(self.izar("usage --monthly")["incomplete"], [])
        self.assertNotIn("pending_at", self.izar(f"keys revoke {self.izar('keys create')['id']}"))
        self.assertTrue(self.izar(f"audit search --request {turn}")["records"])

        self.check_return_is_refused(unsent)
        self.switch_off_b()
        self.izar(f"restore {backup} --config {self.config(B)}")
        self.check_return_is_refused(unsent)
        self.check_a_new_site_joins()

    def doctor(self, at):
        return self.begin(f"doctor --config {self.config(at)}", at).stdout.read()

    def erase_a_file(self):
        files = self.openai().files
        files.delete(files.create(file=("note.txt", b"a note"), purpose="assistants").id)

    def switch_off_b(self):
        self.set_faults(off="b")
        until(lambda: len(self.controllers()) == 1)
        shutil.rmtree(self.config(B).with_name("data"))

    def check_return_is_refused(self, unsent):
        self.set_faults()
        until(lambda: self.izar("sites", B)["is_retired"])
        self.assertIn("has been retired", until(lambda: self.chat(B).text))
        for words in ("sites", "status"):
            until(lambda words=words: "the retired site still runs" in self.text(words))
        until(lambda: "the retired site still runs" in self.doctor(A))
        self.assertIn("RETIRED", self.text("status", B))
        self.assertIn("a has retired this site", self.doctor(B))
        self.assertIn("cannot serve again", self.fails("sites leave --cancel", B))
        self.assertFalse(self.is_ready(B))
        self.assertEqual((self.chat(A, unsent).status_code, self.izar("sites")["standing"]), (401, "retired"))

    def check_a_new_site_joins(self):
        """Its controller takes the ports of site b, and needs no agent to list the keys."""
        self.switch_off_b()
        pki = self.folder / "cluster/pki"
        self.izar(f"pki issue --dir {pki} --cluster dev --site c --role controller --node c-c1 --out {pki}")
        settings = self.config(B).read_text().replace('site = "b"', 'site = "c"')
        self.config(B).write_text(settings.replace('"b-c1"', '"c-c1"').replace("pki/b-c1", "pki/c-c1"))
        self.config(A).write_text(self.config(A).read_text().replace('site = "b"', 'site = "c"'))
        self.restart(A)
        until(lambda: self.izar("sites")["standing"] == "expected")
        self.set_faults()
        self.settle()
        self.assertEqual([self.izar("sites", at)["standing"] for at in (A, B)], ["joined"] * 2)
        self.assertEqual(*({key["id"] for key in self.izar("keys list", at)["keys"]} for at in (A, B)))
        until(lambda: self.izar("sites compare") == {"differing": 0, "unsettled": 0})
