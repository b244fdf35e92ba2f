"""Compares the speed of a tuning job with that of another build, by the CPU time of controller, agent and worker.

    PYTHONPATH=tests/released:clients/python python3 tests/bench/training.py MODEL_FOLDER OLD_PROGRAMS NEW_PROGRAMS

Both builds train at the same time, so that they meet the same noise. As in hospital.py, a step has 4 x 128 tokens, at
rank 8. Checkpoints count, and loading the model does not.
"""

import argparse
import os
import statistics
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tuning_site import TuningSite  # type: ignore[import-not-found, unused-ignore]

STEPS, BATCH = 4, 4
TEXT = " ".join(127 * ["ward"])


def cpu_seconds(pid: int) -> float:
    """Those of a process and its children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True).stdout.split()
    own = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return own + sum(cpu_seconds(int(child)) for child in children)


def rate(site: TuningSite, steps: int) -> float:
    """Tokens for each CPU second."""
    pids = [daemon.pid for daemon in site.daemons.values()]
    before = sum(map(cpu_seconds, pids))
    job = site.create(steps * BATCH * [TEXT], batch_size=BATCH)
    site.tune(f"follow {job}").check_returncode()
    return int(site.job(job)["trained_tokens"]) / (sum(map(cpu_seconds, pids)) - before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("model", "old", "new"):
        parser.add_argument(name, type=lambda path: Path(path).resolve())
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    ratios = []
    with TuningSite(options.old, options.model) as old, TuningSite(options.new, options.model) as new:
        pool = new.enter_context(ThreadPoolExecutor(2))
        list(pool.map(rate, (old, new), (1, 1)))
        for _ in range(options.rounds):
            before, now = pool.map(rate, (old, new), (STEPS, STEPS))
            print(f"{now:.1f} tokens for each CPU second, against {before:.1f}", flush=True)
            ratios.append(now / before)
    print(f"ratio {statistics.median(ratios):.3f}")


if __name__ == "__main__":
    main()
