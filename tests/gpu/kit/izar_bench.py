"""Runs `izar-agent bench engine`, which loads the model once for each length of prompt."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kit import golden
from kit.cells import Cell, by_prompt
from kit.cluster import FALL_BACK
from kit.context import Context
from kit.processes import Deadline, Failure
from kit.shapes import Model

# `bench engine` wants a context for the case that a step computes so few prompt tokens, while other streams decode.
SMALLEST_CHUNK_TOKENS = 4
# The KV cache is sized for chunks that a GPU really takes.
USUAL_CHUNK_TOKENS = 256
# Every kind of layer is among the first two.
PRECOMPILED_LAYERS = 2


@dataclass(frozen=True)
class BenchRun:
    model: Model
    prompt: int
    batches: list[int]
    tokens: int
    rounds: int = 1

    def arguments(self) -> list[str]:
        streams = max(self.batches)
        context = self.prompt + self.tokens + 2 + (streams - 1) * -(-self.prompt // SMALLEST_CHUNK_TOKENS)
        length = self.prompt + self.tokens + 32 + streams * self.prompt // USUAL_CHUNK_TOKENS
        cache_mib = self.model.cache_bytes(max(context, streams * length) * 9 // 8) // 2**20 + 16
        return [
            f"--prompt={self.prompt}",
            f"--batch={','.join(map(str, self.batches))}",
            f"--tokens={self.tokens}",
            f"--rounds={self.rounds}",
            f"--max-context={context}",
            f"--cache-mb={cache_mib}",
        ]


def runs_for(context: Context, model: Model, cells: list[Cell]) -> list[BenchRun]:
    runs = []
    for prompt, batches in by_prompt(cells).items():
        rounds = context.rounds(Cell(prompt, max(batches, default=0)))
        runs.append(BenchRun(model, prompt, batches or [1], context.options.tokens, rounds))
    return runs


def measure(
    context: Context, deadline: Deadline, name: str, agent: Path, run: BenchRun, **variables: str
) -> dict[str, Any]:
    """Returns the benchmark's report."""
    name = f"{name}-{run.model}-{run.prompt}"
    result = context.logs / f"{name}.json"
    line = [*command(context, agent, context.weights.folder(run.model)), "--json", *run.arguments()]
    process = context.start_izar(name, line, result, **variables)
    process.finish(deadline)
    return {"log": process.output(), **json.loads(result.read_text())}


def refuse_fall_back(log: str) -> None:
    if found := FALL_BACK.search(log):
        raise Failure(f"the engine fell back: {found.group()}")


def small_arguments(context: Context, checkpoint: Path) -> list[str]:
    """Returns the arguments for a few steps of a golden checkpoint, alone and in a batch."""
    length = min(golden.limits(checkpoint)[1], context.options.answer_context)
    sizes = [f"--max-context={length}", f"--prompt={max(length // 3, 1)}", "--cache-mb=64"]
    return [*sizes, "--batch=1,3", "--tokens=2", "--rounds=1"]


def command(context: Context, agent: Path, checkpoint: Path) -> list[str | Path]:
    return [agent, "bench", "engine", "--device", context.device, "--quant", "native", "--model", checkpoint]


def precompile(context: Context, deadline: Deadline, engine: str, agent: Path, model: Model, cells: list[Cell]) -> None:
    """Fills the cache of compiled kernels with a short model, while the GPU is shared."""
    short = Model(model.shape, min(model.layers, PRECOMPILED_LAYERS))
    for run in runs_for(context, short, cells):
        once = BenchRun(short, run.prompt, run.batches, run.tokens)
        measure(context, deadline, f"precompile-{engine}", agent, once)
