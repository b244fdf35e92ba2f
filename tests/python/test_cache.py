"""The answer cache in a real cluster, alone and with a real Redis that is killed, stopped and given garbage."""

import secrets
import shutil
import signal
import socket
import subprocess
import unittest

from cluster import ROOT, until
from test_filter import Projects, text


class Cached(Projects):
    def setUp(self):
        super().setUp()
        self.change(f"projects set {self.project} --cache repeatable")

    def result(self, prompt="hello", at=0, key=None, headers=None, **fields):
        """`hit`, `miss`, or None if the request did not use the cache."""
        body = {"model": "echo", "messages": [{"role": "user", "content": prompt}], "max_tokens": 20, "temperature": 0, **fields}
        headers = {"Authorization": f"Bearer {key or self.key}", **(headers or {})}
        response = self.http.post(f"{self.endpoints[at]}/v1/chat/completions", headers=headers, json=body)
        return response.raise_for_status().headers.get("x-izar-cache")


class Memory(Cached):
    def test_only_equal_and_repeatable_requests_share_an_answer(self):
        first, second = self.chat(temperature=0), self.chat(temperature=0)
        self.assertEqual((second.choices, second.system_fingerprint), (first.choices, first.system_fingerprint))
        self.assertEqual([self.record(one._request_id)["cached"] for one in (first, second)], [False, True])
        chunks = list(self.chat(temperature=0, stream=True))
        self.assertEqual((text(chunks), len(chunks)), (first.choices[0].message.content, 22))
        self.assertEqual(until(lambda: self.izar(f"usage --project {self.project}")["usage"])[0]["calls"], 3)

        for fields in [{"max_tokens": 19}, {"stop": ["e"]}, {"temperature": 1, "seed": 1}, {"temperature": 1, "seed": 2}]:
            self.assertEqual([self.result(**fields), self.result(**fields)], ["miss", "hit"], fields)
        for fields in [{"temperature": 1}, {"n": 2}, {"logprobs": True}, {"key": self.ready["key"]}]:
            self.assertIsNone(self.result(**fields), fields)
        self.assertIsNone(self.result("secret", headers={"Cache-Control": "private, no-store"}))
        self.assertEqual(self.result("secret"), "miss")

        self.set_list("[names] mask\nAnn\n")
        self.assertEqual([self.result(), self.result()], ["miss", "hit"])
        self.assertGreaterEqual(self.izar("status")["cache"]["hits"], 7)

    def test_tenants_share_nothing_and_an_erasure_empties_only_its_own_tenant(self):
        self.izar("projects set neighbour --cache repeatable")
        neighbour = self.change("keys create --project neighbour")["key"]
        self.assertEqual([self.result(key=key) for key in (None, neighbour, None)], ["miss", "miss", "hit"])
        self.izar(f"tenants erase {self.project} --yes", 1)
        self.change("tenants list")
        self.assertEqual([self.result(key=key) for key in (None, neighbour)], ["miss", "hit"])

    def test_clearing_empties_the_cache_and_erases_nothing(self):
        self.izar("projects set bystander --cache repeatable")
        bystander = self.change("keys create --project bystander")["key"]
        headers = {"Authorization": f"Bearer {self.key}"}
        files = f"{self.endpoints[0]}/v1/files"
        file = self.http.post(files, headers=headers, data={"purpose": "assistants"}, files={"file": ("a.txt", b"kept")}).json()
        self.assertEqual([self.result("again", key=key) for key in (None, bystander, None)], ["miss", "miss", "hit"])

        for tenant, expected in [(self.project, ["miss", "hit", "hit"]), ("", ["miss", "miss", "hit"])]:
            self.izar(f"cache clear {tenant}", 1)
            self.change("tenants list")
            self.assertEqual([self.result("again", key=key) for key in (None, bystander, None)], expected)
        self.assertEqual(self.http.get(f"{files}/{file['id']}/content", headers=headers).content, b"kept")

    def test_a_running_answer_is_computed_once_and_outlives_its_first_client(self):
        expected, ask = self.plain(max_tokens=500), {"temperature": 0, "max_tokens": 500, "stream": True}
        with self.hold(10):
            first = self.chat(**ask)
            others = [self.chat(**ask) for _ in range(3)]
            self.assertEqual([stream.response.headers["x-izar-cache"] for stream in [first, *others]], ["miss", "hit", "hit", "hit"])
            running = [request for request in self.izar("requests list")["requests"] if request["worker"]]
            self.assertEqual([request["turn"] for request in running], [first.response.headers["x-request-id"]])
            first.close()
        self.assertEqual([text(stream) for stream in others], [expected] * 3)
        record = self.record(first.response.headers["x-request-id"])
        self.assertEqual((record["outcome"], record["completion_tokens"]), ("cancelled", 500))
        self.assertEqual(self.result(max_tokens=500), "hit")

    def test_a_sampled_answer_from_the_cache_continues_on_a_worker(self):
        self.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        self.izar("models deploy tiny")
        self.change(f"projects set {self.project} --cache all")
        until(lambda: all(self.izar("status", at)["deployments"][-1]["ready"] for at in range(3)))
        ask = {"model": "tiny", "temperature": 1, "max_tokens": 40, "stream": True, "extra_body": {"ignore_eos": True}}
        expected, stream = text(self.chat(**ask)), self.chat(**ask)
        self.assertEqual(stream.response.headers["x-izar-cache"], "hit")
        begun = list(stream)[:5]
        self.assertNotEqual(text(self.chat(extra_headers={"Cache-Control": "no-store"}, **ask)), expected)

        self.change(f"projects set {self.project} --cache off")
        rest = self.chat(at=1, extra_headers={"Last-Event-ID": begun[-1].event_id}, **ask)
        self.assertEqual(text([*begun, *rest]), expected)


