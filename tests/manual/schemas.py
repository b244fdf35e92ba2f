"""JSON schemas of the workspace's types, from their sources and serde's attributes.

Deriving them would add a macro to some 200 types in ten crates, and to every build. What this does not understand is
an error, and tests/python/test_openapi.py compares the result with what a cluster accepts and answers.
"""

import re
from collections.abc import Iterator
from typing import Any

from rust_types import RustPath, Workspace

Schema = dict[str, Any]
SIMPLE: dict[str, Schema] = {
    r"u\d+|usize|NonZeroU\w+": {"type": "integer", "minimum": 0},
    r"i\d+": {"type": "integer"},
    r"f\d+": {"type": "number"},
    r"bool": {"type": "boolean"},
    r"\(\)": {"type": "null"},
    r"String|(&'\w+ )?str|PathBuf|IpAddr|IpNet|SocketAddr|Hash|TurnId|ItemId|NumericsId": {"type": "string"},
    r"Value|RawValue": {},
}
WRAPPERS = ("Box", "Arc", "Tagged", "WithOldNames")
# Comments and attributes.
PREAMBLE = r"(?:\s*(?://.*\n|#\[[^\]]*\]))*\s*"
ITEM = r"^((?:(?://|#\[).*\n)*)(?:pub\S* )?(struct|enum|type) {}\b(?: = |<T>)?(.*(?=;$)| \{{\n(?s:.*?)^\}})"


class Schemas:
    def __init__(self, workspace: Workspace) -> None:
        self.workspace = workspace
        # The schemas that others refer to.
        self.named: dict[str, Schema] = {}

    def of(self, module: RustPath, written: str) -> Schema:
        """The schema of a type as it is written in a module. `{ name: Type }` is an object."""
        outer, _, inner = written.removesuffix(">").partition("<")
        name = outer.split("::")[-1]
        for pattern, schema in SIMPLE.items():
            if re.fullmatch(pattern, name):
                return schema
        if written[0] == "{":
            return self.fields(module, written[1:-1], "")
        if written[0] == "[":
            return {"type": "array", "items": self.of(module, written[1:-1].rsplit(";", 1)[0])}
        if written[0] == "(":
            parts = [self.of(module, part) for _, part in members(written[1:-1])]
            return parts[0] if len(parts) == 1 else {"type": "array", "prefixItems": parts}
        if name in WRAPPERS:
            return self.of(module, inner)
        if name == "Option":
            return {"anyOf": [self.of(module, inner), {"type": "null"}]}
        if name in ("Vec", "VecDeque", "BTreeSet"):
            return self.of(module, f"[{inner};]")
        if name in ("BTreeMap", "HashMap", "Map"):
            return {"type": "object", "additionalProperties": self.of(module, inner.partition(", ")[2])}
        # It is read as a map, to tell a missing field from null.
        if name == "Changes":
            return self.of(module, "izar_state::access::policy::Policy")

        path = self.locate(module, outer)
        if inner:
            return self.define(path, "::".join(self.locate(module, inner)))
        key = ".".join(path).removeprefix("izar_")
        if key not in self.named:
            # A type may contain itself.
            self.named[key] = {}
            self.named[key] = self.define(path)
        return {"$ref": f"#/components/schemas/{key}"}

    def locate(self, module: RustPath, written: str) -> RustPath:
        if path := self.workspace.locate(module, written):
            return path
        raise LookupError(f"{'::'.join(module)} uses {written}; teach it to {__file__}")

    def define(self, path: RustPath, argument: str = "") -> Schema:
        """`argument` is the `T` of a generic type."""
        module, name, source = path[:-1], path[-1], self.workspace.source(path[:-1])
        found = re.search(ITEM.format(name), source, re.MULTILINE)
        if not found:
            words = re.search(rf"^    {name} \{{([^}}]*)", source, re.MULTILINE)
            return {"type": "string"} | ({"enum": re.findall(r'= "(.*?)"', words[1])} if words else {})

        preamble, kind, body = (group.strip() for group in found.groups())
        body = body.replace("<T>", f"<{argument}>")
        if other := attribute(preamble, "(?:try_)?from"):
            schema = self.of(module, other)
        elif kind == "enum":
            schema = self.variants(module, body[1:-1], preamble)
        elif body[0] == "{":
            schema = self.fields(module, body[1:-1], preamble)
        else:
            schema = self.of(module, body)
        return schema | description(preamble)

    def fields(self, module: RustPath, body: str, outer: str) -> Schema:
        properties, required, flattened = {}, [], []
        for preamble, field in members(body):
            name, _, written = field.partition(": ")
            if attribute(preamble, "flatten"):
                flattened.append(self.of(module, written))
            elif not attribute(preamble, "skip"):
                name = attribute(preamble, "rename") or name
                properties[name] = self.of(module, written) | description(preamble)
                if not written.startswith("Option<") and not attribute(outer + preamble, "default|skip_serializing_if"):
                    required.append(name)
        schema = {"type": "object", "properties": properties, "required": required, "allOf": flattened}
        return {key: value for key, value in schema.items() if value}

    def variants(self, module: RustPath, body: str, outer: str) -> Schema:
        words, others = [], []
        for preamble, variant in members(body):
            _, name, rest = re.split(r"^(\w+) ?(?:=.*)?", variant)
            content = self.of(module, rest) if rest else {}
            if case := attribute(outer, "rename_all"):
                separator = {"lowercase": "", "snake_case": "_", "kebab-case": "-"}[case]
                name = re.sub(r"\B(?=[A-Z])", separator, name).lower()
            name = attribute(preamble, "rename") or name

            if attribute(outer + preamble, "untagged"):
                others.append(content)
            elif tag := attribute(outer, "tag"):
                others.append({"allOf": [one_field(tag, {"const": name}), content]})
            elif rest:
                others.append(one_field(name, content))
            else:
                words.append(name)
        if words:
            others.append({"type": "string", "enum": words})
        return others[0] if len(others) == 1 else {"anyOf": others}


def members(body: str) -> Iterator[tuple[str, str]]:
    """Splits fields or variants at their commas. Yields the preamble and the text of each."""
    depth, start = 0, 0
    for token in re.finditer(r"//.*|[(\[{<>}\]),]", body + ","):
        depth += (token[0] in "([{<") - (token[0] in ">}])")
        if token[0] == "," and depth == 0:
            _, preamble, text = re.split(rf"\A({PREAMBLE})(?:pub(?:\(\w+\))? )?", body[start : token.start()])
            start = token.end()
            if text:
                yield preamble, text.strip()


def attribute(preamble: str, name: str) -> str:
    """The value of one of serde's attributes, its name if it has none, or "" if it is not there."""
    found = re.search(rf'#\[serde\((?:[^\]]*,)?\s*({name})\b(?: = "(.*?)")?', preamble)
    return found[2] or found[1] if found else ""


def description(preamble: str) -> Schema:
    text = " ".join(re.findall(r"/// (.*)", preamble))
    return {"description": re.sub(r"\[(`.*?`)\]", r"\1", text)} if text else {}


def one_field(name: str, schema: Schema) -> Schema:
    return {"type": "object", "properties": {name: schema}, "required": [name]}
