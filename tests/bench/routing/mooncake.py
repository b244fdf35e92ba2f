"""Reads a trace in Mooncake's format: one JSON object for each request, on a line of its own.

    {"timestamp": 3000, "input_length": 700, "output_length": 52, "hash_ids": [0, 46]}

`timestamp` is in milliseconds from the start. Each of `hash_ids` stands for 512 tokens, and equal ids for equal tokens.
"""

import codecs
import json
import math
from dataclasses import dataclass
from pathlib import Path

from .server import MAX_CONTEXT_TOKENS

TOKENS_PER_ID = 512
# A day. Times since 1970 would never be reached.
MAX_TIMESTAMP_MS = 86_400_000
MAX_OUTPUT_TOKENS = 2**32 - 1


class TraceError(Exception):
    pass


@dataclass(frozen=True)
class TraceRow:
    at_s: float
    input_tokens: int
    output_tokens: int
    hash_ids: list[int]


def read(path: Path, seconds: float | None) -> list[TraceRow]:
    """Returns the requests of the first `seconds`, or all."""
    try:
        lines = path.read_bytes().removeprefix(codecs.BOM_UTF8).splitlines()
    except OSError as error:
        raise TraceError(f"cannot read the trace {path}: {error.strerror}") from error

    rows = []
    for number, line in enumerate(lines, 1):
        try:
            if line.strip():
                rows.append(parse_row(line))
        except ValueError as error:
            raise TraceError(f"{path}, line {number}: {error}") from error
    rows = [row for row in rows if seconds is None or row.at_s < seconds]
    if not rows:
        raise TraceError(f"the trace {path} has no requests to send")
    return rows


def parse_row(line: bytes) -> TraceRow:
    try:
        fields = json.loads(line.decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"expected one JSON object in UTF-8: {error}") from error
    if not isinstance(fields, dict):
        raise ValueError("expected one JSON object, not an array or a single value")

    timestamp_ms = number(fields, "timestamp", 0, MAX_TIMESTAMP_MS)
    input_tokens = int(number(fields, "input_length", 1, MAX_CONTEXT_TOKENS))
    output_tokens = int(number(fields, "output_length", 0, MAX_OUTPUT_TOKENS))
    hash_ids = fields.get("hash_ids")
    if not isinstance(hash_ids, list) or not all(type(one) is int for one in hash_ids):
        raise ValueError("`hash_ids` must be a list of integers")
    # Surplus ids mean that the trace has shorter blocks.
    if len(hash_ids) != math.ceil(input_tokens / TOKENS_PER_ID):
        raise ValueError(
            f"`hash_ids` needs an id for every {TOKENS_PER_ID} of the {input_tokens} tokens, but has {len(hash_ids)}"
        )
    return TraceRow(timestamp_ms / 1000, input_tokens, output_tokens, hash_ids)


def number(fields: dict[str, object], name: str, least: int, most: int) -> float:
    if name not in fields:
        raise ValueError(f"`{name}` is missing")
    value = fields[name]
    if isinstance(value, bool) or not isinstance(value, int | float) or not least <= value <= most:
        raise ValueError(f"`{name}` must be a number from {least} to {most}, not {json.dumps(value):.40}")
    return value