@unittest.skipUnless(shutil.which("redis-server"), "Redis is not installed")
class Redis(Cached):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        with socket.create_server(("127.0.0.1", 0)) as free:
            cls.port = free.getsockname()[1]
        (cls.folder / "password").write_text("sesame\n")
        cls.start_redis()
        cls.addClassCleanup(lambda: (cls.server.kill(), cls.server.wait()))
        # Without memory, every hit comes from Redis.
        table = f'\n[cache]\nmemory_mib = 0\nredis = "redis://127.0.0.1:{cls.port}"\nredis_password_file = "{cls.folder}/password"\n'
        for at in (0, 1):
            cls.reconfigure(at, lambda old: old + table)

    @classmethod
    def start_redis(cls):
        line = f"redis-server --bind 127.0.0.1 --port {cls.port} --requirepass sesame"
        cls.server = subprocess.Popen([*line.split(), "--save", ""], cwd=cls.folder, stdout=subprocess.DEVNULL)

    def redis(self, *words):
        line = ["redis-cli", "-p", str(self.port), "-a", "sesame", "--no-auth-warning", *words]
        return subprocess.check_output(line).decode(errors="replace").strip()

    def shared(self):
        """Waits until an answer passes from one controller to another, and returns its prompt."""

        def passes():
            prompt = secrets.token_hex(8)
            return [self.result(prompt, at) for at in (0, 1)] == ["miss", "hit"] and prompt

        return until(passes)

    def is_up(self):
        return self.izar("status")["cache"]["redis_up"]

    def test_entries_expire_and_garbage_is_a_miss(self):
        def only_entry():
            self.redis("FLUSHALL")
            prompt, names = self.shared(), self.redis("KEYS", "*").split()
            return len(names) == 1 and (prompt, names[0])

        prompt, name = until(only_entry)
        self.assertTrue(0 < int(self.redis("TTL", name)) <= 3600)
        self.assertNotIn("tokens", self.redis("GET", name))
        self.shared()
        other = next(other for other in self.redis("KEYS", "*").split() if other != name)
        for damage in [["SETRANGE", name, "20", "garbage"], ["COPY", other, name, "REPLACE"], ["SUNIONSTORE", name, "set"]]:
            self.redis("SADD", "set", "x")
            self.redis(*damage)
            self.assertEqual(self.result(prompt), "miss", damage)
            until(lambda: self.result(prompt) == "hit")

    def test_a_server_that_hangs_or_dies_fails_no_request(self):
        for stop in (signal.SIGSTOP, signal.SIGKILL):
            prompt = self.shared()
            running = self.chat(secrets.token_hex(8), temperature=0, max_tokens=100, stream=True)
            self.server.send_signal(stop)
            self.assertEqual([self.result(prompt) for _ in range(3)], ["miss"] * 3)
            self.assertEqual(len(text(running).split()), 100)
            self.assertFalse(self.is_up())
            if stop == signal.SIGSTOP:
                self.server.send_signal(signal.SIGCONT)
            else:
                self.server.wait()
                self.start_redis()
        self.shared()
