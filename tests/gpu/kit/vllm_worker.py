# mypy: disable-error-code="import-not-found"
"""Measures vLLM the way `izar-agent bench engine` measures Izar. `peers.py` starts it with the path of a job.

It loads and warms up, says that it is ready, and times nothing until its turn. It saves each result at once.
"""

import itertools
import json
import random
import statistics
import sys
import time
from pathlib import Path
from typing import Any

from kit.cells import Cell

# What `vllm serve` takes on a GPU of 70 GiB or more.
STEP_TOKENS = 8192
# The tokens of each stream before the clock starts. By then, the client has caught up with the engine.
SETTLING_TOKENS = 16
# A slow mode decodes fewer tokens instead of taking longer.
MAX_DECODE_S = 1.5
# The tracer looks for its switch, and saves its records, more often than this.
TRACER_DELAY_S = 0.5


def answer_tokens(cell: Cell, tokens: int) -> int:
    """Enough that no stream ends while the others start, or while it is measured."""
    return tokens + 8 * SETTLING_TOKENS + cell.streams + 2 * cell.streams * cell.prompt // STEP_TOKENS


class Vllm:
    def __init__(self, job: dict[str, Any]) -> None:
        import vllm

        self.vllm = vllm
        self.vocabulary = range(10, job["vocabulary"])
        self.request_ids = (f"kit-{number}" for number in itertools.count())
        self.llm = vllm.LLM(
            job["checkpoint"],
            skip_tokenizer_init=True,
            enable_prefix_caching=False,
            max_model_len=job["context"],
            max_num_seqs=job["streams"],
            max_num_batched_tokens=STEP_TOKENS,
            kv_cache_memory_bytes=job["cache_bytes"],
            # With a given cache, vLLM only checks that this share is free. Other engines start beside it.
            gpu_memory_utilization=0.02,
        )
        self.engine = self.llm.llm_engine

    def score(self, tokens: list[int]) -> list[float]:
        sampling = self.vllm.SamplingParams(temperature=0, max_tokens=1, prompt_logprobs=0, detokenize=False)
        [output] = self.llm.generate([{"prompt_token_ids": tokens}], sampling, use_tqdm=False)
        return [found[token].logprob for found, token in zip(output.prompt_logprobs[1:], tokens[1:], strict=True)]

    def measure(self, cell: Cell, tokens: int) -> float:
        """Returns tokens per second."""
        return self.decode(cell, tokens) if cell.streams else self.prefill(cell.prompt)

    def prefill(self, length: int) -> float:
        prompt = random.choices(self.vocabulary, k=length)
        begun = time.perf_counter()
        self.submit(prompt, 1)
        while self.engine.has_unfinished_requests():
            self.engine.step()
        return length / (time.perf_counter() - begun)

    def decode(self, cell: Cell, tokens: int) -> float:
        prompts = [random.choices(self.vocabulary, k=cell.prompt) for _ in range(cell.streams)]
        generated = {self.submit(prompt, answer_tokens(cell, tokens)): 0 for prompt in prompts}
        while min(generated.values()) < SETTLING_TOKENS:
            self.step(generated)
        begun, before = time.perf_counter(), sum(generated.values())
        counted, seconds = 0, 0.0
        while counted < cell.streams * tokens and seconds < MAX_DECODE_S:
            self.step(generated)
            counted, seconds = sum(generated.values()) - before, time.perf_counter() - begun
        self.engine.abort_request(list(generated))
        # This waits for the steps that were already queued.
        self.prefill(1)
        return counted / seconds

    def submit(self, prompt: list[int], tokens: int) -> str:
        request_id = next(self.request_ids)
        sampling = self.vllm.SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True, detokenize=False)
        self.engine.add_request(request_id, {"prompt_token_ids": prompt}, sampling)
        return request_id

    def step(self, generated: dict[str, int]) -> None:
        for output in self.engine.step():
            if output.finished:
                raise RuntimeError("a stream ended while it was measured")
            generated[output.request_id] = len(output.outputs[0].token_ids)


def main(job_file: Path) -> None:
    job = json.loads(job_file.read_text())
    timed = {Cell.parse(text): rounds for text, rounds in job["timed"].items()}
    traced = [Cell.parse(text) for text in job["traced"]]
    begun = time.monotonic()
    engine = Vllm(job)
    result = {"version": engine.vllm.__version__, "load_s": time.monotonic() - begun, "rates": {}, "windows": {}}

    def save() -> None:
        partial = Path(job["result"] + ".partial")
        partial.write_text(json.dumps(result))
        partial.rename(job["result"])

    if job["scored"]:
        result["scores"] = engine.score(job["scored"])
        save()
    # Some kernels are compiled at their first launch. Two chunks of a prompt reach those of any longer one.
    for cell in dict.fromkeys([*timed, *traced]):
        longest = (STEP_TOKENS + 1024) // max(cell.streams, 1)
        engine.measure(Cell(min(cell.prompt, max(longest, 128)), cell.streams), min(job["tokens"], 4))
    result["is_ready"] = True
    save()

    while (timed or traced) and not Path(job["turn"]).exists():
        time.sleep(0.05)
    for cell, rounds in timed.items():
        result["rates"][str(cell)] = statistics.median(engine.measure(cell, job["tokens"]) for _ in range(rounds))
        save()
    if traced:
        Path(job["trace_switch"]).touch()
        time.sleep(TRACER_DELAY_S)
        # The first traced launches are slow.
        engine.measure(Cell(1, 1), 1)
        for cell in traced:
            start_ns = time.time_ns()
            engine.measure(cell, job["tokens"])
            result["windows"][str(cell)] = [start_ns, time.time_ns()]
        time.sleep(TRACER_DELAY_S)
    result["is_done"] = True
    save()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
