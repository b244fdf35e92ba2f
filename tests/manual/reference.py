#!/usr/bin/env python3
"""Generates the manual's reference pages: `cargo build && tests/manual/reference.py`.

IZAR_PROGRAMS names the folder of the programs, if that is not target/debug. `--source-only` needs no programs, and
writes only the limits, the metrics and the error codes.
"""

import argparse
import os
from pathlib import Path

import admin_api
import commands
import errors
import limits
import metrics
import settings
import texts
from texts import Language

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("IZAR_PROGRAMS", ROOT / "target/debug")).resolve()
REFRESH = "cargo build && tests/manual/reference.py"


def pages() -> dict[Path, str]:
    return from_programs() | from_source()


def from_programs() -> dict[Path, str]:
    """These pages are in English only, like the texts that they show."""
    sources = (
        ("Commands", "`--help`", commands.blocks(PROGRAMS)),
        ("Settings", "the doc comments of the configuration", settings.blocks(PROGRAMS)),
        ("Admin API", "the router", admin_api.blocks(PROGRAMS)),
    )
    found = {}
    for title, source, blocks in sources:
        page = [f"# {title}", f"Generated from {source} by `{REFRESH}`.", *filter(None, blocks)]
        found[ROOT / f"docs/reference/{title.lower().replace(' ', '-')}.md"] = "\n\n".join(page) + "\n"
    return found


def from_source() -> dict[Path, str]:
    """These pages are in both languages."""
    sources = {"limits.md": limits.blocks, "reference/metrics.md": metrics.blocks, "reference/errors.md": errors.blocks}
    found = {}
    for path, blocks in sources.items():
        name, up = Path(path).stem, "../" * path.count("/")
        wording, command = f"`tests/manual/texts/{name}.toml`", "`tests/manual/reference.py --source-only`"
        origin = [f"Generated from the source and {wording} by {command}.", f"由 {command} 根据源码和 {wording} 生成。"]
        for language in Language:
            page = [
                f"# {language.of(texts.load(name)['title'])}",
                language.of([f"[中文]({up}zh-CN/{path})", f"[English](../{up}{path})"]),
                language.of(origin),
                *filter(None, blocks(ROOT, language)),
            ]
            found[ROOT / language.of(["docs", "docs/zh-CN"]) / path] = "\n\n".join(page) + "\n"
    return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--source-only", action="store_true")
    for file, text in (from_source() if parser.parse_args().source_only else pages()).items():
        file.write_text(text, encoding="utf-8")
