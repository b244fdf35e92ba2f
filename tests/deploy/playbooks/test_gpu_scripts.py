"""Tests the scripts of the role `gpu` with stand-ins for NVIDIA's tools and wheels."""

import hashlib
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest
import zipfile

ROOT = pathlib.Path(__file__).resolve().parents[3]
SCRIPTS = ROOT / "ansible/roles/gpu/files"
# Shows the real unit with a drop-in. Runs the last command of the unit that is started, and keeps a copy of that unit.
SYSTEMCTL = """
last() { sed -n "s/^$1//p" started | tail -n 1; }
case $1 in
    cat) cat "$agent_unit" drop-in;;
    start) cp "systemd/system/$2" started
        eval "env $(last Environment=) $(last ExecStart=)" >"$(last StandardOutput=file:)";;
esac
"""


class Scripts(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def program(self, name, script):
        (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / name).chmod(0o755)

    def call(self, *command):
        environment = os.environ | {"PATH": f"{self.folder}:{os.environ['PATH']}"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, umask=0o077)
        return done.returncode, (done.stdout + done.stderr).splitlines()

    def check(self, names, used="", broken="none", more=""):
        cards = "\n".join(f"{index}, GPU-{index}, {name}, 535.1" for index, name in enumerate(names))
        self.program("nvidia-smi", f"case $1 in --query-gpu*) echo '{cards}';; *) echo {used};; esac")
        drop_in = f'[Unit]\nOnFailure=other\n[Service]\nEnvironment="BROKEN={broken}"\n{more}\n'
        (self.folder / "drop-in").write_text(drop_in)
        (self.folder / "systemd/system").mkdir(parents=True, exist_ok=True)
        self.program("systemctl", f"cd {self.folder}; agent_unit={ROOT}/systemd/izar-agent.service\n{SYSTEMCTL}")
        self.program("agent", '[ $4 != $BROKEN ] || { echo "   FAILED  wrong sums"; exit 1; }')
        return self.call(SCRIPTS / "check-kernels", self.folder / "agent", self.folder / "report", self.folder)

    def test_the_check_has_the_agent_s_limits_and_is_repeated_when_they_change(self):
        success = (0, ["--device cuda:0 --split 1: all checks passed"])
        self.assertEqual(self.check(["A100"]), success)
        self.assertEqual(self.check(["A100"], more="MemoryMax=1G"), success)
        self.assertEqual(list((self.folder / "systemd/system").iterdir()), [])

        lines = (self.folder / "started").read_text().splitlines()
        limits = {"User=izar-agent", "DevicePolicy=closed", "SystemCallFilter=~@privileged", "MemoryMax=1G"}
        self.assertLessEqual(limits, set(lines))
        last = dict(line.split("=", 1) for line in lines if "=" in line)
        self.assertEqual((last["Type"], last["Restart"], last["RuntimeDirectory"]), ("oneshot", "no", ""))
        self.assertFalse({"OnFailure", "WantedBy"} & set(last))

    def test_cards_of_one_type_are_checked_together_until_they_pass(self):
        failure = (1, ["--device cuda:0 --split 8: failed", "   FAILED  wrong sums"])
        for _ in range(2):
            self.assertEqual(self.check(["A100"] * 8, broken="cuda:0"), failure)
        success = (0, ["--device cuda:0 --split 8: all checks passed"])
        self.assertEqual(self.check(["A100"] * 8), success)
        self.assertEqual(self.check(["A100"] * 8), (0, []))
        self.assertEqual(self.check(["H100"] * 8), success)

    def test_a_card_that_fails_does_not_hide_the_others(self):
        status, said = self.check(["A100", "L40"], broken="cuda:0")
        self.assertEqual((status, said[:2]), (1, ["--device cuda:0: failed", "--device cuda:1: all checks passed"]))

    def test_a_card_in_use_is_checked_by_a_later_run(self):
        said = ["cuda:0 is in use, and was not checked", "--device cuda:1: all checks passed"]
        self.assertEqual(self.check(["A100"] * 2, used="GPU-0"), (0, said))
        self.assertEqual(self.check(["A100"] * 2), (0, ["--device cuda:0 --split 2: all checks passed"]))

    def survey(self, persistence, ecc):
        """The lines about settings, for two cards."""
        self.program("cat", "echo 535.1")
        self.program("systemctl", "true")
        answers = f"*persistence_mode) printf '{persistence}';; *ecc.mode.current) printf '{ecc}';;"
        self.program("nvidia-smi", f"case $1 in {answers} *) echo 0, Disabled, Disabled;; esac")
        status, said = self.call("bash", SCRIPTS / "survey", "2")
        self.assertEqual(status, 0, said)
        return [line for line in said if "persistence" in line or "ECC" in line]

    def test_a_setting_that_is_off_is_a_warning(self):
        self.assertEqual(self.survey("0, Enabled\n1, Enabled\n", "0, Enabled\n1, [N/A]\n"), [])
        persistence, ecc = self.survey("0, Disabled\n1, Disabled\n", "0, Enabled\n1, Disabled\n")
        self.assertRegex(persistence, "^warning persistence mode is off for GPU 0,1: ")
        self.assertRegex(ecc, "^warning ECC is off for GPU 1, .*`nvidia-smi -i 1 -e 1`")

    def test_the_survey_names_the_capability_of_each_card_that_answers(self):
        self.program("cat", "echo 570.1")
        self.program("systemctl", "true")
        self.program("nvidia-smi", "case $1 in *compute_cap) printf '8.9\n[GPU requires reset]\n12.0\n';; esac")
        status, said = self.call("bash", SCRIPTS / "survey", "3")
        self.assertEqual(status, 0, said)
        self.assertEqual([line for line in said if "capability" in line], ["capability 8.9", "capability 12.0"])

    def test_only_whole_wheels_for_the_server_s_processor_are_installed(self):
        wheel = self.folder / "nvidia_nccl_cu12-2.0-py3-none-manylinux1_x86_64.whl"
        with zipfile.ZipFile(wheel, "w") as archive:
            archive.writestr("nvidia/nccl/lib/libnccl.so.2", "library")
        pins = self.folder / "pins.txt"
        pins.write_text(f"nvidia-nccl-cu12==2.0 --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}")
        script = (sys.executable, SCRIPTS / "wheels.py")
        find = (*script, "find", pins, self.folder)
        self.assertEqual(self.call(*find, "x86_64"), (0, [str(wheel)]))
        self.assertIn("lacks nvidia-nccl-cu12 2.0: run `pip download", self.call(*find, "aarch64")[1][0])
        self.assertEqual(self.call(*script, "unpack", self.folder / "whole", wheel), (0, []))
        self.assertEqual((self.folder / "whole/lib/libnccl.so").stat().st_mode & 0o777, 0o644)

        wheel.write_bytes(wheel.read_bytes()[:-30])
        self.assertIn("is damaged or was changed", self.call(*find, "x86_64")[1][0])
        self.assertEqual(self.call(*script, "unpack", self.folder / "cut", wheel)[0], 1)
        self.assertFalse((self.folder / "cut").exists())
