"""Stands in for vLLM in test_bench.py. It computes nothing, and moves a clock of its own as MOCK_SECONDS says."""

import json
import os
import sys
import time
from types import SimpleNamespace

__version__ = "0.mock"
SamplingParams = SimpleNamespace


class LLM:
    def __init__(self, model: str, max_model_len: int, tensor_parallel_size: int, **more: object) -> None:
        assert os.path.isdir(model) and more["enable_prefix_caching"] is False
        print(f"[{tensor_parallel_size} of the cards {os.environ['CUDA_VISIBLE_DEVICES']}]", file=sys.stderr)
        self.context = max_model_len
        self.now = 0.0
        self.shapes: set[tuple[int, int]] = set()
        time.perf_counter = lambda: self.now

    def generate(self, prompts: list[dict[str, list[int]]], sampling: SimpleNamespace, use_tqdm: bool) -> None:
        assert sampling.ignore_eos and sampling.temperature == 0 and not use_tqdm
        lengths = [len(prompt["prompt_token_ids"]) for prompt in prompts]
        assert max(lengths) + sampling.max_tokens <= self.context
        prompt_token, step = json.loads(os.environ["MOCK_SECONDS"])
        shape = (sum(lengths), sampling.max_tokens)
        # Like a real engine, it is slow the first time.
        slowness = 1 if shape in self.shapes else 10
        self.shapes.add(shape)
        self.now += slowness * (sum(lengths) * prompt_token + (sampling.max_tokens - 1) * step)
