"""The reference of commands, from what the programs print for `--help`."""

import re
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path

from markup import prose, table

PROGRAMS = ("izar", "izar-controller", "izar-agent")
# A subcommand, argument or option, and its description.
Entry = tuple[str, str]


def blocks(folder: Path) -> Iterator[str]:
    yield (
        "A failure exits with 1, wrong usage with 2. Options that a command shares with its subcommands are listed "
        "once. See also [the command line](../console.md#command-line)."
    )
    for program in PROGRAMS:
        yield from describe(folder, [program], set())


def describe(folder: Path, command: list[str], inherited: set[Entry]) -> Iterator[str]:
    # An empty environment keeps the values of variables out of the text.
    text = subprocess.check_output([str(folder / command[0]), *command[1:], "--help"], env={}, encoding="utf-8")
    text, _, examples = text.partition("\nExamples:\n")
    about, _, rest = text.partition("Usage: ")
    usage, *sections = re.split(r"^(\S.*):\n", rest, flags=re.MULTILINE)
    listed = [entry for body in sections[1::2] for entry in entries(body) if entry[0] not in ("help", "-h, --help")]
    subcommands = [name for name, _ in listed if name[0].isalpha()]
    options = [entry for entry in listed if entry[0] not in subcommands]

    yield f"{'##' if len(command) <= 2 else '###'} {' '.join(command)}"
    yield prose(about)
    yield "\n".join(["```text", *(line.strip() for line in usage.strip().splitlines()), "```"])
    yield ", ".join(f"[{name}](#{'-'.join([*command, name])})" for name in subcommands)
    if rows := [(f"`{name}`", meaning) for name, meaning in options if (name, meaning) not in inherited]:
        yield table(("argument", "meaning"), rows)
    if examples:
        yield f"```sh\n{textwrap.dedent(examples)}```"
    for name in subcommands:
        yield from describe(folder, [*command, name], inherited.union(options))


def entries(section: str) -> list[Entry]:
    """clap puts a description beside its name, or below it and indented further."""
    found = []
    for entry in re.split(r"^ {2,6}(?=\S)", section, flags=re.MULTILINE)[1:]:
        name, _, description = entry.partition("  ")
        found.append((name.strip(), " ".join(description.split())))
    return found
