"""Exceeds each limit in the section "Reading files" of docs/limits.md. Every number comes from that page."""

import io
import json
import shutil
import subprocess
import unittest
import wave
import zipfile
from pathlib import Path
from typing import Any

import drawn
import limits_page
import openai
from cluster import IZAR, Cluster, until

LIMITS = {row.name: row.limit for row in limits_page.rows("limits.md") if row.section == limits_page.READERS}
TEXT = "BT /F 10 Tf 70 700 Td (a) Tj ET "


def docx(size: int) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        archive.writestr("word/document.xml", b"<body><p><r><t>a</t></r></p></body>".ljust(size))
    return file.getvalue()


def pdf(content: str, annotation: str = "", blank_pages: int = 0) -> bytes:
    kids = " ".join(f"{4 + page} 0 R" for page in range(1 + blank_pages))
    font = "/Resources<</Font<</F<</Subtype/Type1/BaseFont/Courier>>>>>>"
    objects = [
        "<</Type/Catalog/Pages 2 0 R>>",
        f"<</Type/Pages/Kids[{kids}]/MediaBox[0 0 595 5000]{font}>>",
        f"<</Length {len(content)}>>stream\n{content}\nendstream",
        f"<</Type/Page/Parent 2 0 R/Contents 3 0 R/Annots[{annotation}]>>",
        *["<</Type/Page/Parent 2 0 R>>"] * blank_pages,
    ]
    body = "".join(f"{number} 0 obj\n{one}\nendobj\n" for number, one in enumerate(objects, 1))
    return f"%PDF-1.7\n{body}trailer<</Root 1 0 R>>\n%%EOF".encode()


def field(levels: int) -> bytes:
    parents = "/Parent<<" * (levels - 1) + "/V(inherited)" + ">>" * (levels - 1)
    return pdf(TEXT, f"<</Subtype/Widget/FT/Tx/Rect[90 696 200 712]{parents}>>")


def ofd(objects: str) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("OFD.xml", "<OFD><DocBody><DocRoot>d</DocRoot></DocBody></OFD>")
        archive.writestr("d", "<Document><Pages><Page BaseLoc='p'/></Pages></Document>")
        archive.writestr("p", f"<Page>{objects}</Page>")
    return file.getvalue()


def multipart(boundary: str, parts: list[str]) -> str:
    body = "".join(f"--{boundary}\n{part}\n" for part in parts)
    return f"MIME-Version: 1.0\nContent-Type: multipart/mixed; boundary={boundary}\n\n{body}--{boundary}--\n"


def nested_parts(levels: int) -> str:
    return multipart(f"b{levels}x", [nested_parts(levels - 1)]) if levels else "\na"


def formatted_cell(code: str) -> bytes:
    styles = f"<Styles><Style ID='Default'><NumberFormat Format='{code}'/></Style></Styles>"
    sheet = "<Worksheet><Table><Row><Cell><Data Type='Number'>1</Data></Cell></Row></Table></Worksheet>"
    return f"<Workbook xmlns='urn:schemas-microsoft-com:office:spreadsheet'>{styles}{sheet}</Workbook>".encode()


