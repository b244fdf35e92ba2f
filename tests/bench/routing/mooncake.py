"""Reads a trace in Mooncake's format: one JSON object for each request, on a line of its own.

    {"timestamp": 3000, "input_length": 700, "output_length": 52, "hash_ids": [0, 46]}

`timestamp` is in milliseconds from the start. Each of `hash_ids` stands for 512 tokens, and equal ids for equal tokens.
"""

import json
from dataclasses import dataclass
from pathlib import Path

TOKENS_PER_ID = 512


class TraceError(Exception):
    pass


@dataclass(frozen=True)
class TraceRow:
    at_s: float
    input_tokens: int
    output_tokens: int
    hash_ids: list[int]


def read(path: Path) -> list[TraceRow]:
    try:
        lines = path.read_bytes().splitlines()
    except OSError as error:
        raise TraceError(f"cannot read the trace {path}: {error.strerror}") from error

    rows = []
    for number, line in enumerate(lines, 1):
        try:
            if line.strip():
                rows.append(parse_row(line))
        except ValueError as error:
            raise TraceError(f"{path}, line {number}: {error}") from error
    if not rows:
        raise TraceError(f"the trace {path} has no requests")
    return rows


def parse_row(line: bytes) -> TraceRow:
    try:
        fields = json.loads(line)
    except (ValueError, RecursionError):
        fields = None
    if not isinstance(fields, dict):
        raise ValueError("expected one JSON object in UTF-8")

    timestamp_ms = number(fields, "timestamp", least=0)
    input_tokens = int(number(fields, "input_length", least=1))
    output_tokens = int(number(fields, "output_length", least=0))
    hash_ids = fields.get("hash_ids")
    if not isinstance(hash_ids, list) or not all(type(one) is int for one in hash_ids):
        raise ValueError("`hash_ids` must be a list of integers")
    if len(hash_ids) * TOKENS_PER_ID < input_tokens:
        raise ValueError(f"`hash_ids` needs an id for every {TOKENS_PER_ID} of the {input_tokens} tokens")
    return TraceRow(timestamp_ms / 1000, input_tokens, output_tokens, hash_ids)


def number(fields: dict[str, object], name: str, least: int) -> float:
    if name not in fields:
        raise ValueError(f"`{name}` is missing")
    value = fields[name]
    if isinstance(value, bool) or not isinstance(value, int | float) or not least <= value < 2**53:
        raise ValueError(f"`{name}` must be a number of at least {least}")
    return value
