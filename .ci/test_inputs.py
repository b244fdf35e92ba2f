"""Tests the real inputs.txt: what typical changes outdate, and that it keeps up with the code."""

import os
import re
import subprocess
import tomllib
import unittest
from collections.abc import Callable
from functools import cache
from pathlib import Path

from inputs import INPUTS, Inputs, read_entries

ROOT = Path(__file__).resolve().parents[1]
ENTRIES = read_entries(ROOT / INPUTS)
PIECES = {name for name in ENTRIES if not name.startswith("@")}
# The tests of kernels that start no cluster.
PARTS = "clippy cuda draws full-size kernels pairs refusals registers simulator sparse"
KERNELS = {"memory", *(f"gpu/{part}" for part in PARTS.split())}


@cache
def inputs() -> Inputs:
    line = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    paths = subprocess.check_output(line, cwd=ROOT, text=True).split("\0")
    return Inputs(ENTRIES, (path for path in paths if (ROOT / path).is_file()))


def outdated_by(word: str) -> set[str]:
    changed = inputs().matching(word)
    assert changed, f"{word} does not exist"
    return {piece for piece in PIECES if inputs().of(piece) & changed}


class Changes(unittest.TestCase):
    def test_the_api_outdates_the_clients_and_no_test_of_kernels(self) -> None:
        outdated = outdated_by("controller/api")
        self.assertLessEqual({"clients/openai", "clients/libraries", "clients/agents", "clients/vision"}, outdated)
        self.assertEqual(outdated & KERNELS, set())
        # This one runs `izar models plan`.
        self.assertEqual(outdated_by("controller") & KERNELS, {"gpu/full-size"})

    def test_the_kernels_outdate_their_tests_and_the_agent_not_the_playbooks(self) -> None:
        self.assertEqual(KERNELS - outdated_by("agent/kernels"), {"gpu/simulator", "memory"})
        self.assertNotIn("playbooks", outdated_by("agent"))

    def test_the_lock_file_outdates_every_piece_that_builds_izar(self) -> None:
        self.assertEqual(PIECES - outdated_by("Cargo.lock"), {"gpu/simulator"})

    def test_a_page_outdates_only_the_pieces_that_read_it(self) -> None:
        read_the_whole_manual = {"operators", "playbooks"}
        for page, others in (
            ("docs/architecture.md", set()),
            ("docs/containers.md", {"containers", "kubernetes"}),
            ("docs/operating.md", {"long-guides/faults", "bare-metal/guides"}),
            ("docs/limits.md", {"slow/limits", "slow/alone"}),
        ):
            self.assertEqual(outdated_by(page), read_the_whole_manual | others, page)
        self.assertEqual([piece for piece in outdated_by("docs") if re.match("gpu|simulation", piece)], [])

    def test_the_suites_outdate_all_and_the_bookkeeping_none(self) -> None:
        self.assertEqual(outdated_by(".ci/suites.sh"), PIECES)
        for path in (".ci/inputs.*", ".ci/passes.*", ".ci/default-suites.sh", ".ci/test_*", ".github", "tests/quick"):
            self.assertEqual(outdated_by(path), set(), path)


class Entries(unittest.TestCase):
    def test_every_piece_has_inputs_and_every_entry_a_piece(self) -> None:
        listed = subprocess.check_output([ROOT / ".ci/run", "--pieces"], text=True)
        self.assertEqual(set(re.findall(r"(?m)^\S+", listed)), PIECES)
        self.assertEqual([name for name in ENTRIES if not inputs().named[name]], [])

    def test_every_input_exists(self) -> None:
        words = {word for words in ENTRIES.values() for word in words if not word.startswith("-")}
        self.assertEqual([word for word in words if not inputs().matching(word)], [])

    def test_a_piece_names_the_crates_that_its_crates_use(self) -> None:
        workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["dependencies"]

        def crates(manifest: str) -> list[set[str]]:
            names = tomllib.loads((ROOT / manifest).read_text()).get("dependencies", {})
            ours = [workspace[name] for name in names if name.startswith("izar-") and name in workspace]
            return [{f"{crate['path']}/Cargo.toml"} for crate in ours]

        self.check_needs("Cargo.toml", crates)

    def test_a_piece_names_the_rust_files_that_its_files_borrow(self) -> None:
        def borrowed(source: str) -> list[set[str]]:
            paths = re.findall(r'#\[path = "(\.\./.*\.rs)"', (ROOT / source).read_text())
            return [{os.path.normpath(Path(source).parent / path)} for path in paths]

        self.check_needs(".rs", borrowed)

    def test_a_piece_names_the_modules_that_its_python_imports(self) -> None:
        modules: dict[str, set[str]] = {}
        for path in inputs().matching("tests") - inputs().matching("tests/bench") - inputs().matching("tests/golden"):
            modules.setdefault(Path(path).name, set()).add(path)

        def imported(source: str) -> list[set[str]]:
            names = re.findall(r"(?m)^(?:from|import) (\w+)", (ROOT / source).read_text())
            found = [modules[f"{name}.py"] for name in names if f"{name}.py" in modules]
            # A module beside the script comes first. Otherwise any of that name will do.
            return [{path for path in paths if Path(path).parent == Path(source).parent} or paths for paths in found]

        self.check_needs(".py", imported)

    def test_a_piece_names_the_guides_that_it_follows(self) -> None:
        followers = {"bare-metal/guides": (ROOT / "tests/manual/test_server_guides.py").read_text()}
        for text in (ROOT / "tests/manual/test_long_guides.py").read_text().split("\nclass ")[1:]:
            piece = "long-guides/" + text.partition("(")[0].lower()
            piece = piece if piece in PIECES else "long-guides/faults"
            followers[piece] = followers.get(piece, "") + text
        for piece, text in followers.items():
            opened = "".join(re.findall(r"self\.open\((.*)\)", text))
            pages = {f"docs/{name}.md" for name in re.findall(r'"([\w-]+)[\w#-]*"', opened)}
            self.assertEqual(pages - inputs().of(piece), set(), piece)

    def check_needs(self, ending: str, needs: Callable[[str], list[set[str]]]) -> None:
        """`needs` gives sets of paths for a file. A piece that names the file must name a path of each set."""
        needs = cache(needs)
        missing: dict[tuple[str, str], str] = {}
        for piece in PIECES:
            paths = inputs().of(piece)
            for path in (path for path in paths - inputs().unnamed if path.endswith(ending)):
                missing |= {(piece, min(choices)): path for choices in needs(path) if not choices & paths}
        lines = [f"{piece} needs {needed}, for {path}" for (piece, needed), path in sorted(missing.items())]
        if lines:
            self.fail("\n".join([f"add to {INPUTS}:", *lines]))
