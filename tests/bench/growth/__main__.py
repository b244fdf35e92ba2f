"""Fills clusters to a usual size and to ten times that, and prints what the growth costs.

    target/python/bin/python -m tests.bench.growth [PART...]

`tests/harness/packages python` installs that Python. The part `spread` needs root, and `rates` needs --before.
"""

import argparse
from pathlib import Path

from . import search, spread, turns
from .cluster import started

ROOT = Path(__file__).resolve().parents[3]
TURN_ROWS = {
    "memory_mib": "controller memory, MiB",
    "disk_mib": "data directory, MiB",
    "backup_mib": "memory added by a backup, MiB",
    "backup_s": "its time, s",
    "backup_file_mib": "its files, MiB",
    "incremental_mib": "memory added by an incremental backup, MiB",
    "incremental_s": "its time, s",
    "incremental_file_mib": "its files, MiB",
    "rejoin_mib": "memory added by a rejoin: sender, MiB",
    "joiner_mib": "receiver, above an empty controller, MiB",
    "rejoin_s": "its time, s",
    "restart_s": "restart after kill -9, until a chat is answered, s",
}
SEARCH_ROWS = {
    "restart_s": "restart until the first search answers, s",
    "p99_ms": "search p99, ms",
    "filtered_ms": "in one patient's document, ms",
    "removal_ms": "removing that by its attribute, ms",
    "recall": "share of an exact search's results",
    "memory_mib": "controller memory, MiB",
    "disk_mib": "index, MiB",
    "fill_s": "adding the documents, s",
}


def heading(subject: str, first: object, second: object) -> None:
    print(f"| **{subject}** | **{first}** | **{second}** | |", flush=True)


def row(name: str, first: float, second: float) -> None:
    ratio = f"{second / first:.2f}" if first > 0 else ""
    print(f"| {name} | {first:.4g} | {second:.4g} | {ratio} |", flush=True)


def measure_turns(options: argparse.Namespace) -> None:
    usual = options.turns
    with started(options.izar) as cluster:
        empty_mib = cluster.memory_mib()
        kept, erased = (turns.add_tenant(cluster, name) for name in ("kept", "erased"))
        turns.fill(cluster, kept, usual)
        small = turns.measure(cluster, empty_mib, 2)
        turns.fill(cluster, erased, 5 * usual)
        turns.fill(cluster, kept, 4 * usual)
        large = turns.measure(cluster, empty_mib, 3)
        heading("stored turns", usual, 10 * usual)
        for figure, name in TURN_ROWS.items():
            row(name, small[figure], large[figure])

        erasure = turns.erase(cluster, "erased")
        heading(f"erasing {5 * usual} turns, in {erasure['seconds']:.0f} s", "alone", "meanwhile")
        row("another tenant's p99 in the median round, ms", erasure["idle_ms"], erasure["busy_ms"])
        row("in the worst round, ms", erasure["worst_idle_ms"], erasure["worst_busy_ms"])


def measure_search(options: argparse.Namespace) -> None:
    sizes = options.passages, 10 * options.passages
    small, large = (search.measure(options.izar, size) for size in sizes)
    heading("passages", *sizes)
    for figure, name in SEARCH_ROWS.items():
        row(name, small[figure], large[figure])


def measure_spread(options: argparse.Namespace) -> None:
    heading("agents", 1, 8)
    row("until all have a model, s", spread.measure(options.izar, 1), spread.measure(options.izar, 8))


def measure_rates(options: argparse.Namespace) -> None:
    before, now = turns.rates([options.before, options.izar], options.rounds)
    heading("build", "--before", "--izar")
    for kind in turns.KINDS:
        row(f"{kind} chats, requests/s", before[kind], now[kind])


def main() -> None:
    parts = {"turns": measure_turns, "search": measure_search, "spread": measure_spread, "rates": measure_rates}

    def program(path: str) -> Path:
        return Path(path).resolve()

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(parts)}; default: all")
    parser.add_argument("--izar", type=program, default=ROOT / "target/release/izar")
    parser.add_argument("--before", type=program, help="another build's izar, to compare the rate of chats")
    parser.add_argument("--turns", type=int, default=200_000, help="the usual size")
    parser.add_argument("--passages", type=int, default=100_000, help="the usual size")
    parser.add_argument("--rounds", type=int, default=40, help="of chats, for each build")
    options = parser.parse_args()
    if not options.before:
        del parts["rates"]
    if unknown := set(options.parts) - set(parts):
        parser.error(f"cannot run {', '.join(unknown)}; see --help")

    print("| measure | | | ratio |\n| --- | --- | --- | --- |")
    for name in options.parts or parts:
        parts[name](options)


if __name__ == "__main__":
    main()
