"""The reference of metrics. Names, types, labels and help texts are read from their registrations in the Rust source.

A running controller would not do: it omits families before their first event, and the labels of any without a series.
test_metrics.py checks this reading against one. texts/metrics.toml adds the order, notes and the Chinese.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import texts
from error_codes import without_tests
from texts import Entry, Language

STRING = r'"(?:[^"\\]|\\.)*"'


@dataclass(frozen=True)
class Metric:
    name: str
    kind: str
    labels: list[str]
    help: str


def blocks(root: Path, language: Language) -> Iterator[str]:
    def cells(row: Entry) -> list[str]:
        metric = found[row["name"]]
        labels = language.of([", ", "、"]).join(f"`{label}`" for label in metric.labels)
        meaning = language.of([f"{metric.help} {row.get('note', '')}", row["chinese"]])
        return [f"`{metric.name}`", metric.kind, labels, meaning]

    page, found = texts.load("metrics"), in_source(root)
    texts.check_complete("metrics", found, (row["name"] for row in texts.rows(page)))
    return texts.blocks(page, language, cells)


def in_source(root: Path) -> dict[str, Metric]:
    found = {}
    for file in sorted((root / "controller").rglob("*.rs")):
        if {"tests", "examples"} & {*file.relative_to(root).parts, file.stem}:
            continue
        code = re.sub(r"(?m)^ *//.*", "", without_tests(file))
        if "MetricKind::" in code or "MetricFamily::register(" in code:
            for name in re.finditer(r'(\w*)\(\s*(?:page,\s*)?"((?:izar|DCGM)_\w+)"', code):
                metric = registered_at(code, name)
                found[metric.name] = metric
    return found


def registered_at(code: str, call: re.Match[str]) -> Metric:
    function, name = call.groups()
    before, arguments = code[: call.start()], enclosed(code, call.end(1))
    described = re.search(rf"{name}\",(?:\s*MetricKind::\w+,)?\s*({STRING}|help)", arguments)
    assert described, f"the help text of {name} must follow its name"
    text = re.findall(rf"let help =\s*({STRING})", before)[-1] if described[1] == "help" else described[1]
    text = text.strip('"').removesuffix(".") + "."

    if function == "register":
        # A field of `ControllerMetrics`, whose type says what it is.
        field = re.findall(r"(\w+): (?:MetricFamily::)?$", before)[-1]
        [kind] = re.findall(rf"pub {field}: (?:MetricFamily<)?(\w+)", code)
        labels = re.findall(r'"(\w+)"', "".join(re.findall(r"&\[(.*?)\]", arguments, flags=re.DOTALL)))
        return Metric(name + "_total" * (kind == "Counter"), kind.lower(), labels, text)

    sampler = arguments + shared_code(code, before, function)
    helpers = re.findall(r"\b(sample_\w+)\(", sampler)
    sampler += "".join(enclosed(code, code.index("{", code.index(f"fn {helper}("))) for helper in helpers)
    kind = re.findall(r"MetricKind::(\w+)", sampler)[0].lower()
    if kind == "counter" and not name.endswith("_total"):
        kind = "untyped"
    labels = re.findall(r'(?<![\w!])\(\s*"(\w+)",', sampler.replace(f'"{name}"', ""))
    return Metric(name, kind, list(dict.fromkeys(labels)), text)


def shared_code(code: str, before: str, function: str) -> str:
    """The code that registers a metric together with others: a closure that it calls, or the loop over its table."""
    if function.startswith("register_"):
        return ""
    if function:
        start = before.rindex(f"let {function} = |")
    else:
        table = re.findall(r"const (\w+): \[", before)[-1]
        start = code.index(f" in {table} {{")
    return enclosed(code, code.index("{", start))


def enclosed(code: str, start: int) -> str:
    """From the bracket at `start` to its partner."""
    depth = 0
    for token in re.compile(rf"{STRING}|[(){{}}]").finditer(code, start):
        depth += (token[0] in "({") - (token[0] in ")}")
        if depth == 0:
            return code[start : token.end()]
    raise ValueError(f"no bracket closes {code[start : start + 80]}")
