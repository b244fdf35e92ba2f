#!/usr/bin/env python3
"""Compares Izar with llama-server as whole servers, under three loads that evalscope sends.

    pip install 'evalscope[perf]==1.16.0'
    tests/bench/servers.py --peer 'llama.cpp=PATH/llama-server -fa on' --json servers.json

All servers read the same file, use all cores, and take turns with the same requests. Izar has TLS, keys and its audit
trail; the peers have none of them. Each round has new texts, and the figures are the medians of the rounds. To find a
peer's best flags, name it several times.
"""

import argparse
import contextlib
import importlib
import json
import logging
import os
import shlex
import shutil
import sqlite3
import statistics
import sys
import tempfile
import time
from pathlib import Path
from random import Random

import servers_start as start
from servers_loads import LOADS, Load, Messages, message, percentile

Figures = dict[str, float]


def main() -> None:
    options = arguments()
    loads = {}
    with tempfile.TemporaryDirectory(prefix="izar-") as name:
        folder = Path(name)
        with start.izar(options.izar, options.gguf, folder, options.kernels) as izar:
            os.environ["SSL_CERT_FILE"] = izar.ca
            for load in options.loads:
                rounds = compare(LOADS[load], izar, options, folder)
                medians = {server: median(figures) for server, figures in rounds.items()}
                loads[load] = {"medians": medians, "rounds": rounds}
                show(load, medians)
    if options.json:
        flags = {name: command[1:] for name, command in options.peer}
        report = {"hardware": start.hardware(), "model": options.gguf.name, "peer_flags": flags, "loads": loads}
        options.json.write_text(json.dumps(report, indent=2) + "\n")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--izar", type=Path, default=start.ROOT / "target/release/izar")
    parser.add_argument("--gguf", type=Path, default=f"{start.SMOLLM2}.Q8_0.gguf", help="a SmolLM2 of any size")
    parser.add_argument("--peer", type=peer, action="append", default=[], metavar="NAME=COMMAND", help="repeatable")
    parser.add_argument("--kernels", default="auto", help="Izar's instruction set, such as avx2")
    parser.add_argument("--loads", nargs="+", choices=list(LOADS), default=list(LOADS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the number of requests in a round")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write every round's figures there")
    options = parser.parse_args()
    if options.rounds < 1 or options.scale <= 0:
        parser.error("--rounds and --scale must be positive")
    if len({"Izar", *dict(options.peer)}) <= len(options.peer):
        parser.error("each server needs a name of its own")
    if not options.gguf.exists():
        parser.error(f"{options.gguf} is missing; `izar dev --engine llama.cpp` makes the default file")
    return options


def peer(text: str) -> tuple[str, list[str]]:
    name, _, line = text.partition("=")
    command = shlex.split(line)
    if not command or not shutil.which(command[0]):
        raise argparse.ArgumentTypeError(f"{text!r} has no program after NAME=")
    return name, command


def compare(load: Load, izar: start.Izar, options: argparse.Namespace, folder: Path) -> dict[str, list[Figures]]:
    with contextlib.ExitStack() as peers:
        servers = [("Izar", izar.url, izar.key)]
        for name, command in options.peer:
            url = peers.enter_context(start.llama_server(command, options.gguf, load.clients, folder))
            servers.append((name, url, "none"))

        # llama-server caches a prefix for each slot, so every client sends it once before the rounds.
        random = Random(1)
        greeting = [load.make(random)[0], message("user", "Hello.")]
        for _, url, key in servers:
            send(url, key, load, [greeting] * load.clients, folder)

        rounds: dict[str, list[Figures]] = {name: [] for name, _, _ in servers}
        for _ in range(options.rounds):
            conversations = [load.make(random) for _ in range(max(1, round(load.conversations * options.scale)))]
            for name, url, key in servers:
                rounds[name].append(send(url, key, load, conversations, folder))
            servers.append(servers.pop(0))
        return rounds


def send(url: str, key: str, load: Load, conversations: list[Messages], folder: Path) -> Figures:
    # Only now, because aiohttp reads SSL_CERT_FILE when it is imported.
    evalscope = importlib.import_module("evalscope.perf.main")
    logging.disable(logging.WARNING)
    output = Path(tempfile.mkdtemp(dir=folder))
    dataset = output / "conversations.jsonl"
    dataset.write_text("\n".join(map(json.dumps, conversations)))
    settings = evalscope.Arguments(
        model=start.MODEL,
        url=f"{url}/v1/chat/completions",
        api_key=key,
        # llama-server drops the connection after a stream, which fails a request that reuses it at once.
        headers={} if url.startswith("https:") else {"Connection": "close"},
        dataset="custom_multi_turn",
        dataset_path=str(dataset),
        multi_turn=True,
        number=len(conversations),
        parallel=load.clients,
        extra_args=load.fields,
        no_test_connection=True,
        total_timeout=600,
    )
    began = time.process_time()
    evalscope.run_one_benchmark(settings, str(output))
    return {**summarize(output / "benchmark_data.db", url), "generator_cpu_s": time.process_time() - began}


def summarize(file: Path, url: str) -> Figures:
    """Reads evalscope's record of each request."""
    with contextlib.closing(sqlite3.connect(file)) as database:
        database.row_factory = sqlite3.Row
        rows = database.execute("SELECT * FROM result").fetchall()
    if not rows or not all(row["success"] for row in rows):
        sys.exit(f"requests to {url} failed")
    seconds = max(row["completed_time"] for row in rows) - min(row["start_time"] for row in rows)
    pauses = [pause for row in rows for pause in json.loads(row["inter_token_latencies"])]
    tokens = sum(row["completion_tokens"] for row in rows)
    return {
        "tokens_per_s": tokens / seconds,
        "first_token_p95_ms": 1000 * percentile([row["first_chunk_latency"] for row in rows], 95),
        "pause_p99_ms": 1000 * percentile(pauses, 99),
        "requests": len(rows),
        "seconds": seconds,
        "prompt_tokens": sum(row["prompt_tokens"] for row in rows),
        "cached_tokens": sum(row["cached_tokens"] or 0 for row in rows),
        "answer_tokens": tokens,
    }


def median(rounds: list[Figures]) -> Figures:
    return {name: statistics.median(figures[name] for figures in rounds) for name in rounds[0]}


def show(load: str, medians: dict[str, Figures]) -> None:
    print(f"{load:20}  tokens/s  Izar's ratio  first token p95, ms  pause p99, ms")
    for name, figures in medians.items():
        speed = figures["tokens_per_s"]
        ratio = medians["Izar"]["tokens_per_s"] / speed
        waits = f"{figures['first_token_p95_ms']:21.0f}{figures['pause_p99_ms']:15.0f}"
        print(f"  {name:18}{speed:10.1f}{ratio:14.2f}{waits}", flush=True)


if __name__ == "__main__":
    main()
