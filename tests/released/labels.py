"""Finds the values of the metrics' labels, as lines such as `label izar_workers state=ready`.

Most come from the page of a running controller. Those that only a fault or a race would put there are read from the
source instead, so that no result depends on timing. Their place is found by its content, so code may be renamed and
may move within its folder.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from testbed import ROOT

# The labels whose values Izar chooses. The others hold names, ids, paths or numbers.
ENUMERATED = {
    *("class", "dialect", "kind", "outcome", "reason", "result"),
    *("route", "rule", "side", "state", "unit", "verb", "verdict"),
}
# Errors that end an accepted request, and so are not counted as refusals.
FAILURES = {"interrupted", "internal_error"}


class Place(NamedTuple):
    """The shortest function or constant in `folder` that has all `anchors`. Its quoted words are a label's values."""

    metric: str
    label: str
    folder: str
    anchors: tuple[str, ...]


PLACES = (
    Place("izar_draft_tokens_total", "outcome", "controller", ("accepted", "rejected")),
    Place("izar_filter_hits_total", "verdict", "controller/filter", ("flag", "pseudonymize")),
    Place("izar_guard_checks_total", "verdict", "controller", ("passed", "flagged")),
    Place("izar_neighbour_down", "kind", "controller", ("receiver", "object_store")),
    Place("izar_queue_refused_total", "reason", "controller", ("tenant_full", "displaced")),
    Place("izar_recurring_failures", "rule", "controller", ("IzarElectionsRecur", "IzarWorkersFail")),
    Place("izar_recurring_failures", "rule", "controller", ("IzarGuardDown", "IzarOidcDown")),
    Place("izar_route_requests_total", "outcome", "controller", ("passed_on", "cancelled")),
    Place("izar_turns_total", "outcome", "controller/inference", ("finished", "cancelled", "failed")),
)


def on_page(page: str) -> Iterator[str]:
    """The values in the output of `izar metrics`."""
    for metric, labels in re.findall(r"(?m)^(\w+?)(?:_bucket|_count|_sum)?\{(.*)\}", page):
        for label, value in re.findall(r'(\w+)="((?:[^"\\]|\\.)*)"', labels):
            if label in ENUMERATED:
                yield f"label {metric} {label}={value}"


def in_source() -> Iterator[str]:
    """The values that a healthy site does not show, or only for a moment."""
    sources = {folder: rust_in(folder) for folder in {place.folder for place in PLACES}}
    for place in PLACES:
        for value in quoted_words(sources[place.folder], place.anchors):
            yield f"label {place.metric} {place.label}={value}"
    for state in worker_states():
        yield f"label izar_workers state={state}"
    for reason in refusals():
        yield f"label izar_refused_total reason={reason}"


def quoted_words(source: str, anchors: tuple[str, ...]) -> list[str]:
    items = re.split(r"\b(?:fn|const) ", source)
    found = [item for item in items if all(f'"{anchor}"' in item for anchor in anchors)]
    return re.findall(r'"(\w+)"', min(found, key=len, default=""))


def worker_states() -> list[str]:
    """The metric has the names of the enum's variants, in lower case."""
    enums = re.findall(r"enum \w+ \{([^}]*\bBackoff,[^}]*)\}", rust_in("common/src"))
    return [variant.lower() for variant in re.findall(r"(?m)^ +(\w+),", "".join(enums))]


def refusals() -> set[str]:
    """The reasons for closing a connection, and the error codes. tests/manual generates their page from the source."""
    of_connections = re.findall(r'\.with_labels\(&\["(\w+)"\]\)', rust_in("controller/api"))
    page = (ROOT / "docs/reference/errors.md").read_text(encoding="utf-8")
    codes = re.findall(r"(?m)^\| `(\w+)` \| \d{3} \|", page)
    return {*of_connections, *codes} - FAILURES


def rust_in(folder: str) -> str:
    """All code in a folder, without tests and comments."""
    files = [file for file in sorted((ROOT / folder).rglob("*.rs")) if "tests" not in (file.stem, file.parent.name)]
    code = "".join(file.read_text(encoding="utf-8").partition("#[cfg(test)]\nmod tests {")[0] for file in files)
    return re.sub(r"(?m)^ *//.*", "", code)
