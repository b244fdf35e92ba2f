"""Runs the chosen steps, and ends with a report whatever happens to them."""

import contextlib
import os
import platform
import shlex
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path

from kit import cuda, options
from kit.context import Context
from kit.processes import Deadline, Failure, Process, in_background, in_parallel, output_of
from kit.report import Report
from kit.schedule import CLEAN_UP_S, Schedule

# The report is at most this old, in case the kit itself is killed.
REPORT_INTERVAL_S = 10


def main() -> int:
    settings = options.parse()
    deadline = Deadline(settings.deadline)
    settings.home.mkdir(mode=0o700, parents=True, exist_ok=True)
    scratch = Path(tempfile.mkdtemp(prefix="run-", dir=settings.home))
    (scratch / "logs").mkdir()
    report = Report(settings.report, scratch / "logs", settings.steps)
    report.write()

    interrupted = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: interrupted.set())

    def run() -> None:
        context = Context(settings, scratch)
        in_background(lambda: describe_server(context, report))
        Schedule(context, report, deadline).run()
        in_parallel(lambda cluster: cluster.stop(), list(context.clusters.values()))

    running = in_background(run)
    cutoff = Deadline(deadline.left_s() + 2 * CLEAN_UP_S)
    while not running.done() and not interrupted.is_set() and cutoff.left_s():
        interval = cutoff.at_most(REPORT_INTERVAL_S)
        with contextlib.suppress(Failure):
            interval.until("the steps", lambda: running.done() or interrupted.is_set())
        report.write()

    leftovers = list(Process.running)
    if not running.done():
        names = ", ".join(sorted(process.log.stem for process in leftovers)) or "nothing"
        report.progress(f"{'interrupted' if interrupted.is_set() else 'out of time'}; still running: {names}")
    elif error := running.exception():
        report.progress("the kit failed:\n" + "".join(traceback.format_exception(error)))
    report.write()
    print(f"\n{report.summary()}", flush=True)
    status = 0 if report.has_passed() else 1

    # Nothing that the remaining threads find from here on is a result.
    deadline.end = 0
    report.lock.acquire()
    in_parallel(Process.kill, list(Process.running))
    shutil.rmtree(scratch, ignore_errors=True)
    return status


def describe_server(context: Context, report: Report) -> None:
    """Notes what explains the figures."""
    fields = ("name", "memory.total", "driver_version", "power.limit", "clocks.max.sm")
    report.server |= {
        "date": time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime()),
        "arguments": f"`{shlex.join(sys.argv[1:])}`",
        "engines": ", ".join(context.engines),
        "host": f"{os.cpu_count()} cores, Linux {platform.release()}, Python {platform.python_version()}",
        "CUDA": context.izar_environment.get("CUDA_PATH", "not found"),
    }
    for name, agent in (("Izar", context.agent), ("baseline", context.baseline)):
        with contextlib.suppress(Failure):
            report.server[name] = output_of(agent, "--version").strip()
    try:
        report.server["GPU"] = "{}, {} MiB, driver {}, {} W, {} MHz".format(*cuda.query(context.options.gpu, *fields))
    except Failure as error:
        report.server["GPU"] = f"nvidia-smi does not answer: {error}"


if __name__ == "__main__":
    # Threads of steps that hang must not delay the end.
    os._exit(main())
