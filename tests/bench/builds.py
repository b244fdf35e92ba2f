"""Compares the speed of two builds of Izar, measured in turns.

    python3 tests/bench/builds.py OLD NEW [--rounds 5] [--word-list]

OLD and NEW are folders with `izar`, `izar-controller` and `izar-agent`, such as `target/release` of two checkouts. OLD's
`izar bench` puts the load on both. The table has the median of the rounds of each build and their ratio. For the API: the
model `echo`, 64 connections, plain chat and streamed; requests per second, and per second of the controller's CPU time.
For tokens: streams with a token every 2 ms. For sites: how fast one catches up on stored conversations after a cut, over a
round trip of 50 ms, from the moment of contact. For the engine: the model of `izar dev`.

With `--word-list`, the API's project masks 14,000 made-up terms and all kinds of personal numbers.
"""

import argparse
import contextlib
import http.client
import json
import os
import random
import signal
import socket
import statistics
import string
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

STREAM_TOKENS = 128
BACKLOG_TURNS = 20_000
DIAL_EVERY_S = 2.25
TERMS = 14_000


@contextlib.contextmanager
def cluster(programs: Path, *options: str) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Runs `izar dev`. Yields its ready file and its first controller."""
    with tempfile.TemporaryDirectory(prefix="izar-builds-") as folder:
        ready = Path(folder) / "ready.json"
        line = [programs / "izar", "dev", "--model", "echo", "--controllers", "1", "--agents", "1", *options]
        line += ["--dir", Path(folder) / "cluster", "--ready-file", ready]
        dev = subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            until(lambda: ready.exists() or dev.poll() is not None)
            if not ready.exists():
                sys.exit(f"{programs / 'izar'} dev ended with {dev.returncode}")
            processes = json.loads(ready.read_text())["processes"]
            yield ready, next(process for process in processes if process["role"] == "controller")
        finally:
            dev.send_signal(signal.SIGINT)
            dev.wait(30)


def until(condition: Callable[[], bool]) -> float:
    """Waits for a condition, and returns the seconds that this took."""
    begun = time.monotonic()
    while not condition():
        if time.monotonic() - begun > 120:
            raise TimeoutError("the cluster has made no progress for two minutes")
        time.sleep(0.02)
    return time.monotonic() - begun


def load(generator: Path, ready: Path, *options: object) -> dict[str, Any]:
    """The report of `izar bench api` with 64 connections."""
    line = [generator / "izar", "bench", "api", "--json", "--ready-file", ready, "--concurrency", 64, *options]
    done = subprocess.run([str(word) for word in line], capture_output=True, text=True, check=True)
    report = json.loads(done.stdout)
    if report["errors"]:
        sys.exit(f"errors: {report['errors']}")
    return report


def set_word_list(programs: Path, folder: Path, controller: dict[str, Any]) -> None:
    """Gives the project of `izar dev` a list whose terms are half Latin and half Chinese."""
    draw = random.Random(1)
    chinese = [chr(code) for code in range(0x4E00, 0x5E00)]
    terms = ["".join(draw.choices(string.ascii_lowercase, k=8)) for _ in range(TERMS // 2)]
    terms += ['"' + "".join(draw.choices(chinese, k=3)) + '"' for _ in range(TERMS // 2)]
    file = folder / "words.txt"
    file.write_text("\n".join(["[personal] mask id-number bank-card mobile-number email-address", *terms]))
    line = [programs / "izar", "filters", "set", "default", file, "--socket", controller["admin_socket"]]
    subprocess.run(line, stdout=subprocess.DEVNULL, check=True)


def measure_api(programs: Path, generator: Path, seconds: int, has_word_list: bool) -> dict[str, float]:
    """The rates of the API, by name."""
    rates = {}
    with cluster(programs) as (ready, controller):
        if has_word_list:
            set_word_list(programs, ready.parent, controller)
        for name, more in (("chat", []), ("chat, streamed", ["--stream"])):
            report = load(generator, ready, "--pids", controller["pid"], "--duration", seconds, "--warmup", 1, *more)
            rates[f"{name}: requests/s"] = report["requests_per_s"]
            rates[f"{name}: requests per CPU second"] = report["requests"] / report["cpu"][0]["cpu_s"]
    return rates


def measure_tokens(programs: Path, generator: Path, seconds: int) -> dict[str, float]:
    """The rates of tokens that arrive one by one."""
    with cluster(programs, "--echo-next-ms", "2") as (ready, controller):
        streams = ["--stream", "--prompt-tokens", STREAM_TOKENS, "--max-tokens", STREAM_TOKENS]
        report = load(generator, ready, "--pids", controller["pid"], "--duration", seconds, "--warmup", 1, *streams)
    return {
        "long streams: tokens/s": STREAM_TOKENS * report["requests_per_s"],
        "long streams: tokens per CPU second": STREAM_TOKENS * report["requests"] / report["cpu"][0]["cpu_s"],
    }


def partner(controller: dict[str, Any]) -> dict[str, Any]:
    """What a controller knows of the other site. Starting `izar sites` so often would slow it down."""
    connection = http.client.HTTPConnection("izar")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.connect(controller["admin_socket"])
        connection.request("GET", "/v1/sites")
        return json.load(connection.getresponse())["partner"]


def measure_sites(programs: Path, generator: Path) -> dict[str, float]:
    """The rate at which the other site gets a backlog of turns, each with a conversation and two audit records."""
    with cluster(programs, "--sites", "2") as (ready, controller):

        def has_caught_up() -> bool:
            backlog = partner(controller)["outgoing"]
            return backlog["rows"] + backlog["records"] == 0

        told = json.loads(ready.read_text())
        faults = Path(told["dir"]) / "faults.json"
        faults.write_text(json.dumps({"cut": True}))
        until(lambda: not partner(controller)["connected"])
        pair = f"{told['access_key']}:{told['secret_key']}"
        turns = ["--requests", BACKLOG_TURNS, "--warmup", 0]
        load(generator, ready, "--endpoint", controller["endpoint"], "--key", pair, *turns)

        # A connection whose handshake began during the cut starts slowly. Without this pause, the time that a build
        # takes for the load would decide whether that happens in every round or in none.
        time.sleep(random.uniform(0, DIAL_EVERY_S))
        faults.write_text(json.dumps({"round_trip_ms": 50}))
        until(lambda: partner(controller)["connected"])
        return {"catching up: turns/s": BACKLOG_TURNS / until(has_caught_up)}


def measure_engine(programs):
    """The rates of the engine in tokens/s, by name."""
    path = f"{programs}{os.pathsep}{os.environ['PATH']}"
    line = [programs / "izar", "bench", "engine", "--json", "--batch", "1,8", "--rounds", "2"]
    done = subprocess.run(line, capture_output=True, text=True, check=True, env={**os.environ, "PATH": path})
    report = json.loads(done.stdout)
    rates = {"engine: prefill, tokens/s": report["prefill_tokens_per_s"]}
    for batch in report["decode"]:
        rates[f"engine: decode {batch['streams']}, tokens/s"] = batch["tokens_per_s"]
    return rates


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=lambda path: Path(path).resolve())
    parser.add_argument("new", type=lambda path: Path(path).resolve())
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=5, help="duration of each load on the API")
    parser.add_argument("--only", choices=["api", "tokens", "sites", "engine"])
    parser.add_argument("--word-list", action="store_true", help="measure the API with terms and numbers masked")
    options = parser.parse_args()
    found = {options.old: {}, options.new: {}}
    for turn in range(options.rounds):
        # Whoever is measured first may find a cooler processor.
        for programs in sorted(found, reverse=turn % 2 == 1, key=list(found).index):
            rates = {}
            if options.only in (None, "api"):
                rates.update(measure_api(programs, options.old, options.seconds, options.word_list))
            if options.only in (None, "tokens"):
                rates.update(measure_tokens(programs, options.old, options.seconds))
            if options.only in (None, "sites"):
                rates.update(measure_sites(programs, options.old))
            if options.only in (None, "engine"):
                rates.update(measure_engine(programs))
            for name, rate in rates.items():
                found[programs].setdefault(name, []).append(rate)
    print("| | old | new | new / old |\n| --- | --- | --- | --- |")
    for name, rates in found[options.old].items():
        old, new = statistics.median(rates), statistics.median(found[options.new][name])
        print(f"| {name} | {old:,.0f} | {new:,.0f} | {new / old:.3f} |")


if __name__ == "__main__":
    main()
