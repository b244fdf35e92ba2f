#!/usr/bin/env python3
"""Compares the export and the rows of one project's day with an earlier build's export and search.

    tests/bench/audit_day.py EARLIER_IZAR IZAR [RECORDS]

Both run `izar bench audit`, with a million records by default. The earlier build exports the whole day, because it has
no filter. It has no benchmark that lists a whole day, so the rows are compared with this build's list of the same
records, and one page of that with the earlier build's. Peak memory is also measured at a quarter of the size.
"""

import json
import os
import statistics
import subprocess
import sys
from typing import Any

ROUNDS = 3


def bench(izar: str, records: int) -> dict[str, Any]:
    """The benchmark's report, with the process's peak memory."""
    line = [izar, "--json", "bench", "audit", "--records", str(records)]
    with subprocess.Popen(line, stdout=subprocess.PIPE) as process:
        assert process.stdout
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"{izar} failed")
    report: dict[str, Any] = json.loads(output)
    return report | {"peak_mib": usage.ru_maxrss // 1024}


def main(earlier: str, current: str, records: int) -> None:
    rounds = [(bench(earlier, records), bench(current, records)) for _ in range(ROUNDS)]
    ratios = {
        "export of the day / earlier one": [old["exported_per_s"] / new["day_exported_per_s"] for old, new in rounds],
        "rows of the day / its records": [new["day_rows"]["ms"] / new["day_records"]["ms"] for _, new in rounds],
        "a page of records / earlier page": [
            new["search_project"]["ms"] / old["search_project"]["ms"] for old, new in rounds
        ],
    }
    for name, values in ratios.items():
        print(f"{name}: {statistics.median(values):.2f} x ({min(values):.2f} to {max(values):.2f})")
    small = bench(current, records // 4)
    peak = max(new["peak_mib"] for _, new in rounds)
    print(f"peak memory: {small['peak_mib']} MiB with {records // 4} records, {peak} MiB with {records}")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]) if len(sys.argv) > 3 else 1_000_000)
