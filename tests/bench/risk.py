#!/usr/bin/env python3
"""Measures the urgent request of docs/risk-control.md, on an idle worker and beside full load.

A check has a fixed instruction, about 30 new tokens, and a choice of three labels. Its time runs from sending it over
an open TLS connection to the last byte of its answer. The load streams the three kinds of requests of servers.py from
the same worker, without a pause. Idle and loaded phases alternate. Exits with 1 if a check fails.
"""

import argparse
import contextlib
import http.client
import json
import socket
import ssl
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import servers_start as start
from servers_loads import LOADS, message, payment, percentile

INSTRUCTION = (
    "You check card payments for fraud. Large amounts, payments at night and new devices raise the risk. "
    "Answer with the risk of the payment: low, medium or high."
)
LABELS = ["low", "medium", "high"]
# Time for the load to fill the worker, or to leave it.
SETTLE_SECONDS = 1


class Client:
    """One connection, which stays open."""

    def __init__(self, izar: start.Izar, key: str) -> None:
        context = ssl.create_default_context(cafile=izar.ca)
        self.connection = http.client.HTTPSConnection(izar.url.removeprefix("https://"), context=context, timeout=600)
        self.connection.connect()
        self.headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}

    def post(self, **fields: Any) -> http.client.HTTPResponse:
        body = json.dumps({"model": start.MODEL, **fields}).encode()
        self.connection.request("POST", "/v1/chat/completions", body, self.headers)
        return self.connection.getresponse()


class Checks:
    """The results of one kind of phase."""

    def __init__(self) -> None:
        self.times_ms: list[float] = []
        self.new_tokens: list[int] = []
        self.failures: list[str] = []

    def send(self, client: Client, random: Random, count: int, pause_ms: float) -> None:
        for _ in range(count):
            # At random times, so that checks meet every part of a step.
            time.sleep(random.uniform(0, 2 * pause_ms / 1000))
            messages = [message("system", INSTRUCTION), message("user", payment(random))]
            began = time.perf_counter()
            body = client.post(messages=messages, temperature=0, max_tokens=8, guided_choice=LABELS).read()
            self.times_ms.append(1000 * (time.perf_counter() - began))
            answer = json.loads(body)
            if "error" in answer or answer["choices"][0]["message"]["content"] not in LABELS:
                self.failures.append(body.decode())
                continue
            usage = answer["usage"]
            self.new_tokens.append(usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"])

    def figures(self) -> dict[str, float]:
        return {
            "checks": len(self.times_ms),
            "failed": len(self.failures),
            "new_tokens": percentile(self.new_tokens or [0], 50),
            **{f"p{percent}_ms": round(percentile(self.times_ms, percent), 1) for percent in (50, 90, 99, 100)},
        }


def main() -> None:
    options = arguments()
    idle, loaded = Checks(), Checks()
    answered: list[str] = []
    random = Random(1)
    with (
        tempfile.TemporaryDirectory(prefix="izar-") as folder,
        start.izar(options.izar, options.model, Path(folder)) as izar,
    ):
        # The first checks cache the instruction and prepare the vocabulary, so they get no deadline.
        Checks().send(Client(izar, izar.key), random, 3, 0)
        izar.run("projects", "set", "risk", "--class", "urgent", "--deadline-ms", str(options.deadline_ms))
        client = Client(izar, izar.run("keys", "create", "--project", "risk")["key"])
        for _ in range(options.rounds):
            time.sleep(SETTLE_SECONDS)
            idle.send(client, random, max(1, options.checks // 4), options.pause_ms)
            with full_load(izar, options.clients, random, answered):
                time.sleep(SETTLE_SECONDS)
                loaded.send(client, random, options.checks, options.pause_ms)

    report = {
        "hardware": start.hardware(),
        "idle": idle.figures(),
        "loaded": loaded.figures(),
        "other_answers": {name: answered.count(name) for name in LOADS},
        "loaded_p99_to_idle_p50": round(percentile(loaded.times_ms, 99) / percentile(idle.times_ms, 50), 2),
    }
    for name, value in report.items():
        print(f"{name}: {value}")
    if options.json:
        report["times_ms"] = {"idle": idle.times_ms, "loaded": loaded.times_ms}
        options.json.write_text(json.dumps(report, indent=2) + "\n")
    if failures := idle.failures + loaded.failures:
        sys.exit(f"{len(failures)} checks failed, such as: {failures[0]}")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--izar", type=Path, default=start.ROOT / "target/release/izar")
    parser.add_argument("--model", type=Path, default=start.SMOLLM2, help="a model's folder or GGUF file")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--checks", type=int, default=100, help="in each loaded phase; an idle one has a quarter")
    parser.add_argument("--clients", type=int, default=40, help="of the load; the worker's batch holds 32")
    parser.add_argument("--pause-ms", type=float, default=150, help="the mean time between two checks")
    parser.add_argument("--deadline-ms", type=int, default=200)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures and all times there")
    options = parser.parse_args()
    if min(options.rounds, options.checks, options.clients, options.pause_ms, options.deadline_ms) <= 0:
        parser.error("all numbers must be positive")
    if not options.model.exists():
        parser.error(f"{options.model} is missing; `izar dev` fetches the default model")
    return options


@contextlib.contextmanager
def full_load(izar: start.Izar, count: int, random: Random, answered: list[str]) -> Iterator[None]:
    """Keeps `count` requests open, and appends the kind of each finished one to `answered`."""
    stopped = threading.Event()
    weights = [load.conversations for load in LOADS.values()]

    def ask(client: Client, random: Random) -> None:
        try:
            while not stopped.is_set():
                [(name, load)] = random.choices(list(LOADS.items()), weights)
                body = client.post(messages=load.make(random)[:2], stream=True, **load.fields).read()
                # A slow machine's queue is too long for so many clients.
                if b'"code":"queue_full"' in body:
                    stopped.wait(1)
                    continue
                if b'"finish_reason":"' not in body:
                    raise http.client.HTTPException(f"a request of the load failed: {body[-300:]!r}")
                answered.append(name)
        except (OSError, http.client.HTTPException):
            if not stopped.is_set():
                raise

    clients = [Client(izar, izar.key) for _ in range(count)]
    sockets = [client.connection.sock for client in clients]
    with ThreadPoolExecutor(count) as pool:
        threads = [pool.submit(ask, client, Random(random.random())) for client in clients]
        try:
            yield
        finally:
            stopped.set()
            for open_socket in sockets:
                with contextlib.suppress(OSError):
                    open_socket.shutdown(socket.SHUT_RDWR)
    for thread in threads:
        thread.result()


if __name__ == "__main__":
    main()
