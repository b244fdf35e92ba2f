"""Workers that fail or crawl are taken out, and no request takes a model down."""

import itertools
import json
import os
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import openai
from cluster import until
from engines import MOCK, expected, mock
from test_engines import Mocked, ids

# First tokens that cause the faults of tests/engines/faults.py.
CRASH, LATE_CRASH, ERROR, LASTING_ERROR = 901, 902, 903, 904
SERIAL = itertools.count(1000)


def fresh(first=7):
    return [first, next(SERIAL) % 5000, *[8] * 8]


class Sick(Mocked):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.agents = {name: cls.join(name, mock("vllm")) for name in ("g1", "g2", "g3")}

    def start_model(self, replicas):
        self.doCleanups()
        for name, agent in self.agents.items():
            self.fault(name, "")
            for log in agent.folder.glob("*.jsonl"):
                log.unlink()
        self.deploy(f"novel --engine vllm --replicas {replicas}")
        self.api = self.openai()

    def fault(self, name, fault):
        (self.agents[name].folder / "fault").write_text(fault)

    def count(self, event, name=None):
        """How often the mocks of one agent, or of all, have logged an event."""
        agents = [self.agents[name]] if name else self.agents.values()
        logs = [log.read_text() for agent in agents for log in agent.folder.glob("*.jsonl")]
        return sum(json.loads(line)["event"] == event for log in logs for line in log.split("\n")[:-1])

    def ask(self, prompt, tokens=2):
        [choice] = self.api.completions.create(model="m", prompt=prompt, max_tokens=tokens).choices
        self.assertEqual(ids(choice.text), expected(prompt, tokens))

    def ask_many(self, count, tokens=2, clients=4):
        with ThreadPoolExecutor(clients) as pool:
            list(pool.map(lambda _: self.ask(fresh(), tokens), range(count)))

    def alerted(self, rule):
        return [one["subject"] for one in self.izar("alerts list")["alerts"] if one["rule"] == rule]


class BadRequests(Sick):
    OPTIONS = "--api-port 0 --controllers 3"

    def is_refused(self, prompt, key=None, at=0, model="m", **fields):
        with self.assertRaises(openai.BadRequestError) as caught:
            self.openai(key, at, max_retries=5).completions.create(model=model, prompt=prompt, max_tokens=500, **fields)
        self.assertEqual(caught.exception.code, "request_crashes_workers")

    def test_a_request_crashes_three_workers_and_its_neighbours_finish(self):
        for poison, replicas, choices in ((CRASH, 3, 3), (LATE_CRASH, 2, 1), (LASTING_ERROR, 2, 1), (CRASH, 1, 1)):
            self.start_model(replicas)
            prompt, key = fresh(poison), self.change("keys create")
            with ThreadPoolExecutor(6) as pool:
                before = self.count("request")
                neighbours = [pool.submit(self.ask, fresh(), 200) for _ in range(6)]
                until(lambda before=before: self.count("request") >= before + 6)
                self.is_refused(prompt, key, n=choices)
                for neighbour in neighbours:
                    neighbour.result()
            until(lambda key=key: key["id"] in self.alerted("IzarRequestCrashesWorkers"))
            for at in range(3):
                self.is_refused(prompt, at=at)
            self.assertEqual(self.count("crash"), 3)
            self.assertLess(sum(self.count("crash", name) > 0 for name in self.agents), max(replicas, 2))

        # The refusal outlasts a controller, and tells another project nothing.
        self.kill(1)
        self.recover()
        until(lambda: self.deployment()["ready"])
        self.is_refused(prompt, at=1)
        for agent in self.agents.values():
            (agent.folder / "fault").unlink()
        self.api = self.openai(self.stranger())
        self.ask(prompt)

    def test_equal_lines_of_a_batch_spare_a_replica(self):
        self.start_model(3)
        prompts = [fresh(LATE_CRASH)] * 6 + [fresh() for _ in range(6)]
        url = "/v1/completions"
        bodies = ({"model": "m", "prompt": prompt, "max_tokens": 200} for prompt in prompts)
        lines = ({"custom_id": str(at), "method": "POST", "url": url, "body": body} for at, body in enumerate(bodies))
        file = self.api.files.create(file=("a.jsonl", "\n".join(map(json.dumps, lines)).encode()), purpose="batch")
        batch = self.api.batches.create(input_file_id=file.id, endpoint=url, completion_window="24h")
        until(lambda: self.api.batches.retrieve(batch.id).status == "completed")
        counts = self.api.batches.retrieve(batch.id).request_counts
        self.assertEqual((counts.completed, counts.failed, self.count("crash")), (6, 6, 3))
        self.assertIn(0, [self.count("crash", name) for name in self.agents])

    def test_a_stream_outlives_any_number_of_kills(self):
        self.start_model(2)
        prompt, text = fresh(), ""
        chunks = self.api.completions.create(model="m", prompt=prompt, max_tokens=8000, stream=True)

        def running():
            return self.izar("requests list")["requests"][0]

        for _ in range(4):
            until(lambda: self.deployment()["ready"] == 2)
            tokens = running()["tokens"]
            until(lambda tokens=tokens: running()["tokens"] > tokens)
            name = running()["agent"]
            os.kill(self.agents[name].pid(), signal.SIGKILL)
            until(lambda name=name: running()["agent"] not in (name, None))
        tokens = running()["tokens"] + 10
        with chunks:
            while len(ids(text)) < tokens:
                text += next(chunks).choices[0].text
        self.assertEqual(ids(text)[:tokens], expected(prompt, tokens))

    def test_requests_that_every_worker_fails_take_none_out_and_cost_nothing(self):
        self.start_model(3)
        key = self.change("keys create")
        for _ in range(8):
            with self.assertRaises(openai.InternalServerError):
                self.complete(fresh(ERROR), key)
        self.assertEqual((self.deployment()["ready"], self.count("start")), (3, 3))
        self.assertNotIn("taken out", json.dumps(self.izar("agents list")))
        search = f"audit search --key {key['id']} --event turn_closed"
        until(lambda: len(self.izar(search)["records"]) == 8)
        for closed in self.izar(search)["records"]:
            self.assertEqual(closed["record"]["what"]["outcome"]["failed"]["usage"]["prompt_tokens"], 0)


