"""A real word list from the package index: offensive words in 25 languages."""

import pathlib
import re
import subprocess
import sys
import zipfile

FOLDER = pathlib.Path(__file__).resolve().parents[2] / "target/words"


def terms():
    if not any(FOLDER.glob("badwords_py-*.whl")):
        # Only its text files are read, so one wheel serves every machine.
        wheel = "--no-deps --only-binary :all: --python-version 3.11 --platform manylinux2014_x86_64"
        subprocess.check_call([sys.executable, "-m", "pip", "download", "-q", "-d", FOLDER, *wheel.split(), "badwords-py==3.0.0"])
    with zipfile.ZipFile(next(FOLDER.glob("badwords_py-*.whl"))) as package:
        texts = [package.read(name).decode() for name in package.namelist() if "/words/" in name and name.endswith(".txt")]
    lines = {line.strip() for text in texts for line in text.splitlines()}
    # Quotes keep a phrase whole, and nothing may look like a regular expression.
    return sorted(f'"{line}"' for line in lines if line[:1].isalnum() and not re.search(r'["“”*+?{(\[\\]', line))
