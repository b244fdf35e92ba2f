"""Runs programs and threads that may hang. Each program has a log, a deadline and a process group of its own."""

import contextlib
import os
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")
Line = Sequence[str | Path | int | float]

POLL_INTERVAL_S = 0.05
# A process that is stuck in the driver may never end.
KILL_WAIT_S = 3


class Failure(Exception):
    """Something that the report explains without a traceback."""


class Deadline:
    def __init__(self, seconds: float) -> None:
        self.end = time.monotonic() + seconds

    def left_s(self) -> float:
        return max(self.end - time.monotonic(), 0.0)

    def at_most(self, seconds: float) -> "Deadline":
        return Deadline(min(seconds, self.left_s()))

    def until(self, what: str, condition: Callable[[], T | None]) -> T:
        """Returns the first true result of `condition`."""
        while not (result := condition()):
            if not self.left_s():
                raise Failure(f"timed out waiting for {what}")
            time.sleep(POLL_INTERVAL_S)
        return result


class Process:
    """A running program. Its log is named for the step and the purpose."""

    running: set["Process"] = set()

    def __init__(self, line: Line, log: Path, environment: Mapping[str, str], stdout: Path | None = None) -> None:
        words = [str(word) for word in line]
        self.log = log
        log.write_text(f"$ {shlex.join(words)}\n")
        with log.open("ab") as errors, (stdout or log).open("wb" if stdout else "ab") as output:
            try:
                self.popen = subprocess.Popen(
                    words, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, env=environment, process_group=0
                )
            except OSError as error:
                raise Failure(f"cannot start {words[0]}: {error.strerror}") from None
        Process.running.add(self)

    def has_ended(self) -> bool:
        return self.popen.poll() is not None

    def wait(self, deadline: Deadline) -> int | None:
        """Returns the exit status, or None if the program was killed at the deadline."""
        try:
            return self.popen.wait(deadline.left_s())
        except subprocess.TimeoutExpired:
            return None
        finally:
            self.kill()

    def finish(self, deadline: Deadline) -> None:
        """Waits for the program, and raises `Failure` unless it succeeds."""
        if (status := self.wait(deadline)) != 0:
            raise Failure(self.describe(status))

    def describe(self, status: int | None) -> str:
        ending = "was killed at its deadline" if status is None else f"ended with status {status}"
        last_lines = "\n".join(line[:300] for line in self.output().splitlines()[-8:])
        return f"{self.log.stem} {ending}; its log ends with:\n{last_lines}"

    def output(self) -> str:
        return self.log.read_text(errors="replace").partition("\n")[2]

    def kill(self) -> None:
        if self in Process.running:
            Process.running.discard(self)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.popen.pid, signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.popen.wait(KILL_WAIT_S)


def output_of(*line: str | Path | int, timeout_s: float = 20) -> str:
    """Returns what a short command prints."""
    words = [str(word) for word in line]
    try:
        done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(str(error)) from None
    if done.returncode:
        command = shlex.join([Path(words[0]).name, *words[1:4]])
        raise Failure(f"`{command}` failed: {(done.stderr or done.stdout).strip()[-600:]}")
    return done.stdout


def in_background(work: Callable[[], R]) -> Future[R]:
    """Unlike the threads of an executor, this one does not keep the kit from ending."""
    future: Future[R] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def in_parallel(work: Callable[[T], R], items: Iterable[T], at_once: int = 1024) -> list[R]:
    """Returns the results in order. It raises the first error only after all work has ended."""
    slots = threading.Semaphore(at_once)

    def start(item: T) -> Future[R]:
        slots.acquire()
        future = in_background(lambda: work(item))
        future.add_done_callback(lambda _: slots.release())
        return future

    futures = [start(item) for item in items]
    for future in futures:
        future.exception()
    return [future.result() for future in futures]
