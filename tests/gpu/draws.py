"""Counts how often a draw, or the indexer's choice, reads its row on a simulated A100. Fails beyond eight times.

    tests/gpu/run draws
    tests/gpu/simulate target/python/bin/python tests/gpu/draws.py

Every sector that the kernel loads counts, whether a cache has it or not, and also those of masks and penalties.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from cards import PROGRAMS, WORK, Simulated

MOST_READS = 8
SECTOR_BYTES = 32
DRAWS = PROGRAMS / "examples/draws"


def main() -> None:
    with tempfile.TemporaryDirectory(dir=WORK) as folder:
        server = Simulated(folder)  # type: ignore[no-untyped-call]
        cases = [json.loads(line) for line in subprocess.check_output([DRAWS], env=server.environment).splitlines()]
        launches = [line.split() for line in Path(folder, "launches").read_text().splitlines()]
    kernels = tuple({case[0] for case in cases})
    loaded = [int(words[-1]) for words in launches if words[1].startswith(kernels)]

    reads = []
    print(f"{'kernel':<8}{'row':<8}{'options':<28}reads")
    for (kernel, row, options, row_bytes), sectors in zip(cases, loaded, strict=True):
        reads.append(SECTOR_BYTES * sectors / row_bytes)
        print(f"{kernel:<8}{row:<8}{options:<28}{reads[-1]:5.2f}")
    if min(reads) < 1 or max(reads) > MOST_READS:
        sys.exit(f"a row must be read between 1 and {MOST_READS} times")


main()
