"""Tests what restore.yml decides before it changes anything. Every host is this machine, and `izar` is a script.

`tests/deploy/bare_metal/disaster` runs the whole playbook with the real programs.
"""

import json
import os
import re
import socket
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from test_playbooks import ANSIBLE, inventory

HOUR_MS = 3_600_000
MASTER_KEY, PEPPER = "1" * 64, "2" * 64
# Prints the file that is named after its subcommand, and notes the secrets that it was given.
IZAR = """#!/bin/bash
cd "$(dirname "$0")/.."
for word; do [[ $word != /dev/fd/* ]] || cat "$word" >> given; done
[ "$2" != backup ] || shift
[ ! -e "$2.error" ] || cat "$2.error" >&2
cat "$2.json" 2>/dev/null
"""


def clock_number():
    return (int(time.time()) - 1767225600) // 120


class Restore(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.write("bin/izar", IZAR).chmod(0o755)
        self.write("bin/systemctl", "#!/bin/sh\necho 0").chmod(0o755)
        for name, text in {"master-key": MASTER_KEY, "pepper": PEPPER, "ca.pem": "", "ca.key": ""}.items():
            self.write(f"pki/{name}", text).chmod(0o600)
        self.header = {"cluster": "test", "site": "here", "incarnation": 2, "nonce": "n"}
        self.header["taken_ms"] = int(time.time() * 1000) - HOUR_MS
        self.report = {"missing": [], "pepper": {"working_keys": 1, "refused_keys": 0}}
        self.beside = []
        self.controllers = {f"c{n}": {"controller_member": n, "cluster_address": f"127.0.1.{n}"} for n in (1, 2)}

    def write(self, name, text):
        file = self.folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def install(self, *hosts, life=None):
        """Makes these the servers on which the backup was taken."""
        for host in hosts:
            self.write(f"state/{host}/controller/state", "")
            if life:
                self.write(f"state/{host}/life", f"{life}\n")
        self.header["taken_ms"] = int(time.time() * 1000)

    def plan(self, **options):
        """Returns the new life's number, or the refusal."""
        backups = [{"name": "a.izarbak", "header": self.header}, {"name": "damaged.izarbak", "header": None}]
        backups += [{"name": "b.izarbak", "header": self.header | other} for other in self.beside]
        self.write("list.json", json.dumps({"backups": backups}))
        self.write("verify.json", json.dumps(self.header | self.report) if self.report else "")
        self.write("hosts.json", json.dumps(inventory(self.controllers, {})))
        tasks = [
            {"ansible.builtin.include_role": {"name": "pki", "tasks_from": "existing"}},
            {"ansible.builtin.include_role": {"name": "controller", "tasks_from": "restorable"}},
            {"ansible.builtin.debug": {"msg": "life {{ controller_new_life }} of {{ controller_restore_id }}"}},
            {"ansible.builtin.debug": {"msg": "it resumes"}, "when": "controller_restore_resumes"},
        ]
        play = {"hosts": "c1:c2", "gather_facts": False, "any_errors_fatal": True, "tasks": tasks}
        variables = {
            "cluster_files": str(self.folder),
            "cluster_pki_dir": f"{self.folder}/pki",
            "controller_state": f"{self.folder}/state/{{{{ inventory_hostname }}}}",
            "controller_restore_file": "/it's here/a.izarbak",
        }
        extra = self.write("variables.json", json.dumps(variables | options))
        playbook = self.write("play.json", json.dumps([play]))
        done = subprocess.run(
            ["ansible-playbook", "-i", self.folder / "hosts.json", "-e", f"@{extra}", playbook],
            cwd=ANSIBLE,
            env=os.environ | {"LC_ALL": "C.UTF-8", "PATH": f"{self.folder}/bin:{os.environ['PATH']}"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        self.said = " ".join((done.stdout + done.stderr).split())
        self.assertNotIn(MASTER_KEY, self.said)
        if done.returncode:
            return self.said
        [(life, self.restore_id)] = set(re.findall(r"life (\d+) of (\w+)", self.said))
        return int(life)

    def assert_clock_is_used(self):
        before = clock_number()
        self.assertIn(self.plan(), range(before, clock_number() + 2))

    def test_bare_servers_get_a_number_from_the_clock(self):
        self.assert_clock_is_used()
        self.assertEqual((self.folder / "given").read_text().split(), [MASTER_KEY, PEPPER])

    def test_an_empty_cluster_on_new_servers_does_not_know_the_last_life(self):
        for host in self.controllers:
            self.write(f"state/{host}/controller/state", "")
        self.write("status.json", '{"incarnation": 1, "leader": "c1"}')
        self.assert_clock_is_used()

    def test_data_without_a_known_life_gets_a_number_from_the_clock(self):
        self.install("c1")
        self.assert_clock_is_used()

    def test_the_site_s_own_servers_count_on(self):
        self.install("c1")
        self.install("c2", life=6)
        self.assertEqual(self.plan(), 7)
        self.write("status.json", '{"incarnation": 9, "leader": "c1"}')
        self.assertEqual(self.plan(), 10)

    def test_the_number_is_above_that_of_the_site_s_other_backups(self):
        self.beside = [{"incarnation": 8_000_000}, {"incarnation": 8_100_000, "site": "there"}]
        self.assertEqual(self.plan(), 8_000_001)

    def test_a_clock_behind_the_backup_needs_a_given_number(self):
        self.header["taken_ms"] += 2 * HOUR_MS
        self.assertIn("is behind a backup of the site", self.plan())
        self.assertEqual(self.plan(controller_restore_incarnation=12), 12)
        self.assertIn("the highest is 8388608", self.plan(controller_restore_incarnation=9_000_000))

    def test_a_run_resumes_only_if_all_have_been_restored_from_the_same_backup(self):
        self.install("c1", "c2", life=3)
        self.plan()
        for host, resumes in (("c1", False), ("c2", True)):
            self.write(f"state/{host}/controller/unfinished-restore", f"{self.restore_id}\n")
            self.plan()
            self.assertEqual("it resumes" in self.said, resumes, self.said)
        self.header["nonce"] = "other"
        self.assertEqual(self.plan(), 4)
        self.assertNotIn("it resumes", self.said)

    def test_another_cluster_is_named_although_its_backup_does_not_open(self):
        self.report = None
        self.write("verify.error", "izar: it is sealed with another master key")
        self.assertRegex(self.plan(), "cannot read the backup with the master key in .*sealed with another master key")
        self.header["cluster"] = "pilot"
        self.assertIn("is a backup of cluster pilot, site here, but the inventory is for cluster test", self.plan())

    def test_secrets_come_from_the_folder_or_a_vault_and_are_never_created(self):
        (self.folder / "pki/master-key").unlink()
        self.assertIn(f"the control node lacks {self.folder}/pki/master-key. A restore never creates", self.plan())
        self.write("pki/previous-pepper", "3" * 64)
        self.assertIsInstance(self.plan(pki_master_key="a" * 64), int)
        self.assertEqual((self.folder / "given").read_text().split(), ["a" * 64, PEPPER, "3" * 64])
        (self.folder / "pki/ca.key").chmod(0o644)
        self.assertIn("ca.key has the mode 0644", self.plan(pki_master_key="a" * 64))

    def test_a_lost_pepper_and_lost_erasures_must_each_be_accepted(self):
        self.report = {"missing": ["an .izarerased file"], "pepper": {"working_keys": 0, "refused_keys": 2}}
        self.assertIn("no API key in the backup works with the pepper", self.plan())
        accepted = {"controller_restore_without_keys": True}
        self.assertIn("there is no .izarerased file", self.plan(**accepted))
        self.assertIsInstance(self.plan(**accepted, controller_restore_without_erasures=True), int)

    def test_erasures_under_a_later_master_key_are_refused(self):
        self.write("verify.error", "warning: for a restore, the later erasures in x need the master key 12ab; set it")
        self.assertIn("would come back: the later erasures in x need the master key 12ab.", self.plan())

    def test_a_new_server_beside_a_working_site_is_refused(self):
        self.install("c1")
        self.write("status.json", '{"incarnation": 2, "leader": "c1"}')
        self.assertIn("still runs, with the leader c1. Only c2 has no data", self.plan())

    def test_a_former_controller_that_answers_is_refused(self):
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        port = {"cluster_quic_port": listener.getsockname()[1]}
        self.write("pki/controller/old.pem.names", "test there 127.0.0.1\n")
        self.assertIsInstance(self.plan(**port), int, "it belongs to the other site")
        self.write("pki/controller/old.pem.names", "test here 127.0.0.1\n")
        self.assertIn("not in the inventory answers at 127.0.0.1.", self.plan(**port))
        self.assertIsInstance(self.plan(**port, controller_restore_ignored_addresses=["127.0.0.1"]), int)

    def test_a_site_to_which_its_partner_is_connected_is_refused(self):
        self.controllers["far"] = {"controller_member": 1, "cluster_site": "there"}
        self.write("sites.json", '{"partner": {"site": "here", "connected": true}}')
        self.assertIn("still runs: site there is connected", self.plan())
        self.write("sites.json", '{"partner": {"site": "here", "connected": false}}')
        self.assertIsInstance(self.plan(), int)


if __name__ == "__main__":
    unittest.main()