class BadWorkers(Sick):
    def test_a_worker_that_passes_probes_but_fails_requests_is_restarted(self):
        self.start_model(3)
        self.fault("g1", "long")
        until(lambda: self.ask_many(8) or self.count("start", "g1") > 1)
        until(lambda: self.alerted("IzarWorkerFailsRequests"))
        self.assertLessEqual(self.count("error"), 20)

    def test_a_crawling_worker_is_restarted_and_returns_when_it_is_fast(self):
        self.start_model(3)
        self.fault("g1", "slow")
        until(lambda: self.ask_many(3, 20, 3) or self.count("start", "g1") > 1)
        self.fault("g1", "")
        before = self.count("request", "g1")
        until(lambda: self.ask_many(3, 20, 3) or self.count("request", "g1") > before + 10)

    def test_a_worker_that_is_only_late_with_first_tokens_is_taken_out(self):
        self.start_model(2)
        name = next(name for name, agent in self.agents.items() if agent.pid())
        self.fault(name, "late")
        until(lambda: self.ask_many(4, 1, 1) or "far later" in json.dumps(self.izar("agents list")))

    def test_a_route_falls_back_from_an_engine_that_only_fails(self):
        self.start_model(1)
        self.izar("routes set desk m=1 --fallback echo")
        self.addCleanup(self.izar, "routes remove desk")
        for name in self.agents:
            self.fault(name, "errors")
        self.openai(max_retries=1).completions.create(model="desk", prompt="w7")
        self.assertEqual(self.deployment()["ready"], 0)
        for _ in range(10):
            self.api.completions.create(model="desk", prompt="w7")

    def test_one_of_two_workers_that_only_fails_loses_no_request(self):
        self.start_model(2)
        name = next(name for name, agent in self.agents.items() if agent.pid())
        self.fault(name, "errors")
        until(lambda: self.ask_many(8) or self.count("start", name) > 1)


class Attached(Sick):
    @classmethod
    def setUpClass(cls):
        super(Sick, cls).setUpClass()
        cls.agents = {}
        for name in ("g1", "g2", "g3"):
            with socket.create_server(("127.0.0.1", 0)) as free:
                port = free.getsockname()[1]
            agent = cls.join(name, f'[engines.vllm]\nkind = "vllm"\nurl = "http://127.0.0.1:{port}"\n')
            variables = os.environ | {"MOCK_LOG": f"{agent.folder}/"}
            server = subprocess.Popen([*MOCK, "vllm", "serve", cls.model, "--port", str(port)], env=variables)
            cls.addClassCleanup(server.wait)
            cls.addClassCleanup(server.terminate)
            cls.agents[name] = agent
            until(lambda port=port: cls.http.get(f"http://127.0.0.1:{port}/health"))

    def test_a_replica_that_only_fails_is_avoided_and_regains_its_share(self):
        self.start_model(3)
        self.fault("g1", "errors")
        self.ask_many(1000)
        tried = [one for log in self.agents["g1"].folder.glob("*.jsonl") for one in log.read_text().splitlines()]
        self.assertIn(sum("8,8,8" in line.replace(" ", "") for line in tried), range(1, 21))
        self.assertEqual(self.deployment()["ready"], 2)

        self.fault("g1", "")
        until(lambda: self.deployment()["ready"] == 3)
        before = self.count("request", "g1")
        self.ask_many(150, clients=1)
        self.assertGreater(self.count("request", "g1") - before, 25)
