"""Tests .ci/run from outside, in a small repository whose suites do what each test tells them."""

import os
import re
import shutil
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

# The piece cut/a runs the commands in the variable `a`, and so on.
SUITES = """
DEFAULT_SUITES=(usual) LONG_SUITES=(cut whole cuda-release) ONLINE_SUITES=()
prepare() { :; }
suite_usual() { step usual; }
suite_whole() { step whole; }
suite_cuda_release() { step cuda-release; }
pieces_cut() { echo "${PIECES:-a b}"; }
suite_cut() { step "cut/$1"; eval "${!1:-}"; }
"""
INPUTS = """
@no-piece: .ci .gitignore notes
@every-piece: .ci/suites.sh
@cut: source
cut/a: @cut a
cut/b: @cut b -b/*.md
whole: whole
cuda-release: .cargo
"""


class Repository(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(ROOT / ".ci", self.folder / ".ci")
        (self.folder / ".ci/suites.sh").write_text(SUITES)
        self.inputs = self.folder / ".ci/inputs.txt"
        self.inputs.write_text(INPUTS + "".join(f"cut/{name}: @cut\n" for name in "cdef"))
        self.file = self.folder / ".ci/passes.txt"
        self.file.write_text("")
        self.shell("git init; git config user.name Test; git config user.email test@example.com")
        self.shell("echo target >.gitignore; echo one >source; git add .; git commit -m First")
        self.commit = self.shell("git rev-parse --short=12 HEAD").strip()

    def shell(self, script, status=0, **variables):
        environment = {"PATH": os.environ["PATH"], **variables}
        done = subprocess.run(["bash", "-ec", script], cwd=self.folder, env=environment, capture_output=True, text=True)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def ran(self, arguments, status=0, **variables):
        return re.findall(r"(?m)^== (?!totals)(\S+)", self.shell(f".ci/run {arguments}", status, **variables))

    def recorded(self):
        return [tuple(line.split()[:2]) for line in self.file.read_text().splitlines()]

    def passed_earlier(self, *passes):
        """As in a shallow clone, the repository does not have the commit."""
        line = "{} 0123456789ab {}-01-01T00:00:00Z ba9876543210 {} -\n"
        self.file.write_text("".join(line.format(*earlier) for earlier in passes))


class Runner(Repository):
    def test_the_default_run_and_the_long_form_record_nothing(self):
        self.assertEqual(self.ran(""), ["usual"])
        self.assertEqual(self.ran("--long"), ["usual", "cut/a", "cut/b", "whole", "cuda-release"])
        self.assertEqual(self.shell("git status --porcelain"), "")

    def test_a_pass_replaces_the_last_one_before_the_next_piece_starts(self):
        self.passed_earlier(("cut/a", 2001, 5))
        self.assertEqual(self.ran("cut", b=f"grep {self.commit} .ci/passes.txt"), ["cut/a", "cut/b"])
        self.assertEqual(self.recorded(), [("cut/a", self.commit), ("cut/b", self.commit)])

    def test_a_failed_piece_keeps_its_last_pass_and_stops_no_other(self):
        for failure in ("missed", "false; true", "exit 77", "kill -9 $BASHPID"):
            with self.subTest(failure):
                self.passed_earlier(("cut/a", 2001, 5))
                self.assertIn("failed: cut/a\n", self.shell(".ci/run cut", 1, a=failure))
                self.assertEqual(self.recorded(), [("cut/a", "0123456789ab"), ("cut/b", self.commit)])

    def test_a_pass_of_anything_but_the_commit_is_not_recorded(self):
        for before, during, reason in (
            ("echo two >source;", "", "source is not committed"),
            ("touch new;", "", "new is not committed"),
            ("echo two >source;", "git commit -am Second", "files changed"),
            ("", "echo three >source; git commit -am Third", "files changed"),
            ("touch -d 2001-01-01 source;", "echo four >source; git restore source", "files changed"),
            ("IZAR_PROGRAMS=.", "", "IZAR_PROGRAMS is set"),
            ("IZAR=izar", "", "IZAR is set"),
            ("rm -rf .git;", "", "fatal"),
        ):
            with self.subTest(before=before, during=during):
                self.shell("git restore .; git clean -f")
                self.assertIn(f"is not recorded: {reason}", self.shell(f"{before} .ci/run cut/a", a=during))
                self.assertEqual(self.recorded(), [])

    def test_the_passes_may_be_committed_during_a_run(self):
        self.ran("cut", b="git commit -am Passes")
        self.assertEqual(self.recorded(), [("cut/a", self.commit), ("cut/b", self.commit)])

    def test_runs_side_by_side_keep_each_others_passes(self):
        names = "abcdef"
        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(lambda name: self.ran(f"cut/{name}", PIECES=" ".join(names)), names))
        self.assertEqual(self.recorded(), [(f"cut/{name}", self.commit) for name in names])

    def test_builds_are_recorded_apart_from_tests_and_only_if_izar_was_compiled(self):
        finished = "    Finished `dev` profile [unoptimized] target(s) in {}\n".format
        record = '.ci/passes.py record cuda-release "$(.ci/passes.py begin cuda-release)" 200 <(echo "$LOG")'
        for log, cost in (
            (finished("1.20s"), r"3799 s +\(tests +199, build +~3600\)"),
            ("Compiling izar-agent\n" + finished("2m 05s") + finished("4.90s"), r"200 s +\(tests +70, build +130\)"),
            (finished("1.20s"), r"329 s +\(tests +199, build +130\)"),
        ):
            self.shell(record, LOG=log)
            self.assertRegex(self.shell(".ci/run --pieces"), f"cuda-release +allow +{cost} +passed at {self.commit}")

    def test_pieces_without_a_pass_come_first_and_then_the_oldest(self):
        self.passed_earlier(("cut/a", 2002, 5), ("cut/b", 2001, 5))
        self.assertEqual(self.ran("--stalest 10"), ["whole", "cut/b", "cut/a"])

    def test_only_what_fits_in_the_time_left_is_started(self):
        self.passed_earlier(("cut/a", 2001, 1200), ("cut/b", 2002, 1200), ("whole", 2003, 5))
        self.assertEqual(self.ran("--stalest 20", a="sleep 1"), ["cut/a", "whole"])

    def test_a_piece_that_always_fails_waits_for_its_next_turn(self):
        self.passed_earlier(("cut/b", 2001, 600), ("whole", 2002, 600))
        self.assertEqual(self.ran("--stalest 10", 1, a="sleep 1; missed"), ["cut/a"])
        self.assertEqual(self.ran("--stalest 10", b="sleep 1"), ["cut/b"])

    def test_bad_arguments_are_refused(self):
        for minutes in ("", "0", "-5", "1.5", "08", "ten", "9" * 20):
            self.assertIn("whole number of minutes", self.shell(f".ci/run --stalest {minutes}", 2))
        for arguments in ("cut/c", "cut/", "whole/a", "''", "'cut whole'", "--stalest 10 cut", "--long --stalest 10"):
            self.assertIn("usage", self.shell(f".ci/run {arguments}", 2))
        self.assertIn("no piece fits", self.shell(".ci/run --stalest 9", 2))

    def test_a_damaged_file_is_reported_before_a_piece_runs(self):
        for damage in (b"<<<<<<< HEAD\n", b"\xff\xfe", b"whole 0123 2001-01-01T00:00:00Z 4567 -5 -"):
            self.file.write_bytes(damage)
            for arguments in ("cut", "--stalest 10", "--changed"):
                self.assertRegex(self.shell(f".ci/run {arguments}", 1), r"^\.ci/passes.txt:1: .*\n$")
        self.file.unlink()
        self.assertIn("is missing", self.shell(".ci/run cut", 1))


