"""The signed API, scopes, quotas and conversations on a healthy cluster."""

import asyncio
import contextlib
import datetime
import io
import json
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import HELLO, ROOT, Cluster, until
from izar_client import AsyncClient, sign


class Api(Cluster):
    def expect(self, code, words, request, at=0):
        response = self.send(request, at)
        self.assertEqual((response.json()["code"], response.status_code), (code, code // 100 or 200), response.text)
        self.assertIn(words, response.json()["message"])
        return response

    def test_the_programs_of_the_guide_run(self):
        # The programs set no max_tokens, and the echo model writes until its context is full.
        self.change("models deploy echo --name short")
        self.change("models set short --max-answer-tokens 16")
        until(lambda: self.client(self.pair()).chat.complete(**{**HELLO, "model": "short"}))
        self.change("models alias deepseek-chat-7b short")
        self.change("models alias deepseek-code-13b short")
        text = (ROOT / "tests/python/guide.py").read_text()
        for gap, name in [("AK_…", "access_key"), ("SK_…", "secret_key"), ("https://…", "endpoint")]:
            text = text.replace(gap, self.ready[name])
        program = {}
        exec(text, program)
        self.addCleanup(program["client"].close)
        self.assertEqual(program["again"]["data"]["context_id"], program["first"]["data"]["context_id"])
        self.assertTrue(program["ask"]("hello")["data"]["text"])
        with contextlib.redirect_stdout(io.StringIO()) as shown:
            asyncio.run(program["show"]())
        self.assertTrue(shown.getvalue())

    def test_the_client_and_the_documentation_have_the_vectors(self):
        for vector in json.loads((ROOT / "tests/golden/signatures.json").read_text()):
            parts = [vector[name] for name in ("secret", "method", "path", "query", "timestamp", "nonce")]
            self.assertEqual(sign(*parts, vector["body"].encode()), vector["signature"])
            self.assertIn(vector["signature"], (ROOT / "docs/signed-api.md").read_text())

    def test_the_asynchronous_client_has_the_same_calls(self):
        async def use(pair):
            async with AsyncClient(pair["access_key"], pair["key"], self.endpoints) as client:
                whole = await client.chat.complete(**HELLO, seed=1)
                pieces = [chunk["data"]["text"] async for chunk in client.chat.stream_complete(**HELLO, seed=1)]
                self.assertEqual("".join(pieces), whole["data"]["text"])
                vectors = await client.embeddings(model="echo", input=["a", "b"])
                self.assertEqual(len(vectors["data"]["embeddings"]), 2)

        asyncio.run(use(self.pair()))

    def test_only_a_complete_and_recent_signature_is_accepted(self):
        pair = self.pair()
        for name in self.signed(pair)["headers"]:
            request = self.signed(pair)
            del request["headers"][name]
            self.expect(40101, name, request)
        self.expect(40101, "does not match", {**self.signed(pair), "content": b"{}"})
        self.expect(40101, "does not match", {**self.signed(pair), "url": "/api/v1/chat/complete?a=1"})
        self.expect(40101, "invalid", self.signed({**pair, "access_key": "AK_0"}))
        for skew in (-310, 310):
            response = self.expect(40102, "clock", self.signed(pair, timestamp=int(time.time()) + skew))
            self.assertAlmostEqual(response.json()["data"]["server_time"], time.time(), delta=30)
        beijing = datetime.timezone(datetime.timedelta(hours=8))
        self.expect(0, "ok", self.signed(pair, timestamp=datetime.datetime.now(beijing).isoformat()))
        self.expect(40401, "unknown route", self.signed(pair, route="POST chat"))

    def test_a_request_sent_to_all_controllers_at_once_is_served_once(self):
        pair = self.pair()
        for request in [self.signed(pair), self.signed(pair, b"", "GET models")]:
            with ThreadPoolExecutor(6) as pool:
                codes = list(pool.map(lambda at: self.send(request, at % 3).json()["code"], range(6)))
            self.assertEqual(sorted(codes), [0] + 5 * [40103])

    def test_a_bad_body_is_refused_with_its_field(self):
        pair = self.pair()
        for words, body in [
            ("model_id", b'{"prompt": "a"}'),
            ("duplicate field `prompt`", b'{"model": "echo", "prompt": "a", "prompt": "b"}'),
            ("not valid JSON", b'{"model": "echo", "prompt": "\xff"}'),
            ("stop[0]", b'{"model": "echo", "stop": ' + b"[" * 200),
            ("temperature", b'{"model": "echo", "prompt": "a", "temperature": 9}'),
            ("contextId", b'{"model": "echo", "prompt": "a", "contextId": "x"}'),
            ("1 MiB", json.dumps({**HELLO, "prompt": "a" * 2**20}).encode()),
        ]:
            self.expect(40001, words, self.signed(pair, body))

    def test_scopes_of_keys_and_projects_hold_in_every_dialect(self):
        self.change("projects set narrow --operations embeddings")
        for options, code in [
            ("--operations models", 40301),
            ("--project narrow --operations chat", 40301),
            ("--models other", 40301),
            ("--networks 192.0.2.0/24", 40301),
            ("--expires 2020-01-01T00:00:00Z", 40101),
            ("--operations chat --models echo --networks 127.0.0.1 --expires 2999-01-01T00:00:00Z", 0),
        ]:
            self.expect(code, "", self.signed(self.pair(options)))
            headers = {"Authorization": "Bearer " + self.change(f"keys create {options}")["key"]}
            body = {"model": "echo", "messages": [{"role": "user", "content": "a"}], "max_tokens": 1}
            for path in ("/v1/chat/completions", "/v1/messages"):
                response = self.send({"method": "POST", "url": path, "headers": headers, "json": body})
                self.assertEqual(response.status_code, code // 100 or 200, options)
        self.assertEqual(self.client(self.pair("--models other")).models()["data"]["models"], [])

    def test_a_key_is_rotated_without_a_gap_and_revoked_at_once(self):
        old = self.pair()
        new = self.change(f"keys rotate {old['access_key']}")
        self.change(f"keys retire {old['access_key']} --dry-run")
        for pair in (old, new):
            self.expect(0, "ok", self.signed(pair))
        self.change(f"keys retire {old['access_key']}")
        self.expect(40101, "does not match", self.signed(old))
        self.expect(0, "ok", self.signed(new))
        self.izar(f"keys revoke {new['id']}")
        for at in (2, 1, 0):
            self.expect(40101, "revoked", self.signed(new), at)

    def test_the_keys_of_a_project_share_its_quota_to_the_last_call(self):
        self.change("projects set shared --calls-per-day 50")
        pairs = [self.pair("--project shared") for _ in range(2)]
        self.assertEqual(self.send(self.signed(pairs[0])).headers["x-ratelimit-remaining-requests"], "49")
        with ThreadPoolExecutor(12) as pool:
            codes = list(pool.map(lambda i: self.send(self.signed(pairs[i % 2]), i % 3).json()["code"], range(90)))
        self.assertEqual(sorted(codes), 49 * [0] + 41 * [42902])
        self.change("projects set shared --calls-per-day 10")
        client = self.client(pairs[0], max_retries=3)
        error = self.refused(42902, client.chat.complete, **HELLO)
        self.assertAlmostEqual(error.retry_after, 11.5 * 3600, delta=3600)
        until(lambda: sum(line["completion_tokens"] for line in client.usage("2020-01-01")["data"]["usage"]) == 200)
        self.assertEqual(self.izar("usage --project shared"), client.usage()["data"])

    def test_tokens_rates_and_concurrency_are_limited(self):
        client = self.client(self.pair("--tokens-per-day 100"))
        self.refused(42902, client.chat.complete, **{**HELLO, "max_tokens": 100})
        client.chat.complete(**HELLO)

        pair = self.pair("--requests-per-second 1")
        until(lambda: any(self.send(self.signed(pair)).json()["code"] == 42901 for _ in range(20)))
        self.client(pair, max_retries=1).chat.complete(**HELLO)

        pair = self.pair("--concurrent-requests 1")
        for at in range(9):
            self.client(pair, at % 3).chat.complete(**HELLO, store=False)
        with self.hold(10), self.running(self.client(pair)):
            self.refused(42901, self.client(pair, 1).chat.complete, **HELLO)

    def test_a_second_reader_stops_when_the_first_returns_the_quota(self):
        client = self.client(self.pair())
        with self.hold(10) as release, self.running(client, idempotency_key="a") as first, self.running(client, idempotency_key="a") as second:
            first.close()
            release()
            self.refused(50301, list, second)

    def test_a_context_is_busy_during_its_first_turn(self):
        client = self.client(self.pair())
        with self.hold(10), self.running(client) as stream:
            self.refused(40901, client.chat.complete, **HELLO, context_id=next(stream)["data"]["context_id"])

    def test_repeating_an_answer_counts_against_the_rate(self):
        key = self.change("keys create --requests-per-second 1")["key"]
        headers = {"Authorization": f"Bearer {key}", "Idempotency-Key": "a"}
        request = {"method": "POST", "url": "/v1/completions", "headers": headers, "json": HELLO}
        until(lambda: any(self.send(request).status_code == 429 for _ in range(20)))

    def running(self, client, **fields):
        """Starts an answer that takes ten seconds, unless it is closed."""
        stream = iter(client.chat.stream_complete(**{**HELLO, "max_tokens": 2000, **fields}))
        next(stream)
        return contextlib.closing(stream)

    def test_a_conversation_continues_anywhere_and_belongs_to_its_project(self):
        self.change("projects set ward")
        pair, context, said = self.pair("--project ward"), None, []
        for at in range(3):
            client = self.client(pair, at)
            said.append({"role": "user", "content": f"diagnosis of patient {at}"})
            stored = client.chat.complete(model="echo", messages=said[-1:], max_tokens=4, seed=1, context_id=context)["data"]
            sent = client.chat.complete(model="echo", messages=said, max_tokens=4, seed=1, store=False)["data"]
            self.assertEqual((stored["text"], stored["usage"]), (sent["text"], sent["usage"]))
            said.append({"role": "assistant", "content": stored["text"]})
            context = stored["context_id"]
        for file in filter(lambda path: path.is_file(), self.folder.rglob("*")):
            content = file.read_bytes()
            self.assertFalse(b"diagnosis of" in content or pair["key"].encode() in content, file)

        stranger = self.client(self.pair())
        self.refused(40401, stranger.chat.complete, **HELLO, context_id=context)
        self.refused(40401, stranger.contexts.get, context)
        self.refused(40401, stranger.contexts.delete, context)
        self.assertEqual(self.izar("contexts remove ward --all --dry-run")["contexts"], 1)
        self.assertEqual([line["turns"] for line in client.contexts.list()["data"]["contexts"]], [3])
        client.contexts.delete(context)
        self.refused(40401, self.client(pair).chat.complete, **HELLO, context_id=context)
        self.assertEqual(self.izar("contexts list ward")["contexts"], [])

    def test_turns_never_interleave_and_a_cancelled_one_leaves_no_trace(self):
        pair = self.pair()
        one, other = self.client(pair), self.client(pair, 1)
        context = one.chat.complete(**HELLO)["data"]["context_id"]
        with self.hold(10), self.running(one, context_id=context):
            self.refused(40901, other.chat.complete, **HELLO, context_id=context)
        until(lambda: other.chat.complete(**HELLO, context_id=context))
        self.assertEqual(len(one.contexts.get(context)["data"]["messages"]), 4)

    def test_a_long_conversation_keeps_its_system_message_and_its_latest_turns(self):
        client = self.client(self.pair())
        length = client.models()["data"]["models"][0]["context_length"]
        system, user = {"role": "system", "content": "Be brief."}, {"role": "user", "content": "a" * (length * 2 // 5)}
        answers = [client.chat.complete(model="echo", messages=[system, user], max_tokens=1)["data"]]
        for _ in range(3):
            context = answers[0]["context_id"]
            turn = {"model": "echo", "messages": [user], "max_tokens": 1, "context_id": context}
            answers.append(client.chat.complete(**turn, truncation="auto")["data"])
        self.assertIn("`truncation`", str(self.refused(40001, client.chat.complete, **turn)))
        kept = [system, user, {"role": "assistant", "content": answers[-2]["text"]}, user]
        self.assertEqual(answers[-1]["usage"], client.chat.complete(model="echo", messages=kept, max_tokens=1)["data"]["usage"])

    def test_a_tenant_without_room_can_still_chat_without_storing(self):
        self.change("tenants set full --context-mib 0")
        self.change("projects set full --tenant full")
        client = self.client(self.pair("--project full"))
        self.refused(42902, client.chat.complete, **HELLO)
        self.assertIsNone(client.chat.complete(**HELLO, store=False)["data"]["context_id"])
