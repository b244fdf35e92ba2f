"""Lays out a page whose facts come from the source, and whose wording, in both languages, from a file in texts/.

That file has a `title`, an `intro`, `columns`, and sections with an optional `title` and `intro`, and their `rows`.
A text is a pair of English and Chinese, or one string that serves both.
"""

import tomllib
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from pathlib import Path
from typing import Any

from markup import table

Entry = dict[str, Any]


class Language(IntEnum):
    """The index of its text in a pair."""

    ENGLISH = 0
    CHINESE = 1

    def of(self, text: str | list[str]) -> str:
        return text if isinstance(text, str) else text[self]


def load(name: str) -> Entry:
    return tomllib.loads((Path(__file__).parent / f"texts/{name}.toml").read_text(encoding="utf-8"))


def rows(page: Entry) -> list[Entry]:
    return [row for section in page["section"] for row in section["rows"]]


def blocks(page: Entry, language: Language, cells: Callable[[Entry], Sequence[str]]) -> Iterator[str]:
    yield language.of(page["intro"])
    for section in page["section"]:
        if "title" in section:
            yield f"## {language.of(section['title'])}"
        yield language.of(section.get("intro", ""))
        header = [language.of(column) for column in section.get("columns", page["columns"])]
        yield table(header, map(cells, section["rows"]))


def check_complete(name: str, in_source: Iterable[object], described: Iterable[object]) -> None:
    found, listed = set(in_source), set(described)
    if found != listed:
        missing, stale = (sorted(map(str, some)) for some in (found - listed, listed - found))
        raise ValueError(f"tests/manual/texts/{name}.toml lacks {missing}, and the source lacks {stale}")
