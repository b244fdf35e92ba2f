"""Stands in for vLLM in test_bench.py. It computes nothing, and moves a clock of its own as MOCK_SECONDS says.

Those are the seconds for a prompt token and for a step. With top-p, a step takes twice as long.
"""

import json
import os
import sys
import time
from types import SimpleNamespace

__version__ = "0.mock"
SamplingParams = SimpleNamespace
Prompt = dict[str, list[int]]


class LLM:
    def __init__(
        self, model: str, max_model_len: int, tensor_parallel_size: int, max_num_seqs: int, **more: object
    ) -> None:
        assert os.path.isdir(model) and more["enable_prefix_caching"] is False
        print(f"[{tensor_parallel_size} of the cards {os.environ['CUDA_VISIBLE_DEVICES']}]", file=sys.stderr)
        self.llm_engine = Engine(max_model_len, max_num_seqs)
        self.shapes: set[tuple[int, int, float]] = set()
        time.perf_counter = lambda: self.llm_engine.now

    def generate(self, prompts: list[Prompt], sampling: SimpleNamespace, use_tqdm: bool) -> None:
        engine = self.llm_engine
        assert not use_tqdm and not engine.requests
        tokens = sum(engine.check(prompt, sampling) for prompt in prompts)
        step_s = engine.step_s * (2 if sampling.top_p < 1 else 1)
        shape = (tokens, sampling.max_tokens, sampling.top_p)
        # Like a real engine, it is slow the first time.
        slowness = 1 if shape in self.shapes else 10
        self.shapes.add(shape)
        engine.now += slowness * (tokens * engine.token_s + (sampling.max_tokens - 1) * step_s)


class Engine:
    """Each step computes one token of each prompt, and of each answer."""

    def __init__(self, context: int, places: int) -> None:
        self.context, self.places = context, places
        self.token_s, self.step_s = json.loads(os.environ["MOCK_SECONDS"])
        self.now = 0.0
        self.requests: dict[str, SimpleNamespace] = {}

    def check(self, prompt: Prompt, sampling: SimpleNamespace) -> int:
        """Returns the prompt's length."""
        length = len(prompt["prompt_token_ids"])
        assert sampling.ignore_eos and (sampling.temperature > 0) == (sampling.top_p < 1)
        assert length + sampling.max_tokens <= self.context
        return length

    def add_request(self, request_id: str, prompt: Prompt, sampling: SimpleNamespace) -> None:
        assert request_id not in self.requests and len(self.requests) < self.places
        self.requests[request_id] = SimpleNamespace(unread=self.check(prompt, sampling), left=sampling.max_tokens)

    def abort_request(self, request_ids: list[str]) -> None:
        for request_id in request_ids:
            self.requests.pop(request_id, None)

    def step(self) -> list[SimpleNamespace]:
        assert self.requests, "a real engine would wait for ever"
        self.now += self.step_s + self.token_s * sum(own.unread > 0 for own in self.requests.values())
        outputs = []
        for request_id, own in self.requests.items():
            own.unread = max(own.unread - 1, 0)
            if not own.unread:
                own.left -= 1
                outputs.append(SimpleNamespace(request_id=request_id, outputs=[SimpleNamespace(token_ids=[0])]))
        self.requests = {request_id: own for request_id, own in self.requests.items() if own.left}
        return outputs
