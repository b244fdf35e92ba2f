"""Checks flags and request fields against tables of rules."""

import base64
import json
import re
from collections.abc import Callable
from typing import Any

Json = dict[str, Any]
Rule = Callable[[Any], bool]
Table = dict[str, Rule]


class Invalid(Exception):
    """A flag or a request that the engine refuses."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Invalid(message)


def boolean(value: Any) -> bool:
    return isinstance(value, bool)


def text(value: Any) -> bool:
    return isinstance(value, str) and value != ""


def integer(low: int = -(2**63), high: int = 2**63 - 1) -> Rule:
    return lambda value: type(value) is int and low <= value <= high


def number(low: float, high: float = 1e30) -> Rule:
    return lambda value: type(value) in (int, float) and low <= value <= high


def positive(high: float = 1e30) -> Rule:
    return lambda value: number(0, high)(value) and value != 0


def one_of(*choices: object) -> Rule:
    return lambda value: any(type(value) is type(choice) and value == choice for choice in choices)


def list_of(rule: Rule, least: int = 0, most: int = 2**31) -> Rule:
    return lambda value: isinstance(value, list) and least <= len(value) <= most and all(map(rule, value))


def optional(rule: Rule) -> Rule:
    return lambda value: value is None or rule(value)


def biases(value: Any) -> bool:
    return isinstance(value, dict) and all(key.isdecimal() and number(-100, 100)(value[key]) for key in value)


def pixmap(value: Any) -> bool:
    """A data URL with a whole PPM file."""
    header, _, pixels = base64.b64decode(value.removeprefix("data:image/x-portable-pixmap;base64,")).partition(b"\n")
    size = re.fullmatch(rb"P6 (\d+) (\d+) 255", header)
    return size is not None and len(pixels) == 3 * int(size[1]) * int(size[2])


def json_text(value: Any) -> bool:
    return text(value) and isinstance(decode(value), dict)


def object_of(table: Table, *required: str) -> Rule:
    """A rule that raises `Invalid` itself, so that the error names the innermost field."""

    def check(value: Any) -> bool:
        require(isinstance(value, dict), f"expected a JSON object, not {value!r:.80}")
        for name in required:
            require(name in value, f"missing field {name}")
        for name, field in value.items():
            require(name in table, f"unknown field {name}")
            if not table[name](field):
                raise Invalid(f"invalid {name}: {field!r:.80}")
        return True

    return check


def decode(word: str | bytes) -> Any:
    """The value that `word` spells in JSON, or else the word itself."""
    try:
        return json.loads(word)
    except ValueError:
        return word


def parse_flags(arguments: list[str], table: Table, negatable: bool) -> Json:
    """Reads `--NAME VALUE`, `--NAME=VALUE`, `--SWITCH` and, if `negatable`, `--no-SWITCH`."""
    flags: Json = {}
    words = iter(arguments)
    for word in words:
        spelled, equals, value = word.removeprefix("--").partition("=")
        name = spelled.removeprefix("no-")
        require(word.startswith("--") and name in table, f"unrecognized arguments: {word}")
        rule = table[name]
        require(name == spelled or (negatable and rule is boolean), f"unrecognized arguments: {word}")
        require(name not in flags, f"argument --{name}: given twice")
        if rule is boolean:
            require(not equals, f"argument --{name}: takes no value")
            flags[name] = name == spelled
            continue
        if not equals:
            value = next(words, "--")
            require(not value.startswith("--"), f"argument --{name}: expected one argument")
        flags[name] = value if rule is text else decode(value)
        require(rule(flags[name]), f"argument --{name}: invalid value: {value!r}")
    return flags
