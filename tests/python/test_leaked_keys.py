"""A key that is revoked or narrowed gets nothing anywhere, can be traced, and its secret is stored nowhere."""

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess

import httpx
from cluster import IZAR, Cluster, until
from services import Sink
from sites import CHAT
from waiting import HANG_LIMIT_S

ADMIN = "--roles system,security,audit --operations any"
PUBLIC = {"/health", "/healthz", "/readyz", "/metrics", "/openapi.json"}
COMPLETE = "POST /v1/chat/completions"


class Keys(Cluster):
    def key(self, options=""):
        return self.izar(f"keys create {options}")

    def request(self, key, route, body=None, **headers):
        """A request for `send` or `begin`, signed if the key is a pair."""
        content = b"" if body is None else json.dumps(body).encode()
        if key["key"].startswith("SK_"):
            return self.signed(key, content, route.replace("/api/v1/", ""))
        method, url = route.split()
        headers["Authorization"] = f"Bearer {key['key']}"
        return {"method": method, "url": url, "headers": headers, "content": content}

    def call(self, key, route, body=None, at=0, **headers):
        return self.send(self.request(key, route, body, **headers), at)

    def upload(self, name="notes.txt"):
        request = self.request(self.ready, "POST /v1/files")
        return self.send(
            {**request, "content": None, "files": {"file": (name, b"private")}, "data": {"purpose": "assistants"}}
        )

    def command(self, *words, stdin=""):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words]
        return subprocess.run(line, input=stdin, capture_output=True, text=True, check=False)

    def records(self, key):
        return self.izar(f"audit search --key {key} --limit 1000")["records"]


