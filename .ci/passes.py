#!/usr/bin/env -S python3 -B
"""Keeps passes.txt for .ci/run, and says which pieces are outdated and whose turn it is.

    passes.py show PIECE...                      lists the pieces in the order of their turns
    passes.py changed PIECE...                   lists the outdated ones, with their cost
    passes.py outdated PIECE...                  prints only their names
    passes.py choose SECONDS PIECE...            prints the first that fits, if any
    passes.py begin PIECE                        notes the attempt, and prints SOURCES
    passes.py record PIECE SOURCES SECONDS LOG   records a pass, if it says something true about a commit

A pass carries its own time and the tree hash of its inputs, so it needs no history and works in a shallow clone.
Attempts are noted outside the committed file. They send a piece to the end of the queue, so that one that always fails
does not starve the others.
"""

import fcntl
import hashlib
import math
import os
import re
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from inputs import INPUTS, GitError, Inputs, files_of, git, read_entries, uncommitted_paths

# Relative to the root of the checkout, where .ci/run works.
PASSES = Path(".ci/passes.txt")
ATTEMPTS = Path("target/ci/attempts")
OTHER_FILES = f":(exclude){PASSES}*"

# What a piece is taken to need until it has passed, and until its build has been measured.
UNKNOWN_TESTS_S = 600
UNKNOWN_BUILD_S = 300
# These pieces make an optimized or a cross build of everything.
RELEASE_BUILDERS = {"install/cargo", "cuda-release", "gpu-servers", "arm"}
UNKNOWN_RELEASE_BUILD_S = 3600
# A piece builds Izar if this is among its inputs.
CARGO_CONFIG = ".cargo/config.toml"

# These variables bring in another build, or change what the tests do.
OVERRIDES = re.compile(
    r"IZAR(_(?!TEST_CACHE$).*)?|CARGO_(BUILD_)?TARGET_DIR|PYTEST_ADDOPTS|ACCEPTANCE|FAULTS|FROM_DISK"
)
CARGO_FINISHED = re.compile(r"Finished `.+` profile .* in (?:(\d+)m )?([\d.]+)s")
CARGO_COMPILED_IZAR = re.compile(r"(Compiling|Checking) izar\b")


@dataclass
class Pass:
    commit: str
    time: datetime
    tree: str
    tests_s: int
    # None until a pass has compiled Izar.
    build_s: int | None


@dataclass
class Turn:
    """A piece in the queue, and what it is expected to cost."""

    piece: str
    last: Pass | None
    builds_izar: bool

    @property
    def tests_s(self) -> int:
        return self.last.tests_s if self.last else UNKNOWN_TESTS_S

    @property
    def build_s(self) -> int:
        if self.last and self.last.build_s is not None:
            return self.last.build_s
        if self.piece in RELEASE_BUILDERS:
            return UNKNOWN_RELEASE_BUILD_S
        return UNKNOWN_BUILD_S if self.builds_izar else 0

    @property
    def needed_s(self) -> int:
        return self.tests_s + self.build_s

    def __str__(self) -> str:
        build_is_guessed = self.build_s and not (self.last and self.last.build_s is not None)
        tests = f"{'' if self.last else '~'}{self.tests_s}"
        build = f"{'~' if build_is_guessed else ''}{self.build_s}"
        cost = f"allow {self.needed_s:4} s  (tests {tests:>4}, build {build:>5})"
        passed = f"passed at {self.last.commit} on {self.last.time:%Y-%m-%d}" if self.last else "no recorded pass"
        return f"{self.piece:25} {cost}  {passed}"


class Unrecordable(Exception):
    """What is tested may differ from the commit."""


def main() -> None:
    match sys.argv[1:]:
        case ["show", *pieces]:
            print(*queue(pieces), sep="\n")
        case ["changed", *pieces]:
            show_outdated(pieces)
        case ["outdated", *pieces]:
            print(*(turn.piece for turn in outdated(pieces)), sep="\n")
        case ["choose", seconds, *pieces]:
            print(next((turn.piece for turn in queue(pieces) if turn.needed_s <= int(seconds)), ""))
        case ["begin", piece]:
            begin(piece)
        case ["record", piece, sources, seconds, log]:
            record(piece, sources, int(seconds), Path(log).read_text(errors="replace"))
        case _:
            sys.exit(__doc__)


def show_outdated(pieces: list[str]) -> None:
    turns = outdated(pieces)
    if not turns:
        print("no piece is outdated")
        return
    print(*turns, sep="\n")
    tests_min = math.ceil(sum(turn.tests_s for turn in turns) / 60)
    builds_min = math.ceil(sum(turn.build_s for turn in turns) / 60)
    cost = f"{tests_min} min of tests, and at most {builds_min} min of builds"
    print(f"\n{len(turns)} of {len(pieces)} pieces are outdated: {cost}")
    print("Times are those of earlier passes, and ~ marks an estimate. Pieces that share a build pay for it only once.")


