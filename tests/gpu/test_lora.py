"""Adapters on two simulated cards: their results, the graphs of other requests, the budget, and a killed worker."""

import os
import signal
import unittest
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from cards import GOLDEN, GPU
from cluster import dev, until
from lora import scores, write_adapter

BASE = GOLDEN / "llama"
PROMPT = list(range(100, 108))
ASK = {"prompt": PROMPT, "max_tokens": 12, "seed": 7, "logprobs": 0, "extra_body": {"ignore_eos": True}}
SMALL = "--max-batch 2 --max-context 32 --cache-mib 8 --draft none"
# It holds two of the adapters, so a third makes each card reuse its memory.
BUDGET = "48000"


class Lora(unittest.TestCase):
    def test_in_f32(self):
        self.check("--quant f32 --cache-type f32", tolerance=0.01)

    def test_on_tensor_cores(self):
        self.check("--quant f16", tolerance=0.1)

    def check(self, formats, tolerance):
        cluster = self.enterContext(dev("--model", "echo", FAKE_CARDS=f"{GPU}:8192," * 2, IZAR_ADAPTER_BYTES=BUDGET))
        cluster.wait_longer_for_replicas()
        api = cluster.client
        folders = [write_adapter(BASE, cluster.folder / str(seed), seed) for seed in range(3)]
        for name, folder, options in (
            ("merged", folders[0] / "merged", "--device cpu --quant f32 --cache-type f32"),
            ("cards", BASE, f"--device cuda:0 --split 2 {formats}"),
        ):
            cluster.izar("models", "import", folder, "--name", name)
            cluster.izar(*f"models deploy {name} --name {name} {SMALL} {options}".split())
            self.assertEqual(cluster.worker(name, "ready", "backoff")["detail"], "")

        def answer(model):
            return api.completions.create(model=model, **ASK).choices[0].logprobs.token_logprobs

        expected = {"cards": answer("cards")}
        access = ("--model", "cards", "--ready-file", cluster.folder / "dev/ready.json")
        adapters = [cluster.izar("tune", "import", folder, *access)["id"] for folder in folders]
        merged = scores(api, "merged", PROMPT)
        moved, error = (np.abs(scores(api, model, PROMPT) - merged).max() for model in ("cards", adapters[0]))
        print(f"\nthe adapter moves scores by up to {moved:.2f}; the largest error is {error:.4f}")
        self.assertGreater(moved, 0.5)
        self.assertLess(error, tolerance)

        expected |= {adapter: answer(adapter) for adapter in adapters}
        self.assertEqual(len(set(map(tuple, expected.values()))), 4)
        with ThreadPoolExecutor(4) as pool:
            self.assertEqual(list(pool.map(answer, expected)), list(expected.values()))
        self.assertEqual(answer("cards"), expected["cards"])
        worker = cluster.worker("cards", "ready")
        self.assertEqual((worker["detail"], worker["restarts"]), ("", 0))

        with api.completions.create(model=adapters[0], stream=True, **ASK) as stream:
            chunks = [next(stream)]
            os.kill(worker["pid"], signal.SIGKILL)
            chunks += stream
        parts = [choice.logprobs for chunk in chunks for choice in chunk.choices if choice.logprobs]
        self.assertEqual([one for part in parts for one in part.token_logprobs], expected[adapters[0]])
        self.assertEqual(cluster.worker("cards", "ready")["restarts"], 1)
        closed = until(lambda: cluster.izar("audit", "search", "--request", chunks[0].id, "--status", "200")["records"])
        course = closed[0]["record"]["what"]["outcome"]["finished"]["course"]
        self.assertGreater(course["moves"], 0, "the answer had ended before the kill")
