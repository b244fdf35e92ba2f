"""Roles of administrators: by Unix groups on the admin socket, and by the groups of a real OIDC provider over HTTPS."""

import json
import os
import shutil
import subprocess
import unittest

import httpx
from cluster import IZAR, Cluster, until
from waiting import HANG_LIMIT_S


@unittest.skipUnless(os.geteuid() == 0, "only root can act as other users")
class Socket(Cluster):
    def test_unix_groups_decide_and_the_record_names_the_user(self):
        settings = '[admin]\ngroup = "users"\nroles = { system = "daemon", security = "bin", audit = "sys" }'
        self.reconfigure(0, lambda config: config.replace("[admin]", settings))
        program, socket = shutil.copy(IZAR, self.folder), self.config(0).with_name("admin.sock")
        for folder in list(socket.parents)[:3]:
            folder.chmod(0o711)

        def run(user, words):
            line = [program, "--socket", socket, *words.split()]
            return subprocess.run(line, user=user, group="users", capture_output=True, text=True)

        work = {"daemon": "undrain", "bin": "tenants set default --weight 3", "sys": "acts"}
        for user in [*work, "nobody"]:
            allowed = [owner for owner, words in work.items() if run(user, words).returncode == 0]
            self.assertEqual(allowed, [user] if user in work else [])
            self.assertEqual(run(user, "status").returncode == 0, user in work)
        self.assertRegex(run("sys", "acts").stdout, r"unix:bin \(\d+\) +PUT /v1/tenants/default +weight 1 -> 3")


class Keys(Cluster):
    def call(self, key, path="whoami", body=None):
        headers = {"Authorization": f"Bearer {key['key']}"}
        return self.http.request("POST" if body else "GET", f"{self.endpoints[1]}/admin/v1/{path}", headers=headers, json=body)

    def test_a_key_has_only_its_own_roles_and_cannot_grant_others(self):
        officer = self.change("keys create --roles security")
        self.assertEqual(self.call(officer).json(), {"name": f"key:{officer['id']}", "roles": ["security"]})
        self.assertEqual(self.call(officer, "acts").status_code, 403)
        self.assertIn("cannot grant the system role", self.call(officer, "keys", {"roles": ["system"]}).text)
        self.assertIn("only bearer keys", self.call(officer, "keys", {"roles": ["security"], "pair": True}).text)
        self.assertEqual(self.call(officer, "keys", {"roles": ["security"]}).status_code, 200)
        self.assertIn("--roles", self.call(self.change("keys create"), "status").text)

    def test_any_key_sees_its_own_scope_while_it_is_valid(self):
        for words in ("revoke {}", "set {} --expires 2020-01-01T00:00:00Z", "set {} --networks 192.0.2.0/24"):
            key = self.change("keys create --operations chat --calls-per-day 5")
            ask = {"url": f"{self.endpoints[1]}/v1/key", "headers": {"Authorization": f"Bearer {key['key']}"}}
            own = self.http.get(**ask).json()
            self.assertEqual((own["id"], own["policy"], own["project"]["today"]), (key["id"], key["policy"], None))
            self.change(f"keys {words.format(key['id'])}")
            self.assertIn(self.http.get(**ask).status_code, (401, 403), words)

    def test_a_key_that_is_revoked_expired_or_on_another_network_is_refused(self):
        for words in ("revoke {}", "set {} --expires 2020-01-01T00:00:00Z", "set {} --networks 192.0.2.0/24"):
            key = self.change("keys create --roles audit")
            self.assertEqual(self.call(key).status_code, 200)
            self.change(f"keys {words.format(key['id'])}")
            self.assertEqual(self.call(key).status_code, 401, words)


