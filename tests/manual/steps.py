"""Finds what a page tells its reader to run, and the output that it shows.

In a `console` block, each line with `$ ` is a command, and the lines below it are its output. An `sh` block has only
commands, and a `python` block is one program. A block after the paragraph "Output:" shows what the one before prints.

A line `<a id="retries"></a>` begins a part of a page, which a test opens as "api#retries". The page's name alone means
the text before the first such line, and the part whose id is that name.
"""

import re
from dataclasses import dataclass
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
PART = re.compile(r'(?m)^<a id="([\w-]+)"></a>$')
FENCED = re.compile(r"(?ms)^( *)```(\w*)\n(.*?)^\1```$")
# A command goes on after a backslash, within single quotes, and until its loop or here-document ends.
COMMAND = r"(?:for [^\n]*; do\n(?s:.*?)\ndone|.*<<'END'\n(?s:.*?)\nEND|(?:#.*|\\\n|\"[^\"\n]*\"|'[^']*'|.)+)"


@dataclass
class Block:
    language: str
    text: str
    is_output: bool


@dataclass
class Step:
    code: str
    # None if the page does not show it.
    output: str | None = None
    is_python: bool = False


def parts(page: str) -> dict[str, str]:
    """The text of each part of a page, by the name that opens it."""
    first, *rest = PART.split((DOCS / f"{page}.md").read_text())
    found = {page: first}
    for anchor, text in zip(rest[::2], rest[1::2], strict=True):
        name = page if anchor == page else f"{page}#{anchor}"
        found[name] = found.get(name, "") + text
    return found


def read(*names: str) -> str:
    return "".join(parts(name.partition("#")[0])[name] for name in names)


def blocks(text: str) -> list[Block]:
    return [
        Block(
            language=found[2],
            text=re.sub(rf"(?m)^{found[1]}", "", found[3]),
            is_output=text[: found.start()].split()[-1] in ("Output:", "输出："),
        )
        for found in FENCED.finditer(text)
    ]


def steps(text: str) -> list[Step]:
    found: list[Step] = []
    for block in blocks(text):
        if block.is_output:
            found[-1].output = block.text
        elif block.language == "python":
            found.append(Step(block.text, is_python=True))
        elif block.language == "sh":
            commands = map(without_comment, re.findall(COMMAND, block.text))
            found += [Step(command) for command in commands if command]
        elif block.language == "console":
            for command, output in re.findall(rf"(?m)^\$ ({COMMAND})\n((?:(?!\$ ).*\n)*)", block.text):
                found.append(Step(without_comment(command), output))
    return found


def without_comment(command: str) -> str:
    return re.sub(r"(^| +)# .*$", "", command)
