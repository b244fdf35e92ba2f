"""No single role of an administrator reaches a project's data, and refused administrators leave a record."""

import shutil
import json
import subprocess

from cluster import IZAR, Cluster, until
from sites import A, B, Sites


class Separation(Cluster):
    OPTIONS = ""

    def setUp(self):
        self.izar("keys separation on")
        self.officer = self.izar("keys create --roles security")
        self.auditor = self.izar("keys create --roles audit")

    def call(self, key, route, body=None):
        method, path = route.split()
        headers = {"Authorization": f"Bearer {key['key']}"}
        return self.http.request(method, self.endpoints[0] + path, headers=headers, json=body)

    def reads(self, key):
        return self.call(key, "GET /v1/files").is_success

    def test_a_key_with_roles_reaches_data_only_if_that_is_asked_for(self):
        self.assertFalse(self.reads(self.auditor))
        mixed = self.izar("keys create --roles audit --operations any")
        self.assertTrue(self.reads(mixed) and self.reads(self.ready))
        listed = self.izar("keys separation")["mixed_keys"]
        self.assertEqual((mixed["id"] in listed, self.auditor["id"] in listed), (True, False))

    def test_the_security_role_takes_access_away_but_cannot_get_any(self):
        pair = self.izar("keys create --pair")
        for route, body in [
            ("POST /admin/v1/keys", {"pair": True}),
            ("POST /admin/v1/keys", {"roles": ["security"], "policy": {"operations": ["files"]}}),
            (f"PUT /admin/v1/keys/{self.officer['id']}/policy", {"operations": None}),
            (f"PUT /admin/v1/keys/{self.officer['id']}/policy", {"operations": ["search"]}),
            (f"POST /admin/v1/keys/{pair['id']}/rotate", None),
            ("PUT /admin/v1/separation", {"enabled": False}),
        ]:
            self.assertEqual(self.call(self.officer, route, body).status_code, 403, route)
        until(lambda: "needs the audit role too" in str(self.izar("acts")))
        self.call(self.officer, f"PUT /admin/v1/keys/{pair['id']}/policy", {"operations": ["chat"]}).raise_for_status()
        self.call(self.officer, f"POST /admin/v1/keys/{pair['id']}/revoke").raise_for_status()

    def test_an_auditor_approves_only_pending_keys(self):
        def approve(by, key):
            return self.call(by, f"POST /admin/v1/keys/{key['id']}/approve", {"operations": ["files"]}).status_code

        key = self.call(self.officer, "POST /admin/v1/keys", {"pending": True}).json()
        self.izar(f"keys set {key['id']} --calls-per-day 5")
        self.assertEqual((approve(self.officer, key), self.reads(key)), (403, False))
        self.assertEqual((approve(self.auditor, key), self.reads(key)), (200, True))
        self.assertEqual((approve(self.auditor, key), approve(self.auditor, self.auditor)), (409, 409))

        key = self.izar("keys create --pending")
        self.izar(f"keys approve {key['id']} --operations any")
        self.assertTrue(self.reads(key))

    def test_a_key_that_cannot_work_says_so(self):
        keys = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "keys"]
        for option, warning, status in [
            ("--pending", "izar keys approve", "pending"),
            ("--expires=2020-01-01T00:00:00Z", "already expired", "expired"),
        ]:
            created = subprocess.run([*keys, "create", option, "--json"], capture_output=True, text=True, check=True)
            self.assertIn(warning, created.stderr)
            listed = subprocess.check_output([*keys, "list"], text=True)
            self.assertRegex(listed, rf"{json.loads(created.stdout)['id']} +default +{status}")

    def test_without_separation_keys_work_as_released_and_the_doctor_says_so(self):
        self.izar("keys separation off --yes")
        self.assertTrue(self.reads(self.izar("keys create --roles audit")))
        self.assertTrue(self.reads(self.call(self.officer, "POST /admin/v1/keys", {}).json()))
        doctor = [IZAR, "doctor", "--socket", self.config(0).with_name("admin.sock")]
        self.assertIn(b"izar keys separation on", subprocess.run(doctor, capture_output=True).stdout)

    def test_a_restored_cluster_keeps_it(self):
        backup = self.izar(f"backup --to {self.folder}/backups")["kept_as"]
        self.stop()
        shutil.rmtree(self.config(0).with_name("data"))
        self.izar(f"restore {backup} --config {self.config(0)}")
        self.start()
        self.assertTrue(self.izar("keys separation")["enabled"])

    def test_refused_calls_are_recorded_with_their_key_and_without_their_path(self):
        self.izar(f"keys revoke {self.officer['id']}")
        for key, status in (self.izar("keys create"), 403), (self.officer, 401), ({"key": "sk-izar-wrong"}, 401):
            request = self.call(key, "DELETE /admin/v1/keys/anything").headers["x-request-id"]
            (entry,) = until(lambda request=request: self.izar(f"audit search --request {request}")["records"])
            found = [entry["record"]["what"][name] for name in ("request", "status", "key")]
            self.assertEqual(found, ["DELETE /admin/v1/keys/{id}", status, key.get("id")])


class TwoSites(Sites):
    def test_it_is_on_in_a_new_cluster_and_changes_at_both_sites(self):
        self.settle()
        self.assertEqual([self.izar("keys separation", at)["enabled"] for at in (A, B)], [True, True])
        self.change("keys separation off --yes", B)
        self.assertFalse(self.izar("keys separation", A)["enabled"])
