"""Each host gets the archive of its own architecture, and a wrong one is refused by the checks that change nothing.

Both hosts are this machine. A stand-in for `uname` tells their architectures, and that of the control node.
"""

import json
import pathlib
import shutil
import subprocess
import tempfile
import unittest

import test_playbooks
import yaml
from test_playbooks import ANSIBLE, build, inventory

PREFLIGHT = {"ansible.builtin.include_role": {"name": "base", "tasks_from": "preflight"}}


class Architectures(unittest.TestCase):
    play = test_playbooks.Playbooks.play
    role = test_playbooks.Playbooks.role
    stand_in = test_playbooks.Playbooks.izar

    def setUp(self):
        # Only the file's name may change with the architecture.
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory(suffix="-x86_64-unknown-linux-gnu")))
        self.variables = test_playbooks.Playbooks.release(self)
        self.x86 = pathlib.Path(f"{self.variables['cluster_files']}.tar.gz")
        self.arm = self.pack("izar-0.0.1-aarch64-unknown-linux-gnu")
        self.stand_in('echo "${MACHINE:-x86_64}"', name="uname")
        self.stand_in("echo systemd 252", name="systemctl")
        # This machine may run no systemd.
        (self.folder / "bashrc").write_text("test() { true; }\n")

    def pack(self, name, glibc="2.28"):
        tarball = self.folder / f"{name}.tar.gz"
        programs = json.dumps({"glibc": glibc, "cuda": True}).encode()
        tarball.write_bytes(build.pack(name, [("programs.json", programs, False)], 0))
        build.sign(tarball, self.folder / "release-key")
        return tarball

    def run_tasks(self, *tasks, words=(), **agent):
        agent = {"machine": "aarch64", "cluster_address": "192.0.2.2"} | agent
        hosts = inventory({"c1": {"machine": "x86_64"}}, {"a1": agent}, base_free_mib=0, **self.variables)
        environment = {"MACHINE": "{{ machine }}", "BASH_ENV": str(self.folder / "bashrc")}
        block = {"block": list(tasks), "environment": environment}
        return self.role(hosts, "controllers:agents", block, roles=["cluster"], words=words)

    def tasks(self, file, last):
        """A file's tasks up to the one named `last`, with a folder for each host instead of /opt/izar."""
        text = (ANSIBLE / file).read_text().replace("/opt/izar", f"{self.folder}/{{{{ inventory_hostname }}}}")
        tasks = yaml.safe_load(text.replace("owner: root", "").replace("group: root", ""))
        if file.startswith("playbooks/"):
            tasks = [task for play in tasks for task in play.get("tasks", [])]
        return tasks[: [task["name"] for task in tasks].index(last) + 1]

    def check_refused(self, message, **agent):
        status, said = self.run_tasks(PREFLIGHT, **agent)
        self.assertNotEqual(status, 0, said)
        self.assertIn(message, said)
        self.assertNotRegex(said, "changed=[^0]")

    def test_each_host_installs_and_verifies_its_own_archive(self):
        install = self.tasks("roles/base/tasks/main.yml", "Unpack the release")
        cuda = {"ansible.builtin.assert": {"that": "cluster_programs.cuda == (machine == 'aarch64')"}}
        status, said = self.run_tasks(PREFLIGHT, cuda, *install, words=["-e", f"cluster_release={self.x86}"])
        self.assertEqual(status, 0, said)
        for host, tarball in (("c1", self.x86), ("a1", self.arm)):
            packed = subprocess.check_output(["tar", "-xzOf", tarball, "--wildcards", "*/SHA256SUMS"])
            self.assertEqual((self.folder / host / "0.0.1/SHA256SUMS").read_bytes(), packed)
            (self.folder / host / "current").symlink_to("0.0.1")

        verify = self.tasks("playbooks/verify.yml", "Check that they are the same")
        status, said = self.run_tasks(*verify, *install)
        self.assertEqual(status, 0, said)
        self.assertNotRegex(said, "changed=[^0]")

        shutil.copytree(self.folder / "c1/0.0.1", self.folder / "a1/0.0.1", dirs_exist_ok=True)
        self.assertIn(f"a1/current differs from {self.arm}", self.run_tasks(*verify)[1])

    def test_a_missing_archive_is_named(self):
        self.arm.unlink()
        self.check_refused(f"a1: {self.x86.name} does not fit its architecture, aarch64. Put {self.arm} and its .sig")
        self.check_refused("loongarch64. Izar runs only on x86_64 and aarch64", machine="loongarch64")

    def test_a_renamed_archive_is_refused_although_it_is_signed(self):
        for other in (self.x86, self.pack("izar-0.0.2-aarch64-unknown-linux-gnu")):
            shutil.copy(other, self.arm)
            shutil.copy(f"{other}.sig", f"{self.arm}.sig")
            self.check_refused(f"{self.arm}: was renamed, and contains {other.name.removesuffix('.tar.gz')}")

    def test_a_changed_archive_is_refused_even_if_the_inventory_names_it(self):
        self.arm.write_bytes(self.arm.read_bytes() + b"\0")
        self.check_refused(f"{self.arm}: not signed by a key in", cluster_release=str(self.arm))

    def test_a_host_needs_the_glibc_of_its_own_archive(self):
        self.pack("izar-0.0.1-aarch64-unknown-linux-gnu", glibc="9.1")
        self.check_refused("this release needs 239 and 9.1")

    def test_the_unpacked_release_must_run_on_the_control_node(self):
        self.stand_in("echo aarch64", name="uname")
        self.check_refused(f"{self.x86.name} does not fit the control node's architecture, aarch64")
