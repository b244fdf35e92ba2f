"""A controller with the least memory that is allowed: 64 MiB, of which a key gets 21."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import islice

from cluster import Cluster, until
from engines import Agent, mock, write_model

LONGEST_CONTEXT = 1 << 20


class SmallMemory(Cluster):
    OPTIONS = "--echo-first-ms 0 --echo-next-ms 1 --controllers 1"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.reconfigure(0, lambda config: f"{config}\n[limits]\nmemory_bytes = {64 << 20}\n")
        agent = Agent(cls.folder / "cluster", "g1", mock("vllm"))
        cls.addClassCleanup(agent.stop)
        until(lambda: len(cls.izar("agents list")["agents"]) == 2)
        model = write_model(cls.folder / "words", context=10 * LONGEST_CONTEXT)
        cls.izar(f"models import {model} --name words --engine vllm")
        cls.serve("words", "long", "--engine vllm --memory-mib 16")
        cls.serve("echo", "wide", "--max-batch 256")
        cls.url = cls.controllers()[0]["plaintext_endpoint"] + "/v1"
        cls.headers = {"Authorization": f"Bearer {cls.ready['key']}", "Content-Type": "application/json"}

    def post(self, path, **body):
        return self.http.post(f"{self.url}/{path}", content=json.dumps(body), headers=self.headers)

    def chat(self, model, text="w5 w6", **fields):
        return self.post("chat/completions", model=model, messages=[{"role": "user", "content": text}], **fields)

    def check_never_fits(self, response):
        self.assertEqual(response.status_code, 400, response.text)
        self.assertIn("limits.memory_bytes", response.json()["error"]["message"])

    def test_an_answer_without_a_limit_reserves_only_what_it_gets(self):
        response = self.chat("long", logprobs=True, n=8, stop=[" "])
        self.assertEqual(response.status_code, 200, response.text)

    def test_many_streams_of_one_key_get_every_token_also_while_their_worker_pauses(self):
        body = {"model": "wide", "prompt": "a", "n": 8, "max_tokens": 32_000, "stream": True}
        url = f"{self.url}/completions"
        with self.hold(5, "wide"), ExitStack() as opened:
            streams = [
                opened.enter_context(self.http.stream("POST", url, json=body, headers=self.headers))
                for _ in range(30)
            ]
            self.assertEqual({stream.status_code for stream in streams}, {200})
            readers = [stream.iter_lines() for stream in streams]
            for lines in readers:
                choices = (json.loads(line.removeprefix("data: "))["choices"][0] for line in lines if line)
                indexes = islice((choice["index"] for choice in choices if choice["text"]), 40)
                self.assertEqual(sorted(indexes), sorted([*range(8)] * 5))

    def test_what_can_never_fit_is_refused_with_the_setting(self):
        self.check_never_fits(self.chat("wide", logprobs=True, n=8, max_tokens=20_000))
        self.check_never_fits(self.chat("long", "w5 " * 130_000, max_tokens=1))

    def test_long_prompts_of_one_key_are_all_tokenized(self):
        with ThreadPoolExecutor() as pool:
            responses = pool.map(lambda _: self.chat("long", "w5 " * 100_000, max_tokens=1), range(3))
        self.assertEqual([response.status_code for response in responses], [200] * 3)

    def test_the_whole_stated_context_is_served(self):
        stated = self.http.get(f"{self.url}/models/long", headers=self.headers).json()["max_model_len"]
        self.assertEqual(stated, LONGEST_CONTEXT)
        response = self.post("completions", model="long", prompt=[5] * (stated - 1), max_tokens=1)
        self.assertEqual(response.json().get("usage", {}).get("total_tokens"), stated, response.text)
        response = self.post("completions", model="long", prompt=[5] * stated, max_tokens=1)
        self.assertEqual(response.json()["error"]["code"], "context_length_exceeded")

    def test_answers_that_outgrow_the_memory_wait_and_end_whole(self):
        tokens = 3000
        body = {"model": "wide", "prompt": "a", "n": 8, "logprobs": 0, "max_tokens": tokens, "seed": 1}
        with ThreadPoolExecutor(4) as pool, self.hold(1, "wide"):
            responses = [pool.submit(self.post, "completions", **body) for _ in range(4)]
            until(lambda: len(self.izar("requests list")["requests"]) == 4)
            # They need 12 MB each, and none can end yet.
            with self.hold(tokens - 1, "wide"):
                until(lambda: any(request["moves"] for request in self.izar("requests list")["requests"]))
        answers = [response.result().json()["choices"] for response in responses]
        self.assertEqual({len(choice["logprobs"]["tokens"]) for choices in answers for choice in choices}, {tokens})
        self.assertEqual(len({tuple(choice["text"] for choice in choices) for choices in answers}), 1)
