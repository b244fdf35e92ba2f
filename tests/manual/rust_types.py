"""Finds a type of the workspace by its Rust path, through modules, imports and re-exports.

This is no parser. It relies on rustfmt, which puts a module's items in the first column, and on `x.rs` beside `x/`.
test_manual.py compares the result with the settings that the daemons accept.
"""

import re
import subprocess
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

RustPath = tuple[str, ...]
STRUCT = r"^((?:(?:///|#\[).*\n)*)(?:pub\S* )?struct {} \{{\n((?s:.*?))^\}}"
# Types, and those that the macros `names!` and `words!` define.
DEFINITION = r"^(?:pub\S* )?(?:struct|enum|type) {0}\b|^(?:names|words)! \{{\n(?: .*\n)*?    {0}\b"
FIELD = re.compile(r"(.*?)^    (?:pub\S* )?(\w+): ([^\n]+),\n", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Field:
    name: str
    type: str
    # The doc comment and the attributes.
    preamble: str


@dataclass(frozen=True)
class Struct:
    module: RustPath
    preamble: str
    fields: list[Field]


class Workspace:
    def __init__(self, crates: dict[str, Path]) -> None:
        """`crates` has the `src` folder of each library."""
        self.crates = crates

    @classmethod
    def at(cls, root: Path) -> "Workspace":
        command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*/Cargo.toml", ":!vendor"]
        crates = {}
        for line in subprocess.check_output(command, cwd=root, text=True).splitlines():
            manifest = root / line
            name = tomllib.loads(manifest.read_text())["package"]["name"]
            crates[name.replace("-", "_")] = manifest.parent / "src"
        return cls(crates)

    def find(self, module: RustPath, written: str) -> Struct | None:
        """The struct with named fields that `written` means in `module`, if the workspace defines it."""
        path = self.locate(module, written)
        if not path or not (found := re.search(STRUCT.format(path[-1]), self.source(path[:-1]), re.MULTILINE)):
            return None
        fields = [Field(name, type_, preamble) for preamble, name, type_ in FIELD.findall(found[2])]
        return Struct(path[:-1], found[1], fields)

    def locate(self, module: RustPath, written: str) -> RustPath | None:
        """Where the workspace defines the type that `written` means in `module`."""
        return self.resolve(module, tuple(written.split("::")), set())

    def resolve(self, module: RustPath, path: RustPath, seen: set[tuple[RustPath, RustPath]]) -> RustPath | None:
        # Modules may import everything from each other.
        if not path or (module, path) in seen:
            return None
        seen.add((module, path))
        first, rest = path[0], path[1:]

        starts = {"crate": module[:1], "super": module[:-1], "self": module}
        if first in starts:
            return self.resolve(starts[first], rest, seen)
        if first in self.crates:
            return self.resolve((first,), rest, seen)
        if rest and self.source((*module, first)):
            return self.resolve((*module, first), rest, seen)

        source = self.source(module)
        if re.search(DEFINITION.format(re.escape(first)), source, re.MULTILINE):
            return (*module, first)

        imported = list(imports(source))
        named = [target + rest for name, target in imported if name == first and target != (first,)]
        globs = [target[:-1] + path for name, target in imported if name == "*" and target[0] not in path[:-1]]
        return next(filter(None, (self.resolve(module, target, seen) for target in named or globs)), None)

    def source(self, module: RustPath) -> str:
        file = self.crates[module[0]].joinpath(*module[1:] or ["lib"]).with_suffix(".rs")
        return file.read_text() if file.exists() else ""


def imports(source: str) -> Iterator[tuple[str, RustPath]]:
    """Each name that a `use` brings into the module, with its path."""
    for tree in re.findall(r"^(?:pub\S* )?use ([^;]+);", source, re.MULTILINE):
        # Expands the innermost braces first: `a::{b, c}` becomes `a::b,a::c`.
        while group := re.search(r"([\w:]*)\{([^{}]*)\}", tree):
            paths = [group[1] + item.strip() for item in group[2].split(",") if item.strip()]
            tree = tree[: group.start()] + ",".join(paths) + tree[group.end() :]
        for item in tree.split(","):
            written, _, alias = item.partition(" as ")
            path = tuple(written.removesuffix("::self").split("::"))
            yield alias or path[-1], path
