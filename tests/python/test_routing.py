"""A request goes to the replica that has its prompt cached and the least to read, through any controller."""

import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import unittest
from collections import deque
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

from cluster import IZAR, ROOT, until
from engines import MOCK, write_model
from test_engines import Engines
from waiting import HANG_LIMIT_S

AGENTS = ("g1", "g2")
CONTEXT_TOKENS = 131_072
BLOCK_TOKENS = 16
# An answer of this length outlasts every wait of a test.
ENDLESS_TOKENS = 20_000
DRAW = random.Random(0)


def passage(tokens):
    """Tokens that no other prompt has."""
    return DRAW.choices(range(1000, 5000), k=tokens)


@dataclass
class Placement:
    """What `izar explain` says about a request."""

    agent: str
    chosen: dict
    runner_up: dict | None


class Attached(Engines):
    """Three controllers, and two replicas whose agents attach to mocks of vLLM."""

    OPTIONS = "--api-port 0 --controllers 3"
    SLOTS = 4
    MOCK_SETTINGS = {"MOCK_TOKEN_MS": "50"}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        model = write_model(cls.folder / "model", context=CONTEXT_TOKENS)
        cls.logs = {}
        for agent in AGENTS:
            port = cls.start_mock(agent, model)
            cls.join(agent, f'[engines.vllm]\nkind = "vllm"\nurl = "http://127.0.0.1:{port}"\n')
        cls.izar(f"models import {model} --name novel --engine vllm")
        cls.izar(f"models deploy novel --name m --replicas {len(AGENTS)} --apart --max-batch {cls.SLOTS} --wait")
        for at in range(3):
            until(lambda at=at: cls.ready_replicas(at) == len(AGENTS))

    @classmethod
    def start_mock(cls, agent, model):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        command = [*MOCK, "vllm", model, "--port", str(port), "--max-num-seqs", str(cls.SLOTS)]
        command.append("--enable-prompt-tokens-details")
        mock = subprocess.Popen(command, env=os.environ | cls.MOCK_SETTINGS | {"MOCK_LOG": str(cls.folder)})
        cls.addClassCleanup(mock.wait, HANG_LIMIT_S)
        cls.addClassCleanup(mock.terminate)
        cls.logs[agent] = cls.folder / f"{mock.pid}.jsonl"
        until(lambda: cls.http.get(f"http://127.0.0.1:{port}/health").is_success)
        return port

    @classmethod
    def ready_replicas(cls, at):
        return sum(one["ready"] for one in cls.izar("models list", at)["deployments"] if one["name"] == "m")

    def setUp(self):
        self.wait_until_idle()

    def jobs(self, at):
        """Each agent's jobs, as this controller last heard."""
        return {one["agent"]: one["jobs"] for one in self.izar("agents list", at)["agents"]}

    def wait_until_idle(self):
        for at in range(3):
            until(lambda at=at: not any(self.jobs(at).values()))

    def begin(self, prompt, at=0, key=None, **fields):
        """Sends a request without waiting for its answer. Closing the connection cancels it."""
        address = urlsplit(self.controllers()[at]["plaintext_endpoint"]).netloc
        connection = HTTPConnection(address, timeout=HANG_LIMIT_S)
        self.addCleanup(connection.close)
        headers = {"Authorization": f"Bearer {(key or self.ready)['key']}", "Content-Type": "application/json"}
        body = {"model": "m", "prompt": prompt, "max_tokens": 1} | fields
        connection.request("POST", "/v1/completions", json.dumps(body), headers)
        return connection

    def begin_endless(self, prompt, at=0):
        return self.begin(prompt, at, stream=True, max_tokens=ENDLESS_TOKENS)

    def finish(self, connection):
        with closing(connection):
            response = connection.getresponse()
            answer = json.load(response)
        self.assertEqual(response.status, 200, answer)
        return answer

    def ask(self, prompt, at=0, key=None):
        return self.finish(self.begin(prompt, at, key))

    def placement(self, answer):
        stories = until(lambda: self.izar(f"explain {answer['id']}")["stories"])
        placed = next(event for story in stories for event in story["events"] if event["what"] == "placed")
        return Placement(placed["agent"], placed["why"]["chosen"], placed["why"]["other"])

    def receiver(self, prompt):
        """Waits until a mock has this prompt, and returns the name of its agent."""
        ending = ",".join(map(str, prompt[-BLOCK_TOKENS:])) + "]"
        return until(lambda: next((agent for agent, log in self.logs.items() if ending in log.read_text()), None))


