#!/usr/bin/env python3
"""Measures what models on one agent cost each other, with the default threads. It needs an idle machine.

A chat model answers alone, beside three idle models, and beside them after a restart of the agent. Then two models
answer in turn, and at the same time. Each round has all phases, and the figures are medians.
"""

import argparse
import json
import os
import signal
import ssl
import statistics
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import randrange

import servers_start as start

NEIGHBOURS = ["second", "third", "fourth"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--izar", type=Path, default=start.ROOT / "target/release/izar")
    parser.add_argument("--model", type=Path, default=start.SMOLLM2)
    parser.add_argument("--tokens", type=int, default=128, help="of each prompt, and of each answer")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, start.izar(options.izar, options.model, Path(folder)) as izar:
        izar.run("models", "undeploy", "echo")
        izar.run("models", "deploy", start.MODEL, "--draft", "none", "--wait")
        rounds = [measure(izar, Path(folder), options.tokens) for _ in range(options.rounds)]
    print(f"{start.hardware()}\n\n| speed | ratio | each round |\n| --- | --- | --- |")
    for name in rounds[0]:
        ratios = [one[name] for one in rounds]
        print(f"| {name} | {statistics.median(ratios):.2f} | {', '.join(f'{ratio:.2f}' for ratio in ratios)} |")


def measure(izar: start.Izar, folder: Path, tokens: int) -> dict[str, float]:
    def seconds(*models: str) -> float:
        """How long these models take to answer at the same time: the shortest of three attempts."""
        times = []
        for _ in range(3):
            began = time.perf_counter()
            with ThreadPoolExecutor(len(models)) as pool:
                list(pool.map(lambda model: answer(izar, model, tokens), models))
            times.append(time.perf_counter() - began)
        return min(times)

    until(lambda: len(ready_workers(izar)) == 1)
    alone = seconds(start.MODEL)
    for name in NEIGHBOURS:
        izar.run("models", "deploy", start.MODEL, "--name", name, "--draft", "none", "--wait")
    beside = seconds(start.MODEL)

    before = ready_workers(izar)
    processes = json.loads((folder / "cluster/ready.json").read_text())["processes"]
    os.kill(next(one["pid"] for one in processes if one["role"] == "agent"), signal.SIGKILL)
    until(lambda: len(ready_workers(izar) - before) == len(before))
    restarted = seconds(start.MODEL)
    in_turn = restarted + seconds(NEIGHBOURS[0])
    together = seconds(start.MODEL, NEIGHBOURS[0])

    for name in NEIGHBOURS:
        izar.run("models", "undeploy", name)
    return {
        "beside three idle models, against alone": alone / beside,
        "the same after a restart": alone / restarted,
        "two busy models, against taking turns": in_turn / together,
    }


def answer(izar: start.Izar, model: str, tokens: int) -> None:
    prompt = [randrange(20, 256) for _ in range(tokens)]
    body = {"model": model, "prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    headers = {"Authorization": f"Bearer {izar.key}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{izar.url}/v1/completions", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, context=ssl.create_default_context(cafile=izar.ca), timeout=600) as response:
        response.read()


def ready_workers(izar: start.Izar) -> set[int]:
    deployments = izar.run("models", "list")["deployments"]
    return {worker["pid"] for one in deployments for worker in one["workers"] if worker["state"] == "ready"}


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + start.START_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("the workers did not become ready")
        time.sleep(0.5)


if __name__ == "__main__":
    main()
