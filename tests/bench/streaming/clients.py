"""Reads streams from a gateway, and measures its CPU time meanwhile."""

import contextlib
import itertools
import os
import socket
import time
from dataclasses import dataclass
from pathlib import Path

from tests.bench.routing.client import TOKEN_EVENT, Request, Target, render, request_head
from tests.bench.routing.prompts import json_text, passage
from tests.bench.routing.wire import LOOPBACK, READ_BYTES

PROMPT_TOKENS = 20
# More than a measurement reads, but few enough for builds that reserve memory for all of them.
ENDLESS_TOKENS = 10_000
LONE_STREAM_TOKENS = 100
# Streams under load are read in sweeps. A reader that woke for each token would need more CPU time than the gateway.
SWEEP_INTERVAL_S = 0.25
STREAMS_OPENED_AT_ONCE = 50
TIMEOUT_S = 120


@dataclass(frozen=True)
class Gateway:
    target: Target
    pids: dict[str, int]


@dataclass(frozen=True)
class Throughput:
    tokens_per_s: float
    cpu_s_per_token: dict[str, float]


class Stream:
    def __init__(self, gateway: Gateway, tokens: int, number: int = 0) -> None:
        body = render(Request(passage(f"stream {number}", PROMPT_TOKENS), tokens), json_text)
        self.socket = socket.create_connection((LOOPBACK, gateway.target.port), TIMEOUT_S)
        self.socket.sendall(request_head(gateway.target, len(body)) + body)
        self.unread = b""

    def read_tokens(self) -> int:
        """Reads once, and counts the tokens in complete events."""
        data = self.socket.recv(READ_BYTES)
        if not data or b'"error"' in data:
            raise ConnectionError(f"a stream has ended early: {(self.unread + data)[-300:]!r}")
        events, _, self.unread = (self.unread + data).rpartition(b"\n\n")
        return len(TOKEN_EVENT.findall(events))

    def wait_for_token(self) -> None:
        while not self.read_tokens():
            pass

    def close(self) -> None:
        self.socket.close()


def is_serving(gateway: Gateway) -> bool:
    with contextlib.suppress(OSError), contextlib.closing(Stream(gateway, ENDLESS_TOKENS)) as stream:
        stream.wait_for_token()
        return True
    return False


def measure_gaps_ms(gateway: Gateway) -> list[float]:
    """The times between the tokens of one stream."""
    arrivals: list[float] = []
    with contextlib.closing(Stream(gateway, ENDLESS_TOKENS)) as stream:
        while len(arrivals) < LONE_STREAM_TOKENS:
            tokens = stream.read_tokens()
            arrivals += [time.monotonic()] * tokens
    return [1000 * (later - earlier) for earlier, later in itertools.pairwise(arrivals)]


def measure_throughput(gateway: Gateway, count: int, seconds: float) -> Throughput:
    streams: list[Stream] = []
    with contextlib.ExitStack() as opened:
        while len(streams) < count:
            numbers = range(count)[len(streams) :][:STREAMS_OPENED_AT_ONCE]
            group = [opened.enter_context(contextlib.closing(Stream(gateway, ENDLESS_TOKENS, n))) for n in numbers]
            for stream in group:
                stream.wait_for_token()
                stream.socket.setblocking(False)
            streams += group
        # The first sweep is long, and the second begins like the last.
        sweep(streams)
        sweep(streams)

        began = time.monotonic()
        cpu_before = {name: cpu_s(pid) for name, pid in gateway.pids.items()}
        tokens = 0
        while time.monotonic() < began + seconds:
            tokens += sweep(streams)
        costs = {name: (cpu_s(pid) - cpu_before[name]) / tokens for name, pid in gateway.pids.items()}
        throughput = Throughput(tokens / (time.monotonic() - began), costs)
    # The next measurement must not share the cores with these cancellations.
    time.sleep(2)
    return throughput


def sweep(streams: list[Stream]) -> int:
    time.sleep(SWEEP_INTERVAL_S)
    tokens = 0
    for stream in streams:
        with contextlib.suppress(BlockingIOError):
            while True:
                tokens += stream.read_tokens()
    return tokens


def cpu_s(pid: int) -> float:
    user_ticks, system_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")
