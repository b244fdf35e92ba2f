"""Reads the tables of docs/limits.md. Sizes become bytes, and times milliseconds."""

import math
import os
import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
# The section that test_reader_limits.py exceeds.
READERS = "Reading files"
UNITS = {"": 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "s": 1000, "h": 3_600_000}


class Row(NamedTuple):
    section: str
    name: str
    default: int | None
    setting: str
    statuses: list[str]

    @property
    def limit(self) -> int:
        assert self.default is not None, f"{self.name} has no default"
        return self.default


def rows(page: str) -> list[Row]:
    found = []
    for section in (ROOT / "docs" / page).read_text().split("\n## "):
        title, *lines = section.splitlines()
        for line in [line for line in lines if line.startswith("|")][2:]:
            name, default, setting, beyond = (cell.strip().replace("`", "") for cell in line.split("|")[1:-1])
            found.append(Row(title, name, amount(default), setting, re.findall(r"[45]\d\d", beyond)))
    return found


def amount(text: str) -> int | None:
    if text == "-":
        return None
    if text == "CPUs / 2":
        return math.ceil(len(os.sched_getaffinity(0)) / 2)
    number, _, unit = text.partition(" ")
    return int(number.replace(",", "")) * UNITS[unit]
