"""Runs a command that needs consent as a script and as a person would."""

import os
import pty
import subprocess
from collections.abc import Sequence
from pathlib import Path

from waiting import HANG_LIMIT_S

Line = Sequence[str | Path]


def run(line: Line, answer: str = "y", piped: Sequence[str] = ()) -> tuple[int, str]:
    """The exit code and the error output. `answer` is typed into a terminal, which has the other streams."""
    terminal, device = pty.openpty()
    os.write(terminal, f"{answer}\n".encode())
    stdin, stdout, stderr = (subprocess.PIPE if name in piped else device for name in ("stdin", "stdout", "stderr"))
    with subprocess.Popen(line, stdin=stdin, stdout=stdout, stderr=stderr) as command:
        os.close(device)
        try:
            _, errors = command.communicate(b"y\n" if "stdin" in piped else None, HANG_LIMIT_S)
        finally:
            command.kill()
    with open(terminal, "rb", buffering=0) as screen:
        return command.returncode, (errors or screen.read(1 << 16)).decode()


def assert_needs_consent(line: Line) -> str:
    """The command fails in a pipe, with `--json`, and after any answer but yes. Returns what it says would be lost."""
    for piped in (["stdin", "stdout", "stderr"], ["stdin"], ["stdout"], ["stderr"]):
        status, said = run(line, piped=piped)
        assert status == 1 and "add --yes" in said, (line, piped, said)
    status, said = run([*line, "--json"])
    assert status == 1 and "add --yes" in said, (line, said)
    for answer in ("n", ""):
        status, said = run(line, answer)
        assert status == 1 and "[y/N]" in said and "nothing was changed" in said, (line, said)
    return said
