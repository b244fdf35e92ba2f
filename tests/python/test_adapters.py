"""Adapters on split models, and more adapters than a worker's budget holds."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import numpy as np
from cluster import ROOT, Cluster
from lora import scores, write_adapter

GOLDEN = ROOT / "tests/golden"
PROMPT = list(range(100, 140))
ASK = {"prompt": PROMPT, "seed": 7, "logprobs": 0, "extra_body": {"ignore_eos": True}}


class Adapters(Cluster):
    OPTIONS = "--agents 1"

    def setUp(self):
        self.api = self.openai()

    def deploy(self, folder, name, options=""):
        self.izar(f"models import {folder} --name {name}")
        self.izar(f"models deploy {name} --name {name} --quant f32 --cache-type f32 --cache-mib 32 --wait {options}")
        self.addCleanup(self.izar, f"models undeploy {name} --yes")

    def add(self, folder, model):
        return self.izar(f"tune import {folder} --model {model} --ready-file {self.file}")["id"]

    def worker(self, name):
        return next(one["workers"][0] for one in self.izar("models list")["deployments"] if one["name"] == name)

    def answer(self, model, tokens=30):
        return self.api.completions.create(model=model, max_tokens=tokens, **ASK).choices[0]

    def check_stream(self, adapter, deployment, tokens):
        """Kills the worker in the middle of a stream, and then the other process of its split."""
        expected = self.answer(adapter, tokens)
        for place in (0, 1):
            pid = self.worker(deployment)["pid"]
            children = "".join(file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/children"))
            with self.api.completions.create(model=adapter, max_tokens=tokens, stream=True, **ASK) as stream:
                chunks = [next(stream)]
                os.kill([pid, int(children)][place], signal.SIGKILL)
                chunks += stream
            choices = [choice for chunk in chunks for choice in chunk.choices]
            self.assertEqual("".join(choice.text for choice in choices), expected.text)
            logprobs = [one for choice in choices if choice.logprobs for one in choice.logprobs.token_logprobs]
            self.assertEqual(logprobs, expected.logprobs.token_logprobs)
            self.assertEqual(self.answer(adapter, 1).logprobs.token_logprobs, logprobs[:1])


class Split(Adapters):
    def test_a_split_model_with_an_adapter_scores_like_the_merged_model(self):
        # Three processes get uneven parts, and two of them share a head of keys.
        for family, split, layers in (("qwen3", 3, "_proj"), ("qwen2", 2, "1.self_attn.v")):
            folder = write_adapter(GOLDEN / family, self.folder / family, seed=1, layers=layers)
            self.deploy(folder / "merged", f"merged-{family}")
            self.deploy(GOLDEN / family, family, f"--split {split}")
            expected = scores(self.api, f"merged-{family}", PROMPT)
            self.assertGreater(np.abs(scores(self.api, family, PROMPT) - expected).max(), 0.1)
            np.testing.assert_allclose(scores(self.api, self.add(folder, family), PROMPT), expected, atol=0.01)

    def test_an_answer_depends_on_neither_its_batch_nor_the_cache_nor_a_crash(self):
        self.deploy(GOLDEN / "llama", "llama", "--split 2")
        folders = [write_adapter(GOLDEN / "llama", self.folder / str(seed), seed) for seed in (1, 2)]
        models = ["llama", *(self.add(folder, "llama") for folder in folders)]
        alone = [self.api.completions.create(model=model, max_tokens=30, **ASK) for model in models * 2]
        is_cached = [bool(one.usage.prompt_tokens_details.cached_tokens) for one in alone]
        self.assertEqual(is_cached, [False] * 3 + [True] * 3)
        self.assertEqual(len({one.choices[0].text for one in alone}), 3)
        with ThreadPoolExecutor(6) as pool:
            self.assertEqual(list(pool.map(self.answer, models * 2)), [one.choices[0] for one in alone])
        self.check_stream(models[1], "llama", 200)

    def test_the_plan_shows_the_budget_of_models_that_take_adapters(self):
        for family, mib in (("llama", 512), ("deepseek-v3", 0)):
            [server] = self.izar(f"models plan {GOLDEN / family} --gpus 2xA100-80GB")["servers"]
            self.assertEqual({layout["adapter_bytes"] for layout in server["layouts"]}, {mib << 20})


class Budget(Adapters):
    @classmethod
    def setUpClass(cls):
        # Two adapters of rank 4 fit, whether the model is split or not.
        cls.enterClassContext(mock.patch.dict(os.environ, IZAR_ADAPTER_BYTES="48000"))
        super().setUpClass()

    def test_more_adapters_than_fit_take_turns_and_no_worker_restarts(self):
        folders = [write_adapter(GOLDEN / "llama", self.folder / str(seed), seed) for seed in range(6)]
        large = write_adapter(GOLDEN / "llama", self.folder / "large", seed=0, rank=16)
        for name, split in (("whole", 1), ("halves", 2)):
            self.deploy(GOLDEN / "llama", name, f"--split {split}")
            pid = self.worker(name)["pid"]
            expected = {name: self.answer(name)}
            for folder in folders:
                adapter = self.add(folder, name)
                expected[adapter] = self.answer(adapter)
            with ThreadPoolExecutor(21) as pool:
                self.assertEqual(list(pool.map(self.answer, [*expected] * 6)), [*expected.values()] * 6)
            refusal = self.fails(f"tune import {large} --model {name} --ready-file {self.file}")
            self.assertIn("budget for adapters", refusal)
            self.assertEqual([self.worker(name)[field] for field in ("pid", "restarts")], [pid, 0])

    def test_requests_that_wait_too_long_are_refused_and_nobody_is_blamed(self):
        # One fits at a time, and a turn takes at least 2 s. So the last ones would wait for more than 60 s.
        folder = write_adapter(GOLDEN / "llama", self.folder / "single", seed=0, rank=6)
        self.deploy(GOLDEN / "llama", "crowded", "--max-batch 64")
        adapters = [self.add(folder, "crowded") for _ in range(36)]
        expected = self.answer(adapters[-1])
        with ThreadPoolExecutor(len(adapters)) as pool:
            futures = {adapter: pool.submit(self.answer, adapter) for adapter in adapters}
            self.answer("crowded")
            self.assertFalse(all(future.done() for future in futures.values()))
        errors = {adapter: future.exception() for adapter, future in futures.items() if future.exception()}
        self.assertEqual({(error.status_code, error.code) for error in errors.values()}, {(503, "interrupted")})
        for adapter, future in futures.items():
            self.assertEqual(self.answer(adapter) if adapter in errors else future.result(), expected)
        self.assertEqual([self.worker("crowded")[field] for field in ("state", "detail", "restarts")], ["ready", "", 0])
        self.assertNotIn("taken out", "".join(log.read_text() for log in self.folder.glob("cluster/logs/*")))
