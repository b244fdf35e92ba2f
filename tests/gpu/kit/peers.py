"""The vLLM processes of a run: one for each model and mode, which serves `speed`, `profile` and `accuracy`.

vLLM needs a minute or more to start, mostly on the CPU. So as many as fit on the GPU start at once, in a wave, and
then take turns.
"""

import json
import random
import re
from dataclasses import dataclass, field
from typing import Any

from kit import tracing
from kit.cells import Cell
from kit.context import Context
from kit.processes import Deadline, Failure, Process
from kit.shapes import Model
from kit.vllm_worker import answer_tokens

# The CUDA context, graphs and activations of one process.
OVERHEAD_BYTES = 5 << 30
# The largest block of a KV cache.
BLOCK_TOKENS = 64
# These keep vLLM off the network, and several of its processes off each other's cores.
DEFAULT_VARIABLES = {
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_OFFLINE": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "2",
}


@dataclass(eq=False)
class Peer:
    context: Context
    engine: str
    model: Model
    timed: list[Cell] = field(default_factory=list)
    traced: list[Cell] = field(default_factory=list)
    scored: list[int] = field(default_factory=list)
    process: Process | None = None
    error: str = "it did not start before the deadline"

    @property
    def name(self) -> str:
        return f"{self.engine}-{self.model}"

    def lengths(self) -> list[tuple[int, int]]:
        """The number of sequences in each of its tasks, and their tokens."""
        cells, tokens = self.timed + self.traced, self.context.options.tokens
        lengths = [(max(cell.streams, 1), cell.prompt + answer_tokens(cell, tokens)) for cell in cells]
        return [*lengths, (1, len(self.scored) + BLOCK_TOKENS)]

    def cache_bytes(self) -> int:
        tokens = max((streams + 1) * BLOCK_TOKENS + streams * length for streams, length in self.lengths())
        return self.model.cache_bytes(tokens + 16 * BLOCK_TOKENS)

    def memory_bytes(self) -> int:
        return self.model.weight_bytes() + self.cache_bytes() + OVERHEAD_BYTES

    def result(self) -> dict[str, Any]:
        path = self.context.logs / f"{self.name}.json"
        return dict(json.loads(path.read_text())) if path.exists() else {}

    def start(self, deadline: Deadline) -> None:
        """Returns when it is ready for its turn, or has failed."""
        try:
            self.launch()
            self.wait_for("is_ready", deadline)
        except (Failure, OSError) as error:
            self.error = str(error)
            self.stop()
        if not self.timed and not self.traced:
            self.stop()

    def lacked_memory(self) -> bool:
        log = self.context.logs / f"{self.name}.log"
        has_failed = log.exists() and "is_ready" not in self.result()
        return has_failed and bool(re.search("out of memory|Free memory on device", log.read_text(errors="replace")))

    def take_turn(self, deadline: Deadline) -> None:
        try:
            if self.process:
                (self.context.scratch / f"{self.name}.turn").touch()
                self.wait_for("is_done", deadline)
        except Failure as error:
            self.error = str(error)
        self.stop()

    def launch(self) -> None:
        context = self.context
        variables = default_variables(context)
        variables["VLLM_BATCH_INVARIANT"] = str(int(self.engine == "vllm-invariant"))
        switch = context.scratch / f"{self.name}.switch"
        if self.traced:
            try:
                variables |= tracing.variables(context, self.name) | {"IZAR_TRACE_SWITCH": str(switch)}
            except Failure:
                # The step `profile` reports why. Timings need no tracer.
                self.traced = []
        job = {
            "checkpoint": str(context.weights.folder(self.model)),
            "vocabulary": self.model.vocabulary,
            "context": max(length for _, length in self.lengths()),
            "streams": max(streams for streams, _ in self.lengths()),
            "cache_bytes": self.cache_bytes(),
            "tokens": context.options.tokens,
            "timed": {str(cell): context.rounds(cell) for cell in self.timed},
            "traced": [str(cell) for cell in self.traced],
            "scored": self.scored,
            "result": str(context.logs / f"{self.name}.json"),
            "turn": str(context.scratch / f"{self.name}.turn"),
            "trace_switch": str(switch),
        }
        job_file = context.logs / f"{self.name}-job.json"
        job_file.write_text(json.dumps(job))
        self.process = context.start_python(self.name, "kit.vllm_worker", job_file, **variables)

    def wait_for(self, flag: str, deadline: Deadline) -> None:
        process = self.process
        assert process
        try:
            deadline.until(self.name, lambda: process.has_ended() or flag in self.result())
        except Failure:
            raise Failure(process.describe(None)) from None
        if flag not in self.result():
            raise Failure(process.describe(process.popen.returncode))

    def stop(self) -> None:
        if self.process:
            self.process.kill()
            self.process = None


def default_variables(context: Context) -> dict[str, str]:
    return {name: value for name, value in DEFAULT_VARIABLES.items() if name not in context.environment}


def plan(context: Context) -> list[Peer]:
    """Returns the processes that the chosen steps need, the most important first."""
    options = context.options
    peers: dict[tuple[str, Model], Peer] = {}

    def peer(engine: str, model: Model) -> Peer:
        return peers.setdefault((engine, model), Peer(context, engine, model))

    if "vllm" in context.engines:
        for model in options.accuracy_models if "accuracy" in options.steps else ():
            peer("vllm", model).scored = scored_tokens(model, options.accuracy_tokens)
        for model in options.models if "profile" in options.steps else ():
            peer("vllm", model).traced = context.profile_cells()
    for engine in ("vllm", "vllm-invariant"):
        for model in options.models if "speed" in options.steps and engine in context.engines else ():
            peer(engine, model).timed = options.cells
    return list(peers.values())


def next_wave(waiting: list[Peer], memory_bytes: int) -> list[Peer]:
    """Removes and returns the processes that fit into this much memory together."""
    wave = []
    for peer in list(waiting):
        if peer.memory_bytes() <= memory_bytes:
            memory_bytes -= peer.memory_bytes()
            waiting.remove(peer)
            wave.append(peer)
    return wave


def scored_tokens(model: Model, count: int) -> list[int]:
    """The text of the step `accuracy`, which has one token more than it has log-probabilities."""
    return random.Random(0).choices(range(10, model.vocabulary), k=count + 1)
