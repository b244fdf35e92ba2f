"""A machine with x86-64 packs a release for aarch64: `.ci/run arm`. This runs outside `emulate`, as users do."""

import json
import pathlib
import subprocess
import tempfile
import unittest

from test_cluster import ARM_PROGRAMS, ROOT


def output(*command):
    return subprocess.check_output(command, text=True)


class Packages(unittest.TestCase):
    def test_both_name_their_architecture_and_need_only_glibc_2_28(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        key, signers = folder / "key", folder / "signers"
        output("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
        signers.write_text(f"izar-release {key.with_suffix('.pub').read_text()}")
        output(ROOT / "ansible/release/build", "--key", key, "--arch=aarch64", "--bin", ARM_PROGRAMS, "--out", folder)

        (tarball,) = folder.glob("izar-*-aarch64-unknown-linux-gnu.tar.gz")
        check = ROOT / "ansible/roles/base/files/check-archive"
        self.assertEqual(json.loads(output(check, ROOT / "ansible/release/verify", tarball, signers))["glibc"], "2.28")
        # The emulated izar writes it.
        self.assertIn("/share/man/man1/izar.1\n", output("tar", "-tzf", tarball))

        (package,) = folder.glob("izar_*_arm64.deb")
        self.assertEqual(output("dpkg-deb", "--field", package, "Architecture"), "arm64\n")
        depends = output("dpkg-deb", "--field", package, "Depends")
        self.assertRegex(depends, r"^libc6 \(>= 2\.28\), libgcc-s1( \(>= [\d.]+\))?$")
