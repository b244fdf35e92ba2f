"""The model of one vLLM server: its slots, its prefix cache, and the time that its work takes.

It computes one prompt at a time, and prefill does not slow down decoding. Every time follows from the request's
arrival, so a delay on a busy machine does not add up over a queue or an answer.
"""

import asyncio
import time
from array import array
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass

BLOCK_TOKENS = 16


@dataclass(frozen=True)
class EngineSettings:
    slots: int = 32
    cache_tokens: int = 2_000_000
    prefill_tokens_per_s: float = 16_000
    # A step of decoding takes this long in an empty batch, and twice as long in a full one.
    step_s: float = 0.2
    # Multiplies the times of prefill and decoding.
    slowdown: float = 1


@dataclass(frozen=True)
class CacheChange:
    """What one prompt did to the cache. `parent` names the block before the first stored one."""

    parent: int | None
    stored: list[int]
    stored_tokens: list[int]
    evicted: list[int]


@dataclass
class Job:
    tokens: list[int]
    output_tokens: int
    arrived: float
    cached_tokens: int = 0
    # From the arrival to the first token.
    first_token_s: float = 0


class Engine:
    def __init__(self, settings: EngineSettings) -> None:
        self.settings = settings
        self.on_cache_change: Callable[[CacheChange], None] | None = None
        self.jobs = 0
        self.slots = asyncio.Semaphore(settings.slots)
        self.prefill_turn = asyncio.Lock()
        self.prefill_ends = 0.0
        # Block names, the least recently used first.
        self.cache: OrderedDict[int, None] = OrderedDict()

    async def generate(self, job: Job) -> AsyncGenerator[int, None]:
        """Yields the position of each token of the answer when it is due."""
        must_wait = self.slots.locked()
        self.jobs += 1
        try:
            async with self.slots:
                admitted = time.monotonic() if must_wait else job.arrived
                due = await self.prefill(job, admitted)
                job.first_token_s = due - job.arrived
                yield 0
                for position in range(1, job.output_tokens):
                    due += self.step_s()
                    await sleep_until(due)
                    yield position
        finally:
            self.jobs -= 1

    async def prefill(self, job: Job, admitted: float) -> float:
        """Returns the time at which the prompt was computed."""
        names = block_names(job.tokens)
        async with self.prefill_turn:
            found = self.cached_blocks(names)
            # The last token is always computed, because it gives the first token of the answer.
            job.cached_tokens = min(found * BLOCK_TOKENS, len(job.tokens) - 1)
            new_tokens = len(job.tokens) - job.cached_tokens
            work_s = self.settings.slowdown * new_tokens / self.settings.prefill_tokens_per_s
            self.prefill_ends = max(self.prefill_ends, admitted) + work_s
            await sleep_until(self.prefill_ends)

            evicted = self.store(names)
            if self.on_cache_change:
                parent = names[found - 1] if found else None
                stored_tokens = job.tokens[found * BLOCK_TOKENS : len(names) * BLOCK_TOKENS]
                self.on_cache_change(CacheChange(parent, names[found:], stored_tokens, evicted))
            return self.prefill_ends

    def step_s(self) -> float:
        fullness = min(self.jobs / self.settings.slots, 1)
        return self.settings.slowdown * self.settings.step_s * (1 + fullness)

    def cached_blocks(self, names: list[int]) -> int:
        for count, name in enumerate(names):
            if name not in self.cache:
                return count
        return len(names)

    def store(self, names: list[int]) -> list[int]:
        """Returns the blocks that had to go. As in vLLM, a prompt's end goes before its beginning."""
        for name in reversed(names):
            self.cache[name] = None
            self.cache.move_to_end(name)
        excess = len(self.cache) - self.settings.cache_tokens // BLOCK_TOKENS
        return [self.cache.popitem(last=False)[0] for _ in range(excess)]


def block_names(tokens: list[int]) -> list[int]:
    """Names each whole block by its tokens and all those before it."""
    packed = array("I", tokens)
    block_bytes = BLOCK_TOKENS * packed.itemsize
    data = packed.tobytes()
    names = []
    name = 0
    for end in range(block_bytes, len(data) + 1, block_bytes):
        name = hash((name, data[end - block_bytes : end]))
        names.append(name)
    return names


async def sleep_until(due: float) -> None:
    remaining_s = due - time.monotonic()
    if remaining_s > 0:
        await asyncio.sleep(remaining_s)
