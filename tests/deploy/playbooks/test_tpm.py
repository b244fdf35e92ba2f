"""Tests that secrets outlive a change of Secure Boot, with the real systemd-creds and a software TPM."""

import json
import os
import pathlib
import re
import shutil
import subprocess
import tempfile
import time
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[3]
PKI = ROOT / "ansible/roles/pki"
NEEDS = "need systemd-creds systemd && need swtpm swtpm && need tpm2_pcrextend tpm2-tools"


class Tpm(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        subprocess.run(["bash", "-c", f". tests/harness/debian.sh && {NEEDS}"], cwd=ROOT, check=True)

    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        socket = self.folder / "tpm"
        # With a real TPM, the kernel frees the sessions that a program leaves behind.
        creds = self.folder / "systemd-creds"
        flush = "tpm2_flushcontext --loaded-session"
        creds.write_text(f'#!/bin/sh\n{shutil.which(creds.name)} "$@"\nstatus=$?\n{flush}\nexit $status\n')
        creds.chmod(0o755)
        self.environment = os.environ | {
            "PATH": f"{self.folder}:{os.environ['PATH']}",
            "SYSTEMD_TPM2_DEVICE": f"swtpm:path={socket}",
            "TPM2TOOLS_TCTI": f"swtpm:path={socket}",
            "SYSTEMD_CREDENTIAL_SECRET": str(self.folder / "host-key"),
        }
        command = f"swtpm socket --tpm2 --tpmstate dir={self.folder} --flags not-need-init,startup-clear"
        command += f" --server type=unixio,path={socket} --ctrl type=unixio,path={socket}.ctrl"
        tpm = self.enterContext(subprocess.Popen(command.split(), stderr=subprocess.DEVNULL))
        self.addCleanup(tpm.kill)
        end = time.monotonic() + 60
        while self.run_command("tpm2_pcrread", "sha256:7").returncode:
            self.assertLess(time.monotonic(), end, "swtpm does not answer")
            time.sleep(0.1)
        self.change_secure_boot()

    def run_command(self, *command, **options):
        options = {"env": self.environment, "capture_output": True, "text": True, "input": ""} | options
        return subprocess.run(command, check=False, **options)

    def change_secure_boot(self):
        self.run_command("tpm2_pcrextend", f"7:sha256={'ab' * 32}").check_returncode()

    def encrypt(self, file, *options):
        command = ("systemd-creds", "encrypt", f"--name={file.partition('.')[2]}", *options, "-", self.folder / file)
        self.run_command(*command, input=f"secret of {file}").check_returncode()

    def opens(self, file):
        said = self.run_command("systemd-creds", "decrypt", f"--name={file.partition('.')[2]}", self.folder / file, "-")
        return said.stdout.strip() == f"secret of {file}"

    def play(self, task, *words, **variables):
        """Runs a task on this machine, with the test's folder as the store of credentials."""
        play = self.folder / "play.json"
        play.write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": [task]}]))
        known = {"pki_credstore": str(self.folder), "cluster_id": "test", "cluster_site": "here", **variables}
        inventory = self.folder / "hosts"
        inventory.write_text(
            "[controllers]\nlocalhost ansible_connection=local ansible_python_interpreter=/usr/bin/python3"
        )
        return self.run_command(
            "ansible-playbook", "-i", inventory, "-e", json.dumps(known), *words, play, cwd=ROOT / "ansible"
        ).stdout

    def unbind(self, *words, **variables):
        return self.play({"ansible.builtin.include_role": {"name": "pki", "tasks_from": "unbind"}}, *words, **variables)

    def test_new_secrets_outlive_a_change_of_secure_boot_unless_the_site_binds_them(self):
        # The role's own options; its other tasks would change this machine.
        [options] = re.findall(r"systemd-creds encrypt (.*)", (PKI / "tasks/ship.yml").read_text())
        command = f"systemd-creds encrypt {options} --name=pepper - {self.folder}/izar.pepper"
        tasks = [{"ansible.builtin.include_vars": str(PKI / part / "main.yml")} for part in ("defaults", "vars")]
        tasks.append({"ansible.builtin.command": {"cmd": command, "stdin": "secret of izar.pepper"}})
        for site in ({}, {"pki_seal_to_secure_boot": True}):
            self.assertIn("failed=0", self.play({"block": tasks}, pki_seal_with="host+tpm2", **site))
            self.assertTrue(self.opens("izar.pepper"))
            self.change_secure_boot()
            self.assertEqual(self.opens("izar.pepper"), not site)

    def test_secrets_of_earlier_releases_are_freed_without_a_restart(self):
        bound = {"izar.master-key": "host+tpm2", "izar-agent.node.key": "tpm2"}
        for file, key in {**bound, "izar.pepper": "host", "other.key": "host+tpm2"}.items():
            self.encrypt(file, f"--with-key={key}")

        def files():
            return {file: (file.read_bytes(), file.stat().st_mtime_ns) for file in self.folder.glob("izar*")}

        before = files()
        self.assertIn("changed=1", self.unbind("--check"))
        self.assertIn("changed=0", self.unbind(pki_seal_to_secure_boot=True))
        self.assertEqual(files(), before)
        self.assertIn("changed=1", self.unbind())
        self.assertIn("changed=0", self.unbind())
        for file, (content, modified) in files().items():
            self.assertEqual(content != before[file][0], file.name in bound, file)
            self.assertEqual(content[:20], before[file][0][:20], "the kind of key stays")
            self.assertEqual(modified, before[file][1])

        self.change_secure_boot()
        self.assertEqual([file.name for file in before if not self.opens(file.name)], [])
        self.assertFalse(self.opens("other.key"), "systemd's default binds to PCR 7")

    def test_an_upgrade_stops_at_a_secret_that_is_lost_already(self):
        self.encrypt("izar.pepper", "--with-key=host+tpm2")
        before = (self.folder / "izar.pepper").read_bytes()
        self.change_secure_boot()
        self.assertIn("izar.pepper cannot be decrypted, probably because Secure Boot", self.unbind(pki_must_open=True))
        self.assertEqual((self.folder / "izar.pepper").read_bytes(), before)
