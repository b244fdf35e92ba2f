"""Checks the manual's commands without a cluster, also those in sentences and those that need servers."""

import re
import subprocess
import unittest
from pathlib import Path

import forms
from reader import ROOT
from steps import DOCS, Step, blocks, parts, steps

REFERENCE = DOCS / "reference/commands.md"
PAGES = sorted({*ROOT.glob("README*.md"), *DOCS.rglob("*.md")} - {REFERENCE})
# Their commands are tests and benchmarks.
NO_GUIDES = {"capacity#storage", "performance", "simulation", "testing"}
# These belong to the reference. test_adapter_imports.py runs the second.
NO_GUIDES |= {"model-formats#deployments", "model-formats#adapter-imports"}


class Commands(unittest.TestCase):
    def test_every_guide_is_followed(self):
        files = [*ROOT.glob("tests/manual/test_*guides.py"), *ROOT.glob("tests/deploy/**/test_guide.py")]
        tests = "".join(file.read_text() for file in files)
        followed = set(re.findall(r'"(.*?)"', "".join(re.findall(r"self\.open\((.*)\)", tests))))
        with_steps = {name for page in DOCS.glob("*.md") for name, text in parts(page.stem).items() if steps(text)}
        self.assertEqual(followed - with_steps, {"../README"})
        self.assertEqual({name for name in with_steps - followed if not {name, name.split("#")[0]} & NO_GUIDES}, set())

    def test_chinese_pages_have_the_same_commands_and_output(self):
        pairs = [(page, DOCS / page.relative_to(DOCS / "zh-CN")) for page in DOCS.glob("zh-CN/**/*.md")]
        for chinese, english in [*pairs, (ROOT / "README.zh-CN.md", ROOT / "README.md")]:
            with self.subTest(english.name):
                self.assertEqual(without_placeholders(chinese), without_placeholders(english))

    def test_the_shell_can_read_every_command(self):
        for page in DOCS.glob("*.md"):
            script = "\n".join(step.code for step in steps(page.read_text()) if not step.is_python)
            with self.subTest(page.name):
                subprocess.run(["bash", "-n"], input=script, text=True, check=True)

    def test_every_subcommand_and_flag_exists(self):
        known = dict(re.findall(r"(?ms)^#+ (izar[^\n]*)\n(.*?)(?=^#|\Z)", REFERENCE.read_text()))
        for page in PAGES:
            text = page.read_text()
            text = "\n".join([*re.findall(r"`([^`\n]+)`", text), *(step.code for step in steps(text))])
            for line in re.findall(r"(?m)^izar ([^|\n(]+)", text.replace("\\\n", "")):
                self.assertEqual(unknown_words(line, known), [], f"{page}: izar {line}")

    def test_every_playbook_and_variable_exists(self):
        files = list(ROOT.glob("ansible/**/*.yml"))
        known = {file.name for file in files} | set(re.findall(r"\w+", "".join(map(Path.read_text, files))))
        for page in PAGES:
            text = page.read_text()
            inventory = "".join(block.text for block in blocks(text) if block.language == "yaml")
            named = re.findall(r"playbooks/(\w+\.yml)", text) + re.findall(r"-e ([a-z_]+)=", text)
            named += re.findall(r"\b((?:controller|agent|cluster|pki|gpu)_\w+):", inventory)
            self.assertEqual(set(named) - known, set(), page)


class Reading(unittest.TestCase):
    def test_commands_are_told_from_their_output(self):
        text = "Run:\n\n  ```console\n  $ a \\\n  b\n  it's\n  $ c # it's\n  ```\n\n```sh\nd '\n'\ne\n```\n\n"
        text += "Output:\n\n```text\nf\n```\n"
        self.assertEqual(steps(text), [Step("a \\\nb", "it's\n"), Step("c", ""), Step("d '\n'"), Step("e", "f\n")])

    def test_values_may_differ_but_words_and_statuses_may_not(self):
        shown = "KEY  SIZE\nkey-0123456789ab  3 kB 200\n…\ndone"
        printed = "KEY SIZE\nkey-ba9876543210 1.5 MB 200\nmore\ndone\n"
        self.assertEqual(forms.match(shown, printed), {"0123456789ab": "ba9876543210"})
        for old, new in (("SIZE", "SIZE AGE"), ("200", "503"), ("1.5 MB", "-"), ("done", "done twice")):
            self.assertIsNone(forms.match(shown, printed.replace(old, new)), new)


def without_placeholders(page):
    """Chinese pages write <file> for FILE."""
    found = steps(page.read_text())
    return [(re.sub(r"<(\w+)>", lambda name: name[1].upper(), step.code), step.output) for step in found]


def unknown_words(line, known):
    command, described, unknown = "izar", known["izar"] + "--help`", []
    for word in line.split():
        if f"{command} {word}" in known:
            command += f" {word}"
            described += known[command]
        elif flag := re.match(r"--[\w-]+", word):
            unknown += [] if re.search(rf"{flag[0]}[ `\[]", described) else [word]
        elif re.fullmatch("[a-z-]+", word) and f"{command} {word}" in f"izar {line}" and "COMMAND" in known[command]:
            unknown.append(word)
    return unknown
