"""Sends loads through Izar and other routers to simulated vLLM servers, and prints cache hits and times.

    python3 -m tests.bench.routing [LOAD...] [--routers NAME,...] [--trace FILE]

Routers run one after another, each with fresh engines, and everything listens on loopback. A router that is not
installed is skipped. To install the peers: pip install smg ai-dynamo-runtime pyzmq msgpack

`izar1` and `izar3` are a real site of three controllers, with an agent for each replica. `izar1` sends every request to
one controller, and `izar3` takes the three in turn.

The client measures from sending a request to its first token, so a router's choice and its queues count. Each router
gets the form of prompt that it routes by: SMG gets text, and the others get token ids. None of them tokenizes.

A trace's requests are sent up to 3 s after their times, which Mooncake rounds. Ten tokens of an answer take one step of
the engine, and an answer has at most 100 steps.
"""

import argparse
import asyncio
import dataclasses
import gc
import importlib.util
import json
import math
import os
import signal
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TextIO

from . import fleet, izar_site, mooncake, peers, report
from .client import Measurement, Route
from .engine import EngineSettings
from .loads import LOADS, LoadOptions

ROOT = Path(__file__).resolve().parents[3]
ROUTERS = ["round-robin", "izar1", "izar3", "smg", "dynamo"]
# The modules that a peer needs, and the packages that have them.
PACKAGES = {
    "smg": {"smg": "smg"},
    "dynamo": {"dynamo": "ai-dynamo-runtime", "zmq": "pyzmq", "msgpack": "msgpack"},
}
SLOWDOWN = 3


def main() -> int:
    options = parse_options()
    try:
        trace = mooncake.read(options.trace, options.seconds) if options.trace else []
    except mooncake.TraceError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    load_options = LoadOptions(options.seed, options.replicas, options.seconds, trace)

    routers = []
    for router in options.routers:
        if reason := why_unavailable(router, options.izar):
            print(f"skipping {router}: {reason}", file=sys.stderr)
        else:
            routers.append(router)
    if not routers:
        return 2

    # SIGTERM then stops the routers and engines, as Ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # A collection would pause the client's clock, so it runs between the runs.
    gc.disable()
    if not options.json:
        print(report.table_head(), flush=True)
    try:
        for load in options.loads:
            for router in routers:
                asyncio.run(measure(load, router, load_options, options))
                gc.collect()
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except OSError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tests.bench.routing", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("loads", nargs="*", metavar="LOAD", help=f"{', '.join(LOADS)}; by default all that can run")
    add("--routers", type=lambda names: names.split(","), default=ROUTERS, help=f"default: {','.join(ROUTERS)}")
    add("--trace", type=Path, metavar="FILE", help="a trace in Mooncake's JSONL format")
    add("--seconds", type=float, help="for how long requests arrive, except in chats; default: the whole load")
    add("--replicas", type=int, default=4, metavar="N", help="the generated loads grow with it; default: 4")
    add("--slow-replicas", type=int, default=0, metavar="K", help=f"the last K replicas are {SLOWDOWN} times slower")
    add("--seed", type=int, default=0, help="chooses the prompts and their times; default: 0")
    add("--izar", type=Path, default=ROOT / "target/release/izar", metavar="PROGRAM", help="default: the release build")
    add("--json", action="store_true", help="print a line of JSON for each run instead of a table")
    add("--requests", type=argparse.FileType("a"), metavar="FILE", help="append a line of JSON for each answer")
    options = parser.parse_args()

    options.loads = options.loads or [load for load in LOADS if load != "trace" or options.trace]
    for kind, chosen, known in [("load", options.loads, list(LOADS)), ("router", options.routers, ROUTERS)]:
        for name in chosen:
            if name not in known:
                parser.error(f"there is no {kind} {name!r}; choose from {', '.join(known)}")
    if "trace" in options.loads and not options.trace:
        parser.error("the load trace needs --trace FILE")
    if options.replicas < 1:
        parser.error("--replicas must be at least 1")
    if not 0 <= options.slow_replicas <= options.replicas:
        parser.error("--slow-replicas must be between 0 and --replicas")
    if options.seconds is not None and not 0 < options.seconds < math.inf:
        parser.error("--seconds must be a number above 0")
    return options


def why_unavailable(router: str, izar: Path) -> str | None:
    if router.startswith("izar") and not (izar.is_file() and os.access(izar, os.X_OK)):
        return f"{izar} is not a program; build it, or name another with --izar"
    needed = PACKAGES.get(router, {})
    missing = [package for module, package in needed.items() if not importlib.util.find_spec(module)]
    if missing:
        return f"this Python lacks its packages; run pip install {' '.join(missing)}"
    return None


async def measure(load: str, router: str, load_options: LoadOptions, options: argparse.Namespace) -> None:
    engines = engine_settings(LOADS[load].engine, options.replicas, options.slow_replicas)
    with fleet.started(engines, cache_events=router == "dynamo") as servers:
        async with start_router(router, servers.replicas, options.izar) as route:
            measurements = await LOADS[load].run(route, load_options)
        answers = report.join(measurements, servers.take_records())

    errors = [one.error for one in measurements if one.error]
    if errors:
        print(f"{load} through {router}: {len(errors)} requests failed, the first with {errors[0]}", file=sys.stderr)
    print_figures(load, router, report.summarize(answers, len(measurements), options.replicas), options)
    if options.requests:
        append_requests(options.requests, {"load": load, "router": router}, measurements, answers)


def engine_settings(usual: EngineSettings, replicas: int, slow_replicas: int) -> list[EngineSettings]:
    slow = dataclasses.replace(usual, slowdown=SLOWDOWN)
    return [usual] * (replicas - slow_replicas) + [slow] * slow_replicas


def start_router(router: str, replicas: list[fleet.Replica], izar: Path) -> AbstractAsyncContextManager[Route]:
    if router.startswith("izar"):
        return izar_site.started(izar, replicas, controllers_in_use=int(router.removeprefix("izar")))
    return {"round-robin": peers.round_robin, "smg": peers.smg, "dynamo": peers.dynamo}[router](replicas)


def print_figures(load: str, router: str, figures: report.Figures, options: argparse.Namespace) -> None:
    if options.json:
        run = {"load": load, "router": router}
        run |= {name: getattr(options, name) for name in ("replicas", "slow_replicas", "seed", "seconds")}
        print(json.dumps(run | dataclasses.asdict(figures)), flush=True)
    else:
        print(report.table_row(load, router, figures), flush=True)


def append_requests(
    file: TextIO, run: dict[str, str], measurements: list[Measurement], answers: list[report.Answer]
) -> None:
    began = min((one.sent for one in measurements), default=0)
    for measurement, record in sorted(answers, key=lambda answer: answer[0].sent):
        line = {
            "sent_s": round(measurement.sent - began, 4),
            "replica": record.replica,
            "prompt_tokens": measurement.prompt_tokens,
            "cached_tokens": record.cached_tokens,
            "first_token_s": round(measurement.first_token_s, 4),
            "first_token_in_engine_s": round(record.first_token_s, 4),
            "whole_answer_s": round(measurement.whole_answer_s, 4),
        }
        print(json.dumps(run | line), file=file, flush=True)


if __name__ == "__main__":
    sys.exit(main())
