"""The reference is current and complete, and the manual's links lead somewhere.

    cargo build && python3 tests/manual/test_manual.py
"""

import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import commands
import limits
import reference
import settings
import texts
from reference import PROGRAMS, REFRESH, ROOT

PAGES = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
FOR_CONTRIBUTORS = {"architecture", "kernel-counts", "numerics", "scheduling", "simulation", "testing"}


class Reference(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_the_generated_pages_are_current(self):
        for file, text in reference.pages().items():
            with self.subTest(file.name):
                self.assertEqual(file.read_text().splitlines(), text.splitlines(), f"run: {REFRESH}")

    def test_a_limit_is_read_from_its_constant_or_its_place_in_the_code(self):
        code = "const SIZE: usize = 32 << 10;\nconst WAIT: Duration =\n    Duration::from_secs(2 * 3_600);\nf(a,\n 9)"
        for place, unit, expected in (("SIZE", "B", "32 KiB"), ("WAIT", "s", "2 h"), ("f(a, @)", "", "9")):
            self.assertEqual(limits.shown(limits.evaluate(limits.expression_at(code, place)), unit), expected)

    def test_no_page_is_generated_from_a_source_that_its_wording_does_not_match(self):
        self.assertRaisesRegex(ValueError, "has 0 times", limits.expression_at, "const NEW: u32 = 1;", "OLD")
        self.assertRaises(ValueError, limits.evaluate, "MAX_REQUESTS / 2")
        self.assertRaisesRegex(ValueError, "lacks .'new'.*lacks .'old'", texts.check_complete, "a", ["new"], ["old"])

    def test_the_settings_are_those_that_the_daemons_accept(self):
        for daemon in settings.DAEMONS:
            listed = {
                f"{table.header.strip('[]')}.{key}".lstrip(".").removesuffix(".NAME")
                for table in settings.tables(PROGRAMS, daemon)
                for key, _, _ in table.rows
            }
            self.assertEqual(listed, self.accepted(daemon, ""))

    def accepted(self, daemon, path):
        """The values at or below the path. A daemon refuses an unknown key with a list of those that it knows."""
        file = self.folder / "unknown.toml"
        for header in (f"[{path}]", f"[[{path}]]", f"[{path}.NAME]") if path else ("",):
            file.write_text(f"{header}\nunknown = 0\n")
            command = [PROGRAMS / f"izar-{daemon}", "--config", file, "--check-config"]
            refusal = subprocess.run(command, capture_output=True, text=True).stderr
            if keys := re.findall(r"`(\w+)`", refusal.partition("unknown field `unknown`, expected")[2]):
                children = (f"{header.strip('[]')}.{key}".lstrip(".") for key in keys)
                return {value for child in children for value in self.accepted(daemon, child)}
        return {path}

    def test_both_layouts_of_help_are_read(self):
        section = "  -a, --all  Every one\n      --to <DIR>\n          Where\n\n          [default: .]\n  <NAME>\n"
        expected = [("-a, --all", "Every one"), ("--to <DIR>", "Where [default: .]"), ("<NAME>", "")]
        self.assertEqual(commands.entries(section), expected)


class Pages(unittest.TestCase):
    def test_links_lead_to_files_and_headings(self):
        for page in PAGES:
            for link in re.findall(r"\]\((?!https?:)([^) ]+)\)", without_code(page)):
                path, _, anchor = link.partition("#")
                target = page.parent / (path or page.name)
                with self.subTest(page=str(page.relative_to(ROOT)), link=link):
                    self.assertTrue(target.exists())
                    if anchor:
                        self.assertIn(anchor, anchors(target))

    def test_no_page_has_an_anchor_twice(self):
        """GitHub and the site would number them differently."""
        for page in (page for page in ROOT.glob("docs/**/*.md") if REFRESH not in page.read_text()):
            found = anchors(page)
            self.assertEqual({anchor for anchor in found if found.count(anchor) > 1}, set(), page)

    def test_every_page_for_users_is_in_both_languages_and_in_the_index(self):
        names = {page.name.split(".")[0] for page in ROOT.glob("docs/*.md")} - {"README"}
        written = [page for page in ROOT.glob("docs/reference/*.md") if REFRESH not in page.read_text()]
        names |= {f"reference/{page.name.split('.')[0]}" for page in written}
        for index in ("docs/README.md", "docs/zh-CN/README.md"):
            text = (ROOT / index).read_text()
            self.assertEqual([name for name in names if not re.search(rf"]\((\.\./)?{name}\.md\)", text)], [], index)
        self.assertEqual({name for name in names if not (ROOT / f"docs/zh-CN/{name}.md").exists()}, FOR_CONTRIBUTORS)

    def test_chinese_pages_are_in_their_folder_and_linked_with_the_english_ones(self):
        docs = ROOT / "docs"
        self.assertEqual(list(docs.rglob("*.zh-CN.md")), [])
        for chinese in docs.glob("zh-CN/**/*.md"):
            name = chinese.relative_to(docs / "zh-CN")
            up = "../" * (len(name.parts) - 1)
            self.assertIn(f"[English](../{up}{name})", chinese.read_text().splitlines()[:3])
            self.assertIn(f"[中文]({up}zh-CN/{name})", (docs / name).read_text().splitlines()[:3])

    def test_the_pages_that_the_programs_name_exist(self):
        folders = ["agent", "ansible", "cli", "clients", "common", "containers", "controller", "systemd"]
        # Other projects' pages follow a slash, except for this one of ggml.
        line = ["git", "grep", "-hoIE", r"(^|[^/])docs/[A-Za-z/-]+\.md(#[a-z-]+)?", "--", *folders]
        named = set(re.findall(r"docs/.*", subprocess.check_output(line, cwd=ROOT, text=True))) - {"docs/gguf.md"}
        self.assertIn("docs/migration.md", named)
        for link in named:
            path, _, anchor = link.partition("#")
            with self.subTest(link):
                self.assertTrue((ROOT / path).exists())
                if anchor:
                    self.assertIn(anchor, anchors(ROOT / path))

    def test_only_the_steps_of_an_upgrade_name_releases_that_no_longer_serve(self):
        allowed = {"migration", "CHANGELOG", "CONTRIBUTING", *FOR_CONTRIBUTORS}
        # Other projects' versions follow their names, which are code.
        old = r"(?<![\d.])(?<!` )0\.[1-4]\.0\b|(?:[Ff]eature level|级别) [1-4]\b"
        for page in (page for page in PAGES if page.name.split(".")[0] not in allowed):
            self.assertEqual(re.findall(old, page.read_text()), [], page)


def without_code(page):
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text())


def anchors(page):
    headings = re.findall(r"(?m)^#+ (.*)", without_code(page))
    explicit = re.findall(r'<a (?:id|name)="(.*?)">', without_code(page))
    return explicit + [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings]


if __name__ == "__main__":
    unittest.main()
