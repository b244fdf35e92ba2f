"""The reference of error codes. Codes and statuses are read from the source, and texts/errors.toml explains them."""

import re
from collections.abc import Iterator
from pathlib import Path

import error_codes
import texts
from texts import Entry, Language


def blocks(root: Path, language: Language) -> Iterator[str]:
    def cells(row: Entry) -> list[str]:
        status = [row["status"]] if "status" in row else []
        chinese = row.get("chinese") or in_console[row["code"]]
        return [f"`{row['code']}`", *status, language.of([row["english"], chinese])]

    console = (root / "controller/console/zh-CN-codes.js").read_text(encoding="utf-8")
    in_console = dict(re.findall(r'(\w+):\s+"(.*)",', console.partition("CODES = {")[2].partition("\n};")[0]))
    codes = error_codes.in_source(root)
    statuses = {code: status for code, status in codes if status}

    page = texts.load("errors")
    of_requests = page["section"][0]["rows"]
    for row in of_requests:
        row["status"] = statuses.get(row["code"], "no status")
    of_requests.sort(key=lambda row: row["status"])
    texts.check_complete("errors", codes, ((row["code"], row.get("status", "")) for row in texts.rows(page)))
    return texts.blocks(page, language, cells)
