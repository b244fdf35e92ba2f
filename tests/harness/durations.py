#!/usr/bin/env python3
"""Reads how long tests took from the output of cargo-nextest and pytest, and orders the next run by it.

    durations.py slowest LOG   prints the twenty slowest tests
    durations.py longest LOG   prints a new tests/longest.txt
    durations.py priorities    prints that file's order as settings for cargo-nextest
"""

import re
import sys
from collections import Counter
from pathlib import Path

LONGEST = Path(__file__).resolve().parents[1] / "longest.txt"
HEADER = """\
# The tests that start first, so that none of them is left to run alone at the end. Only the order depends on this file.
# To renew it after `tests/run all`: tests/harness/durations.py longest target/tests.log >tests/longest.txt
# seconds, and a Rust test, a class of Python tests, or a guide"""
SLOWEST_COUNT = 20
# Shorter tests fill the gaps, in any order.
LONG_S = 30
# The highest priority that cargo-nextest knows.
MAX_PRIORITY = 100

# Such as "PASS [   1.250s] (  7/2500) izar-tests::stories backup::restores".
NEXTEST = re.compile(r"(?m)^ +(?!SLOW|Summary)[A-Z][A-Z+ -]* \[ *([\d.]+)s\] (?:\(.*?\) )?\S+ (\S+)$")
# Such as "12.50s call     tests/python/test_api.py::Api::test_models".
PYTEST = re.compile(r"(?m)^([\d.]+)s (?:setup|call|teardown) +(\S+)$")


def main() -> None:
    match sys.argv[1:]:
        case ["slowest", log]:
            print_slowest(read_log(Path(log)))
        case ["longest", log]:
            print_longest(read_log(Path(log)))
        case ["priorities"]:
            print_priorities()
        case _:
            sys.exit(__doc__)


def read_log(log: Path) -> Counter[str]:
    """Returns each test's milliseconds."""
    if not log.exists():
        sys.exit(f"{log} does not exist; run tests/run all first")
    text = log.read_text(errors="replace")
    # The summary repeats the line of a failed test.
    durations = Counter({test: round(1000 * float(seconds)) for seconds, test in NEXTEST.findall(text)})
    for seconds, test in PYTEST.findall(text):
        durations[test] += round(1000 * float(seconds))
    return durations


def print_slowest(durations: Counter[str]) -> None:
    if durations:
        print("The slowest tests:")
    for test, ms in durations.most_common(SLOWEST_COUNT):
        print(f"{ms / 1000:8.1f} s  {test}")


def print_longest(durations: Counter[str]) -> None:
    groups: Counter[str] = Counter()
    for test, ms in durations.items():
        groups[group_of(test)] += ms
    print(HEADER)
    for group, ms in groups.most_common():
        if ms >= 1000 * LONG_S:
            print(ms // 1000, group)


def print_priorities() -> None:
    rust_tests = [test for test in read_longest() if not is_python(test)]
    for priority, test in zip(range(MAX_PRIORITY, 0, -1), rust_tests, strict=False):
        print(f'[[profile.default.overrides]]\nfilter = "test(={test})"\npriority = {priority}')


def read_longest() -> dict[str, int]:
    """Returns the seconds of the tests and classes in tests/longest.txt, longest first."""
    text = LONGEST.read_text(errors="replace") if LONGEST.is_file() else ""
    lines = re.findall(r"(?ma)^(\d+) ([\w/.:]+)$", text)
    return {name: int(seconds) for seconds, name in lines}


def group_of(test: str) -> str:
    """Names the tests that run in a row with this one. A class shares its cluster, but each guide has its own."""
    if is_python(test) and not test.startswith("tests/manual/"):
        return test.rpartition("::")[0]
    return test


def is_python(test: str) -> bool:
    return ".py::" in test


if __name__ == "__main__":
    main()
