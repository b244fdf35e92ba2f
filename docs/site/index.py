"""Adds a search index for each language to a built site: index.py FOLDER.

Chinese has no spaces. Pagefind would cut pages into words with one dictionary and queries with another, and so miss
terms such as 单点登录. Here it indexes overlapping pairs of characters instead. assets/terms.js is the other half.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HAN = "[\u4e00-\u9fff]"
# Pagefind's own search boxes and worker, which the theme does not use.
UNUSED = shutil.ignore_patterns("pagefind-*.js", "*.css")


def main() -> None:
    site = Path(sys.argv[1])
    chinese = set(site.glob("zh-CN/**/*.html"))
    index(site, set(site.rglob("*.html")) - chinese)
    index(site / "zh-CN", chinese)


def index(folder: Path, pages: set[Path]) -> None:
    with tempfile.TemporaryDirectory(prefix="izar-index-") as copies:
        for page in sorted(pages):
            copy = copies / page.relative_to(folder)
            copy.parent.mkdir(exist_ok=True)
            html = re.sub(r">[^<]+", lambda text: in_pairs(text[0]), page.read_text(encoding="utf-8"))
            # Pagefind separates blocks in an excerpt only if no space ends them.
            html = re.sub(r"0 (?=(</a>)?</(h\d|t[dh])>)", "0", html)
            copy.write_text(html, encoding="utf-8")
        options = ["--site", copies, "--force-language", "en", "--silent"]
        subprocess.run([sys.executable, "-m", "pagefind", *options], check=True)
        shutil.copytree(f"{copies}/pagefind", folder / "pagefind", ignore=UNUSED)


def in_pairs(text: str) -> str:
    """Writes 高可用 as 高可 可用 用0. Each character begins one pair, so that an excerpt can be read back."""
    text = re.sub("[\u3001-\u3011\uff01-\uff1f]", r"\g<0> ", text)
    return re.sub(f"{HAN}(?=({HAN})?)", lambda found: f" {found[0]}{found[1] or 0} ", text)


if __name__ == "__main__":
    main()