def outdated(pieces: list[str]) -> list[Turn]:
    turns = queue(pieces)
    try:
        files, uncommitted = files_of("HEAD"), uncommitted_paths()
    except GitError as error:
        sys.exit(f"cannot tell which pieces are outdated without git: {error}")
    inputs = Inputs(read_entries(), files.keys() | uncommitted)
    if unnamed := sorted(inputs.unnamed):
        print(f"every piece depends on these, which {INPUTS} does not name:", *unnamed[:10], file=sys.stderr)

    def is_current(piece: str, last: Pass | None) -> bool:
        return not inputs.of(piece) & uncommitted and last is not None and last.tree == inputs.tree_hash(piece, files)

    return [turn for turn in turns if not is_current(turn.piece, turn.last)]


def queue(pieces: list[str]) -> list[Turn]:
    passes = read()
    inputs = Inputs(read_entries(), [CARGO_CONFIG])

    def last_turn(piece: str) -> float:
        attempt = attempt_file(piece)
        attempted = attempt.stat().st_mtime if attempt.exists() else 0
        return max(attempted, passes[piece].time.timestamp() if piece in passes else 0)

    return [Turn(piece, passes.get(piece), CARGO_CONFIG in inputs.of(piece)) for piece in sorted(pieces, key=last_turn)]


def attempt_file(piece: str) -> Path:
    return ATTEMPTS / piece.replace("/", ".")


def begin(piece: str) -> None:
    # A damaged file is reported before the piece runs.
    queue([piece])
    ATTEMPTS.mkdir(parents=True, exist_ok=True)
    attempt_file(piece).touch()
    try:
        print(git("rev-parse", "--short=12", "HEAD").strip(), fingerprint())
    except (Unrecordable, GitError) as reason:
        print(f"{piece}: a pass will not be recorded: {reason}", file=sys.stderr)


def record(piece: str, sources: str, elapsed_s: int, log: str) -> None:
    commit, _, at_start = sources.partition(" ")
    build_s = building_s(log)
    tests_s = max(1, elapsed_s - build_s)
    try:
        if fingerprint() != at_start:
            raise Unrecordable("files changed while it ran")
        files = files_of(commit)
    except (Unrecordable, GitError) as reason:
        print(f"{piece}: passed in {tests_s} s, but is not recorded: {reason}")
        return

    tree = Inputs(read_entries(), files).tree_hash(piece, files)
    new = Pass(commit, datetime.now(UTC), tree, tests_s, build_s)
    if not CARGO_COMPILED_IZAR.search(log):
        # Izar was built already, so this run does not show what the build costs after a change.
        last = read().get(piece)
        new.build_s = last.build_s if last else None
    write(piece, new)
    print(f"{piece}: passed in {tests_s} s at {commit}; commit {PASSES}")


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


def building_s(log: str) -> int:
    """Adds up the times that Cargo reports, because many suites build in the middle of their scripts."""
    builds = CARGO_FINISHED.findall(log)
    return round(sum(60 * int(minutes or 0) + float(seconds) for minutes, seconds in builds))


def read() -> dict[str, Pass]:
    if not PASSES.exists():
        sys.exit(f"{PASSES} is missing; restore it from git")
    passes = {}
    for number, line in enumerate(PASSES.read_text(errors="replace").splitlines(), 1):
        if not line or line.startswith("#"):
            continue
        try:
            piece, commit, time, tree, tests, build = line.split()
            if not re.fullmatch(r"[0-9a-f]+ [0-9a-f]+ \d+ (\d+|-)", f"{commit} {tree} {tests} {build}"):
                raise ValueError
            build_s = None if build == "-" else int(build)
            passes[piece] = Pass(commit, datetime.fromisoformat(time), tree, int(tests), build_s)
        except ValueError:
            expected = "a piece, a commit, a time, a tree hash, and seconds of tests and of builds"
            sys.exit(f"{PASSES}:{number}: expected {expected}; delete this line")
    return passes


def write(piece: str, new: Pass) -> None:
    # The file is replaced, so the lock is on its folder.
    folder = os.open(PASSES.parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        lines = [line for line in PASSES.read_text().splitlines() if line.startswith("#")]
        for name, last in sorted((read() | {piece: new}).items()):
            seconds = f"{last.tests_s:5} {'-' if last.build_s is None else last.build_s:>5}"
            lines.append(f"{name:25} {last.commit} {last.time:%Y-%m-%dT%H:%M:%SZ} {last.tree} {seconds}")
        draft = PASSES.with_suffix(".txt.new")
        draft.write_text("\n".join(lines) + "\n")
        draft.replace(PASSES)
    finally:
        os.close(folder)


if __name__ == "__main__":
    main()
