"""Compares what a streamed token costs in Izar, SMG and Dynamo's front end, in alternating rounds.

    cargo build --release && pip install smg ai-dynamo
    python3 -m tests.bench.streaming --izar target/release/izar --izar OLDER_BUILD/izar --peers smg dynamo

A simulated engine gives each of 1,000 streams a token every 20 ms. The table shows the tokens that clients received for
each second of a process's CPU time, and the time between the tokens of a stream that runs alone: medians of the rounds.
Izar also checks a key, applies a word list, and records each request. SMG passes the engine's bytes on. All use plain
HTTP. This only prints figures, so it is not a test.
"""

import argparse
import contextlib
import resource
import statistics
from pathlib import Path

from . import engine, gateways
from .clients import Throughput, measure_gaps_ms, measure_throughput


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--izar", type=Path, action="append", help="the program of a build; may be repeated")
    parser.add_argument("--peers", nargs="*", choices=["smg", "dynamo"], default=[])
    parser.add_argument("--streams", type=int, default=1000)
    parser.add_argument("--step-ms", type=float, default=20, help="the time between a stream's tokens")
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement under load")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    with contextlib.ExitStack() as running:
        url = running.enter_context(engine.served(options.step_ms))
        contenders = {}
        for program in options.izar or [Path("target/release/izar")]:
            contenders[str(program)] = running.enter_context(gateways.izar(program, url, options.streams))
        if "smg" in options.peers:
            contenders["SMG"] = running.enter_context(gateways.smg(url))
        if "dynamo" in options.peers:
            contenders["Dynamo"] = running.enter_context(gateways.dynamo(options.step_ms))

        loads: dict[str, list[Throughput]] = {name: [] for name in contenders}
        gaps_ms: dict[str, list[float]] = {name: [] for name in contenders}
        for number in range(options.rounds):
            for name in reversed(contenders) if number % 2 else contenders:
                gaps_ms[name] += measure_gaps_ms(contenders[name])
                loads[name].append(measure_throughput(contenders[name], options.streams, options.seconds))
    print_table(loads, gaps_ms)


def print_table(loads: dict[str, list[Throughput]], gaps_ms: dict[str, list[float]]) -> None:
    print("| gateway | process | tokens/s | tokens per CPU second | µs per token | alone: gap p50, ms | p99 |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    for name, rounds in loads.items():
        rate = statistics.median(load.tokens_per_s for load in rounds)
        percentiles = statistics.quantiles(gaps_ms[name], n=100)
        for process in rounds[0].cpu_s_per_token:
            cost_s = statistics.median(load.cpu_s_per_token[process] for load in rounds)
            per_cpu_s = f"{1 / cost_s:,.0f}" if cost_s else "too little CPU time to measure"
            cells = [name, process, f"{rate:,.0f}", per_cpu_s, f"{cost_s * 1e6:.1f}"]
            cells += [f"{percentiles[49]:.1f}", f"{percentiles[98]:.1f}"]
            print("| " + " | ".join(cells) + " |")


if __name__ == "__main__":
    main()
