#!/usr/bin/env python3
"""Times `izar knowledge read` against pdftotext, and on files of ten times the size.

    tests/bench/documents.py [--izar target/release/izar]
    tests/bench/documents.py --against OTHER/izar   compares two builds instead, in turns

Needs LibreOffice Writer and Calc, a Chinese font, and poppler-utils. Times are processor time, the best of five.
"""

import argparse
import os
import pathlib
import random
import statistics
import subprocess
import tempfile

PAGES = 300
ROWS = 50_000


def measure(*line: str | pathlib.Path) -> tuple[float, int]:
    """Returns a command's seconds, and the peak memory of its largest process in MiB."""
    runs = []
    for _ in range(5):
        process = subprocess.Popen(line, stdout=subprocess.DEVNULL)
        _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise SystemExit(f"failed: {line}")
        runs.append((usage.ru_utime + usage.ru_stime, usage.ru_maxrss >> 10))
    return min(runs)


def report(pages: int) -> str:
    """Each page has a heading, 600 Chinese characters and a table."""
    chance = random.Random(1)
    common = [bytes([high, low]).decode("gbk") for high in range(0xB0, 0xD0) for low in range(0xA1, 0xFF)]
    parts = ["<html><meta charset=utf-8><body>"]
    for page in range(pages):
        parts.append(f"<h2 style='page-break-before:always'>第{page + 1}节</h2>")
        parts += [f"<p>{''.join(chance.choices(common, k=150))}。</p>" for _ in range(4)]
        rows = "".join(f"<tr><td>药品{row}</td><td>{chance.randrange(999)} mg</td></tr>" for row in range(4))
        parts.append(f"<table border=1 width=400><tr><th>名称</th><th>剂量</th></tr>{rows}</table>")
    return "".join(parts)


def make(folder: pathlib.Path, divisor: int) -> list[pathlib.Path]:
    """Writes one file of each format."""
    page, sheet = folder / f"{divisor}.html", folder / f"{divisor}.csv"
    page.write_text(report(PAGES // divisor))
    rows = (f"药品{row},{row % 97},{row / 8}\n" for row in range(ROWS // divisor))
    sheet.write_text("名称,数量,单价\n" + "".join(rows))
    office = ["soffice", f"-env:UserInstallation={folder.as_uri()}/profile", "--headless", "--convert-to"]
    files = [page, sheet]
    for source, ending in ((page, "pdf"), (page, "docx"), (sheet, "xlsx")):
        kind = "HTML (StarWriter)" if source == page else "CSV:44,34,76"
        subprocess.run([*office, ending, f"--infilter={kind}", source], cwd=folder, check=True, capture_output=True)
        files.append(source.with_suffix(f".{ending}"))
    return files


def compare(ours: list[str], theirs: list[str], files: list[pathlib.Path]) -> None:
    for file in files:
        speeds = [measure(*theirs, file)[0] / measure(*ours, file)[0] for _ in range(3)]
        print(f"{file.suffix:6} {statistics.median(speeds):.2f} x the speed of the other build")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--izar", default="target/release/izar")
    parser.add_argument("--against")
    options = parser.parse_args()
    read = [options.izar, "knowledge", "read"]
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        if options.against:
            compare(read, [options.against, *read[1:]], make(folder, 10))
            return
        for small, large in zip(make(folder, 10), make(folder, 1), strict=True):
            seconds, memory = measure(*read, large)
            growth = seconds / measure(*read, small)[0]
            print(f"{large.suffix:6} {seconds:.2f} s, {memory} MiB; {growth:.1f} x the time of a tenth")
            if large.suffix == ".pdf":
                print(f"       {seconds / measure('pdftotext', large, '-')[0]:.2f} x the time of pdftotext")


if __name__ == "__main__":
    main()
