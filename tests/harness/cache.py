#!/usr/bin/env python3
"""Keeps copies of folders that are costly to make, so that another checkout need not make them again.

    cache.py restore NAME KEY FOLDER   makes FOLDER from the copy; fails if there is no sound one, or if FOLDER exists
    cache.py save NAME KEY FOLDER      keeps a copy of FOLDER, if it can

KEY is any text that states all that the contents depend on. The cache is the folder IZAR_TEST_CACHE, or izar-tests in
the user's cache, and may be deleted at any time.

Nothing runs from the cache. Each entry is one archive with a checksum, which is replaced whole and is unpacked into the
checkout. So checkouts need no lock, and cannot change each other's files.
"""

import hashlib
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO

# Above this, the entries that were used longest ago are deleted. A default run keeps about half as much.
MAX_BYTES = 12 << 30
# The cache must not take the room that later builds and the tests need. Izar itself leaves up to 2 % of a disk free.
SPARE_BYTES = 10 << 30
SPARE_SHARE = 0.02

CHECKSUM_BYTES = 4
CHUNK_BYTES = 1 << 20


def main() -> None:
    exit_on_sigterm()
    match sys.argv[1:]:
        case ["restore", name, key, folder]:
            sys.exit(0 if Entry(name, key).restore(Path(folder)) else 1)
        case ["save", name, key, folder]:
            Entry(name, key).save(Path(folder), [Path(folder)])
        case _:
            print(__doc__, file=sys.stderr)
            sys.exit(2)


class Entry:
    """One archive. A fault of the cache is reported, and never raised."""

    def __init__(self, name: str, key: str) -> None:
        # Every entry holds machine code that is linked with the C library.
        digest = hashlib.sha256(os.fsencode(f"{key}\n{platform.machine()} {platform.libc_ver()}")).hexdigest()
        self.name = name
        self.path = cache_folder() / f"{name}-{digest[:32]}.tar"

    def exists(self) -> bool:
        return os.path.isfile(self.path)

    def restore(self, folder: Path, *, as_new: bool = False) -> bool:
        """Makes `folder`, whole or not at all. With `as_new`, all its files get the present time."""
        if os.path.lexists(folder) or not self.exists():
            return False
        try:
            folder.parent.mkdir(parents=True, exist_ok=True)
            with self.path.open("rb", buffering=0) as archive:
                self.verify(archive)
                unpack(archive, folder, as_new)
        except (OSError, subprocess.CalledProcessError) as error:
            report(f"cannot restore {self.name}, so it is made again: {error}")
            return False
        # The time of an entry is that of its last use. The cache may be read-only.
        with suppress(OSError):
            os.utime(self.path)
        report(f"restored {self.name}")
        return True

    def save(self, folder: Path, members: Iterable[Path]) -> None:
        """Keeps these files and folders, which lie in `folder`."""
        members = list(members)
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            make_room(self.path, sum(map(size_bytes, members)))
            self.write(folder, members)
            # Another checkout may have saved an entry meanwhile.
            evict(self.path.parent, MAX_BYTES)
        except (OSError, subprocess.CalledProcessError) as error:
            report(f"cannot keep {self.name}: {error}")
        else:
            report(f"kept {self.name} in {self.path.parent}")

    def write(self, folder: Path, members: list[Path]) -> None:
        names = b"\0".join(os.fsencode(member.relative_to(folder)) for member in members)
        draft = self.path.with_name(f"{self.path.name}.{os.urandom(8).hex()}")
        try:
            with draft.open("x+b", buffering=0) as archive:
                pack = ["tar", "--create", "--file=-", f"--directory={folder}", "--null", "--files-from=-"]
                subprocess.run(pack, input=names, stdout=archive, check=True)
                # tar ignores what follows the end of an archive.
                archive.write(self.checksum(archive, draft.stat().st_size))
            draft.replace(self.path)
        finally:
            draft.unlink(missing_ok=True)

    def verify(self, archive: IO[bytes]) -> None:
        length = os.fstat(archive.fileno()).st_size - CHECKSUM_BYTES
        if length <= 0 or self.checksum(archive, length) != archive.read():
            with suppress(OSError):
                self.path.unlink()
            raise OSError(f"{self.path} is damaged")

    def checksum(self, archive: IO[bytes], length: int) -> bytes:
        """Reads the first `length` bytes. The entry's name counts too, so no other entry passes for it."""
        archive.seek(0)
        crc = zlib.crc32(self.path.name.encode())
        while chunk := archive.read(min(length, CHUNK_BYTES)):
            crc = zlib.crc32(chunk, crc)
            length -= len(chunk)
        return crc.to_bytes(CHECKSUM_BYTES)


def cache_folder() -> Path:
    user_cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    # The scripts change their working folder, so a relative path would name several.
    return Path(os.path.expanduser("~"), os.environ.get("IZAR_TEST_CACHE") or f"{user_cache}/izar-tests")


def unpack(archive: IO[bytes], folder: Path, as_new: bool) -> None:
    with tempfile.TemporaryDirectory(prefix=f".{folder.name}.", dir=folder.parent) as scratch:
        draft = Path(scratch, folder.name)
        draft.mkdir()
        archive.seek(0)
        extract = ["tar", "--extract", "--file=-", "--no-same-owner", f"--directory={draft}"]
        subprocess.run(extract, stdin=archive, check=True)
        if as_new:
            # The clock of files is coarser than `time.time`, and a later file must not seem older than these.
            os.utime(draft)
            now_ns = draft.stat().st_mtime_ns
            for path in draft.rglob("*"):
                os.utime(path, ns=(now_ns, now_ns), follow_symlinks=False)
        draft.rename(folder)


def size_bytes(member: Path) -> int:
    return sum(path.lstat().st_size for path in (member, *member.rglob("*")))


def make_room(path: Path, needed_bytes: int) -> None:
    if needed_bytes > MAX_BYTES:
        raise OSError(f"its {needed_bytes >> 20} MiB exceed the cache's {MAX_BYTES >> 20} MiB")
    disk = shutil.disk_usage(path.parent)
    if disk.free - needed_bytes < SPARE_BYTES + SPARE_SHARE * disk.total:
        raise OSError(f"the disk of {path.parent} has only {disk.free >> 20} MiB free")
    path.unlink(missing_ok=True)
    evict(path.parent, MAX_BYTES - needed_bytes)


def evict(folder: Path, max_bytes: int) -> None:
    """Keeps the entries that were used last. The drafts of interrupted runs count as entries."""
    entries = []
    for path in folder.glob(f"*-{'[0-9a-f]' * 32}.tar*"):
        with suppress(FileNotFoundError):
            entries.append((path.stat(), path))
    kept_bytes = 0
    for status, path in sorted(entries, key=lambda entry: entry[0].st_mtime, reverse=True):
        kept_bytes += status.st_size
        if kept_bytes > max_bytes:
            path.unlink(missing_ok=True)


def exit_on_sigterm() -> None:
    """Lets an interrupted run delete its drafts."""
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))


def report(message: str) -> None:
    print(f"cache: {message}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
