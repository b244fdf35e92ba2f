"""Requests and documents with a different personal value in each of their texts, in random encodings."""

import base64
import html
import io
import json
import random
import re
import struct
import subprocess
import tempfile
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from cluster import ROOT
from test_reader_limits import ofd, pdf

Json = dict[str, Any]

NAMES = [first + second + third for first in "赵钱孙李" for second in "志晓文建" for third in "明华芳军"]
ENCODINGS: list[Callable[[str], str]] = [
    lambda text: json.dumps({"value": text}),
    quote,
    lambda text: html.escape(text).encode("ascii", "xmlcharrefreplace").decode(),
]
# These also escape digits and Latin letters.
FIRST_ENCODINGS: list[Callable[[str], str]] = [
    str,
    str,
    lambda text: "".join(f"\\u{ord(one):04x}" for one in text),
    lambda text: "".join(f"%{one:02X}" for one in text.encode()),
    lambda text: "".join(f"&#x{ord(one):x};" for one in text),
]


def identity(first: str) -> str:
    """Adds the check digit to 17 digits."""
    total: int = sum(int(digit) << (17 - at) for at, digit in enumerate(first))
    return first + "10X98765432"[total % 11]


def readable(body: object) -> str:
    """A body without any layer of escapes."""
    text, before = json.dumps(body), ""
    while text != before:
        before = text
        text = html.unescape(unquote(re.sub(r"\\+u([0-9a-f]{4})", lambda found: chr(int(found[1], 16)), text)))
    return text


def package(folder: str, main: str, xml: str, **parts: str) -> bytes:
    links = "".join(f"<Relationship Id='{kind}' Type='/{kind}' Target='{kind}'/>" for kind in parts)
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for name, content in {main: xml, f"_rels/{main}.rels": links, **parts}.items():
            archive.writestr(f"{folder}/{name}", f"<root xmlns:r='links'>{content}</root>")
    return file.getvalue()


def outlook(body: str) -> bytes:
    """The fuzzer's message with another body, which must fit the old one's sector of 64 bytes."""
    file = bytearray((ROOT / "tests/fuzz/corpus/text/seed-outlook").read_bytes().partition(b"\n")[2])
    entry = file.index("__substg1.0_1000001E".encode("utf-16-le"))
    struct.pack_into("64s", file, file.index(b"5 mg"), body.encode("ascii"))
    struct.pack_into("<Q", file, entry + 120, len(body))
    return bytes(file)