class Withdrawn(Keys):
    def setUp(self):
        self.tls = ssl.create_default_context(cafile=self.ready["ca"])
        self.recover()

    @contextlib.contextmanager
    def paused(self, *numbers):
        pids = [self.controllers()[at]["pid"] for at in numbers]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)

    def begin(self, request, at=0, with_body=True):
        """Sends a request without waiting for its answer. Without its body, waits until its key has been accepted."""
        url = httpx.URL(self.endpoints[at])
        connection = http.client.HTTPSConnection(url.host, url.port, context=self.tls, timeout=HANG_LIMIT_S)
        self.addCleanup(connection.close)
        headers = {**request["headers"], "Content-Length": str(len(request["content"]))}
        if with_body:
            connection.request(request["method"], request["url"], request["content"], headers)
        else:
            connection.request(request["method"], request["url"], headers={**headers, "Expect": "100-continue"})
            self.assertIn(b"100 Continue", connection.sock.recv(1000))
        return connection

    def routes(self):
        """Every route that takes a key."""
        paths = self.http.get(f"{self.endpoints[0]}/openapi.json").json()["paths"]
        routes = {f"{method.upper()} {path}" for path in paths.keys() - PUBLIC for method in paths[path]}
        self.assertGreater(len(routes), 140)
        return sorted(re.sub(r"\{.*?\}", "x", route) for route in routes)

    def test_a_controller_that_has_just_come_back_refuses_revoked_keys_on_every_route_and_accepts_new_ones(self):
        bearer, pair, rotated = self.key(ADMIN), self.key("--pair"), self.key("--pair")
        narrowed, widened, expired = self.key(), self.key("--operations chat"), self.key(ADMIN)
        calls = [
            (401, pair if " /api/v1/" in route else bearer, route, None if "GET" in route else {})
            for route in self.routes()
        ]
        # A search waits for the disk, so the controller will still know these keys after its restart.
        self.izar("audit search", at=2)

        with self.paused(2):
            until(lambda: self.izar("tenants list"))
            for key in (bearer, pair):
                self.izar(f"keys revoke {key['id']}")
            self.izar(f"keys set {narrowed['id']} --operations chat")
            self.izar(f"keys set {widened['id']} --operations any")
            self.izar(f"keys set {expired['id']} --expires 2020-01-01")
            successor = self.izar(f"keys rotate {rotated['id']}")
            self.izar(f"keys retire {rotated['id']}")
            new, file = self.key(ADMIN), f"/v1/files/{self.upload().json()['id']}"
            calls += [
                (401, bearer, COMPLETE, CHAT),
                (401, bearer, f"GET {file}/content", None),
                (401, bearer, f"DELETE {file}", None),
                (401, bearer, "GET /admin/v1/keys?stale=true", None),
                (401, expired, "GET /admin/v1/status", None),
                (401, rotated, "GET /api/v1/models", None),
                (403, narrowed, f"DELETE {file}", None),
                (200, widened, f"GET {file}", None),
                (200, successor, "GET /api/v1/models", None),
                (200, self.key("--pair"), "GET /api/v1/models", None),
                (200, new, COMPLETE, CHAT),
                (200, new, "GET /admin/v1/whoami", None),
            ]
            with self.paused(0, 1):
                self.kill(2)
                until(lambda: self.http.get(f"{self.endpoints[2]}/healthz").is_success)
                readiness = self.begin(self.request(bearer, "GET /readyz"), at=2)
                waiting = [self.begin(self.request(*call), at=2) for _, *call in calls]

        def retry(call):
            return until(lambda: {self.call(*call, at=2).status_code} - {503}).pop()

        self.assertEqual(readiness.getresponse().read(), b"")
        wrong = []
        for (expected, *call), connection in zip(calls, waiting, strict=True):
            status = connection.getresponse().status
            if (retry(call) if status == 503 else status) != expected:
                wrong.append((call[1], expected, status))
        self.assertEqual(wrong, [])
        self.assertEqual([act for act in self.izar(f"acts --actor {bearer['id']}")["acts"] if not act["refused"]], [])
        self.assertEqual(self.call(new, f"GET {file}/content").content, b"private")

    def test_a_controller_that_comes_back_alone_refuses_nothing_by_its_old_keys(self):
        revoked, widened = self.key(), self.key("--operations models")
        self.izar("audit search", at=2)
        with self.paused(2):
            until(lambda: self.izar("tenants list"))
            self.izar(f"keys revoke {revoked['id']}")
            self.izar(f"keys set {widened['id']} --operations any")
            with self.paused(0, 1):
                self.kill(2)
                until(lambda: self.http.get(f"{self.endpoints[2]}/healthz").is_success)
                for key, body in [(widened, CHAT), (revoked, {**CHAT, "model": "unknown"})]:

                    def has_given_up(key=key, body=body):
                        answer = self.call(key, COMPLETE, body, at=2)
                        return answer.status_code != 503 or "not caught up since its start" in answer.text

                    until(has_given_up)
                    self.assertEqual(self.call(key, COMPLETE, body, at=2).status_code, 503)

    def outlast(self, request, *commands):
        """The status of a request whose key was accepted before the commands ran."""
        connection = self.begin(request, with_body=False)
        for command in commands:
            self.izar(command)
        connection.send(request["content"])
        return connection.getresponse().status

    def test_a_request_does_not_outlast_its_authority(self):
        background = {"model": "echo", "input": "hello", "background": True}
        for status, command, route, body in [
            (401, "revoke", "POST /admin/v1/keys", {"roles": ["system"]}),
            (401, "revoke", "POST /admin/v1/drain", {}),
            (401, "revoke", COMPLETE, {**CHAT, "model": "unknown"}),
            (401, "set --expires 2020-01-01", "POST /v1/messages", CHAT),
            (403, "set --operations models", COMPLETE, {**CHAT, "stream": True}),
            (403, "set --networks 192.0.2.0/24", COMPLETE, CHAT),
            (403, "set --models other", COMPLETE, CHAT),
            (403, "set --models other", "POST /v1/responses", background),
            (200, "set --models echo", COMPLETE, CHAT),
        ]:
            key = self.key(ADMIN)
            self.assertEqual(
                self.outlast(self.request(key, route, body), f"keys {command} {key['id']}"), status, (command, route)
            )
        self.assertEqual(self.http.get(f"{self.endpoints[0]}/readyz").status_code, 200, "it is not draining")

        pair = self.key("--pair")
        self.assertEqual(self.outlast(self.signed(pair), f"keys rotate {pair['id']}"), 200)
        self.assertEqual(self.outlast(self.signed(pair), f"keys retire {pair['id']}"), 401)

    def test_repeated_cached_and_resumed_answers_need_a_valid_key_too(self):
        key = self.key()
        request = self.request(key, COMPLETE, CHAT, **{"Idempotency-Key": "once"})
        self.send(request).raise_for_status()
        self.assertEqual(self.outlast(request, f"keys revoke {key['id']}"), 401)

        key = self.key()
        request = self.request(key, COMPLETE, {**CHAT, "stream": True}, **{"X-Izar-Event-Ids": "true"})
        request["headers"]["Last-Event-ID"] = re.search(r"(?m)^id: (\S+)", self.send(request).text)[1]
        self.assertEqual(self.outlast(request, f"keys revoke {key['id']}"), 401)

        self.izar("projects create cached --cache repeatable")
        request = self.request(self.key("--project cached"), COMPLETE, {**CHAT, "temperature": 0})
        until(lambda: "hit" in self.send(request).headers["x-izar-cache"])
        self.assertEqual(self.outlast(request, "projects set cached --expires 2020-01-01"), 401)

    def test_without_a_quorum_a_key_can_diagnose_and_available_projects_are_served(self):
        self.izar("projects create ward --available true")
        ward, admin, revoked = self.key("--project ward"), self.key(ADMIN), self.key()
        self.izar(f"keys revoke {revoked['id']}")
        calls = [
            (200, admin, "GET /admin/v1/overview"),
            (200, admin, "GET /admin/v1/keys?stale=true"),
            (200, ward, "GET /v1/models"),
            (200, ward, COMPLETE, CHAT),
            (401, revoked, "GET /v1/models"),
            (503, admin, "GET /v1/models"),
            (503, admin, "POST /admin/v1/undrain"),
            (503, {"key": "sk-izar-" + "a" * 40}, "GET /v1/models"),
        ]
        with self.paused(1, 2):
            until(lambda: self.izar("status")["leader"] is None and self.call(admin, "GET /admin/v1/status").is_success)
            waiting = [self.begin(self.request(*call)) for _, *call in calls]
            self.assertEqual([one.getresponse().status for one in waiting], [call[0] for call in calls])

            # After a restart, it cannot tell how old its keys are.
            self.kill(0)
            until(lambda: self.http.get(f"{self.endpoints[0]}/healthz").is_success)
            self.assertEqual(self.call(admin, "GET /admin/v1/overview").status_code, 503)


