#!/usr/bin/env python3
"""Generates three pages in docs/reference: `cargo build && tests/manual/reference.py`.

IZAR_PROGRAMS names the folder of the programs, if that is not target/debug.
"""

import os
from pathlib import Path

import admin_api
import commands
import settings

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("IZAR_PROGRAMS", ROOT / "target/debug")).resolve()
REFRESH = "cargo build && tests/manual/reference.py"


def pages() -> dict[Path, str]:
    sources = (
        ("Commands", "`--help`", commands.blocks(PROGRAMS)),
        ("Settings", "the doc comments of the configuration", settings.blocks(PROGRAMS)),
        ("Admin API", "the router", admin_api.blocks(PROGRAMS)),
    )
    texts = {}
    for title, source, blocks in sources:
        page = [f"# {title}", f"Generated from {source} by `{REFRESH}`.", *filter(None, blocks)]
        texts[ROOT / f"docs/reference/{title.lower().replace(' ', '-')}.md"] = "\n\n".join(page) + "\n"
    return texts


if __name__ == "__main__":
    for file, text in pages().items():
        file.write_text(text, encoding="utf-8")