class Readers(Cluster):
    OPTIONS = ""

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        until(lambda: cls.izar(f"models import {drawn.TINY} --name sight"))
        cls.izar("models deploy sight --replicas 0")

    def test_each_row_has_a_test(self) -> None:
        tests = [f"test_{name.lower().replace(' ', '_')}" for name in LIMITS]
        self.assertEqual([test for test in tests if not hasattr(self, test)], [])

    def test_unpacked_xml_of_an_office_file(self) -> None:
        fits, over = (self.read("a.docx", docx(size)) for size in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0] >> 20} MiB of XML")

    def test_nesting_of_html(self) -> None:
        fits, over = (self.read("a.html", b"<html><body>" + b"<span>" * (n - 2) + b"a") for n in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0]:,} levels")

    def test_nesting_of_word_and_excel_xml(self) -> None:
        bodies = ("<b>" * n + "</b>" * n for n in self.sizes())
        fits, over = (self.read("a.doc", f"<wordDocument><body>{b}</body></wordDocument>".encode()) for b in bodies)
        self.check_only(over, fits, f"more than {self.sizes()[0]:,} levels")

    def test_nesting_of_json(self) -> None:
        fits, over = (self.read("a.json", b"[" * n + b"1" + b"]" * n) for n in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0]:,} levels")

    def test_nesting_of_other_xml(self) -> None:
        fits, over = (self.read("a.xml", b"<r>" * n + b"1" + b"</r>" * n) for n in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0]:,} levels")

    def test_nesting_of_the_parts_of_an_email(self) -> None:
        fits, over = (self.read("a.eml", nested_parts(n).encode()) for n in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0]:,} levels")

    def test_nesting_of_attachments(self) -> None:
        forward = b"Subject: a\nContent-Type: message/rfc822\n\n"
        fits, over = (self.read("a.eml", forward * n + b"Subject: b\n\nc") for n in self.sizes())
        self.check_only(over, fits, "embedded files")

    def test_attached_files_of_an_email(self) -> None:
        file = "Content-Disposition: attachment\n\na"
        fits, over = (self.read("a.eml", multipart("b", [file] * n).encode()) for n in self.sizes())
        self.check_only(over, fits, "embedded files")

    def test_nesting_of_ofd_objects(self) -> None:
        fits, over = (self.read("a.ofd", ofd("<Layer>" * (n - 1) + "</Layer>" * (n - 1))) for n in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0]:,} levels")

    def test_objects_and_characters_of_an_ofd_page(self) -> None:
        fits, over = (self.read("a.ofd", ofd("<a/>" * n)) for n in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0]:,} objects")

    def test_characters_of_a_number_format(self) -> None:
        fits, over = (self.read("a.xls", formatted_cell("0".ljust(n, "-"))) for n in self.sizes())
        self.check_only(over, fits, "number format")

    def test_columns_of_a_table(self) -> None:
        for name, start, between in (("a.csv", b"", b","), ("a.html", b"<table><td>", b"<td>")):
            fits, over = (self.read(name, start + between.join([b"a"] * n)) for n in self.sizes())
            self.check_only(over, fits, f"more than {self.sizes()[0]:,} columns")

    def test_rows_of_a_table(self) -> None:
        fits, over = (self.read("a.csv", b"a,\n" * n) for n in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0]:,} rows")

    def test_characters_of_a_heading(self) -> None:
        fits, over = (self.read("a.md", f"# {'病' * n}\na".encode()) for n in self.sizes())
        self.check_only(fits, over, "# 病")

    def test_characters_of_all_headings_of_a_passage(self) -> None:
        pages = (f"# Q{'x' * 59}\n## {'y' * (n - 60 - len(' > '))}\nlunch" for n in self.sizes())
        fits, over = (self.search(page, "lunch")[0].heading for page in pages)
        self.check_only(fits, over, "Q")

    def test_characters_of_identifying_lines(self) -> None:
        pages = (f"# A\nCase: 4701\n{'Ward: '.ljust(n - 10, 'x')}\n## B\nlunch" for n in self.sizes())
        fits, over = (self.search(page, "lunch")[0].subject for page in pages)
        self.check_only(fits, over, "Ward")

    def test_characters_that_a_split_record_repeats(self) -> None:
        rows = (f"|{'x' * 74}|{'y' * (n - 86)}|{'Eat. ' * 600}lunch|" for n in self.sizes())
        size = {"type": "static", "static": {"max_chunk_size_tokens": 500, "chunk_overlap_tokens": 0}}
        hits = (self.search(f"|name|ward|note|\n|-|-|-|\n{row}", "lunch", chunking_strategy=size) for row in rows)
        fits, over = (hit.content[0].text for [hit] in hits)
        self.check_only(fits, over, "ward")

    def test_parallel_lines_on_a_pdf_page(self) -> None:
        pages = ("".join(f"300 {2 * y} m 400 {2 * y} l S " for y in range(n)) for n in self.sizes())
        fits, over = (self.read("a.pdf", pdf(TEXT + page)) for page in pages)
        self.check_only(over, fits, "columns or tables")

    def test_nesting_of_pdf_form_fields(self) -> None:
        fits, over = (self.read("a.pdf", field(levels)) for levels in self.sizes())
        self.check_only(fits, over, "inherited")
        self.check_only(over, fits, "damaged content")

    def test_pages_named_in_a_warning(self) -> None:
        fits, over = (self.read("a.pdf", pdf(TEXT, blank_pages=n)) for n in self.sizes())
        self.check_only(over, fits, "and more")

    def test_file_for_izar_knowledge_read(self) -> None:
        fits, over = (self.read("a.png", b"\x89PNG", size) for size in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0] >> 20} MiB")

    @unittest.skipUnless(shutil.which("soffice"), "LibreOffice is not installed")
    def test_scratch_file_of_libreoffice(self) -> None:
        with self.reader() as reader:
            limits = Path(f"/proc/{reader.pid}/limits")
            until(lambda: f"Max file size {self.sizes()[0]} " in " ".join(limits.read_text().split()))
        # The kernel enforces the limit, so it can be lowered there.
        file = self.folder / "a.rtf"
        file.write_text(r"{\rtf1 a}".ljust(4097))
        done = subprocess.run(["prlimit", "--fsize=4096", IZAR, "knowledge", "read", file], capture_output=True)
        self.assertIn(b"split it", done.stderr)

    def test_highest_sample_rate(self) -> None:
        fits, over = map(self.listen, self.sizes())
        self.check_only(over, fits, "samples a second")

    def test_lowest_sample_rate(self) -> None:
        under, fits = (self.listen(rate - 1) for rate in self.sizes())
        self.check_only(under, fits, "samples a second")

    def test_words_of_a_query(self) -> None:
        for count in self.sizes():
            words = [f"q{chr(97 + n // 10)}{chr(97 + n % 10)}z" for n in range(count)]
            hits = self.search("".join(f"# {word}\na\n" for word in words), " ".join(words))
            self.assertEqual(len(hits), self.sizes()[0])

    def test_pixels_of_an_image(self) -> None:
        fits, over = (self.show(drawn.png(16_000, -(-n // 16_000), b"")) for n in self.sizes())
        self.check_only(over, fits, f"the limit is {self.sizes()[0] // 10**6} million")

    def test_unpacked_samples_of_an_image(self) -> None:
        # Four channels of 16 bits.
        fits, over = (self.show(drawn.png(8192, -(-n // 65_536), b"", 16, 6)) for n in self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0] >> 20} MiB of samples")

    def test_file_of_an_image_in_a_chat(self) -> None:
        def chat(size: int) -> str:
            (self.folder / "a.png").write_bytes(drawn.noise(1).ljust(size))
            command = [IZAR, "chat", "--ready-file", self.file, "--image", self.folder / "a.png", "--once", "a"]
            return subprocess.run([*command, "--max-tokens", "8"], capture_output=True, text=True).stderr

        fits, over = map(chat, self.sizes())
        self.check_only(over, fits, f"more than {self.sizes()[0] >> 20} MiB")

    def test_scanned_pages_of_a_document(self) -> None:
        stores = self.openai(max_retries=5).vector_stores
        store = stores.create(extra_body={"vision_model": "sight"}).id
        file = stores.files.upload_and_poll(vector_store_id=store, file=("a.pdf", pdf(TEXT, "", self.sizes()[1])))
        self.assertIn(f"{self.sizes()[0]:,}", file.last_error.message)

    def show(self, image: bytes) -> str:
        with self.assertRaises(openai.BadRequestError) as caught:
            self.openai().chat.completions.create(model="sight", messages=[drawn.user(image)])
        return str(caught.exception)

    def sizes(self) -> tuple[int, int]:
        """The limit that the running test is named after, and one more."""
        (limit,) = (limit for name, limit in LIMITS.items() if self.id().endswith(name.lower().replace(" ", "_")))
        return limit, limit + 1

    def check_only(self, having: str, lacking: str, words: str) -> None:
        self.assertIn(words, having)
        self.assertNotIn(words, lacking)
        self.assertNotIn("too complex", lacking)

    def read(self, name: str, content: bytes, size: int | None = None) -> str:
        with (self.folder / name).open("wb") as file:
            file.write(content)
            file.truncate(size)
        done = subprocess.run([IZAR, "knowledge", "read", file.name], capture_output=True, text=True)
        return done.stdout + done.stderr

    def search(self, markdown: str, query: str, **options: Any) -> Any:
        stores = self.openai(max_retries=5).vector_stores
        store = stores.create().id
        stores.files.upload_and_poll(vector_store_id=store, file=("a.md", markdown.encode()), **options)
        by_words = {"hybrid_search": {"embedding_weight": 0, "text_weight": 1}}
        return stores.search(store, query=query, max_num_results=50, ranking_options=by_words).data

    def reader(self) -> subprocess.Popen[bytes]:
        """The route for recordings needs a speech model, so this starts the process behind it."""
        command = ["izar-reader", json.dumps("Recording")]
        return subprocess.Popen(command, executable=IZAR, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def listen(self, rate: int) -> str:
        file = io.BytesIO()
        with wave.open(file, "wb") as sound:
            sound.setparams((1, 2, rate, 0, "NONE", ""))
            sound.writeframes(bytes(2000))
        return self.reader().communicate(file.getvalue())[0].decode()
