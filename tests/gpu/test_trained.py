"""Latent attention and experts with trained weights, split over two simulated cards at their default formats."""

import unittest

import numpy as np
from cards import GPU
from cluster import dev
from trained import Checkpoint, as_deepseek, published

PROMPT = "Rome is the capital of Italy, and Paris is the capital of"
# Drafts would need a graph for each of their lengths, and each takes the simulator a minute.
SMALL = "--max-batch 1 --max-context 16 --draft none"
# Differences of log-probabilities from f32. Tensor cores and sums round to bf16.
MEAN_ERROR = 0.05
LARGEST_ERROR = 0.2


class TrainedDeepSeek(unittest.TestCase):
    def test_two_cards_score_and_answer_as_the_cpu_does(self):
        with dev("--model", "smollm2-135m", FAKE_CARDS=f"{GPU}:8192," * 2) as cluster:
            folder = as_deepseek(Checkpoint.read(published())).write(cluster.folder / "v3")
            cluster.izar("models", "import", folder, "--name", "v3")
            answers = []
            for name, options in (("cpu", "--device cpu --quant f32"), ("cards", "--device cuda:0 --split 2")):
                cluster.izar(*f"models deploy v3 --name {name} {SMALL} {options}".split())
                worker = cluster.worker(name, "ready", "backoff")
                self.assertEqual((worker["detail"], worker["restarts"]), ("", 0))
                fields = {"temperature": 0, "max_tokens": 2, "echo": True, "logprobs": 0}
                answers += cluster.client.completions.create(model=name, prompt=PROMPT, **fields).choices
            tensor, scalar = cluster.multiply_adds()

        expected, got = answers
        errors = np.abs(np.subtract(got.logprobs.token_logprobs[1:], expected.logprobs.token_logprobs[1:]))
        print(f"\n{got.text!r}: mean error {errors.mean():.4f}, largest {errors.max():.4f}")
        self.assertIn("France", expected.text)
        self.assertEqual(got.text, expected.text)
        self.assertLess(errors.mean(), MEAN_ERROR)
        self.assertLess(errors.max(), LARGEST_ERROR)
        self.assertGreater(tensor, scalar)