def converted(data: bytes, source: str, ending: str) -> bytes:
    """A file as LibreOffice saves it in another format."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, f"a.{source}").write_bytes(data)
        office = ["soffice", f"-env:UserInstallation={Path(folder).as_uri()}/profile", "--headless"]
        subprocess.run([*office, "--convert-to", ending, f"a.{source}"], cwd=folder, check=True, capture_output=True)
        return Path(folder, f"a.{ending}").read_bytes()


def attached(files: dict[str, bytes]) -> Json:
    parts = [
        {"type": "file", "file": {"filename": f"a.{ending}", "file_data": base64.b64encode(data).decode()}}
        for ending, data in files.items()
    ]
    return {"messages": [{"role": "user", "content": parts}]}


class Planter:
    """`values` has all that it has planted."""

    def __init__(self, draw: random.Random) -> None:
        self.draw = draw
        self.values: set[str] = set()

    def value(self, is_ascii: bool = False) -> str:
        digits = f"{self.draw.randrange(10**8):08}"
        numbers = [f"139{digits}", identity(f"11010119{digits[:2]}0307{digits[2:5]}"), f"u{digits}@example.com"]
        value = self.draw.choice(numbers if is_ascii else [*numbers, self.draw.choice(NAMES)])
        self.values.add(value)
        return value

    def text(self) -> str:
        text = f"see ({self.draw.choice(FIRST_ENCODINGS)(self.value())}) now"
        for encode in self.draw.choices(ENCODINGS, k=self.draw.randrange(4)):
            text = encode(text)
        return text

    def schema(self) -> Json:
        who = {"type": "string", "description": self.text(), "examples": [self.text()], "$comment": self.text()}
        return {"type": "object", "title": self.text(), "properties": {"default": who}}

    def function(self) -> Json:
        return {"name": "look", "description": self.text(), "parameters": self.schema()}

    def said(self, *roles: str) -> list[Json]:
        return [{"role": role, "content": self.text()} for role in roles]

    def file(self) -> Json:
        return {"filename": f"({self.value()}).txt", "file_data": base64.b64encode(self.text().encode()).decode()}

    def chat(self) -> Json:
        call = {"id": "c", "function": {"name": "look", "arguments": json.dumps({self.text(): self.text()})}}
        messages = [
            *self.said("system", "developer", "user"),
            {"role": "assistant", "content": self.text(), "reasoning_content": self.text(), "tool_calls": [call]},
            {"role": "tool", "tool_call_id": "c", "content": self.text()},
            {"role": "user", "content": [{"type": "file", "file": self.file()}, {"type": "text", "text": self.text()}]},
        ]
        form = {"type": "json_schema", "json_schema": {"name": "n", "schema": self.schema()}}
        tools = [{"type": "function", "function": self.function()}]
        return {"messages": messages, "tools": tools, "response_format": form}

    def responses(self) -> Json:
        items = [
            *self.said("developer", "user", "assistant"),
            {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": self.text()}]},
            {"type": "function_call", "call_id": "c", "name": "look", "arguments": json.dumps({"who": self.text()})},
            {"type": "function_call_output", "call_id": "c", "output": self.text()},
            {"role": "user", "content": [{"type": "input_file", **self.file()}]},
        ]
        form = {"type": "json_schema", "name": "n", "schema": self.schema()}
        tools = [{"type": "function", **self.function()}]
        return {"instructions": self.text(), "input": items, "tools": tools, "text": {"format": form}}

    def anthropic(self) -> Json:
        answer = [
            {"type": "thinking", "thinking": self.text(), "signature": ""},
            {"type": "text", "text": self.text()},
            {"type": "tool_use", "id": "c", "name": "look", "input": {"who": self.text()}},
        ]
        source = {"type": "text", "media_type": "text/plain", "data": self.text()}
        question = [
            {"type": "tool_result", "tool_use_id": "c", "content": self.text()},
            {"type": "document", "source": source, "title": self.value(), "context": self.text()},
        ]
        messages = [*self.said("user"), {"role": "assistant", "content": answer}, {"role": "user", "content": question}]
        return {
            "system": self.text(),
            "messages": messages,
            "tools": [{"name": "look", "description": self.text(), "input_schema": self.schema()}],
            "output_config": {"format": {"type": "json_schema", "schema": self.schema()}},
            "thinking": {"type": "adaptive"},
            "max_tokens": 2000,
        }

    def ollama(self) -> Json:
        call = {"function": {"name": "look", "arguments": {"who": self.text()}}}
        answer = {"role": "assistant", "content": self.text(), "thinking": self.text(), "tool_calls": [call]}
        messages = [*self.said("system", "user"), answer, *self.said("tool", "user")]
        tools = [{"type": "function", "function": self.function()}]
        return {"messages": messages, "tools": tools, "format": self.schema()}

    def generate(self) -> Json:
        return {"system": self.text(), "prompt": self.text(), "format": self.schema()}

    def signed(self) -> Json:
        return {"messages": self.said("system", "user", "assistant", "user")}

    def documents(self) -> Json:
        def xml() -> str:
            return html.escape(self.text())

        mail = f"From: a\nSubject: {self.value(True)}\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\n"
        mail += f"Content-Transfer-Encoding: base64\n\n{base64.encodebytes(self.text().encode()).decode()}"
        sheet = f"<sheetData><row><c t='inlineStr'><is><t>{xml()}</t></is></c></row></sheetData>"
        slide = f"<sp><txBody><p><r><t>{xml()}</t></r></p></txBody></sp>"
        code = f"<TextCode X='0' Y='4'>{self.value()}</TextCode>"
        table = f"<Worksheet><Table><Row><Cell><Data>{xml()}</Data></Cell></Row></Table></Worksheet>"
        files = {
            "txt": self.text().encode("utf-16"),
            "md": f"# {self.value()}\n\n{self.text()}".encode(),
            "csv": f"who,bed\n{self.value()},7".encode(),
            "json": json.dumps([self.text()]).encode(),
            "html": f"<html><p>{xml()}</p></html>".encode(),
            "eml": mail.encode(),
            "xml": f"<Workbook xmlns='urn:schemas-microsoft-com:office:spreadsheet'>{table}</Workbook>".encode(),
            "docx": package("word", "document.xml", f"<p><r><t>{xml()}</t></r></p>"),
            "xlsx": package("xl", "workbook.xml", "<sheets><sheet r:id='sheet'/></sheets>", sheet=sheet),
            "pptx": package("ppt", "presentation.xml", "<sldIdLst><sldId r:id='slide'/></sldIdLst>", slide=slide),
            "pdf": pdf(f"BT /F 10 Tf 70 700 Td (Patient {self.value(True)}) Tj ET"),
            "ofd": ofd(f"<TextObject Boundary='20 20 150 5' Size='4'>{code}</TextObject>"),
            "msg": outlook(f"Patient {self.value(True)}"),
        }
        return attached(files)

    def office(self) -> Json:
        """The formats that need LibreOffice."""

        def rtf() -> bytes:
            letters = "".join(f"\\u{unit}?" for (unit,) in struct.iter_unpack("<h", self.text().encode("utf-16-le")))
            return rf"{{\rtf1 {letters}}}".encode()

        files = {"rtf": rtf()}
        for ending in ("doc", "odt"):
            files[ending] = converted(rtf(), "rtf", ending)
        for ending in ("xls", "ods"):
            files[ending] = converted(f"who,bed\nPatient {self.value(True)},7".encode(), "csv", ending)
        return attached(files)
