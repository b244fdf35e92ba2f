"""The reference of admin routes, from the admin API's part of /openapi.json."""

from collections.abc import Iterator
from pathlib import Path

import schemas
from markup import table

ROLES = ("Any", "System", "Security", "Audit")


def blocks(programs: Path) -> Iterator[str]:
    document = schemas.printed_by(programs, "controller")["admin"]
    errors = document["components"]["responses"]["admin_error"]["description"]
    yield (
        "These are the paths on the admin socket. [Over HTTPS](../administrators.md#over-https-with-a-key), they "
        f"begin with `/admin`, and `/openapi.json` describes their fields. {errors}"
    )

    rows: dict[str, list[tuple[str, str]]] = {f"Role: {role.lower()}.": [] for role in ROLES}
    for path, methods in sorted(document["paths"].items()):
        for method, operation in sorted(methods.items()):
            route = f"`{method.upper()} {path.removeprefix('/admin')}`"
            rows[operation["description"]].append((route, operation["summary"]))
    for role, routes in zip(ROLES, rows.values(), strict=True):
        yield f"## {role} role"
        yield table(("route", "meaning"), routes)
