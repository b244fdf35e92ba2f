"""A document's reader, and the LibreOffice that it starts, end with their parent."""

import contextlib
import io
import os
import shutil
import signal
import subprocess
import tempfile
import unittest
import zipfile
from pathlib import Path

from cluster import IZAR, until


def processes():
    """The name, parent and process group of each living process, by its id."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            name, rest = path.read_text().split("(", 1)[1].rsplit(")", 1)
            state, parent, group = rest.split()[:3]
            if state != "Z":
                found[int(path.parent.name)] = (name, int(parent), int(group))
    return found


def members(group):
    return {pid: name for pid, (name, _, its_group) in processes().items() if its_group == group}


class Lifetime(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def read(self, name, content, **variables):
        """Begins to read a file. Returns the command's process, and the id of its reader."""
        (self.folder / name).write_bytes(content)
        line = [IZAR, "knowledge", "read", self.folder / name]
        parent = self.enterContext(subprocess.Popen(line, env=os.environ | variables, stdout=subprocess.DEVNULL))
        self.addCleanup(parent.kill)
        [reader] = until(lambda: [pid for pid, (_, *ids) in processes().items() if ids == [parent.pid, pid]])
        self.addCleanup(lambda: members(reader) and os.killpg(reader, signal.SIGKILL))
        return parent, reader

    def test_a_busy_reader_is_killed(self):
        file = io.BytesIO()
        with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("word/document.xml", b"<body>" + b"<p><r><t>a</t></r></p>" * 500_000 + b"</body>")
        parent, reader = self.read("long.docx", file.getvalue())
        # While this end of its output is open and unread, the reader cannot end by itself.
        self.enterContext(open(f"/proc/{reader}/fd/1", "rb"))
        # It enters its sandbox when it has the whole file.
        until(lambda: "NoNewPrivs:\t1" in Path(f"/proc/{reader}/status").read_text())
        parent.kill()
        until(lambda: not members(reader))

    def test_libreoffice_is_killed_and_its_files_are_removed(self):
        program = self.folder / "office/program"
        program.mkdir(parents=True)
        (program / "soffice").touch()
        # The sandbox runs only what is in the installation.
        shutil.copy("/bin/sh", program / "sh")
        (program / "soffice.bin").write_text(f"#!{program}/sh\nwhile :; do :; done\n")
        (program / "soffice.bin").chmod(0o755)
        parent, reader = self.read("old.rtf", rb"{\rtf1 a}", PATH=str(program))

        [office] = until(lambda: [pid for pid, name in members(reader).items() if name == "soffice.bin"])
        home = Path(f"/proc/{office}/cwd").readlink()
        self.assertTrue((home / "input").exists())
        parent.kill()
        until(lambda: not members(reader) and not home.parent.exists())
