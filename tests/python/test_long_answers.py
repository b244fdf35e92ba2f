"""An answer outlives its client's connection and its controller, and no token is computed twice."""

import os
import signal
from contextlib import suppress
from itertools import islice

import httpx
import openai
from cluster import until
from engines import expected, mock
from test_engines import Mocked, ids

TOKEN_MS = 50
STRUCTURED = {"guided_regex": "[ w0-9]+"}


class Reader:
    """A streamed completion, which resumes after its last event."""

    def __init__(self, test, model, prompt, **fields):
        self.test, self.text, self.headers = test, "", {}
        self.request = {"model": model, "prompt": prompt, "stream": True, "extra_body": fields}

    def open(self, at):
        self.stream = self.test.openai(at=at).completions.create(**self.request, extra_headers=self.headers)
        return self

    def read(self, events=None):
        for chunk in islice((one for one in self.stream if one.choices and one.choices[0].text), events):
            self.text += chunk.choices[0].text
            self.headers = {"Last-Event-ID": chunk.event_id}
        return self


class LongAnswers(Mocked):
    OPTIONS = "--controllers 3 --echo-next-ms 5"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        engines = mock("vllm", more=f"env = {{ MOCK_TOKEN_MS = '{TOKEN_MS}' }}")
        cls.agents = {name: cls.join(name, engines) for name in ("g1", "g2")}
        cls.izar("models deploy novel --name m --engine vllm --replicas 2 --apart --wait")
        cls.recover()

    def prompts(self, prompt, agents=None):
        """What the engines were asked to continue for a request, shortest first."""
        requests = (one for agent in agents or self.agents.values() for one in agent.logged("request"))
        asked = (one["body"]["prompt"] for one in requests)
        return sorted((one for one in asked if one[: len(prompt)] == prompt), key=len)

    def wait_until_idle(self):
        until(lambda: not any(one["jobs"] for one in self.izar("agents list")["agents"]))

    def aborts(self):
        return sum(len(agent.logged("abort")) for agent in self.agents.values())


class BrokenConnections(LongAnswers):
    def test_an_external_engine_stops_and_continues_after_the_kept_tokens(self):
        prompt = [11, 12]
        reader = Reader(self, "m", prompt, max_tokens=8000)
        for at in range(3):
            aborts = self.aborts()
            reader.open(at).read(5)
            while len(self.prompts(prompt)) <= at:
                reader.read(1)
            reader.stream.close()
            until(lambda aborts=aborts: self.aborts() > aborts)
            self.wait_until_idle()
        tokens = ids(reader.text)
        self.assertEqual(tokens, expected(prompt, len(tokens)))
        lengths = [len(one) - len(prompt) for one in self.prompts(prompt)]
        self.assertEqual(len(lengths), 3)
        self.assertTrue(lengths[1] >= 5 and lengths[2] >= 10, lengths)

    def test_structured_output_runs_on_because_an_external_engine_cannot_continue_it(self):
        prompt = [13, 14]
        reader = Reader(self, "m", prompt, max_tokens=60, **STRUCTURED)
        reader.open(0).read(5).stream.close()
        self.wait_until_idle()
        self.assertEqual(ids(reader.open(1).read().text), expected(prompt, 60))
        self.assertEqual(self.prompts(prompt), [prompt])

    def test_izar_s_engine_does_not_generate_the_kept_tokens_again(self):
        whole = Reader(self, "echo", "count with me", max_tokens=40).open(0).read().text
        reader = Reader(self, "echo", "count with me", max_tokens=40)
        with self.hold(20):
            reader.open(0).read(5)
            after_five = reader.text, reader.headers
            reader.read(15).stream.close()
            self.wait_until_idle()
            reader.text, reader.headers = after_five
            # No token can be generated now.
            with self.hold(0):
                reader.open(1).read(15)
        self.assertEqual(reader.read().text, whole)

    def test_an_agent_that_was_given_up_stops_the_job_that_has_moved(self):
        prompt = [15, 16]
        # Left alone, the old job would end within the time that it may run unread.
        reader = Reader(self, "m", prompt, max_tokens=28_000 // TOKEN_MS).open(0).read(2)
        [old] = (agent for agent in self.agents.values() if self.prompts(prompt, [agent]))
        aborts = len(old.logged("abort"))
        old.process.send_signal(signal.SIGSTOP)
        try:
            until(lambda: len(self.prompts(prompt)) == 2)
        finally:
            old.process.send_signal(signal.SIGCONT)
        until(lambda: len(old.logged("abort")) > aborts)
        reader.read(5).stream.close()
        reader.open(1).read(50).stream.close()
        tokens = ids(reader.text)
        self.assertEqual(tokens, expected(prompt, len(tokens)))


class Restarts(LongAnswers):
    def test_answers_outlive_a_restart_of_each_controller_without_a_new_job(self):
        prompts = [21, 22], [23, 24]
        readers = [
            Reader(self, "m", prompt, max_tokens=8000, **fields).open(0).read(5)
            for prompt, fields in zip(prompts, ({}, STRUCTURED), strict=True)
        ]
        for at, how in enumerate((signal.SIGTERM, signal.SIGTERM, signal.SIGKILL)):
            pid = self.controllers()[at]["pid"]
            os.kill(pid, how)
            for reader in readers:
                with suppress(openai.APIError, httpx.TransportError):
                    reader.read()
            for reader in readers:
                reader.open((at + 1) % 3).read(5)
            until(lambda at=at, pid=pid: self.controllers()[at]["pid"] != pid)
            self.recover()

        for reader, prompt in zip(readers, prompts, strict=True):
            # These take longer than a job may run unread.
            tokens = ids(reader.read(35_000 // TOKEN_MS).text)
            self.assertEqual(tokens, expected(prompt, len(tokens)))
            self.assertEqual(self.prompts(prompt), [prompt])
