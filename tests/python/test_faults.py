"""Quotas and conversations while controllers are killed, paused and cut off. FAULTS sets how often; SEED repeats an order."""

import os
import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from cluster import HELLO, Cluster, until
from izar_client import APIError
from network import Network
from waiting import HANG_LIMIT_S


class Faults(Cluster):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.network = Network()
        for at in range(3):
            cls.reconfigure(at, lambda config: cls.network.rewire(at, config))

    def test_a_revoked_key_is_refused_on_both_sides_of_a_partition(self):
        pair = self.pair()
        self.network.isolated = 2
        try:
            until(lambda: self.izar(f"keys revoke {pair['id']}"))
            codes = [self.send(self.signed(pair), at).json()["code"] for at in range(3)]
        finally:
            self.network.isolated = None
        self.assertEqual(codes, [40101, 40101, 50301])
        self.recover()
        self.assertEqual(self.send(self.signed(pair), 2).json()["code"], 40101)

    def test_a_stream_resumes_on_another_controller_and_is_stored_once(self):
        pair, fields, text = self.pair(), {**HELLO, "max_tokens": 200, "seed": 1}, ""
        client, request = self.client(pair, max_retries=9), self.signed(pair)
        self.send(request)
        with self.hold(10) as release:
            for number, chunk in enumerate(client.chat.stream_complete(**fields)):
                text += chunk["data"]["text"]
                if number == 5:
                    self.kill(0)
                    release()
        self.assertEqual(text, client.chat.complete(**fields)["data"]["text"])
        stored = client.contexts.get(chunk["data"]["context_id"])["data"]["messages"]
        self.assertEqual([message["content"] for message in stored], ["hello", text])
        self.recover()
        self.assertEqual(self.send(request).json()["code"], 40103, "nonces survive a restart")

    def test_a_quota_is_not_served_without_a_quorum(self):
        self.change("projects set eager --available true")
        keys = [self.change(f"keys create --project eager {quota}")["key"] for quota in ("", "--calls-per-day 9")]
        requests = [{"method": "POST", "url": "/v1/completions", "headers": {"Authorization": f"Bearer {key}"}} for key in keys]
        self.addCleanup(self.recover)
        for controller in self.controllers()[1:]:
            os.kill(controller["pid"], signal.SIGSTOP)
            self.addCleanup(os.kill, controller["pid"], signal.SIGCONT)
        self.assertEqual([self.send({**request, "json": HELLO}).status_code for request in requests], [200, 503])

    def test_no_call_and_no_turn_is_lost_or_doubled(self):
        """Before each fault the quota grows by 100 calls, and nine clients race for them."""
        faults, seed = int(os.environ.get("FAULTS", 3)), int(os.environ.get("SEED", random.getrandbits(32)))
        print(f"seed {seed}", file=sys.stderr)
        draw, pair = random.Random(seed), self.pair("--requests-per-second unlimited")
        clients = [self.client(pair, at % 3, max_retries=12, timeout=2) for at in range(9)]
        under_way, quota = threading.Event(), 0

        def talk(client, first):
            acknowledged = [first["request_id"]]
            try:
                while True:
                    acknowledged.append(client.chat.complete(**HELLO, context_id=first["context_id"])["data"]["request_id"])
                    under_way.set()
            except APIError as error:
                self.assertEqual(error.code, 42902, error)
            stored = client.contexts.get(first["context_id"])["data"]["messages"]
            self.assertEqual([message["request_id"] for message in stored[::2]], acknowledged)
            return len(acknowledged)

        for fault in range(faults):
            quota += 100
            until(lambda: self.change(f"keys set {pair['id']} --calls-per-day {quota}"))
            firsts = [client.chat.complete(**HELLO, idempotency_key=os.urandom(8).hex())["data"] for client in clients]
            under_way.clear()
            at, kind = draw.randrange(3), ("kill", "cut", "pause")[fault % 3]
            pid = self.controllers()[at]["pid"]
            with ThreadPoolExecutor(len(clients)) as pool:
                answered = pool.map(talk, clients, firsts)
                self.assertTrue(under_way.wait(HANG_LIMIT_S))
                if kind == "cut":
                    self.network.isolated = at
                else:
                    os.kill(pid, signal.SIGSTOP if kind == "pause" else signal.SIGKILL)
                try:
                    self.assertEqual(sum(answered), 100)
                finally:
                    self.network.isolated = None
                    if kind == "pause":
                        os.kill(pid, signal.SIGCONT)
            self.recover()
        print(f"{faults} faults: exactly {quota} calls were answered", file=sys.stderr)