class Caches(Attached):
    def test_a_conversation_returns_to_its_replica_through_another_controller(self):
        self.check_conversations_return(instructions=[])

    def test_conversations_behind_long_instructions_return_to_their_replicas(self):
        self.check_conversations_return(instructions=passage(9000))

    def test_no_request_waits_for_a_slot_beside_an_idle_replica(self):
        instructions = passage(9000)
        self.ask(instructions + passage(100))
        self.fill_all_slots(instructions, 100)

    def test_the_same_prompt_of_another_tenant_does_not_count_as_cached(self):
        stranger = self.stranger()
        # A listing waits until that controller has the key.
        self.izar("tenants list", 1)
        prompts = [passage(2000), passage(2000)]
        for prompt in prompts:
            self.ask(prompt)
        self.wait_for_reports(at=1)

        for at, prompt in enumerate(prompts):
            self.assertGreater(self.placement(self.ask(prompt, at)).chosen["cached_tokens"], 0)

            answer = self.ask(prompt, at, stranger)
            placement = self.placement(answer)
            self.assertEqual(placement.chosen["cached_tokens"], 0)
            self.assertEqual(placement.runner_up["cached_tokens"], 0)
            self.assertEqual(answer["usage"]["prompt_tokens_details"]["cached_tokens"], 0)

    def check_conversations_return(self, instructions):
        first_turns = self.fill_all_slots(instructions, 3000)
        self.wait_for_reports(at=1)

        for first_turn, home in first_turns:
            answer = self.ask(first_turn + passage(100), at=1)
            placement = self.placement(answer)
            self.assertEqual(placement.agent, home, placement)
            self.assertGreater(placement.chosen["cached_tokens"], len(instructions) + 2000)
            cached_tokens = answer["usage"]["prompt_tokens_details"]["cached_tokens"]
            self.assertGreaterEqual(cached_tokens, len(first_turn) - BLOCK_TOKENS)

    def fill_all_slots(self, instructions, tokens):
        """Runs as many answers at once as there are slots, then cancels them. Returns each prompt with its agent."""
        placed = until(lambda: self.try_to_fill_all_slots(instructions, tokens))
        self.wait_until_idle()
        return placed

    def try_to_fill_all_slots(self, instructions, tokens):
        """Gives up if a replica was passed over because its report was late, or still showed cancelled jobs."""
        self.wait_until_idle()
        placed = []
        with ExitStack() as running:
            for _ in range(len(AGENTS) * self.SLOTS):
                prompt = instructions + passage(tokens)
                stream = self.begin_endless(prompt)
                agent = self.receiver(prompt)
                if sum(earlier == agent for _, earlier in placed) == self.SLOTS:
                    running.close()
                    with closing(stream):
                        event = json.loads(self.first_event(stream).removeprefix(b"data:"))
                    other = self.placement(event).runner_up
                    self.assertTrue(other["doubtful"] or other["jobs"] >= self.SLOTS, f"passed over: {other}")
                    return None
                running.callback(stream.close)
                self.assertIn(b"choices", self.first_event(stream))
                placed.append((prompt, agent))
        return placed

    def first_event(self, connection):
        response = connection.getresponse()
        self.assertEqual(response.status, 200)
        return next(line for line in response if line.startswith(b"data:"))

    def wait_for_reports(self, at):
        """Waits until a controller knows what both replicas have cached so far.

        Probes go through the first controller, and later once through this one. When it finds a probe cached, it has
        a report that is newer than all earlier prompts. Each try sends more than it repeats, so the delay grows.
        """
        unheard = set(AGENTS)
        unrepeated = {agent: deque() for agent in AGENTS}

        def has_heard_all():
            # Single requests might all go to the replica that seems faster.
            for probe, agent in self.fill_all_slots([], 1024):
                unrepeated[agent].append(probe)
            for agent in sorted(unheard):
                placement = self.placement(self.ask(unrepeated[agent].popleft(), at))
                if placement.agent == agent and placement.chosen["cached_tokens"]:
                    unheard.remove(agent)
            return not unheard

        until(has_heard_all)


