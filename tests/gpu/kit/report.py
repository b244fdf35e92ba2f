"""The report: one Markdown file, and one archive of the logs. Both are readable at any time."""

import contextlib
import io
import tarfile
import threading
import time
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path

from kit.processes import Failure

# A longer log keeps its start and its end, so that the archive stays small enough to send.
MAX_LOG_BYTES = 2 << 20


class Section:
    """What one step has found so far."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_finished = False
        self.failures: list[str] = []
        self.blocks: dict[str, str] = {}
        self.summary: list[str] = []

    def verdict(self) -> str:
        if self.failures:
            return "FAILED"
        return "passed" if self.is_finished else "UNFINISHED"

    def fail(self, reason: str) -> None:
        self.failures.append(reason)
        print(f"{self.name}: FAILED: {reason.splitlines()[0][:200]}", flush=True)

    def check(self, holds: bool, finding: str) -> None:
        """Reports a finding, which fails the step unless it holds."""
        if holds:
            self.note(finding)
        else:
            self.fail(finding)

    def note(self, text: str) -> None:
        """Adds a paragraph that also appears in the summary."""
        self.blocks[text] = text
        self.summary.append(text)

    def table(self, title: str, header: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
        """Adds a table, or replaces the one with this title."""
        lines = [header, ["---"] * len(header), *rows]
        text = "\n".join("| " + " | ".join(str(cell).replace("|", "/") for cell in line) + " |" for line in lines)
        self.blocks[title] = f"{title}\n\n{text}"

    @contextlib.contextmanager
    def catching(self, subject: str = "") -> Iterator[None]:
        """Turns an error into a failure of the step, whose other parts go on."""
        prefix = f"{subject}: " if subject else ""
        try:
            yield
        except Failure as error:
            self.fail(f"{prefix}{error}")
        except Exception as error:
            self.fail(f"{prefix}{error!r}\n{traceback.format_exc()}")

    def markdown(self) -> str:
        parts = [f"## {self.name}: {self.verdict()}"]
        for failure in list(self.failures):
            headline, _, details = failure.partition("\n")
            parts.append(f"**Failed:** {headline}" + (f"\n\n```text\n{details.rstrip()}\n```" if details else ""))
        return "\n\n".join([*parts, *self.blocks.copy().values()])


class Report:
    def __init__(self, folder: Path, logs: Path, steps: Sequence[str]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.logs = logs
        self.server: dict[str, str] = {}
        self.sections = {name: Section(name) for name in steps}
        self.timeline: list[str] = []
        self.begun = time.monotonic()
        self.lock = threading.Lock()

    def has_passed(self) -> bool:
        return all(section.verdict() == "passed" for section in self.sections.values())

    def progress(self, event: str) -> None:
        self.timeline.append(f"{time.monotonic() - self.begun:5.0f} s  {event}")
        print(self.timeline[-1], flush=True)

    def write(self) -> None:
        with self.lock:
            parts = ["# Izar on a GPU", "\n".join(f"- {name}: {value}" for name, value in self.server.copy().items())]
            parts += [section.markdown() for section in self.sections.values()]
            parts.append("## Timeline\n\n```text\n" + "\n".join(self.timeline) + "\n```\n")
            self.replace("report.md", "\n\n".join(parts).encode())
            self.replace("logs.tar.gz", self.archive())

    def summary(self) -> str:
        lines = []
        for section in self.sections.values():
            lines.append(f"{section.name}: {section.verdict()}")
            lines += [f"  {text}" for text in section.summary]
            lines += [f"  FAILED: {failure.splitlines()[0][:200]}" for failure in section.failures[:4]]
        return "\n".join([*lines, f"the report is {self.folder / 'report.md'}"])

    def archive(self) -> bytes:
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=3) as archive:
            for path in sorted(self.logs.rglob("*")):
                # A program may replace its file meanwhile.
                with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                    files = sorted(path.iterdir()) if path.is_symlink() else [path]
                    for file in files:
                        content = shortened(file.read_bytes())
                        entry = tarfile.TarInfo(f"logs/{file.relative_to(self.logs)}")
                        entry.size, entry.mtime = len(content), int(time.time())
                        archive.addfile(entry, io.BytesIO(content))
        return buffer.getvalue()

    def replace(self, name: str, content: bytes) -> None:
        partial = self.folder / f"{name}.partial"
        partial.write_bytes(content)
        partial.rename(self.folder / name)


def shortened(log: bytes) -> bytes:
    half = MAX_LOG_BYTES // 2
    return log if len(log) <= MAX_LOG_BYTES else log[:half] + b"\n[...]\n" + log[-half:]
