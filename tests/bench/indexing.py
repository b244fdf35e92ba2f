#!/usr/bin/env python3
"""Compares the processor time that two builds take to read, embed and index the same documents.

    tests/bench/indexing.py IZAR READY_FILE OTHER_READY_FILE [--model MODEL] [--rounds 3]

It needs a running `izar dev --ready-file` of each build. Both work at the same time, so that other load on the
machine affects them alike.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from retrieval import LANGUAGES

DOCS = Path(__file__).parents[2] / "docs"


def documents() -> dict[str, dict[str, str]]:
    """The files of each kind, by name."""
    english = LANGUAGES["en"]
    letters = {
        english.filename.format(file=at): english.letter.format(case=70500 + at, patient=patient, days=3, dose=at)
        for at, patient in enumerate(english.patients[:20])
    }
    guides = {name: (DOCS / name).read_text() for name in ("backup.md", "knowledge.md")}
    rows = (f"{patient},{at % 9},{at * 5} mg\n" for at, patient in enumerate(english.patients[:300]))
    return {"letters": letters, "guides": guides, "table": {"doses.csv": "patient,ward,dose\n" + "".join(rows)}}


def cpu_seconds(pid: int) -> float:
    """Of a process, and of all that it has started."""
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
    children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False).stdout.split()
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(cpu_seconds(int(child)) for child in children)


def measure(izar: str, ready: Path, model: str, folder: str) -> float:
    def run(*words: str) -> None:
        subprocess.run([izar, "knowledge", "--ready-file", ready, *words], check=True, capture_output=True)

    pids = [process["pid"] for process in json.loads(ready.read_text())["processes"]]
    base = uuid.uuid4().hex
    run("create", base, "--model", model)
    before = sum(map(cpu_seconds, pids))
    run("add", base, folder)
    run("search", base, "the index is complete once a search answers")
    return sum(map(cpu_seconds, pids)) - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("izar")
    parser.add_argument("ready", type=Path, nargs=2)
    parser.add_argument("--model", default="all-minilm-l6-v2")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    for kind, files in documents().items():
        with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
            for name, text in files.items():
                Path(folder, name).write_text(text)
            rounds = []
            for _ in range(options.rounds):
                both = [pool.submit(measure, options.izar, ready, options.model, folder) for ready in options.ready]
                rounds.append([one.result() for one in both])
        speed = statistics.median(theirs / ours for ours, theirs in rounds)
        seconds = ", ".join(f"{ours:.2f} against {theirs:.2f} s" for ours, theirs in rounds)
        print(f"{kind}: {speed:.2f} x the speed of the other build ({seconds})")


if __name__ == "__main__":
    main()