class UnreadPrompts(Attached):
    SLOTS = 16
    # A mock reads 200 tokens a second, so a document stays unread for longer than any wait of a test.
    MOCK_SETTINGS = {"MOCK_TOKEN_MS": "50", "MOCK_CHUNK": "10"}
    DOCUMENT_TOKENS = 100_000

    def test_short_questions_avoid_a_replica_with_a_long_unread_prompt(self):
        document = passage(self.DOCUMENT_TOKENS)
        self.begin_endless(document)
        reader = self.receiver(document)

        for at in (0, 1):
            until(lambda at=at: self.knows_of_unread_prompt(reader, at))
            # The answers keep running, so the replica with the document soon has fewer jobs than the other.
            for _ in range(3):
                question = passage(20)
                self.begin_endless(question, at)
                self.assertNotEqual(self.receiver(question), reader, f"through controller {at + 1}")

    def test_explain_shows_the_tokens_that_a_request_waited_behind(self):
        readers = set()
        streams = []
        while len(readers) < len(AGENTS):
            self.assertLess(len(streams), len(AGENTS), "two documents went to one replica")
            document = passage(self.DOCUMENT_TOKENS)
            streams.append(self.begin_endless(document))
            readers.add(self.receiver(document))

        question = passage(20)
        waiting = self.begin(question)
        self.receiver(question)
        for stream in streams:
            stream.close()
        answer = self.finish(waiting)

        queued_tokens = self.placement(answer).chosen["queued_tokens"]
        self.assertGreater(queued_tokens, 0)
        command = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "explain", answer["id"]]
        self.assertIn(f"behind {queued_tokens} tokens", subprocess.check_output(command, text=True))

    def knows_of_unread_prompt(self, reader, at):
        probe = passage(20)
        with closing(self.begin(probe, at)) as connection:
            if self.receiver(probe) == reader:
                return False
            return self.placement(self.finish(connection)).runner_up["queued_tokens"] > 0


class Benchmark(unittest.TestCase):
    ROW = {"timestamp": 0, "input_length": 1024, "output_length": 1, "hash_ids": [0, 1]}

    def replay(self, lines, *options):
        trace = Path(self.enterContext(tempfile.TemporaryDirectory()), "trace.jsonl")
        trace.write_text("\n".join(lines))
        command = [sys.executable, "-B", "-m", "tests.bench.routing", "trace", "--trace", trace, *options]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANG_LIMIT_S)

    def test_it_replays_a_trace_and_names_the_routers_that_it_skips(self):
        options = ["--routers", "round-robin,izar1", "--izar", "no-such-program", "--replicas", "2", "--json"]
        done = self.replay([json.dumps(self.ROW)] * 4, *options)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("skipping izar1: no-such-program is not a program", done.stderr)

        figures = json.loads(done.stdout)
        self.assertEqual((figures["requests"], figures["failed"]), (4, 0))
        self.assertEqual(figures["requests_per_replica"], [2, 2])
        # Each replica computes the prompt once.
        self.assertAlmostEqual(figures["hit_rate"], 0.5, places=2)

    def test_it_refuses_a_broken_trace_and_names_the_line(self):
        for line, reason in [
            ('{"timestamp": 0, "input_le', "expected one JSON object"),
            ('{"timestamp": 0}', "`input_length` is missing"),
            (json.dumps(self.ROW | {"timestamp": "noon"}), "`timestamp` must be a number"),
            (json.dumps(self.ROW | {"timestamp": 1_800_000_000}), "`timestamp` must be a number from 0 to"),
            (json.dumps(self.ROW | {"hash_ids": [0]}), "`hash_ids` needs an id for every 512"),
            (json.dumps(self.ROW | {"hash_ids": list(range(64))}), "`hash_ids` needs an id for every 512"),
        ]:
            with self.subTest(reason):
                done = self.replay([json.dumps(self.ROW), line], "--routers", "round-robin")
                self.assertEqual((done.returncode, done.stdout), (2, ""))
                self.assertIn(f"trace.jsonl, line 2: {reason}", done.stderr)

    def test_it_names_the_cause_when_it_cannot_run(self):
        for options, status, reason in [
            (["--seconds", "1"], 2, "has no requests to send"),
            (["--requests", "no-such-folder/requests.jsonl"], 2, "no-such-folder/requests.jsonl"),
            (["--routers", "izar1", "--izar", "/bin/false"], 1, "dev` exited with status 1"),
        ]:
            with self.subTest(reason):
                done = self.replay([json.dumps(self.ROW | {"timestamp": 5000})], *options)
                self.assertEqual(done.returncode, status, done.stderr)
                self.assertIn(reason, done.stderr.splitlines()[-1])
                self.assertNotIn("Traceback", done.stderr)
