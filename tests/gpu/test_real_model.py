"""The main job on the tuned path: a trained model in bf16, on the tensor cores of a simulated card."""

import unittest

from cluster import dev

# The weights of SmolLM2-135M's 30 layers. The last feed-forward block computes only the prompt's last token.
PROMPT_WEIGHTS = 30 * 576 * (960 + 576) + 29 * 3 * 576 * 1536

# Two tokens are nearly tied if their log-probabilities are this close, because tensor cores round to bf16.
NEAR_TIE = 0.15


def ask(cluster):
    messages = [{"role": "user", "content": "What is the capital of France?"}]
    options = {"temperature": 0, "max_tokens": 8, "logprobs": True, "top_logprobs": 2}
    return cluster.client.chat.completions.create(model=cluster.ready["model"], messages=messages, **options)


class RealModel(unittest.TestCase):
    def test_the_answer_is_the_cpus_and_tensor_cores_compute_its_prompt(self):
        options = ("--model", "smollm2-135m", "--max-batch", "1", "--max-context", "48")
        with dev(*options, "--quant", "f32") as cluster:
            expected = ask(cluster).choices[0]
        with dev(*options, "--quant", "native", "--device", "cuda:0") as cluster:
            before, answer, after = cluster.multiply_adds(), ask(cluster), cluster.multiply_adds()
            worker = cluster.worker(cluster.ready["model"], "ready")
        tensor, scalar, got = after[0] - before[0], after[1] - before[1], answer.choices[0]
        print(f"\n{got.message.content!r}, {answer.usage}: {tensor:,} multiply-adds on tensor cores, {scalar:,} others")

        self.assertEqual((worker["detail"], worker["restarts"]), ("", 0))
        self.assertGreaterEqual(tensor, answer.usage.prompt_tokens * PROMPT_WEIGHTS)
        self.assertLess(scalar, answer.usage.prompt_tokens * PROMPT_WEIGHTS / 2)
        self.assertIn("Paris", expected.message.content)
        for token, wanted in zip(got.logprobs.content, expected.logprobs.content, strict=True):
            print(f"{token.token!r:12} {token.logprob:8.4f}, on the CPU {wanted.logprob:8.4f}")
            self.assertAlmostEqual(token.logprob, wanted.logprob, delta=NEAR_TIE)
            if token.token != wanted.token:
                best, second = wanted.top_logprobs
                self.assertEqual(token.token, second.token)
                self.assertLess(best.logprob - second.logprob, NEAR_TIE)
                break
