"""Compares the controller's CPU time for a chat between two builds that run at the same time.

    python3 tests/bench/request_cost.py OLD NEW [--rounds 15] [--requests 1000]

OLD and NEW are folders of programs, as for `builds.py`. Both get the same requests in each round, so whatever slows
the machine slows both. The table has NEW's requests per CPU second as a share of OLD's, without and with the word
list of `builds.py`.
"""

import argparse
import statistics
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from builds import cluster, load, set_word_list

Cluster = tuple[Path, dict[str, Any]]


def one_round(generator: Path, old: Cluster, new: Cluster, *options: object) -> float:
    def cpu_seconds(running: Cluster) -> float:
        ready, controller = running
        return float(load(generator, ready, "--pids", controller["pid"], "--warmup", 0, *options)["cpu"][0]["cpu_s"])

    with ThreadPoolExecutor(2) as pool:
        before, after = pool.map(cpu_seconds, (old, new))
    return before / after


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=lambda path: Path(path).resolve())
    parser.add_argument("new", type=lambda path: Path(path).resolve())
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--requests", type=int, default=1000, help="for each build, in each round")
    options = parser.parse_args()

    print("| | word list | new / old | quartiles |\n| --- | --- | --- | --- |")
    with cluster(options.old) as old, cluster(options.new) as new:
        for word_list in ("no", "yes"):
            if word_list == "yes":
                for programs, (ready, controller) in ((options.old, old), (options.new, new)):
                    set_word_list(programs, ready.parent, controller)
            for name, more in (("chat", []), ("chat, streamed", ["--stream"])):
                line = ["--requests", options.requests, *more]
                ratios = [one_round(options.old, old, new, *line) for _ in range(options.rounds)]
                low, median, high = statistics.quantiles(ratios)
                print(f"| {name} | {word_list} | {median:.3f} | {low:.3f} to {high:.3f} |", flush=True)


if __name__ == "__main__":
    main()
