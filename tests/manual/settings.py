"""The reference of settings, from the derived schema of each daemon's `Config`, which has its doc comments.

A schema does not tell a path from a string, so a path needs `#[schemars(extend("format" = "path"))]`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import schemas
from markup import prose, table
from schemas import Schema

DAEMONS = ("controller", "agent")
# Any other value, such as a name, a choice or a hash, is written as a string.
TYPES = ("integer", "number", "boolean")


@dataclass(frozen=True)
class Table:
    # Such as `[api]`, `[[members]]` or `[alerts.mail.NAME]`; empty for the top of the file.
    header: str
    description: str
    # The key, type and description of each value.
    rows: list[tuple[str, str, str]]


def blocks(programs: Path) -> Iterator[str]:
    yield (
        "See [complete files](../bare-metal.md#configuration). A required key is needed only if its table is present."
    )
    for daemon in DAEMONS:
        yield f"## {daemon}.toml"
        for section in tables(programs, daemon):
            if section.header:
                yield f"### {daemon}: `{section.header}`"
                yield prose(section.description)
            yield table(("key", "type", "meaning"), ((f"`{key}`", *rest) for key, *rest in section.rows))


def tables(programs: Path, daemon: str) -> list[Table]:
    config = schemas.printed_by(programs, daemon)["settings"]
    return walk(config["$defs"], config, "", "")


def walk(definitions: dict[str, Schema], struct: Schema, header: str, description: str) -> list[Table]:
    rows = []
    children = []
    for name, field in struct["properties"].items():
        outer = resolve(definitions, field)
        element = outer.get("items")
        entry = outer.get("additionalProperties")
        if entry is True:
            rows.append((name, "table", comment(field)))
            continue
        inner = resolve(definitions, element or entry or outer)
        key = f"{name}.NAME" if entry else name
        is_required = name in struct.get("required", [])

        if "properties" in inner:
            path = f"{header.strip('[]')}.{key}".lstrip(".")
            text = comment(field) or comment(inner)
            text += " Required." if is_required else ""
            children += walk(definitions, inner, f"[[{path}]]" if element else f"[{path}]", text)
        else:
            kind = f"list of {type_name(inner)}s" if element else type_name(inner)
            kind += ", required" if is_required else ""
            rows.append((key, kind, comment(field)))
    return [Table(header, description, rows), *children]


def resolve(definitions: dict[str, Schema], schema: Schema) -> Schema:
    """The schema behind an `Option` and a reference."""
    schema = schema.get("anyOf", [schema])[0]
    return definitions[schema["$ref"].removeprefix("#/$defs/")] if "$ref" in schema else schema


def type_name(schema: Schema) -> str:
    if schema.get("format") == "path":
        return "path"
    return next((name for name in TYPES if name in schema.get("type", [])), "string")


def comment(schema: Schema) -> str:
    """The doc comment, without the brackets of rustdoc's links."""
    return re.sub(r"\[(`[^`]+`)\]", r"\1", schema.get("description", ""))