class Leaked(Keys):
    OPTIONS = "--echo-next-ms 5 --controllers 1 --log-level debug"

    def check_stored_nowhere(self, secret):
        shutil.rmtree(self.folder / "export", ignore_errors=True)
        self.izar(f"audit export --to {self.folder}/export")
        files = [file for file in self.folder.rglob("*") if file.is_file()]
        self.assertLessEqual({".log", ".redb", ".audit"}, {file.suffix for file in files})
        for file in files:
            with contextlib.suppress(FileNotFoundError):
                content = file.read_bytes()
                self.assertFalse(
                    secret[-30:-10].encode() in content or encoded(secret[-30:-10]).encode() in content, file
                )

    def test_a_key_is_revoked_by_its_secret_and_one_search_shows_all_that_it_did_or_tried(self):
        key = self.key("--roles security --operations chat")
        before = [
            (200, COMPLETE, CHAT),
            (403, "GET /v1/files"),
            (200, "GET /admin/v1/keys"),
            (200, "POST /admin/v1/keys", {"roles": ["security"]}),
            (400, "POST /admin/v1/revocations", {}),
            (403, "GET /admin/v1/acts"),
        ]
        after = [(401, "POST /v1/messages", CHAT), (401, "GET /v1/streams/{id}"), (401, "GET /admin/v1/status")]
        self.assertIn(key["id"], self.command("keys", "revoke", "--dry-run", key["key"]).stdout)
        for status, *call in before:
            self.assertEqual(self.call(key, *call).status_code, status, call)
        self.assertEqual(
            self.command("keys", "revoke", "-", stdin=key["key"] + "\n").stdout, f"key {key['id']} is revoked\n"
        )
        for status, *call in after:
            self.assertEqual(self.call(key, *call).status_code, status, call)

        until(lambda: sum(record["status"] == 401 for record in self.records(key["id"])) == len(after))
        summaries = [record["summary"] for record in self.records(key["key"]) if record["address"] == "127.0.0.1"]
        self.assertEqual(len(summaries), len(before + after), summaries)
        for _, route, *_ in before + after:
            self.assertIn(route.split()[1].removeprefix("/admin"), str(summaries))
        acts = self.izar(f"acts --actor {key['id']}")["acts"]
        self.assertEqual(
            [(act["request"], act["address"]) for act in acts],
            [("GET /v1/acts", "127.0.0.1"), ("POST /v1/keys", "127.0.0.1")],
        )
        user = self.izar("whoami")["name"]
        self.assertEqual({act["actor"] for act in self.izar(f"acts --actor {user.split()[0]}")["acts"]}, {user})
        self.check_stored_nowhere(key["key"])

    def test_a_pair_is_revoked_by_either_secret_and_only_by_the_security_role(self):
        pair = self.key("--pair")
        second = self.izar(f"keys rotate {pair['id']}")
        self.assertEqual(self.izar(f"keys identify {pair['key']}")["id"], pair["id"])
        for role, status, afterwards in [("system", 403, 200), ("security", 200, 401)]:
            answer = self.call(self.key(f"--roles {role}"), "POST /admin/v1/keys/revoke", {"secret": second["key"]})
            self.assertEqual(
                (answer.status_code, self.call(pair, "GET /api/v1/models").status_code), (status, afterwards)
            )
        until(lambda: any(record["status"] == 401 for record in self.records(pair["access_key"])))
        self.check_stored_nowhere(second["key"])

    def test_a_secret_is_found_however_it_was_copied(self):
        key = self.key()
        secret = key["key"]
        utf16 = "\0".join(secret + "\r\n")
        for form in ("\ufeff{}\r\n", "'{}',", "Bearer {}", 'OPENAI_API_KEY="{}"', "{}\u200b", utf16, "S" + secret[1:]):
            done = self.command("keys", "identify", "-", stdin=form.format(secret))
            self.assertIn(key["id"], done.stdout, done.stderr)

        self.izar(f"keys revoke {secret[-40:]}")
        self.assertIn(f"POST /v1/keys/revoke ({key['id']})", self.command("acts").stdout)
        self.assertIn("no act has", self.command("acts", "--actor", key["id"][:-1]).stderr)

    def test_a_wrong_secret_is_explained_and_not_quoted(self):
        secret = self.key()["key"]
        for text, words in [
            (secret[:-1], "incomplete"),
            (secret[:-4] + "0000", "no key has"),
            ("", "one key"),
            (f"{secret}\n" * 2, "one key"),
        ]:
            done = self.command("keys", "revoke", "-", stdin=text)
            self.assertEqual(done.returncode, 1)
            self.assertIn(words, done.stderr)
            self.assertNotIn(secret[10:30], done.stderr)
        self.assertIn("nothing was sent", self.fails(f"keys remove {secret}"))

    def test_a_secret_in_the_wrong_place_reaches_no_file_trace_or_answer(self):
        collector = self.enterContext(Sink())
        self.reconfigure(0, lambda text: f'{text}\n[traces]\nurl = "http://127.0.0.1:{collector.port}/v1/traces"\n')
        self.izar("projects create audited --audit-texts true")
        admin, weak = self.key(f"{ADMIN} --project audited"), self.key("--roles system")
        secrets = [self.key()["key"], self.key("--pair")["key"]]
        for text in secrets + [encoded(secret) for secret in secrets]:
            headers = dict.fromkeys(["X-Request-Id", "Idempotency-Key", "User-Agent"], text)
            headers |= {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": f"app={text}"}
            chat = self.call(admin, COMPLETE, {**CHAT, "messages": [{"role": "user", "content": text}]}, **headers)
            self.assertIn(
                "(redacted)", self.izar(f"audit texts {chat.raise_for_status().headers['x-request-id']}")["request"]
            )

            answers = [self.upload(f"{text}.txt"), self.call(admin, COMPLETE, CHAT, **{"X-Izar-Class": text})]
            for call in [
                (f"POST /admin/v1/keys/{text}/revoke",),
                (f"GET /admin/v1/audit/records?key={text}",),
                (f"GET /admin/{text}",),
                (f"PUT /admin/v1/aliases/{text}", {"deployment": "echo"}),
                ("POST /admin/v1/keys", {"note": f"replaces {text}"}),
                ("PUT /admin/v1/audit/holds/leak", {"reason": text}),
                ("POST /admin/v1/keys/revoke", {text: text}),
                (f"GET /v1/models/{text}",),
                (f"GET /v1/files?limit={text}",),
                ("POST /v1/vector_stores", {"name": text}),
                (COMPLETE, {**CHAT, "model": text}),
            ]:
                answers += [self.call(key, *call) for key in (admin, weak)]
            for answer in answers:
                self.assertTrue(answer.is_client_error, answer.url)
                explained = self.call(admin, f"GET /admin/v1/requests/{answer.headers['x-request-id']}")
                self.assertNotIn(text[-30:-10], answer.text + explained.text)

        until(lambda: b"izar.key.id" in collector.received)
        for secret in secrets:
            self.assertNotIn(secret[-30:-10].encode(), collector.received)
            self.check_stored_nowhere(secret)


def encoded(text):
    return "".join(f"%{byte:02X}" for byte in text.encode())
