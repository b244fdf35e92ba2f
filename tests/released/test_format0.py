"""This build migrates what the release before 0.1.0 has stored. format0.py describes the fixture."""

import hashlib
import json
import shutil
import subprocess
import unittest

from fixture import Query, differences, export_trails
from format0 import configure
from testbed import CONTROLLERS, PROGRAMS, ROOT, Failure, Testbed

FOLDER = ROOT / "tests/released/format0"
ANSWERS = json.loads((FOLDER / "answers.json").read_bytes())
KEYS = ANSWERS["keys"]
# What a migration replaces, in its order.
REPLACED = ["state.redb", "raft.redb", "audit", "provisional.log"]


def checksums(folder):
    files = (file for file in folder.rglob("*") if file.is_file())
    return {str(file.relative_to(folder)): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


def old_records(folder):
    rest = b"".join(file.read_bytes() for file in sorted(folder.glob("audit/*.audit")))
    records = []
    while rest:
        end = 8 + int.from_bytes(rest[:4])
        records.append(json.loads(rest[8:end]))
        rest = rest[end:]
    return records


class Unpacked(unittest.TestCase):
    """Each test has its own copy of the fixture."""

    maxDiff = None

    def setUp(self):
        self.testbed = self.enterContext(Testbed())
        self.folder = self.testbed.folder
        self.testbed.run("tar", "--extract", "--no-same-owner", "--file", FOLDER / "data.tar.xz")
        self.testbed.izar("pki init --dir pki --cluster fixture")
        configure(self.testbed, without="kms")
        self.records = {site: old_records(self.folder / f"{site}-c1") for site in CONTROLLERS}

    def migrate(self, node, options=""):
        return self.testbed.admin(f"migrate --config {node}.toml {options}")

    def check_refused(self, node, command, reason):
        before = checksums(self.folder / node)
        program, *arguments = command.split()
        with self.assertRaisesRegex(Failure, reason):
            self.testbed.run(PROGRAMS / program, *arguments, "--config", f"{node}.toml")
        self.assertEqual(checksums(self.folder / node), before)

    def check_answers(self, node):
        self.testbed.wait_for_models(node, KEYS["desk"], "echo", "tiny")
        for query in (Query(**fields) for fields in ANSWERS["site_a"]):
            self.assertEqual(list(differences(query.answer, query.ask(self.testbed, node), query.line)), [])

    def check_trail(self, node, old):
        """The export verifies, and begins with every value of the old records."""
        export = export_trails(self.testbed, node, self.testbed.izar("audit key", node).strip())
        new = [json.loads(line) for line in (export / f"{node[0]}.jsonl").read_bytes().splitlines()]
        self.assertTrue(old)
        self.assertEqual(list(differences(old, new[: len(old)])), [])


class ThreeControllers(Unpacked):
    def test_they_continue_from_the_newest_log_with_their_agent(self):
        testbed = self.testbed
        nodes = CONTROLLERS["a"]
        files = [self.migrate(node, "--to exports")["file"] for node in nodes]
        stored, behind, replayed = (testbed.admin(f"backup verify {file} --config a-c1.toml") for file in files)
        # A digest covers all rows, and the hash of the audit trail.
        self.assertEqual(replayed["digest"], stored["digest"])
        self.assertLess(behind["applied"], stored["applied"])
        self.assertEqual(len({self.migrate(node, "--from exports")["digest"] for node in nodes}), 1)

        testbed.start(*nodes, "a-agent")
        self.check_answers("a-c2")
        self.check_trail("a-c2", self.records["a"])
        search = f"audit search --request {ANSWERS['ids']['provisional turn']}"
        testbed.until("the provisional turn", lambda: 200 in [r["status"] for r in testbed.admin(search)["records"]])

    def test_a_lost_one_joins_the_others_afterwards(self):
        shutil.rmtree(self.folder / "a-c3")
        file = self.migrate("a-c1", "--to exports")["file"]
        for node in ("a-c1", "a-c2"):
            self.migrate(node, f"--from {file}")
        self.testbed.start(*CONTROLLERS["a"])
        self.testbed.wait_for_quorum("a-c3")
        self.check_trail("a-c3", self.records["a"])

    def test_a_step_that_could_lose_entries_is_refused(self):
        self.check_refused("a-c1", "izar-controller", "izar migrate --config a-c1.toml --to FOLDER")
        self.check_refused("a-c1", "izar recover", "has format 0")
        self.check_refused("a-c1", "izar migrate", "several controllers")
        self.check_refused("a-c1", "izar migrate --to exports --master-key pepper", "not the key")
        self.migrate("a-c2", "--to exports")
        self.check_refused("a-c2", "izar migrate --from exports", "the export of a-c1 is needed")
        self.check_refused("a-c1", "izar migrate --from exports/a-c2.izarbak", "but this controller has entry")

    def test_damage_is_refused_with_the_name_of_the_file(self):
        for name in ("state.redb", "raft.redb", "audit/000000000001.audit"):
            file = self.folder / "a-c1" / name
            whole = file.read_bytes()
            for damaged in (whole[: len(whole) // 2], whole.replace(b"clinic", b"clinik"), b""):
                file.write_bytes(damaged)
                self.check_refused("a-c1", "izar migrate --to exports", name)
            file.write_bytes(whole)
        self.assertEqual(checksums(self.folder / "exports"), {})

    def test_their_backup_alone_gives_the_old_answers(self):
        (backup,) = self.folder.glob("backups/*.izarbak")
        self.testbed.izar(f"backup verify {backup} --config a-c1.toml")
        shutil.rmtree(self.folder / "a-agent")
        for node in ("a-c1", "a-c2"):
            shutil.rmtree(self.folder / node)
            self.testbed.izar(f"restore {backup} --config {node}.toml")
        self.testbed.start("a-c1", "a-c2", "a-agent")
        self.check_answers("a-c1")
        # The last record is that of the backup itself.
        self.check_trail("a-c1", self.records["a"][:-1])


class OneController(Unpacked):
    def test_it_keeps_what_was_only_in_its_log_and_the_original_files(self):
        testbed = self.testbed
        self.check_refused("b-c1", "izar-controller", "run `izar migrate --config b-c1.toml`")
        original = checksums(self.folder / "b-c1")
        del original["izar.json"]
        self.assertEqual(self.migrate("b-c1")["result"], "migrated")
        self.assertEqual(self.migrate("b-c1")["result"], "unchanged")

        testbed.start("b-c1")
        testbed.wait_for_quorum("b-c1")
        weights = {tenant["id"]: tenant["weight"] for tenant in testbed.admin("tenants list", "b-c1")["tenants"]}
        self.assertEqual(weights, {"default": 1, "stored": 2, "logged": 3})
        for key, status in (("b", 200), ("b revoked", 401)):
            self.assertEqual(testbed.request(KEYS[key], "GET /v1/models", node="b-c1").status_code, status)
        testbed.until(
            "the keys to know their pepper",
            lambda: {key["pepper"] for key in testbed.admin("keys list", "b-c1")["keys"]} == {"current"},
        )
        self.check_trail("b-c1", self.records["b"])
        self.assertEqual(checksums(self.folder / "b-c1/format0"), original)

    def test_a_second_site_receives_what_was_migrated(self):
        self.migrate("b-c1")
        for node in CONTROLLERS["a"]:
            shutil.rmtree(self.folder / node)
        (self.folder / "pin").touch(0o600)
        (self.folder / "pin").write_text("unused")
        self.testbed.configure("a", partner="b")
        self.testbed.configure("b", partner="a")
        self.testbed.start(*CONTROLLERS["a"], "b-c1")
        self.testbed.until("the key", lambda: self.testbed.api(KEYS["b"], "GET /v1/models"))
        self.testbed.until("the tenant", lambda: "stored" in self.testbed.izar("tenants list"))

    def test_an_interrupted_migration_is_completed(self):
        data = self.folder / "b-c1"
        (data / "migration.partial/audit").mkdir(parents=True)
        self.migrate("b-c1")
        migrated = checksums(data)

        renames = []
        for name in REPLACED:
            renames += [(data / name, data / "format0" / name), (data / "migration.ready" / name, data / name)]
        for done in range(len(renames) + 1):
            (data / "migration.ready").mkdir()
            for source, target in reversed(renames[done:]):
                target.rename(source)
            self.check_refused("b-c1", "izar-controller", "was interrupted")
            self.assertEqual(self.migrate("b-c1")["result"], "completed")
            self.assertEqual(checksums(data), migrated)


class Fixture(unittest.TestCase):
    def test_the_fixture_is_unchanged(self):
        subprocess.run(["sha256sum", "--check", "--strict", "--quiet", "SHA256SUMS"], cwd=FOLDER, check=True)
