"""The image's commands for secrets and certificates. No slip may replace what a cluster depends on."""

import os
import pathlib
import shutil
import tempfile
import unittest

from engine import docker
from release import IMAGE


class Secrets(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_only_the_first_command_fills_an_empty_folder(self):
        for command in ("certificates", "renew"):
            self.refused("ca.pem is missing", command)
        self.assertEqual(list(self.folder.iterdir()), [])

    def test_a_lost_secret_is_not_made_anew(self):
        self.changes("secrets")
        for lost in ("controllers/pepper", "controllers/master-key", "ca/ca.pem"):
            (self.folder / lost).unlink()
            for command in ("secrets", "certificates", "renew"):
                self.refused(f"{lost} is missing", command)
        shutil.rmtree(self.folder / "controllers")
        self.refused("is missing", "secrets")

    def test_a_first_run_that_failed_can_be_repeated(self):
        with self.assertRaises(RuntimeError):
            self.changes("secrets", IZAR_API_HOSTS="https://izar")
        self.assertEqual(self.changes("secrets"), {"api"})

    def test_agents_are_added_and_renewed(self):
        self.changes("secrets", IZAR_AGENTS=9)
        self.assertEqual(self.changes("certificates", IZAR_AGENTS=10), {"a10"})
        self.assertEqual(self.changes("renew"), {"api", "c1", "c2", "c3", *(f"a{number}" for number in range(1, 11))})
        self.assertEqual({file.stat().st_mode & 0o077 for file in self.folder.glob("*/*.key")}, {0})

    def test_bad_settings_change_nothing(self):
        self.changes("secrets")
        for count in ("two", "2,3", "-1", "10000"):
            self.refused("the number of agents", "certificates", IZAR_AGENTS=count)
        self.refused("izar: ", "renew", IZAR_API_HOSTS="https://izar")

    def changes(self, command, **variables):
        """Runs a command, and returns the stems of the files that it has written."""
        old = self.files()
        options = ["--user", os.getuid(), "--volume", f"{self.folder}:/secrets"]
        options += [f"--env={name}={value}" for name, value in variables.items()]
        docker("run", "--rm", "--network", "none", *options, IMAGE, command)
        return {file.stem for file, _ in self.files() - old}

    def refused(self, reason, command, **variables):
        old = self.files()
        with self.assertRaisesRegex(RuntimeError, f"{command}: .*{reason}"):
            self.changes(command, **variables)
        self.assertEqual(self.files(), old)

    def files(self):
        return {(file, file.read_bytes()) for file in self.folder.glob("*/*")}
