"""Reads inputs.txt, which says what each long piece tests, and computes the git tree hash of those files.

One commit is enough for that, so it works in a shallow clone. Nothing is written to the repository.
"""

import hashlib
import os
import re
import subprocess
import sys
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path

# Relative to the root of the checkout, where .ci/run works.
INPUTS = Path(".ci/inputs.txt")
EVERY_PIECE = "@every-piece"
NO_PIECE = "@no-piece"

# The words after each name in inputs.txt.
Entries = dict[str, list[str]]
# The paths of a commit, each with its mode and object id.
Files = dict[str, tuple[str, str]]


class GitError(Exception):
    """Git failed, for example because this is no repository."""


class Inputs:
    """Sorts some paths by the pieces that test them."""

    def __init__(self, entries: Entries, paths: Iterable[str]) -> None:
        self.paths = set(paths)
        self.named: dict[str, set[str]] = {}
        for name, words in entries.items():
            added = [self.matching(word) for word in words if not word.startswith("-")]
            removed = [self.matching(word[1:]) for word in words if word.startswith("-")]
            self.named[name] = set().union(*added).difference(*removed)

        # A group that no piece uses names nothing.
        users = [name for name in entries if name in (EVERY_PIECE, NO_PIECE) or not name.startswith("@")]
        self.unnamed = self.paths.difference(*(self.named[name] for name in users))

    def of(self, piece: str) -> set[str]:
        """The paths whose change outdates the piece."""
        if piece not in self.named:
            sys.exit(f"{INPUTS} has no entry for {piece}; add one that names what the piece tests")
        return self.named[piece] | self.named.get(EVERY_PIECE, set()) | self.unnamed

    def tree_hash(self, piece: str, files: Files) -> str:
        """What `git write-tree` would print if the index held only the piece's inputs, abbreviated."""
        # Git orders a tree's entries like the bytes of their whole paths.
        entries = sorted((os.fsencode(path), *files[path]) for path in self.of(piece))
        return tree_id(entries).hex()[:12]

    def matching(self, word: str) -> set[str]:
        if word.startswith("@"):
            return self.named[word]
        pattern = re.compile(re.escape(word).replace(r"\*", "[^/]*") + "(/|$)")
        return set(filter(pattern.match, self.paths))


def read_entries(file: Path = INPUTS) -> Entries:
    if not file.exists():
        sys.exit(f"{file} is missing; restore it from git")
    entries: Entries = {}
    name = ""
    for number, line in enumerate(file.read_text(errors="replace").splitlines(), 1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        if not (name and line[0].isspace()):
            if not re.fullmatch(r"@?[\w/-]+:", words[0]):
                sys.exit(f"{file}:{number}: expected a piece or a @group, and a colon")
            name = words.pop(0)[:-1]
            if name in entries:
                sys.exit(f"{file}:{number}: {name} has an entry already")
            entries[name] = []
        for word in words:
            group = word.removeprefix("-")
            if group.startswith("@") and (group == name or group not in entries):
                sys.exit(f"{file}:{number}: {group} is not defined above")
            if word.endswith(":"):
                sys.exit(f"{file}:{number}: {word} must begin a line")
        entries[name] += words

    for name, words in entries.items():
        if not words:
            sys.exit(f"{file}: {name} has no inputs")
    return entries


def files_of(commit: str) -> Files:
    files = {}
    for entry in git("ls-tree", "-r", "-z", commit).split("\0")[:-1]:
        details, _, path = entry.partition("\t")
        mode, _, object_id = details.split()
        files[path] = (mode, object_id)
    return files


def uncommitted_paths() -> set[str]:
    """The files that were edited, added or deleted since the last commit, unless git ignores them."""
    status = git("status", "--porcelain", "-z", "--no-renames", "--untracked-files=all")
    return {entry[3:] for entry in status.split("\0")[:-1]}


def git(*arguments: str) -> str:
    done = subprocess.run(["git", "--no-optional-locks", *arguments], capture_output=True)
    if done.returncode:
        raise GitError(os.fsdecode(done.stderr).strip())
    return os.fsdecode(done.stdout)


def tree_id(entries: list[tuple[bytes, str, str]]) -> bytes:
    """Hashes sorted paths, with their modes and object ids, as git hashes a tree."""
    content = b""
    for name, group in groupby(entries, key=lambda entry: entry[0].partition(b"/")[0]):
        inside = [(path[len(name) + 1 :], mode, object_id) for path, mode, object_id in group]
        rest, mode, object_id = inside[0]
        if rest:
            content += b"40000 %s\0%s" % (name, tree_id(inside))
        else:
            content += b"%s %s\0%s" % (mode.encode(), name, bytes.fromhex(object_id))
    return hashlib.sha1(b"tree %d\0%s" % (len(content), content)).digest()