class Oidc(Cluster):
    def start_provider(self, algorithm, port=0):
        api = self.folder / "cluster/api"
        line = ["node", "provider.cjs", api / "api.pem", api / "api.key", str(port)]
        self.provider = subprocess.Popen(line, stdout=subprocess.PIPE, text=True, env={**os.environ, "ALGORITHM": algorithm})
        self.addCleanup(self.stop_provider)
        self.issuer = next(line for line in self.provider.stdout if line.startswith("https")).strip()

    def stop_provider(self):
        with self.provider:
            self.provider.kill()

    def sign_in(self, name, client="izar"):
        """Goes through the provider's pages as a browser would, and returns its tokens."""
        back = {"redirect_uri": "https://console.example/done"}
        with httpx.Client(base_url=self.issuer, timeout=HANG_LIMIT_S) as browser:
            page = browser.get("/auth", params={"client_id": client, "response_type": "code", "scope": "openid", **back})
            for form in ({"prompt": "login", "login": name, "password": "any"}, {"prompt": "consent"}):
                page = browser.get(browser.post(page.headers["location"], data=form).headers["location"])
            grant = {"grant_type": "authorization_code", "code": httpx.URL(page.headers["location"]).params["code"], **back}
            return browser.post("/token", data=grant, auth=(client, "secret")).json()

    def call(self, token, route="GET whoami", body=None, at=0):
        method, path = route.split()
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return self.http.request(method, f"{self.endpoints[at]}/admin/v1/{path}", headers=headers, json=body)

    def check_refused(self, status, text, answer):
        self.assertEqual(answer.status_code, status, answer.text)
        self.assertIn(text, answer.json()["error"])

    def test_people_sign_in_and_keep_working_while_the_provider_is_down(self):
        self.start_provider("RS256")
        late = self.sign_in("late")["id_token"]
        settings = f"""
            [admin.oidc]
            issuer = "{self.issuer}"
            audience = "izar"
            ca = "{self.ready["ca"]}"
            roles = {{ system = "ops", security = "sec", audit = "aud" }}
        """
        self.reconfigure(0, lambda config: config + settings)
        tokens = {name: self.sign_in(name)["id_token"] for name in ("ops", "sec", "aud", "guest")}
        self.check_roles(tokens)
        self.check_record(tokens)
        self.check_refused(403, 'claim `groups` has "guest"', self.call(tokens["guest"], "GET keys"))
        self.check_refused(403, "Full group path", self.call(self.sign_in("/ops")["id_token"], "GET keys"))

        self.check_refused(401, "admin.oidc", self.call(tokens["ops"], at=1))
        self.check_refused(401, "missing", self.call(None))
        self.check_refused(401, "not a signed JWT", self.call("word"))
        self.check_refused(401, "ID token", self.call(self.sign_in("ops")["access_token"]))
        self.check_refused(401, "another application", self.call(self.sign_in("ops", "wiki")["id_token"]))
        mixed = f"{tokens['ops'].rpartition('.')[0]}.{tokens['guest'].rpartition('.')[2]}"
        self.check_refused(401, "signature", self.call(mixed))

        # The provider signs one token with new keys, and is down before any controller has seen them.
        port = httpx.URL(self.issuer).port
        self.stop_provider()
        self.start_provider("RS256", port)
        unknown = self.sign_in("ops")["id_token"]
        self.stop_provider()
        self.kill(0)
        self.recover()
        self.check_refused(503, "admin socket", self.call(unknown))
        self.check_roles(tokens)
        self.izar("keys create")
        until(lambda: "expired" in self.call(late).text)

        self.start_provider("ES256", port)
        self.assertEqual(self.call(self.sign_in("ops")["id_token"]).json()["roles"], ["system"])
        self.check_refused(401, "signing key", self.call(tokens["ops"]))

    def test_the_console_asks_again_without_a_scope_that_its_client_lacks(self):
        done = subprocess.run(["node", "sign_in.mjs"], capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stderr)

    def check_roles(self, tokens):
        work = {"ops": ("PUT aliases/chat", {"deployment": "echo"}), "sec": ("POST keys", {"pending": True}), "aud": ("GET acts", None)}
        for name, token in tokens.items():
            for owner, call in work.items():
                answer = self.call(token, *call)
                self.assertEqual(answer.status_code, 200 if owner == name else 403, (name, answer.text))
            self.assertEqual(self.call(token, "GET keys").is_success, name in work)

    def check_record(self, tokens):
        key = self.call(tokens["sec"], "POST keys", {"pair": True, "pending": True}).json()
        for name in ("ops", "sec"):
            self.call(tokens[name], f"POST keys/{key['id']}/revoke")
        revoked, refused, created = acts = self.call(tokens["aud"], "GET acts").json()["acts"][:3]
        self.assertEqual([act["actor"] for act in acts], ["oidc:sec (sec)", "oidc:ops (ops)", "oidc:sec (sec)"])
        self.assertEqual((created["before"], created["after"]), (None, revoked["before"]))
        self.assertEqual((revoked["before"]["status"], revoked["after"]["status"]), ("active", "revoked"))
        self.assertIn("security role", refused["refused"])
        self.assertNotIn(key["key"], json.dumps(acts))
