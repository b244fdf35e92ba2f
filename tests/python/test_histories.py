"""Reinstalled, restored and copied sites run under one name, and do not harm each other."""

import json
import shutil
import socket
import subprocess
import sys
import time
import unittest
from pathlib import Path

from changing import CHAT, Changing
from testbed import ROOT, Failure

import clocks
from services import Server
from stores import BUCKET, Relay

A, B, COPY = "a-c1", "b-c1", "copy"
NEIGHBOURS_TOML = """
models_dir = "models"
audit.syslog = {{ host = "127.0.0.1", port = {syslog} }}
cache.redis = "redis://127.0.0.1:{redis}"
traces.url = "http://127.0.0.1:{traces}/v1/traces"
alerts.mail.ops = {{ host = "127.0.0.1", port = {mail}, from = "izar@example.org", to = ["ops@example.org"] }}
alerts.webhooks.oncall = {{ url_file = "webhook", secret_file = "pin" }}
"""
OBJECTS_TOML = """
objects = {{ url = "s3://{}/objects", endpoint = "http://127.0.0.1:{}", access_key_id = "{}", secret_file = "s3" }}
"""


class Neighbour(Server):
    """Counts connections."""

    calls = 0

    def talk(self, connection):
        self.calls += 1


class Sites(unittest.TestCase):
    place = "backups"

    def setUp(self):
        self.bed = self.enterContext(Changing())
        self.folder = self.bed.folder

    def start(self, *nodes):
        self.bed.start(*nodes)
        for node in nodes:
            self.bed.wait_for_quorum(node)

    def wipe(self, node):
        self.bed.kill(node)
        shutil.rmtree(self.folder / node)

    def new_key(self):
        self.key = self.bed.admin("keys create")["key"]

    def upload(self, node=A):
        form = {"data": {"purpose": "assistants"}, "files": {"file": ("notes.txt", b"ward notes")}}
        return self.bed.until("an upload", lambda: self.bed.api(self.key, "POST /v1/files", None, node, **form))["id"]

    def has(self, file, node=A):
        def answer():
            status = self.bed.request(self.key, f"GET /v1/files/{file}/content", None, node).status_code
            return status in (200, 404) and status

        return self.bed.until("an answer", answer) == 200

    def backup(self, options="", node=A):
        return Path(self.bed.admin(f"backup --to {self.place} {options}", node)["kept_as"]).name

    def restore(self, backup, options="", node=A):
        return self.bed.izar(f"restore {self.place}/{backup} --config {node}.toml {options}")

    def check_listed(self, own, foreign, node=A):
        listed = self.bed.admin(f"backup list --to {self.place}", node)["backups"]
        expected = dict.fromkeys(own, False) | dict.fromkeys(foreign, True)
        self.assertEqual({one["name"]: one["foreign"] for one in listed}, expected)

    def wait_for_alert(self, name, words):
        self.bed.until(name, lambda: all(part in self.bed.izar("--json alerts list") for part in (name, words)))

    def open_store(self):
        line = [sys.executable, ROOT / "tests/harness/store.py"]
        process = self.enterContext(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        return json.loads(process.stdout.readline())


class Backups(Sites):
    def setUp(self):
        super().setUp()
        self.bed.environment |= clocks.environment()
        self.bed.write(A, [A])
        self.start(A)
        self.new_key()

    def reinstall_after_a_pilot(self):
        """The pilot ends with more entries than its successor gets, and erases everything."""
        for _ in range(25):
            self.upload()
        self.bed.izar("tenants erase default --yes")
        pilot = [self.backup(), self.backup("--incremental")]
        self.wipe(A)
        clocks.shift(0, self.folder / f"{A}.toml")
        self.start(A)
        self.new_key()
        return pilot

    def test_a_reinstalled_site_keeps_its_newest_backups_and_removes_foreign_ones_on_request(self):
        store = self.open_store()
        self.place = f"s3://{BUCKET}/east"
        self.bed.environment |= {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{store['port']}",
            "AWS_ACCESS_KEY_ID": store["key_id"],
            "AWS_SECRET_ACCESS_KEY": store["secret"],
        }
        pilot = self.reinstall_after_a_pilot()
        own = [self.backup("--keep 2") for _ in range(3)]
        self.check_listed(own[1:], pilot)
        self.check_listed(own[1:], pilot, node="absent")
        self.wait_for_alert("IzarBackupsForeign", "--remove-foreign")

        newest = self.bed.admin(f"backup --to {self.place} --incremental")
        self.assertEqual(newest["base"]["name"], own[-1])
        last = self.backup("--keep 1 --remove-foreign")
        self.check_listed([last], [])
        self.bed.izar(f"backup verify {self.place}/{last} --config {A}.toml")

    def test_a_restore_applies_its_own_list_and_not_the_erasure_of_a_pilot_with_a_fast_clock(self):
        clocks.shift(8 * clocks.HOUR, self.folder / f"{A}.toml")
        self.reinstall_after_a_pilot()
        kept, erased = self.upload(), self.upload()
        backup = self.backup()
        self.bed.api(self.key, f"DELETE /v1/files/{erased}")
        self.backup("--keep 2")
        self.wipe(A)

        # As in the playbook, the lists come without their backups.
        for other in (self.folder / self.place).glob("*.izarbak"):
            if other.name != backup:
                other.unlink()
        self.assertIn("another history of this site erased the project or tenant default", self.restore(backup))
        self.start(A)
        self.assertEqual([self.has(kept), self.has(erased)], [True, False])

    def test_a_backup_from_a_fast_clock_makes_no_later_one_foreign(self):
        clocks.shift(8 * clocks.HOUR, self.folder / f"{A}.toml")
        early = self.backup()
        clocks.shift(0, self.folder / f"{A}.toml")
        self.check_listed([early, self.backup()], [], node="absent")

    def test_a_bill_warns_of_the_days_that_a_restore_may_have_lost(self):
        backup = self.backup()
        self.assertEqual(self.bed.admin("usage")["incomplete"], [])
        self.wipe(A)
        self.restore(backup)
        self.start(A)
        self.assertRegex(self.bed.izar("usage --csv"), "total,.*may be incomplete: the site was restored")
        self.assertEqual(self.bed.admin("usage --to 2020-01-01")["incomplete"], [])

    def test_two_restores_of_one_backup_share_only_the_erasures_of_ids(self):
        kept, erased = self.upload(), self.upload()
        source = self.backup()
        self.wipe(A)
        self.restore(source)
        shutil.copytree(self.folder / A, self.folder / "twin")
        self.start(A)
        self.bed.api(self.key, f"DELETE /v1/files/{erased}")
        self.bed.izar("tenants erase default --yes")
        first = self.backup()

        self.wipe(A)
        (self.folder / "twin").rename(self.folder / A)
        self.start(A)
        second = self.backup("--keep 1")
        self.check_listed([source, second], [first])
        # Both continue the source, so all their erasures apply to that.
        for backup, expected in [(second, [True, False]), (source, [False, False])]:
            self.wipe(A)
            self.restore(backup, "--incarnation 3")
            self.start(A)
            self.assertEqual([self.has(kept), self.has(erased)], expected)

    def test_a_site_that_was_rolled_back_spares_the_backups_that_it_has_forgotten(self):
        shared = self.backup()
        self.bed.stop(A)
        shutil.copytree(self.folder / A, self.folder / "snapshot")
        self.start(A)
        for _ in range(25):
            self.upload()
        forgotten = [self.backup("--incremental") for _ in range(2)]
        self.wipe(A)
        (self.folder / "snapshot").rename(self.folder / A)
        self.start(A)

        clocks.shift(clocks.DAY, self.folder / f"{A}.toml")
        self.assertNotIn("base", self.bed.admin(f"backup --to {self.place} --incremental"))
        clocks.shift(0, self.folder / f"{A}.toml")
        own = [self.backup("--keep 2") for _ in range(2)]
        self.check_listed([shared, *own], forgotten)

    def test_a_recovered_site_keeps_its_history_and_the_backups_of_its_tenants(self):
        erased = self.upload()
        before = self.backup()
        old = self.bed.admin(f"tenants backup default --to {self.place}")["kept_as"]
        self.bed.izar("tenants erase default --yes")
        kept = self.upload()
        self.bed.kill(A)
        recovered = Path(self.bed.admin(f"recover --config {A}.toml --to {self.place}")["kept_as"]).name
        shutil.rmtree(self.folder / A)
        self.assertNotIn("WARNING", self.restore(recovered))
        self.start(A)
        self.assertEqual([self.has(erased), self.has(kept)], [False, True])
        self.check_listed([before, recovered], [])

        self.check_listed([self.backup("--keep 1 --remove-foreign")], [])
        self.bed.izar(f"tenants restore default {old}")
        self.assertEqual([self.has(erased), self.has(kept)], [False, True])


class Lives(Sites):
    def test_a_copy_waits_for_an_operator_and_a_displaced_site_is_taken_back(self):
        bed = self.bed
        bed.write(A, [A], ("b", bed.address(B, "partner")))
        bed.write(B, [B], ("a", bed.address(A, "partner")))
        self.start(A, B)
        self.new_key()
        self.wait_for_copy(self.upload(), B)
        config = (self.folder / f"{B}.toml").read_text()
        config = config.replace(f'data_dir = "{B}"', f'data_dir = "{COPY}"').replace(f"{B}.sock", f"{COPY}.sock")
        for purpose in ("quic", "api", "partner"):
            config = config.replace(bed.address(B, purpose), bed.address(COPY, purpose))
        (self.folder / f"{COPY}.toml").write_text(config)
        backup = self.backup(node=B)
        self.assertIn("--drill", self.restore(backup, node=COPY))

        self.start(COPY)
        copy = self.waiting_life("two clusters are running as site b")
        self.wait_for_alert("IzarPartnerLifeUnconfirmed", f"izar sites adopt {copy}")
        self.wait_for_copy(self.upload(), B)
        self.wait_for_copy(self.upload(B), A)

        # Neither the silence of the real site nor a restart makes the copy real.
        bed.kill(A)
        unsent = self.upload(B)
        bed.kill(B)
        self.start(A)
        self.assertEqual(self.waiting_life("appeared while site b had a leader"), copy)
        bed.until("the copy's advice", lambda: f"izar sites adopt {copy}" in bed.izar("sites", COPY))
        self.assertFalse(bed.admin("sites")["partner"]["connected"])
        for life, reason in [("b-c1", "hexadecimal"), ("1234", "does not answer")]:
            with self.assertRaisesRegex(Failure, reason):
                bed.izar(f"sites adopt {life}")

        bed.izar(f"sites adopt {copy}")
        of_copy = self.upload(COPY)
        self.wait_for_copy(of_copy, A)
        self.start(B)
        files = [unsent, of_copy, self.upload(A), self.upload(B)]
        bed.izar(f"sites adopt {self.waiting_life('a later life has replaced')}")
        for node in (A, B):
            for file in files:
                self.wait_for_copy(file, node)
            bed.wait_for_partner(node)
            bed.until("equal data", lambda node=node: bed.izar("sites compare", node))
            bed.izar("sites audit", node)
        self.assertIn(f"/sites/adopt/{copy}", bed.izar("acts"))

        # A real recovery needs no confirmation, although the copy still runs.
        self.wipe(B)
        self.restore(backup, "--incarnation 3", B)
        self.start(B)
        self.wait_for_copy(unsent, B)

    def wait_for_copy(self, file, node):
        self.bed.until(f"{file} at {node}", lambda: self.has(file, node))

    def waiting_life(self, cause):
        def problems():
            return [one for one in self.bed.admin("sites")["partner"]["problems"] if cause in one]

        return self.bed.until(cause, problems)[0].split()[-1]


class Drill(Sites):
    def test_a_drill_with_the_production_configuration_serves_and_writes_to_no_neighbour(self):
        bed = self.bed
        neighbours, relay = self.start_production()
        self.key = bed.deploy()
        file = self.upload()
        self.use()
        bed.until("production to call every neighbour", lambda: all(one.calls for one in neighbours))
        bed.izar(f"tenants create ward --storage {self.folder / 'storage'}")
        backup = self.backup()
        bed.kill(*bed.daemons)
        (self.folder / A).rename(self.folder / "production")

        before = self.shared_files()
        self.assertIn("DRILL", self.restore(backup, "--drill"))
        peers = [self.listen(bed.address(B, "partner")), self.listen(bed.quic("a-c2"))]
        methods = set()
        relay.fault = lambda method, _: methods.add(method)
        for one in neighbours:
            one.calls = 0
        self.start(A)
        bed.kill(A)
        self.start(A)
        bed.write("a-agent", [A])
        bed.start("a-agent")
        self.assertIn("DRILL", bed.izar("status"))
        self.assertTrue(self.has(file) and self.has(self.upload()))
        bed.izar(f"tenants set default --storage {self.folder / 'storage'}")
        self.use()
        bed.izar("tenants erase default --yes")
        backups = ("backup --to backups --keep 1", "tenants backup default --to backups")
        for words in (*backups, "objects adopt --lost --yes"):
            with self.assertRaisesRegex(Failure, "copy for a drill"):
                bed.izar(words)
        # Silence has no condition to wait for. Stopping also flushes the traces.
        time.sleep(3)
        bed.stop(A)
        with self.assertRaisesRegex(Failure, "copy for a drill"):
            bed.izar(f"recover --config {A}.toml --to backups")

        self.assertEqual(methods, {"GET"})
        self.assertEqual([one.calls for one in neighbours], [0] * len(neighbours))
        self.assertEqual(self.shared_files(), before)
        for peer in peers:
            self.assertRaises(BlockingIOError, peer.recv, 1)

    def test_a_reinstalled_site_leaves_the_objects_of_its_predecessor_alone(self):
        self.bed.write(A, [A])
        self.configure(self.objects()[1], A)
        self.start(A)
        self.new_key()
        key, file, backup = self.key, self.upload(), self.backup()
        self.wipe(A)
        self.start(A)
        self.new_key()
        self.upload()
        self.bed.izar("objects adopt --yes")
        self.bed.izar("tenants erase default --yes")
        self.bed.until("the deletions", lambda: self.bed.admin("objects")["pending_deletions"] == 0)
        self.wipe(A)
        self.restore(backup, "--drill")
        self.start(A)
        self.key = key
        self.assertTrue(self.has(file))

    def start_production(self):
        bed, members = self.bed, [A, "a-c2"]
        neighbours = {name: self.enterContext(Neighbour()) for name in ("syslog", "redis", "traces", "mail", "webhook")}
        self.write_secret("webhook", f"http://127.0.0.1:{neighbours['webhook'].port}/")
        for name in ("models", "storage"):
            (self.folder / name).mkdir()
        relay, objects = self.objects()
        for node in members:
            bed.write(node, members, ("b", bed.address(B, "partner")))
            self.configure(objects + NEIGHBOURS_TOML.format_map({k: v.port for k, v in neighbours.items()}), node)
        bed.write(B, [B], ("a", bed.address(A, "partner")))
        bed.write("a-agent", members)
        bed.start("a-agent")
        self.start(*members, B)
        return neighbours.values(), relay

    def objects(self):
        """Starts an object store. Returns the relay before it, and the settings."""
        store = self.open_store()
        relay = self.enterContext(Relay(store["port"]))
        self.addCleanup(relay.shutdown)
        self.write_secret("s3", store["secret"])
        return relay, OBJECTS_TOML.format(BUCKET, relay.server_port, store["key_id"])

    def use(self):
        """Gives a controller something for each of its neighbours."""
        chat = {**CHAT, "temperature": 0}
        self.bed.until("an answer", lambda: self.bed.api(self.key, "POST /v1/chat/completions", chat))
        self.assertTrue(self.has(self.upload()))
        with self.bed.admin_client(A) as client:
            client.post("/v1/alerts/test", json={})

    def configure(self, text, node):
        with (self.folder / f"{node}.toml").open("a") as file:
            file.write(text)

    def write_secret(self, name, text):
        (self.folder / name).touch(0o600)
        (self.folder / name).write_text(text)

    def listen(self, address):
        host, port = address.split(":")
        listener = self.enterContext(socket.socket(type=socket.SOCK_DGRAM))
        listener.bind((host, int(port)))
        listener.setblocking(False)
        return listener

    def shared_files(self):
        paths = (path for name in ("backups", "models", "storage") for path in (self.folder / name).rglob("*"))
        return {path: path.stat().st_mtime_ns for path in paths}
