"""The loads. With the same seed, every router gets the same prompts at the same times.

In `chats`, only the pauses are the same, because a user waits for each answer.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass

from .client import Measurement, Request, Route
from .engine import EngineSettings, sleep_until
from .mooncake import TOKENS_PER_ID, TraceRow
from .prompts import passage

# Mooncake's times are rounded to this, so the requests of one time are spread over it.
TRACE_RESOLUTION_S = 3
# One simulated token stands for ten of the trace, which keeps the number of events low.
TRACE_TOKENS_PER_STEP = 10
TRACE_MAX_STEPS = 100

CHAT_USERS_PER_REPLICA = 12
CHAT_TURNS = 5
CHAT_SHARED_TOKENS = 512
CHAT_OWN_TOKENS = 3000
CHAT_TURN_TOKENS = 300
CHAT_OUTPUT_TOKENS = 4
CHAT_PAUSE_S = 15

ARRIVALS_PER_REPLICA_PER_S = 1

INSTRUCTIONS_S = 60
INSTRUCTION_TOKENS = 8192
CASE_TOKENS = 200
CASE_OUTPUT_TOKENS = 30

DOCUMENTS_S = 120
DOCUMENT_TOKENS = 60_000
QUESTION_TOKENS = 500
DOCUMENT_OUTPUT_TOKENS = 20

# Seconds from the start, and the request to send then.
Schedule = Iterable[tuple[float, Request]]


@dataclass(frozen=True)
class LoadOptions:
    seed: int
    replicas: int
    # For how long requests arrive, if not for the load's own time.
    seconds: float | None
    trace: list[TraceRow]


@dataclass(frozen=True)
class Load:
    run: Callable[[Route, LoadOptions], Awaitable[list[Measurement]]]
    engine: EngineSettings = EngineSettings()


async def trace(route: Route, options: LoadOptions) -> list[Measurement]:
    """Replays a trace at its own speed, whatever the number of replicas."""
    draw = random.Random(options.seed)
    timed_rows = [(row.at_s + draw.uniform(0, TRACE_RESOLUTION_S), row) for row in options.trace]
    timed_rows.sort(key=lambda timed: timed[0])
    return await send_on_schedule(route, ((at_s, trace_request(row)) for at_s, row in timed_rows))


async def chats(route: Route, options: LoadOptions) -> list[Measurement]:
    """Users who read each answer before they ask again."""
    users = range(CHAT_USERS_PER_REPLICA * options.replicas)
    conversations = await asyncio.gather(*(converse(route, options.seed, user) for user in users))
    return [turn for conversation in conversations for turn in conversation]


async def instructions(route: Route, options: LoadOptions) -> list[Measurement]:
    """One application that begins every prompt with the same long instructions."""
    shared = passage(f"{options.seed} instructions", INSTRUCTION_TOKENS)

    def request(number: int) -> Request:
        return Request(shared + passage(f"{options.seed} case {number}", CASE_TOKENS), CASE_OUTPUT_TOKENS)

    return await send_on_schedule(route, poisson_arrivals(options, INSTRUCTIONS_S, request))


async def documents(route: Route, options: LoadOptions) -> list[Measurement]:
    """Prompts share nothing. One in ten is a long document, and the others are short questions."""

    def request(number: int) -> Request:
        is_short = number % 10 != 3
        prompt = passage(f"{options.seed} text {number}", QUESTION_TOKENS if is_short else DOCUMENT_TOKENS)
        return Request(prompt, DOCUMENT_OUTPUT_TOKENS, is_short)

    return await send_on_schedule(route, poisson_arrivals(options, DOCUMENTS_S, request))


LOADS = {
    "trace": Load(trace),
    "chats": Load(chats),
    # With this step, about a third of the slots are in use.
    "instructions": Load(instructions, EngineSettings(step_s=0.25)),
    "documents": Load(documents),
}


def trace_request(row: TraceRow) -> Request:
    prompt = b"".join(passage(f"trace {hash_id}", TOKENS_PER_ID) for hash_id in row.hash_ids)
    steps = min(1 + row.output_tokens // TRACE_TOKENS_PER_STEP, TRACE_MAX_STEPS)
    return Request(prompt[: row.input_tokens], steps)


async def converse(route: Route, seed: int, user: int) -> list[Measurement]:
    draw = random.Random(f"{seed} {user}")
    prompt = passage(f"{seed} system", CHAT_SHARED_TOKENS) + passage(f"{seed} user {user}", CHAT_OWN_TOKENS)
    pause_s = draw.uniform(0, CHAT_PAUSE_S)
    turns = []
    for turn in range(CHAT_TURNS):
        await asyncio.sleep(pause_s)
        prompt += passage(f"{seed} user {user} turn {turn}", CHAT_TURN_TOKENS)
        turns.append(await route(Request(prompt, CHAT_OUTPUT_TOKENS)))
        pause_s = CHAT_PAUSE_S * draw.uniform(1, 1.3)
    return turns


def poisson_arrivals(
    options: LoadOptions, usual_s: float, request: Callable[[int], Request]
) -> Iterator[tuple[float, Request]]:
    draw = random.Random(options.seed)
    per_s = ARRIVALS_PER_REPLICA_PER_S * options.replicas
    at_s = draw.expovariate(per_s)
    number = 0
    while at_s < (options.seconds or usual_s):
        yield at_s, request(number)
        at_s += draw.expovariate(per_s)
        number += 1


async def send_on_schedule(route: Route, schedule: Schedule) -> list[Measurement]:
    """Sends each request at its time, whether or not the earlier ones were answered."""
    began = time.monotonic()
    answers = []
    for at_s, request in schedule:
        await sleep_until(began + at_s)
        answers.append(asyncio.ensure_future(route(request)))
    return await asyncio.gather(*answers)
