"""The reference of settings, from the doc comments of each daemon's `Config` and the structs that it contains."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from markup import prose, table
from rust_types import Field, Struct, Workspace

DAEMONS = ("controller", "agent")
# Any other value, such as a name, a choice or a hash, is written as a string.
TYPES = {r"[ui](\d+|size)|NonZero.*": "integer", r"f\d+": "number", "bool": "boolean", "PathBuf": "path"}


@dataclass(frozen=True)
class Table:
    # Such as `[api]`, `[[members]]` or `[alerts.mail.NAME]`; empty for the top of the file.
    header: str
    description: str
    # The key, type and description of each value.
    rows: list[tuple[str, str, str]]


def blocks(workspace: Workspace) -> Iterator[str]:
    yield "See [complete files](../configuration.md). A required key is needed only if its table is present."
    for daemon in DAEMONS:
        yield f"## {daemon}.toml"
        for section in tables(workspace, daemon):
            if section.header:
                yield f"### {daemon}: `{section.header}`"
                yield prose(section.description)
            yield table(("key", "type", "meaning"), ((f"`{key}`", *rest) for key, *rest in section.rows))


def tables(workspace: Workspace, daemon: str) -> list[Table]:
    config = workspace.find((f"izar_{daemon}", "main"), "Config")
    if config is None:
        raise LookupError(f"main.rs of izar-{daemon} imports no struct Config")
    return walk(workspace, config, "", "")


def walk(workspace: Workspace, struct: Struct, header: str, description: str) -> list[Table]:
    rows = []
    children = []
    for field in struct.fields:
        if has_attribute(field.preamble, "skip"):
            continue
        container, inner = unwrap(field.type)
        key = f"{field.name}.NAME" if container.endswith("Map") else field.name
        is_list = container in ("Vec", "BTreeSet")
        child = workspace.find(struct.module, inner)

        if child and has_attribute(child.preamble, "deny_unknown_fields"):
            path = f"{header.strip('[]')}.{key}".lstrip(".")
            text = comment(field.preamble) or comment(child.preamble)
            text += " Required." if is_required(struct, field) else ""
            children += walk(workspace, child, f"[[{path}]]" if is_list else f"[{path}]", text)
        else:
            kind = next((name for pattern, name in TYPES.items() if re.fullmatch(pattern, inner)), "string")
            kind = f"list of {kind}s" if is_list else kind
            kind += ", required" if is_required(struct, field) else ""
            rows.append((key, kind, comment(field.preamble)))
    return [Table(header, description, rows), *children]


def unwrap(rust_type: str) -> tuple[str, str]:
    """The container, if any, and the type of its values."""
    rust_type = re.sub(r"^Option<(.*)>$", r"\1", rust_type)
    found = re.fullmatch(r"(Vec|BTreeSet|\w+Map)<(?:.*, )?(.*)>", rust_type)
    return (found[1], found[2]) if found else ("", rust_type)


def is_required(struct: Struct, field: Field) -> bool:
    return not field.type.startswith("Option<") and not has_attribute(struct.preamble + field.preamble, "default")


def has_attribute(preamble: str, name: str) -> bool:
    return re.search(rf"#\[serde\([^]]*\b{name}\b", preamble) is not None


def comment(preamble: str) -> str:
    """The doc comment, without the brackets of rustdoc's links."""
    return re.sub(r"\[(`[^`]+`)\]", r"\1", " ".join(re.findall(r"/// (.*)", preamble)))
