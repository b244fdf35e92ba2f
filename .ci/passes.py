#!/usr/bin/env python3
"""Keeps passes.txt for .ci/run, and chooses the piece whose last pass is oldest.

    passes.py show PIECE...                      lists the pieces in the order of their turns
    passes.py choose SECONDS PIECE...            prints the first that fits, if any
    passes.py begin PIECE                        notes the attempt, and prints SOURCES
    passes.py record PIECE SOURCES SECONDS LOG   records a pass, if it says something true about a commit

A pass carries its own time, so ordering needs no history and works in a shallow clone. Attempts are noted outside the
committed file. They send a piece to the end of the queue, so that one that always fails does not starve the others.
"""

import fcntl
import hashlib
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

# Relative to the root of the checkout, where .ci/run works.
PASSES = Path(".ci/passes.txt")
ATTEMPTS = Path("target/ci/attempts")
OTHER_FILES = f":(exclude){PASSES}*"

# What a piece is taken to need until it has passed.
UNKNOWN_DURATION_S = 600
# These pieces make a build of their own of everything, which a short run has no time for.
RELEASE_BUILDERS = {"install/cargo", "cuda-release", "gpu-servers", "arm"}
RELEASE_BUILD_S = 3600

# These variables bring in another build, or change what the tests do.
OVERRIDES = re.compile(r"IZAR(_.*)?|CARGO_(BUILD_)?TARGET_DIR|PYTEST_ADDOPTS|ACCEPTANCE|FAULTS|FROM_DISK")
CARGO_FINISHED = re.compile(r"Finished `.+` profile .* in (?:(\d+)m )?([\d.]+)s")


@dataclass
class Pass:
    commit: str
    time: datetime
    duration_s: int


class Unrecordable(Exception):
    """What is tested may differ from the commit."""


def main() -> None:
    match sys.argv[1:]:
        case ["show", *pieces]:
            show(pieces)
        case ["choose", seconds, *pieces]:
            fitting = (piece for piece, last in queue(pieces) if needed_s(piece, last) <= int(seconds))
            print(next(fitting, ""))
        case ["begin", piece]:
            begin(piece)
        case ["record", piece, sources, seconds, log]:
            record(piece, sources, max(1, int(seconds) - building_s(Path(log))))
        case _:
            sys.exit(__doc__)


def show(pieces: list[str]) -> None:
    for piece, last in queue(pieces):
        passed = f"passed at {last.commit} on {last.time:%Y-%m-%d}" if last else "no recorded pass"
        print(f"{piece:23} allow {needed_s(piece, last):4} s  {passed}")


def queue(pieces: list[str]) -> list[tuple[str, Pass | None]]:
    passes = read()

    def last_turn(piece: str) -> float:
        attempt = attempt_file(piece)
        attempted = attempt.stat().st_mtime if attempt.exists() else 0
        return max(attempted, passes[piece].time.timestamp() if piece in passes else 0)

    return [(piece, passes.get(piece)) for piece in sorted(pieces, key=last_turn)]


def needed_s(piece: str, last: Pass | None) -> int:
    build_s = RELEASE_BUILD_S if piece in RELEASE_BUILDERS else 0
    return build_s + (last.duration_s if last else UNKNOWN_DURATION_S)


def attempt_file(piece: str) -> Path:
    return ATTEMPTS / piece.replace("/", ".")


def begin(piece: str) -> None:
    # A damaged file is reported before the piece runs.
    read()
    ATTEMPTS.mkdir(parents=True, exist_ok=True)
    attempt_file(piece).touch()
    try:
        print(git("rev-parse", "--short=12", "HEAD").strip(), fingerprint())
    except Unrecordable as reason:
        print(f"{piece}: a pass will not be recorded: {reason}", file=sys.stderr)


def record(piece: str, sources: str, duration_s: int) -> None:
    commit, _, at_start = sources.partition(" ")
    try:
        if fingerprint() != at_start:
            raise Unrecordable("files changed while it ran")
    except Unrecordable as reason:
        print(f"{piece}: passed in {duration_s} s, but is not recorded: {reason}")
        return
    write(piece, Pass(commit, datetime.now(UTC), duration_s))
    print(f"{piece}: passed in {duration_s} s at {commit}; commit {PASSES}")


def fingerprint() -> str:
    """Identifies the committed files other than the passes. Their times reveal an edit even if it was undone."""
    for name, value in os.environ.items():
        if value and OVERRIDES.fullmatch(name):
            raise Unrecordable(f"{name} is set")
    if changes := git("status", "--porcelain", "--untracked-files=normal", "--", OTHER_FILES).splitlines():
        raise Unrecordable(f"{changes[0][3:]} is not committed")

    digest = hashlib.sha256()
    for entry in git("ls-files", "--stage", "-z", "--", OTHER_FILES).split("\0")[:-1]:
        path = entry.partition("\t")[2]
        try:
            digest.update(f"{entry} {os.lstat(path).st_mtime_ns}".encode())
        except FileNotFoundError:
            raise Unrecordable(f"{path} is missing") from None
    return digest.hexdigest()


def git(*arguments: str) -> str:
    done = subprocess.run(["git", "--no-optional-locks", *arguments], capture_output=True, text=True)
    if done.returncode:
        raise Unrecordable(done.stderr.strip())
    return done.stdout


def building_s(log: Path) -> int:
    """Adds up the times that Cargo reports, because many suites build in the middle of their scripts."""
    builds = CARGO_FINISHED.findall(log.read_text(errors="replace"))
    return round(sum(60 * int(minutes or 0) + float(seconds) for minutes, seconds in builds))


def read() -> dict[str, Pass]:
    if not PASSES.exists():
        sys.exit(f"{PASSES} is missing; restore it from git")
    passes = {}
    for number, line in enumerate(PASSES.read_text(errors="replace").splitlines(), 1):
        if not line or line.startswith("#"):
            continue
        try:
            piece, commit, time, seconds = line.split()
            if not (re.fullmatch("[0-9a-f]+", commit) and seconds.isdigit()):
                raise ValueError
            passes[piece] = Pass(commit, datetime.fromisoformat(time), int(seconds))
        except ValueError:
            sys.exit(f"{PASSES}:{number}: expected a piece, a commit, a time and seconds; delete this line")
    return passes


def write(piece: str, new: Pass) -> None:
    # The file is replaced, so the lock is on its folder.
    folder = os.open(PASSES.parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        lines = [line for line in PASSES.read_text().splitlines() if line.startswith("#")]
        for name, last in sorted((read() | {piece: new}).items()):
            lines.append(f"{name:23} {last.commit} {last.time:%Y-%m-%dT%H:%M:%SZ} {last.duration_s:5}")
        draft = PASSES.with_suffix(".txt.new")
        draft.write_text("\n".join(lines) + "\n")
        draft.replace(PASSES)
    finally:
        os.close(folder)


if __name__ == "__main__":
    main()