class RealSuites(unittest.TestCase):
    def test_an_unfit_machine_gets_one_message_before_the_build(self):
        # Functions stand in for programs. Cargo always fails, so that nothing is ever built.
        script = 'cargo() { echo "failed to download" >&2; false; }; df() { echo 999999; }; export -f cargo df'
        for fault, message in (
            ("rustc() { echo rustc 1.80.1; }; export -f rustc", "Rust .* has 1.80.1"),
            ("df() { echo 50; }", "too little disk space"),
            ("export IZAR_PROGRAMS=absent", "IZAR_PROGRAMS names .*absent"),
            (":", "Cargo cannot download .*\n"),
        ):
            line = ["bash", "-c", f"unset IZAR_PROGRAMS; {script}; {fault}; .ci/run chaos"]
            done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True)
            self.assertEqual(done.returncode, 1, done.stderr)
            self.assertRegex(done.stdout + done.stderr, f"^{message}.*\n$")

    def test_the_list_names_every_suite_as_the_nightly_workflow_reads_it(self):
        listed = subprocess.check_output(".ci/run --list | cut -d: -f2", shell=True, cwd=ROOT, text=True)
        defined = re.findall(r"(?m)^suite_(\w+)", "".join(map(Path.read_text, ROOT.glob(".ci/*suites.sh"))))
        self.assertCountEqual(listed.replace("-", "_").split(), defined)

    def test_every_recorded_piece_exists(self):
        name = re.compile(r"(?m)^\w\S*")
        pieces = name.findall(subprocess.check_output([ROOT / ".ci/run", "--pieces"], text=True))
        self.assertIn("slow/alone", pieces)
        self.assertEqual(set(name.findall((ROOT / ".ci/passes.txt").read_text())) - set(pieces), set())

    def test_every_slow_test_is_in_a_piece(self):
        before_pieces = (ROOT / "tests/slow.txt").read_text().partition("\n[")[0]
        self.assertNotRegex(before_pieces, r"(?m)^\w")
