"""The reader process: its warnings, LibreOffice, and what a document cannot make it reach."""

import json
import os
import pathlib
import shutil
import socket
import subprocess
import sys
import tempfile
import unittest

from cluster import IZAR, ROOT, Cluster

LINKED = """<?xml version="1.0"?>
<office:document xmlns:office="urn:oasis:names:tc:opendocument:xmlns:office:1.0"
  xmlns:text="urn:oasis:names:tc:opendocument:xmlns:text:1.0" xmlns:xlink="http://www.w3.org/1999/xlink"
  office:mimetype="application/vnd.oasis.opendocument.text"><office:body><office:text><text:p>visible</text:p>
  <text:section text:name="a"><text:section-source xlink:href="{}" text:filter-name="Text"/><text:p/></text:section>
  </office:text></office:body></office:document>"""


@unittest.skipUnless(shutil.which("soffice"), "LibreOffice is not installed")
class WithoutCluster(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def write(self, name: str, text: str) -> pathlib.Path:
        file = self.folder / name
        file.write_text(text)
        return file

    def convert(self, file: pathlib.Path, ending: str, *options: str) -> pathlib.Path:
        office = ["soffice", f"-env:UserInstallation={self.folder.as_uri()}/profile", "--headless", *options]
        subprocess.run([*office, "--convert-to", ending, file], cwd=self.folder, check=True, capture_output=True)
        return self.folder / f"{file.stem}.{ending}"

    def read(self, file: pathlib.Path, *options: str, **environment: str) -> subprocess.CompletedProcess[str]:
        line = [IZAR, "knowledge", "read", file, *options]
        variables = os.environ | environment
        return subprocess.run(line, env=variables, capture_output=True, text=True, check=False)

    def test_a_letter_says_the_same_in_every_format(self) -> None:
        for ending in ("doc", "rtf", "odt", "pdf"):
            read = self.read(self.convert(ROOT / "docs/examples/discharge-4711.docx", ending))
            self.assertIn("10 mg while platelets are above 50 x 10^9", read.stdout, (ending, read.stderr))

    def test_without_libreoffice_a_text_is_refused_and_a_sheet_is_read_with_a_warning(self) -> None:
        refused = self.read(self.write("a.rtf", r"{\rtf1 text}"), PATH="")
        self.assertEqual((refused.returncode, "needs LibreOffice" in refused.stderr), (1, True))

        rates = self.write("rates.csv", "loan,years,rate\nhome,5,3.45%\n")
        sheet = self.convert(rates, "xls", "--infilter=CSV:44,34,76,1,,1033,false,true")
        self.assertIn("loan: home; years: 5; rate: 3.45%", self.read(sheet).stdout)
        content = json.loads(self.read(sheet, "--json", PATH="").stdout)
        self.assertEqual(content["paragraphs"][0]["text"], "loan: home; years: 5; rate: 0.0345")
        self.assertEqual([warning["code"] for warning in content["warnings"]], ["cell_formats"])

    def test_links_reach_neither_a_local_file_nor_a_server(self) -> None:
        server = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        server.setblocking(False)
        links = [f"http://127.0.0.1:{server.getsockname()[1]}/a.png", (self.folder / "key.txt").as_uri()]
        section = self.convert(self.write("section.fodt", LINKED.format(links[1])), "odt")
        self.write("key.txt", "swordfish")
        fields = "".join(
            rf'{{\field{{\*\fldinst {kind} "{link}" \\d}}{{\fldrslt}}}}'
            for kind in ("INCLUDEPICTURE", "INCLUDETEXT")
            for link in links
        )
        frames = "".join(f"<img src='{link}'><iframe src='{link}'></iframe>" for link in links)
        letter = self.write("a.rtf", rf"{{\rtf1 visible{fields}}}")
        for file in (section, letter, self.write("a.html", f"visible{frames}")):
            read = self.read(file)
            self.assertEqual(read.stdout.strip(), "visible", (file.name, read.stderr))
        self.assertRaises(BlockingIOError, server.accept)


class WithoutSeccomp(unittest.TestCase):
    def run_program(self, *line: object) -> subprocess.CompletedProcess[str]:
        words = [sys.executable, ROOT / "tests/python/without_seccomp.py", *line]
        return subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)

    def test_a_document_is_read_only_with_consent(self) -> None:
        read = (IZAR, "knowledge", "read", ROOT / "docs/examples/discharge-4711.docx")
        refused = self.run_program(*read)
        self.assertEqual((refused.returncode, refused.stdout), (1, ""))
        self.assertIn("cannot confine the parser with seccomp", refused.stderr)
        self.assertIn("platelets", self.run_program(*read, "--allow-unconfined").stdout)

    def test_ansible_s_probe_notices(self) -> None:
        probe = self.run_program(sys.executable, ROOT / "ansible/roles/controller/files/sandbox.py")
        self.assertIn("seccomp", probe.stdout.split(), probe.stderr)


class InCluster(Cluster):
    OPTIONS = ""

    def run_izar(self, *words: object) -> str:
        line = [IZAR, "knowledge", "--ready-file", self.file, *map(str, words)]
        return subprocess.check_output(line, stderr=subprocess.STDOUT, text=True)

    def test_the_api_and_the_command_line_say_what_was_left_out(self) -> None:
        client = self.openai()
        store = client.vector_stores.create(name="prices")
        page = self.folder / "export.dat"
        page.write_text("<p>The fee is <s>2</s>5 yuan.")
        self.assertIn("struck-out characters: 1", self.run_izar("add", "prices", page))
        self.assertIn("struck-out characters: 1", self.run_izar("list", "prices"))
        [document] = client.vector_stores.files.list(store.id)
        self.assertEqual([(one["code"], one["count"]) for one in document.warnings], [("struck_text", 1)])

    def test_doctor_says_how_the_reader_is_confined(self) -> None:
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "doctor"]
        self.assertIn("reader: confined by seccomp", subprocess.run(line, capture_output=True, text=True).stdout)
