"""Answers and data survive the loss of a worker, of the leader, and of a whole site."""

import json
import os
import signal
from contextlib import closing
from itertools import islice

from dev import Dev, Refused, chat, text, until

LONG = chat(max_tokens=100)


class KilledWorker(Dev):
    OPTIONS = "--agents 2"

    def test_a_stream_continues_token_for_token_and_the_worker_is_replaced(self):
        expected = text(self.client().stream(LONG))
        pids = until(self.ready_workers)
        with self.hold(10):
            stream = self.client().stream(LONG)
            begun = list(islice(stream, 5))
            busy = {request["worker"] for request in self.izar("requests list")["requests"]}
            killed = {pid for worker, pid in pids.items() if worker in busy}
            for pid in killed:
                os.kill(pid, signal.SIGKILL)
        self.assertEqual(text(begun) + text(stream), expected)

        until(lambda: len(set(self.ready_workers().values()) - killed) == 2)
        (story,) = self.izar(f"explain {begun[0]['id']}")["stories"]
        self.assertIn("lost", [event["what"] for event in story["events"]])

    def ready_workers(self):
        echo = self.deployment("echo")
        return {worker["worker"]: worker["pid"] for worker in echo["workers"] if echo["ready"] == 2}


class LostLeader(Dev):
    OPTIONS = "--controllers 3"

    def test_the_others_resume_its_stream_keep_its_data_and_accept_changes(self):
        expected = text(self.client().stream(LONG))
        leader = until(lambda: self.izar("status")["leader"])
        second, third = self.processes("controller").keys() - {leader}
        key = until(lambda: self.izar("keys create", leader))["key"]

        with self.hold(10), closing(self.client(key, leader).stream(LONG)) as stream:
            begun = list(islice(stream, 5))
            # `izar dev` would start the leader again, so it is paused.
            self.process.send_signal(signal.SIGSTOP)
            self.addCleanup(self.process.send_signal, signal.SIGCONT)
            os.kill(self.processes("controller")[leader]["pid"], signal.SIGKILL)

        rest = until(lambda: list(self.client(key, second).stream(LONG, after=begun[-1]["event_id"])))
        self.assertEqual(text(begun + rest), expected)
        later = until(lambda: self.izar("keys create", second))["key"]
        said = until(self.client(later, third).say)
        self.assertEqual(said.split(), expected.split()[:12])

        self.process.send_signal(signal.SIGCONT)
        until(lambda: leader in self.processes("controller") and self.client(later, leader).say() == said)


class LostSite(Dev):
    OPTIONS = "--sites 2"
    NODE = "a-c1"

    def test_the_other_site_serves_its_keys_and_conversations_and_updates_it_when_it_returns(self):
        key = self.izar("keys create")
        at_a, at_b = (self.client(key["key"], node) for node in ("a-c1", "b-c1"))
        said = at_a.say()
        question = {"model": "echo", "input": "hello", "max_output_tokens": 4}
        first = at_a.call("POST /v1/responses", question)
        self.assertEqual(until(lambda: at_b.call(f"GET /v1/responses/{first['id']}")), first)

        self.set_faults(off="a")
        until(lambda: "a-c1" not in self.processes("controller"))
        self.assertEqual(until(at_b.say), said)
        second = at_b.call("POST /v1/responses", question | {"previous_response_id": first["id"]})
        self.assertGreater(second["usage"]["input_tokens"], first["usage"]["total_tokens"])
        self.assertRaisesRegex(Refused, "site a has not confirmed", self.izar, f"keys revoke {key['id']}", "b-c1")

        self.set_faults()
        until(lambda: "a-c1" in self.processes("controller"))
        self.assertEqual(until(lambda: self.client().call(f"GET /v1/responses/{second['id']}")), second)
        until(lambda: self.izar("sites compare")["differing"] == 0)
        self.assertRaisesRegex(Refused, "^401", at_a.say)

    def set_faults(self, **faults):
        (self.folder / "cluster/faults.json").write_text(json.dumps(faults))
