"""Adapts the repository's Markdown to MkDocs, so that the pages need no syntax that only the site understands."""

import os
import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
CHINESE = "zh-CN/"
# The pages outside docs, and their names in the site.
OUTSIDE = {"README": "about", "CHANGELOG": "changelog", "CONTRIBUTING": "contributing", "SECURITY": "security"}
OTHER_FILES = {"LICENSE": "license.txt", "controller/console/icon.svg": "icon.svg"}
# This folder, and sample documents that would become pages.
LEFT_OUT = re.compile(r"^docs/site/|^docs/examples/.*\.md$")


def on_config(config: MkDocsConfig) -> None:
    # The site has no fixed address.
    config.theme.static_templates.discard("sitemap.xml")


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Adds each file under its path in the repository, against which MkDocs resolves and checks links."""

    def add(name: str, source: str, address: str) -> None:
        file = File.generated(config, name, abs_src_path=str(ROOT / source))
        file.dest_uri = address
        files.append(file)

    found = addresses()
    for source, address in found.items():
        add(source, source, address)
        # Chinese readers must also find the pages that exist only in English.
        if address.endswith(".html") and in_language(address, CHINESE) not in found.values():
            add(source.replace(".md", ".zh-CN.md"), source, CHINESE + address)


def on_page_markdown(markdown: str, page: Page, files: Files, **_: Any) -> str:
    def without_source_link(link: re.Match[str]) -> str:
        """The site holds no source code, so it gives the path instead."""
        label, target = link.groups()
        path = posixpath.normpath(f"{page.file.src_uri}/../{target}")
        if path in files.src_uris or path.startswith("docs/") or not (ROOT / path).exists():
            return link[0]
        return f"`{path}`" if label.strip("`") in path else f"{label} (`{path}`)"

    markdown = re.sub(r"\[([^][]+)\]\(([\w./-]+)\)", without_source_link, markdown)
    # The header links to the other language.
    markdown = re.sub(r"(?m)^\[(中文|English)\]\(.*\n", "", markdown, count=1)
    # Python-Markdown continues a list's item only after four spaces. The first branch skips code outside lists.
    return re.sub(r"(?ms:^```.*?^```)|(?m:^( {2,3})\S.*\n(?:\1.*\n|\n)*)", indented, markdown)


def on_page_content(html: str, page: Page, **_: Any) -> str:
    # In a table, GitHub reads \| as | even inside code.
    html = re.sub(r"<td>.*</td>", lambda cell: cell[0].replace("\\|", "|"), html)
    if page.file.name == "operating":
        # Alerts link to their rows in the runbook.
        html = re.sub(r"<tr>(?=\s*<td><code>(Izar\w+))", r'<tr id="\1">', html)
    return html


def on_page_context(context: dict[str, Any], page: Page, **_: Any) -> None:
    prefix = CHINESE if page.url.startswith(CHINESE) else ""
    context["language"] = prefix.rstrip("/") or "en"
    context["home"] = f"{prefix}index.html"
    context["translation"] = in_language(page.url, "" if prefix else CHINESE)
    context["parts"] = navigation(context["pages"], prefix)


def addresses() -> dict[str, str]:
    """Each file's path in the repository, and its path in the site."""
    found = dict(OTHER_FILES)
    for stem, name in OUTSIDE.items():
        found[f"{stem}.md"] = f"{name}.html"
        if (ROOT / f"{stem}.zh-CN.md").exists():
            found[f"{stem}.zh-CN.md"] = f"{CHINESE}{name}.html"
    for source in sorted(os.environ["SOURCES"].splitlines()):
        if source.startswith("docs/") and not LEFT_OUT.search(source):
            found[source] = source.removeprefix("docs/").replace("README", "index").replace(".md", ".html")
    return found


def navigation(files: list[File], prefix: str) -> dict[str, list[File]]:
    """The headings of the manual's index, each with the whole pages that it links to."""
    folder = f"docs/{prefix}"
    by_source = {file.src_uri: file for file in files}
    by_address = {file.url: file for file in files}
    parts = {}
    for section in (ROOT / folder / "README.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        heading, _, text = section.partition("\n")
        linked = [by_source[posixpath.normpath(folder + link)] for link in re.findall(r"\]\(([^)]+\.md)\)", text)]
        parts[heading] = [by_address[in_language(file.url, prefix)] for file in linked]
    return parts


def in_language(address: str, prefix: str) -> str:
    return prefix + address.removeprefix(CHINESE)


def indented(block: re.Match[str]) -> str:
    return re.sub(f"(?m)^{block[1]}", "    ", block[0]) + "\n" if block[1] else block[0]
