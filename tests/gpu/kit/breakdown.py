"""Finds the decode steps in a trace, and divides a span of time among its kernels.

Kernels may overlap, as with programmatic dependent launch, so their durations can add up to more than the span. Each
kernel is therefore charged the time from the previous kernel's end to its own. Those charges add up to the span.
"""

import collections
import itertools
import re
from dataclasses import dataclass

from kit.tracing import Kernel

# A graph with fewer kernels is a piece of a layer, such as vLLM replays for prompts.
MIN_STEP_KERNELS = 24
# Sampling takes fewer kernels than this between two steps, and a prompt more.
MAX_KERNELS_BETWEEN_STEPS = 48
# The first steps of a run may still overlap with its prompts.
SKIPPED_STEPS = 2


@dataclass
class Share:
    """The launches of one kernel with one grid."""

    example: Kernel
    launches: int = 0
    charged_ns: int = 0
    duration_ns: int = 0
    # The part of the charge during which nothing ran.
    gap_ns: int = 0


@dataclass
class Span:
    """Consecutive kernels, which begin after `start_ns`."""

    start_ns: int
    kernels: list[Kernel]
    steps: int = 1

    def length_ns(self) -> int:
        return self.kernels[-1].end_ns - self.start_ns

    def shares(self) -> list[Share]:
        """Returns the largest first. Grids are told apart only in decode steps, where they stand for one matrix."""
        shares: dict[tuple[str, int], Share] = {}
        previous_end_ns = self.start_ns
        for kernel in self.kernels:
            share = shares.setdefault((kernel.name, kernel.blocks if self.steps > 1 else 0), Share(kernel))
            share.launches += 1
            share.charged_ns += kernel.end_ns - previous_end_ns
            share.duration_ns += kernel.end_ns - kernel.start_ns
            share.gap_ns += max(kernel.start_ns - previous_end_ns, 0)
            previous_end_ns = kernel.end_ns
        return sorted(shares.values(), key=lambda share: -share.charged_ns)


def between(kernels: list[Kernel], start_ns: int, end_ns: int) -> Span | None:
    inside = [kernel for kernel in kernels if start_ns <= kernel.start_ns and kernel.end_ns <= end_ns]
    return Span(inside[0].start_ns, inside) if inside else None


def decode_runs(kernels: list[Kernel], min_steps: int) -> list[Span]:
    """Returns each run of decode steps. A step reaches from the end of one replay of a graph to the end of the next."""
    sizes = collections.Counter(kernel.launch for kernel in kernels if kernel.graph)
    last_index = {kernel.launch: index for index, kernel in enumerate(kernels) if kernel.graph}
    ends = sorted(index for launch, index in last_index.items() if sizes[launch] >= MIN_STEP_KERNELS)

    runs = [ends[:1]]
    for previous, end in itertools.pairwise(ends):
        if end - previous - sizes[kernels[end].launch] > MAX_KERNELS_BETWEEN_STEPS:
            runs.append([])
        runs[-1].append(end)
    steady = [run[SKIPPED_STEPS:-1] for run in runs if len(run) >= max(min_steps, SKIPPED_STEPS + 4)]
    return [Span(kernels[run[0]].end_ns, kernels[run[0] + 1 : run[-1] + 1], len(run) - 1) for run in steady]


def short_name(name: str) -> str:
    """Returns the first identifiers of a mangled C++ name, or else the name itself."""
    identifiers = []
    position = 0
    while name.startswith("_Z") and (length := re.compile(r"[1-9]\d*").search(name, position)):
        position = length.end() + int(length.group())
        identifiers.append(name[length.end() : position])
    return ("::".join(identifiers[:4]) or name)[:80]
