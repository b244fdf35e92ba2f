"""The page of limits. Each number is read from the Rust source, so texts/limits.toml only says where it stands."""

import math
import re
from collections.abc import Iterator
from pathlib import Path

import texts
from error_codes import without_tests
from texts import Entry, Language

SETTINGS = "controller/config/src/limits.rs"
# Units in bytes and in milliseconds, largest first.
SIZES = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "B": 1}
TIMES = {"h": 3_600_000, "s": 1000, "ms": 1}


def blocks(root: Path, language: Language) -> Iterator[str]:
    def cells(row: Entry) -> list[str]:
        setting = f"`{row['setting']}`" if "setting" in row else ""
        return [language.of(row["name"]), default(root, row), setting, language.of(row["beyond"])]

    page = texts.load("limits")
    settings = (f"limits.{name}" for name in re.findall(r"(?m)^ {12}(\w+): ", default_settings(root)))
    listed = (row.get("setting", "") for row in texts.rows(page))
    texts.check_complete("limits", settings, (name for name in listed if name.startswith("limits.")))
    return texts.blocks(page, language, cells)


def default(root: Path, row: Entry) -> str:
    if "default" in row:
        return str(row["default"])
    if "source" in row:
        file, _, place = row["source"].partition(": ")
        code = without_tests(root / file)
    else:
        code, place = default_settings(root), f" {row['setting'].removeprefix('limits.')}: @,"
    return shown(evaluate(expression_at(code, place)), row.get("unit", ""))


def default_settings(root: Path) -> str:
    return without_tests(root / SETTINGS).partition("impl Default for ApiLimits {")[2].partition("\n}")[0]


def expression_at(code: str, place: str) -> str:
    """`place` is the name of a constant, or a piece of code with `@` for the value. It must occur once."""
    if "@" in place:
        pattern = re.escape(place).replace(r"\ ", r"\s+").replace("@", r"([\w <*]+?)")
    else:
        pattern = rf"const {place}: \w+ =\s+([^;]+);"
    found: list[str] = re.findall(pattern, code)
    if len(found) != 1:
        raise ValueError(f"tests/manual/texts/limits.toml names `{place}`, which its file has {len(found)} times")
    return found[0]


def evaluate(expression: str) -> int:
    """Computes products and shifts of integers, also inside `Duration::from_secs`. Fails on anything else."""
    if expression == "u32":
        # A field that is limited only by its type.
        return (1 << 32) - 1
    product, _, shift = expression.removeprefix("Duration::from_secs(").removesuffix(")").partition("<<")
    return math.prod(map(int, product.split("*"))) << int(shift or 0)


def shown(value: int, unit: str) -> str:
    """The value, which the source has in `unit`, in the largest unit that leaves it whole."""
    if not unit:
        return f"{value:,}"
    units = SIZES if unit in SIZES else TIMES
    value *= units[unit]
    return next(f"{value // factor:,} {name}" for name, factor in units.items() if value % factor == 0)
