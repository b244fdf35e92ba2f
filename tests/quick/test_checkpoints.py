"""Small checkpoints, served through the API, compute what the reference code recorded in tests/golden."""

import json
import math
import shlex

from dev import ROOT, Dev, until

# The reference adds up its f32 values in another order.
TOLERANCE = 2e-3


class Checkpoints(Dev):
    def test_deepseek_v3_matches_its_reference(self):
        self.check("deepseek-v3")

    def test_deepseek_v4_matches_its_reference(self):
        self.check("deepseek-v4")

    def test_llama_matches_its_reference(self):
        self.check("llama")

    def check(self, model):
        folder = ROOT / "tests/golden" / model
        self.izar(f"models import {shlex.quote(str(folder))} --name {model}")
        self.izar(f"models deploy {model} --cache-mib 32 --quant f32 --cache-type f32")
        until(lambda: self.deployment(model)["ready"])
        client = self.client()

        # Random weights also choose tokens that add no text: special ones, and ids beyond the vocabulary.
        tokenizer = json.loads((folder / "tokenizer.json").read_bytes())
        visible = set(tokenizer["model"]["vocab"].values()) - {token["id"] for token in tokenizer["added_tokens"]}

        cases = json.loads((folder / "golden.json").read_bytes())["cases"]
        self.assertTrue(cases)
        for case in cases:
            with self.subTest(prompt_tokens=len(case["prompt"])):
                body = {"model": model, "prompt": case["prompt"], "max_tokens": len(case["greedy"])}
                body |= {"temperature": 0, "logprobs": 1, "ignore_eos": True}
                (choice,) = client.call("POST /v1/completions", body)["choices"]
                tokens = [token for token in case["greedy"] if token in visible]
                expected = client.call("POST /detokenize", {"model": model, "tokens": tokens})["prompt"]
                self.assertEqual(choice["text"], expected)

                logits = case["last_logits"]
                likeliest = max(logits) - math.log(sum(map(math.exp, logits)))
                self.assertAlmostEqual(choice["logprobs"]["token_logprobs"][0], likeliest, delta=TOLERANCE)
