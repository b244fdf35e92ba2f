"""Stands in for vLLM 0.26 in test_kit.py. It computes nothing, and moves a clock of its own.

A prompt token takes 1 ms and a step 10 ms, or twice that in the batch-invariant mode. Like vLLM, it refuses requests
that exceed its context, and names its outputs by the caller's ids, although `add_request` returns another.
It lacks the modules for schemas and adapters, so those features fail.
"""

import os
import time
from dataclasses import dataclass
from types import SimpleNamespace

__version__ = "0.mock"
Prompt = dict[str, list[int]]

SLOWNESS = 1 + int(os.environ.get("VLLM_BATCH_INVARIANT", "0"))
PROMPT_TOKEN_S = 0.001 * SLOWNESS
STEP_S = 0.01 * SLOWNESS


@dataclass(kw_only=True)
class SamplingParams:
    temperature: float = 1.0
    max_tokens: int = 16
    ignore_eos: bool = False
    detokenize: bool = True
    prompt_logprobs: int | None = None
    logprobs: int | None = None
    top_p: float = 1.0


@dataclass
class Request:
    prompt_tokens: int
    max_tokens: int
    generated: int = 0


class LLM:
    def __init__(
        self,
        model: str,
        *,
        skip_tokenizer_init: bool,
        enable_prefix_caching: bool,
        max_model_len: int,
        max_num_seqs: int,
        max_num_batched_tokens: int,
        kv_cache_memory_bytes: int,
        gpu_memory_utilization: float,
        compilation_config: dict[str, object] | None = None,
        speculative_config: dict[str, object] | None = None,
        enable_lora: bool = False,
        max_loras: int = 1,
    ) -> None:
        assert os.path.exists(f"{model}/config.json") and not enable_prefix_caching
        assert max_num_seqs <= max_num_batched_tokens and 0 < gpu_memory_utilization <= 1
        self.llm_engine = LLMEngine(max_model_len, max_num_seqs)
        time.perf_counter = lambda: self.llm_engine.now

    def generate(
        self, prompts: list[Prompt], sampling: SamplingParams, *, use_tqdm: bool, lora_request: None = None
    ) -> list[SimpleNamespace]:
        """Every token of a prompt has a log-probability of -1."""
        assert not self.llm_engine.requests
        if sampling.prompt_logprobs is None:
            self.llm_engine.now += sampling.max_tokens * STEP_S
            return [SimpleNamespace(outputs=[SimpleNamespace(token_ids=[0] * sampling.max_tokens)]) for _ in prompts]
        outputs = []
        for prompt in prompts:
            self.llm_engine.check(prompt, sampling)
            scores = [{token: SimpleNamespace(logprob=-1.0)} for token in prompt["prompt_token_ids"][1:]]
            outputs.append(SimpleNamespace(prompt_logprobs=[None, *scores]))
        return outputs


class LLMEngine:
    def __init__(self, context: int, max_sequences: int) -> None:
        self.context = context
        self.max_sequences = max_sequences
        self.now = 0.0
        self.requests: dict[str, Request] = {}

    def check(self, prompt: Prompt, sampling: SamplingParams) -> None:
        assert not sampling.detokenize, "there is no tokenizer"
        assert len(prompt["prompt_token_ids"]) + sampling.max_tokens <= self.context

    def add_request(self, request_id: str, prompt: Prompt, params: SamplingParams) -> str:
        self.check(prompt, params)
        assert params.ignore_eos and params.temperature == 0
        assert request_id not in self.requests and len(self.requests) < self.max_sequences
        self.requests[request_id] = Request(len(prompt["prompt_token_ids"]), params.max_tokens)
        return f"{request_id}-internal"

    def abort_request(self, request_ids: list[str]) -> None:
        for request_id in request_ids:
            self.requests.pop(request_id, None)

    def has_unfinished_requests(self) -> bool:
        return bool(self.requests)

    def step(self) -> list[SimpleNamespace]:
        """Computes all new prompts, or else decodes. Each output has all tokens of its request so far."""
        assert self.requests, "a real engine would wait for ever"
        prompt_tokens = sum(request.prompt_tokens for request in self.requests.values() if not request.generated)
        self.now += prompt_tokens * PROMPT_TOKEN_S or STEP_S
        outputs = []
        for request_id, request in list(self.requests.items()):
            request.generated += 1
            finished = request.generated == request.max_tokens
            completion = SimpleNamespace(token_ids=[0] * request.generated)
            outputs.append(SimpleNamespace(request_id=request_id, outputs=[completion], finished=finished))
            if finished:
                del self.requests[request_id]
        return outputs
