"""Runs a copy of tests/run, with stand-ins for the compilers, package managers and test programs.

The stand-ins report 1 quick test, 10 for each call of `cargo test`, 20 for cargo-nextest, 100 for pytest, and 1000 for
the stories that run alone.
"""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# Only ends a hang.
TIMEOUT_S = 180

STAND_INS = "apt-get cargo cc df id izar node npm nproc python3 rustc update-rc.d"
REAL = """awk bash cat cmp comm cp cut dirname du env find flock grep install ln mkdir mktemp realpath rm sed
sha256sum sleep sort stat tail tee touch"""
SLOW = "[both]\nrust first::\npython test_a.py\n\n[stories]\n# A comment.\nrust second::\n[alone]\npython test_b.py\n"
BOOT = "etc/systemd/system/multi-user.target.wants"


class Runner(unittest.TestCase):
    def setUp(self):
        # The temporary folder may forbid running programs.
        (ROOT / "target").mkdir(exist_ok=True)
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory(dir=ROOT / "target")))
        shutil.copytree(ROOT / "tests/harness", self.root / "tests/harness")
        for name in ("run", "requirements.txt", "package.json", "package-lock.json"):
            shutil.copy(ROOT / "tests" / name, self.root / "tests")
        (self.root / "Cargo.toml").write_text('rust-version = "1.100"\n')
        (self.root / "tests/slow.txt").write_text(SLOW)
        for folder in ("bin", "usr/sbin", "etc/rc2.d", BOOT):
            (self.root / folder).mkdir(parents=True)
        for name in STAND_INS.split():
            (self.root / "bin" / name).symlink_to(ROOT / ".ci/stand_in.sh")
        for name in REAL.split():
            (self.root / "bin" / name).symlink_to(shutil.which(name))

    def run_tests(self, words, status=0, **variables):
        """Returns the output, and keeps the calls of the stand-ins in `self.calls`."""
        calls = self.root / "calls"
        calls.write_text("")
        shutil.rmtree(self.root / "target", ignore_errors=True)
        variables |= dict.fromkeys(("HOME", "TMPDIR", "DPKG_ROOT"), self.root)
        variables |= {"PATH": self.root / "bin", "CALLS": calls}
        line = [self.root / "tests/run", *words.split()]
        done = subprocess.run(
            line, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_S
        )
        self.assertEqual(done.returncode, status, done.stdout)
        self.calls = calls.read_text()
        return done.stdout

    def test_the_quick_tests_install_nothing_and_say_what_they_leave_out(self):
        self.assertRegex(self.run_tests("--strict"), r"(?s)Left out: .*tests/run all.*\n1 passed, 0 failed\n$")
        self.assertIn("cargo build --locked\n", self.calls)
        self.assertNotRegex(self.calls, r"\b(apt-get|pip3?|npm|https|cargo test)\b")

    def test_given_programs_need_no_rust(self):
        self.run_tests("", IZAR=self.root / "bin/izar")
        self.assertNotRegex(self.calls, "(?m)^(cargo|rustc)")

    def test_all_is_the_quick_tests_and_the_rest(self):
        self.assertIn("\n1111 passed", self.run_tests("--strict all"))
        self.assertIn("\n1110 passed", self.run_tests("--strict rest"))
        self.assertIn("--workspace -- --skip=first:: --skip=second:: --skip=alone::\n", self.calls)
        self.assertIn("--workspace -- --skip=first:: --skip=second:: alone::\n", self.calls)
        self.assertIn("guides.py --deselect=tests/python/test_a.py --deselect=tests/python/test_b.py\n", self.calls)

    def test_rust_and_python_run_side_by_side_and_the_exclusive_stories_after_both(self):
        self.assertIn("pytest ended\ntest result: ok. 1000 passed", self.run_tests("rest", MEET="1"))

    def test_nextest_runs_the_same_tests_where_it_is_installed(self):
        self.assertIn("\n140 passed", self.run_tests("rest", NEXTEST="1"))
        self.assertIn(" -- --skip first:: --skip second:: --skip alone::\n", self.calls)
        self.assertIn(" -- --skip first:: --skip second:: alone::\n", self.calls)
        self.assertIn("\n100 passed", self.run_tests("rest", 1, NEXTEST="1", FAILING="nextest run"))
        self.assertIn("\n10 passed", self.run_tests("rust -p izar-state -- --nocapture", NEXTEST="1"))

    def test_the_size_of_the_pool_follows_the_cores_unless_it_is_given(self):
        for variables, threads in (({"CORES": "1"}, 2), ({"CORES": "64"}, 12), ({"RUST_TEST_THREADS": "7"}, 7)):
            self.run_tests("rest", NEXTEST="1", **variables)
            self.assertIn(f" --test-threads {threads} ", self.calls)
            self.assertIn(f" --numprocesses {threads} ", self.calls)
        self.assertIn("must be a number", self.run_tests("rest", 1, RUST_TEST_THREADS="many"))

    def test_a_failure_of_any_kind_fails_the_run_but_does_not_end_it(self):
        for failing, passed in (("unittest", 1110), ("skip=alone", 1101), (" alone::", 111), ("pytest", 1011)):
            self.assertIn(f"\n{passed} passed", self.run_tests("all", 1, FAILING=failing))

    def test_a_piece_runs_only_its_own_lines(self):
        self.assertIn("\n110 passed", self.run_tests("slow both"))
        self.assertRegex(self.calls, r"(?s) -- first::\n.* 4 tests/python/test_a.py\n")
        self.assertIn("\n10 passed", self.run_tests("slow stories"))
        self.assertIn(" -- second::\n", self.calls)
        self.assertIn("\n100 passed", self.run_tests("slow alone", FAILING="not alone", EXIT_CODE="5"))
        self.assertIn("-m alone\n", self.calls)
        self.assertIn("\n210 passed", self.run_tests("slow"))

    def test_unknown_arguments_are_refused(self):
        self.assertIn("it has: both stories alone\n", self.run_tests("slow bot", 2))
        usage = self.run_tests("--help")
        self.assertIn("tests/run [--strict] all", usage)
        for words in ("everything", "all --strict", "slow both stories"):
            self.assertEqual(self.run_tests(words, 2), f"unknown arguments '{words}'\n{usage}")
            self.assertEqual(self.calls, "nproc \n")

    def test_arguments_build_and_install_only_what_they_name(self):
        self.assertRegex(self.run_tests("rust --test stories backup::"), "run: sudo apt-get install .*nginx")
        self.assertRegex(self.calls, "cargo build --locked\ncargo test .* --workspace --test stories backup::\n")
        self.assertNotRegex(self.calls, r"\b(apt-get|pip install|npm|https)\b")
        self.run_tests("rust -p izar-state")
        self.assertNotRegex(self.calls, "cargo build|cargo test.*--workspace")
        self.run_tests("python tests/python/test_a.py")
        self.assertNotRegex(self.calls, r"apt-get|\bnpm|https|--workspace")

    def test_servers_are_announced_and_neither_started_nor_enabled(self):
        (self.root / BOOT / "ssh.service").symlink_to("ssh")
        self.assertRegex(self.run_tests("rest"), "will be installed .*nginx.*\ninstalling ")
        self.assertNotIn("started nginx", self.calls)
        self.assertIn("update-rc.d nginx disable", self.calls)
        self.assertEqual([link.name for link in (self.root / BOOT).iterdir()], ["ssh.service"])
        self.assertFalse((self.root / "usr/sbin/policy-rc.d").exists())

    def test_a_missing_source_is_tried_once_and_fails_only_a_strict_run(self):
        for name, failing, needs, passed in (
            ("apt", "apt-get", "", 1111),
            ("PyPI", "pip install", "python", 1011),
            ("npm", "npm ci", "npm", 1111),
            ("model hub", "https:", "smollm2", 1111),
        ):
            with self.subTest(name):
                output = self.run_tests("all", FAILING=failing, NEEDS=needs)
                self.assertRegex(output, f"NOT RUN: .*{name}.*\n{passed} passed")
                self.assertEqual(self.calls.count(failing), 1)
                self.run_tests("--strict all", 1, FAILING=failing, NEEDS=needs)

    def test_a_cached_model_needs_no_hub(self):
        model = self.root / ".cache/izar/models/HuggingFaceTB/SmolLM2-135M-Instruct"
        model.mkdir(parents=True)
        (model / "model.safetensors").touch()
        self.assertNotIn("hub", self.run_tests("--strict rust", FAILING="https:", NEEDS="smollm2"))

    def test_an_old_node_stops_a_whole_run_and_otherwise_only_the_tests_that_need_it(self):
        message = "Node.js 26 or newer is needed, but this machine has"
        self.assertRegex(self.run_tests("all", 1, NODE="18.20.4"), f"^{message} 18.20.4;.*\n$")
        self.assertRegex(self.run_tests("all", 1, FAILING="^node"), f"^{message} none;.*\n$")
        self.assertIn("\n1 passed", self.run_tests("--strict", FAILING="^node"))
        output = self.run_tests("rust stories", NODE="25.9.0", NEEDS="npm")
        self.assertIn(f"NOT RUN: a story: {message} 25.9.0;", output)
        self.assertNotIn("npm ci", self.calls)

    def test_an_unfit_machine_gets_one_message_before_anything_is_built_or_installed(self):
        for variables, message in (
            ({"RUST": "1.99.1"}, "Rust 1.100 or newer is needed, but this machine has 1.99.1;"),
            ({"FAILING": "^rustc"}, "Rust 1.100 or newer is needed, but this machine has none;"),
            ({"PYTHON": "3.9.2"}, "Python 3.11 or newer is needed, but this machine has 3.9.2;"),
            ({"FREE_MIB": "15000"}, "too little disk space: .* 15000 MiB free, .* 12048 MiB that Izar leaves free"),
            ({"FAILING": "^cargo"}, "Cargo cannot download from crates.io or its mirror.*\nfailed to download"),
            ({"FAILING": "^cargo", "ERROR": "cannot update the lock file"}, "cannot update the lock file"),
            ({"IZAR": "absent"}, "IZAR names .*absent, which is not a program"),
        ):
            for words in ("", "all"):
                with self.subTest(words, **variables):
                    self.assertRegex(self.run_tests(words, 1, **variables), f"^{message}.*\n$")
                    self.assertNotRegex(self.calls, r"cargo build|cached-cargo|apt-get|\bpip")
