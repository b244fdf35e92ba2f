"""Writes the notices of the third-party code in a release or an image.

    cargo metadata --locked --format-version 1 --filter-platform TARGET | python3 notices.py

It covers the crates of the bill of materials, Rust's standard library and the manual's search. The texts come from the
crates that Cargo has downloaded, so it needs no tool and no other network. A crate that was published without its
licence gets the standard text. The same inputs give the same bytes.
"""

import dataclasses
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import sbom

ROOT = Path(__file__).resolve().parents[2]
# Images get everything in share/izar.
NAME = "share/izar/THIRD-PARTY-NOTICES.txt"

# The first of these that a crate offers is chosen.
STANDARD_TEXTS = {
    "Apache-2.0": ROOT / "LICENSE",
    **{name: ROOT / f"ansible/release/licenses/{name}.txt" for name in ("MIT", "BSD-3-Clause", "MPL-2.0")},
}
NOTICE_PATH = re.compile(r"licen[cs]e|(^|/)(copying|copyright|notice)", re.IGNORECASE)
SOURCE_SUFFIXES = (".rs", ".c", ".h", ".py", ".sh", ".toml", ".yml", ".yaml")
# Nothing in these folders of a crate reaches a program.
UNBUILT_FOLDERS = ("tests", "benches", "examples", ".github")
# Words that tell a licence's terms from a file that only names a licence, or points to one.
TERMS = re.compile(r"warrant(y|ies)|as.is", re.IGNORECASE)

INTRODUCTION = """\
THIRD-PARTY NOTICES

Izar's programs and manual are built from the components below, which are used unchanged. Each entry names its licence,
where to get its source code, and the numbers of its texts in the second part of this file. Where a standard text names
no copyright holder, the holders are the component's authors.
"""
RULE = "=" * 79


class UnknownLicense(Exception):
    """A crate has no licence text, and there is no standard one for it."""


@dataclasses.dataclass
class Component:
    name: str
    license: str
    authors: str
    source: str
    texts: list[str]


def document(metadata: dict[str, Any]) -> str:
    """`metadata` is the output of `cargo metadata --filter-platform`."""
    needed = sbom.needed(metadata)
    # Izar's own crates have no source.
    packages = [package for package in metadata["packages"] if package["id"] in needed and package["source"]]
    components = sorted(map(crate, packages), key=lambda component: component.name)

    parts = [INTRODUCTION]
    numbers: dict[str, int] = {}
    for component in (manual_search(), standard_library(), *components):
        texts = sorted({numbers.setdefault(text, len(numbers) + 1) for text in component.texts})
        parts.append(
            f"{component.name}\n"
            f"    Licence: {component.license}\n"
            f"    Authors: {component.authors}\n"
            f"    Source:  {component.source}\n"
            f"    Texts:   {', '.join(map(str, texts))}\n"
        )
    parts += [f"{RULE}\nText {number}\n{RULE}\n\n{text}\n" for text, number in numbers.items()]
    return "\n".join(parts)


def crate(package: dict[str, Any]) -> Component:
    name, version = package["name"], package["version"]
    folder = Path(package["manifest_path"]).parent
    files = notice_files(folder)
    if package["license_file"] and (folder / package["license_file"]).is_file():
        files.add(folder / package["license_file"])
    texts = {file: read(file) for file in sorted(files)}

    # The files in deeper folders belong to code that the crate has copied from elsewhere.
    own_texts = [text for file, text in texts.items() if file.parent == folder]
    expression = package["license"] or "see its texts"
    has_terms = any(map(TERMS.search, own_texts if package["license"] else texts.values()))
    return Component(
        name=f"{name} {version}",
        license=expression,
        authors=", ".join(package["authors"]) or f"the authors of {name}",
        source=f"https://crates.io/api/v1/crates/{name}/{version}/download",
        texts=[*texts.values(), *([] if has_terms else standard_texts(name, expression))],
    )


def notice_files(folder: Path) -> set[Path]:
    found: set[Path] = set()
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if name not in UNBUILT_FOLDERS]
        prefix = os.path.relpath(parent, folder)
        notices = (name for name in names if NOTICE_PATH.search(f"{prefix}/{name}"))
        found.update(Path(parent, name) for name in notices if not name.endswith(SOURCE_SUFFIXES))
    return found


def standard_texts(name: str, expression: str) -> list[str]:
    """One text for a choice of licences, and all of them if several may apply together."""
    words = set(re.findall(r"[\w.+-]+", expression))
    known = [identifier for identifier in STANDARD_TEXTS if identifier in words]
    is_choice = not words & {"AND", "WITH"}
    if not known or (not is_choice and words - {"AND", "OR", *known}):
        raise UnknownLicense(
            f"{name} has no licence file, and there is no standard text for `{expression}`; "
            "add it to STANDARD_TEXTS in ansible/release/notices.py"
        )
    return [read(STANDARD_TEXTS[identifier]) for identifier in (known[:1] if is_choice else known)]


def manual_search() -> Component:
    [version] = re.findall(r"(?m)^pagefind_bin==(\S+)", read(ROOT / "docs/site/requirements.txt"))
    return Component(
        name=f"Pagefind {version} (the manual's search)",
        license="MIT",
        authors="Pagefind",
        source="https://github.com/Pagefind/pagefind",
        texts=[read(ROOT / "docs/site/assets/pagefind-license.txt")],
    )


def standard_library() -> Component:
    expression = "MIT OR Apache-2.0"
    return Component(
        name="Rust's standard library",
        license=expression,
        authors="The Rust Project Developers",
        source="https://github.com/rust-lang/rust",
        texts=standard_texts("std", expression),
    )


def read(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace").strip("\n").rstrip()


if __name__ == "__main__":
    try:
        sys.stdout.buffer.write(document(json.load(sys.stdin.buffer)).encode())
    except (UnknownLicense, OSError, json.JSONDecodeError) as error:
        sys.exit(f"cannot write the third-party notices: {error}")
