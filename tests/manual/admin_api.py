"""The reference of admin routes and their OpenAPI description, from the router and its handlers."""

import itertools
import json
import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from markup import table
from rust_types import Workspace
from schemas import Schema, Schemas, one_field

CONTROL = ("izar_admin", "control")
GROUP = re.compile(r"\.merge\(needs\((?:None|Some\(Role::(\w+)\)), (\w+)\(\)\)\)")
NOTES_FILE = Path(__file__).with_suffix(".toml")
NOTES = tomllib.loads(NOTES_FILE.read_text())
ERRORS = (
    "Status 400 means an invalid request, 401 an invalid key or token, 403 a missing role, 404 an unknown route or "
    "object, 409 a conflict, and 503 no quorum or no OIDC provider."
)
# How the code of a handler names each type.
PATTERNS = {
    "query": r"\b(?:Asked|Query)<([\w:]+)>",
    "body": r"read::<(\w+)>|(\w+)(?: \{[^{}]*\}\)?)? = [^;]*\bread(?:_up_to)?\(body",
    "answer": r"-> (?:Result<)?Json<(?!Value>)(.*?)>(?:, Error>)? \{",
}


@dataclass(frozen=True, order=True)
class Route:
    role: str
    path: str
    method: str
    handler: str

    def note(self, kind: str) -> str:
        if self.handler not in NOTES[kind]:
            raise LookupError(f'add "{self.handler}" to [{kind}] in {NOTES_FILE}')
        return str(NOTES[kind][self.handler])


def blocks(workspace: Workspace) -> Iterator[str]:
    yield (
        "These are the paths on the admin socket. [Over HTTPS](../administrators.md#over-https-with-a-key), they "
        f"begin with `/admin`, and `/openapi.json` describes their fields. {ERRORS}"
    )
    for role, group in itertools.groupby(routes(workspace), lambda route: route.role):
        yield f"## {role} role"
        rows = [(f"`{route.method.upper()} {route.path}`", route.note("summary")) for route in sorted(group)]
        yield table(("route", "meaning"), rows)


def openapi(workspace: Workspace) -> str:
    """The admin API's part of /openapi.json, with a line for each path and each schema."""
    schemas = Schemas(workspace)
    paths: dict[str, Schema] = {}
    for route in routes(workspace):
        paths.setdefault(f"/admin{route.path}", {})[route.method] = operation(route, schemas)

    error = {"description": ERRORS, "content": {"application/json": {"schema": one_field("error", {"type": "string"})}}}
    scheme = {"type": "http", "scheme": "bearer", "description": "An API key with roles, or an OIDC token."}
    parts = {"responses": {"admin_error": error}, "securitySchemes": {"admin": scheme}, "schemas": lines(schemas.named)}
    return lines({"paths": lines(paths), "components": lines(parts)}) + "\n"


def routes(workspace: Workspace) -> Iterator[Route]:
    router = workspace.source((*CONTROL, "routes"))
    for role, function in [("", "all"), *GROUP.findall(router)]:
        body = router.split(f"fn {function}(")[1].partition("\n}")[0]
        for route in body.split(".route(")[1:]:
            _, path, handlers = route.split('"', 2)
            for method, handler in re.findall(r"\b(get|post|put|patch|delete)\(([\w:]*)", handlers):
                yield Route(role or "Any", path, method, handler)


def operation(route: Route, schemas: Schemas) -> Schema:
    *file, function = route.handler.split("::")
    module = (*CONTROL, *(file or ["routes"]))
    code = re.split(rf"(?m)^(?:pub\S* )?async fn {function}\(", schemas.workspace.source(module))[1].partition("\n}")[0]

    def content(kind: str) -> Schema:
        found = re.search(PATTERNS[kind], code)
        written = "".join(found.groups("")) if found and route.handler not in NOTES[kind] else route.note(kind)
        return {written: {}} if "/" in written else {"application/json": {"schema": schemas.of(module, written)}}

    names = re.findall(r"\{(\w+)\}", route.path)
    parameters = [{"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in names]
    if found := re.search(PATTERNS["query"], code):
        query = schemas.define(schemas.locate(module, found[1]))
        for name, schema in query["properties"].items():
            # A query has no null.
            schema = schema.pop("anyOf", [{}])[0] | schema
            is_required = name in query.get("required", [])
            parameters.append({"name": name, "in": "query", "required": is_required, "schema": schema})

    described = {
        "tags": ["admin"],
        "operationId": "_".join([route.method, "admin", *re.findall(r"\w+", route.path)]),
        "summary": route.note("summary"),
        "description": f"Role: {route.role.lower()}.",
        "security": [{"admin": []}],
        "parameters": parameters,
        "responses": {
            "200": {"description": "The answer.", "content": content("answer")},
            "default": {"$ref": "#/components/responses/admin_error"},
        },
    }
    if "body: " in code.partition(") ->")[0]:
        described["requestBody"] = {"required": True, "content": content("body")}
    return described


def lines(fields: Schema) -> str:
    """An object with a field on each line. A string is JSON already."""
    texts = {key: value if isinstance(value, str) else json.dumps(value) for key, value in fields.items()}
    return "{\n" + ",\n".join(f'"{key}": {text}' for key, text in sorted(texts.items())) + "\n}"
