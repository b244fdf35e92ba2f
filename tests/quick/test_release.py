"""This build opens what the last release stored, and answers as it did. tests/released has the full tests."""

import hashlib
import json
import sys
import unittest

from dev import ROOT, Client, Refused

sys.path.append(str(ROOT / "tests/released"))

from fixture import RELEASES, differences, export_trails, unpack
from testbed import CONTROLLERS, Testbed


class WithoutHsm(Testbed):
    def kms_module(self):
        return str(self.folder / "absent.so")


class LastRelease(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.testbed = cls.enterClassContext(WithoutHsm())
        cls.fixture = unpack(cls.testbed, list(RELEASES)[-1])
        cls.testbed.start(*CONTROLLERS["a"], "b-c1")
        cls.testbed.wait_for_partner("a-c1")

    def test_stored_rows_and_a_replayed_log_give_the_released_answers(self):
        queries = [query for query in self.fixture.both_sites + self.fixture.site_a if self.can_ask(query)]
        self.assertGreater(len(queries), 20)
        for node in ("a-c1", "a-c3"):
            self.testbed.wait_for_quorum(node)
            for query in queries:
                with self.subTest(query.line, node=node):
                    self.assertEqual(list(differences(query.answer, self.ask(query, node))), [])

    def test_its_audit_trail_continues(self):
        released = (self.testbed.folder / "export-a/a.jsonl").read_bytes().splitlines()
        export = export_trails(self.testbed, "a-c1", self.fixture.ids["audit key"])
        self.assertEqual((export / "a.jsonl").read_bytes().splitlines()[: len(released)], released)

    def test_its_backup_and_its_export_verify(self):
        ids = self.fixture.ids
        self.assertIn("complete", self.testbed.izar(f"backup verify backups/{ids['backup']} --config a-c1.toml"))
        self.assertIn("is intact", self.testbed.izar(f"audit verify export-a --key {ids['audit key']}"))

    def can_ask(self, query):
        """Whether a query needs no model, no signature and no HSM."""
        if query.key is None:
            return not query.line.startswith("audit texts")
        return query.line.startswith("GET /v1/") and query.key != self.fixture.keys["desk"]

    def ask(self, query, node):
        if query.key is None:
            return query.ask(self.testbed, node)
        client = Client(self.testbed.address(node, "api"), self.testbed.folder / "pki/ca.pem", query.key)
        try:
            content = client.open(query.line, None).read()
        except Refused as refusal:
            return {"status": int(str(refusal).split()[0])}
        if "sha256" in query.answer:
            return {"status": 200, "sha256": hashlib.sha256(content).hexdigest()}
        return {"status": 200, "body": json.loads(content)}
