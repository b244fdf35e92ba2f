"""Tests of the release: its signature, its reproducible build and its list of components.

    python3 -m unittest discover -s ansible/release

Uses stand-ins for the programs, because this tests the packing, not the compiler. Needs cargo, git, OpenSSH
and dpkg-dev.
"""

import hashlib
import importlib.machinery
import importlib.util
import io
import json
import os
import pathlib
import re
import subprocess
import sys
import tarfile
import tempfile
import unittest

sys.dont_write_bytecode = True
HERE = pathlib.Path(__file__).resolve().parent
loader = importlib.machinery.SourceFileLoader("build", str(HERE / "build"))
build = importlib.util.module_from_spec(importlib.util.spec_from_loader("build", loader))
loader.exec_module(build)


def make_key(folder, name):
    key = folder / name
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", name, "-f", key], check=True)
    signers = folder / f"{name}.signers"
    signers.write_text(f'izar-release namespaces="izar-release" {key.with_suffix(".pub").read_text()}')
    return key, signers


class Release(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.temporary = tempfile.TemporaryDirectory()
        cls.folder = pathlib.Path(cls.temporary.name)
        cls.programs = cls.folder / "bin"
        cls.programs.mkdir()
        for name in build.PROGRAMS:
            (cls.programs / name).write_text(f'#!/bin/sh\necho {name} $2\n[ "$1" != man-pages ] || echo page >"$2/izar.1"\n')
            (cls.programs / name).chmod(0o755)
        cls.key, cls.signers = make_key(cls.folder, "release-key")
        cls.package, cls.tarball = build.release(cls.programs, cls.folder / "one", cls.key)

    @classmethod
    def tearDownClass(cls):
        cls.temporary.cleanup()

    def verify(self, tarball, signers):
        return subprocess.run([HERE / "verify", tarball, signers], capture_output=True, text=True, check=False)

    def refused(self, tarball, signers, why):
        said = self.verify(tarball, signers)
        self.assertEqual(said.returncode, 1, said)
        self.assertIn(why, said.stderr)

    def copy(self, name, change=lambda content: content):
        """Copies the tarball and its signature to another folder, and changes the tarball."""
        folder = self.folder / name
        folder.mkdir()
        copy = folder / self.tarball.name
        copy.write_bytes(change(self.tarball.read_bytes()))
        signature = self.tarball.name + ".sig"
        (folder / signature).write_bytes((self.tarball.parent / signature).read_bytes())
        return copy

    def member(self, name):
        with tarfile.open(self.tarball) as tar:
            return tar.extractfile(f"{self.tarball.name.removesuffix('.tar.gz')}/{name}").read()

    def test_what_was_signed_is_accepted(self):
        said = self.verify(self.tarball, self.signers)
        self.assertEqual(said.returncode, 0, said)

    def test_any_changed_byte_is_noticed(self):
        size = self.tarball.stat().st_size
        for at in (0, 9, size // 2, size - 1):

            def flip(content, at=at):
                return content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]

            self.refused(self.copy(f"flipped-{at}", flip), self.signers, "changed since")

    def test_what_is_cut_short_or_grown_is_noticed(self):
        self.refused(self.copy("short", lambda content: content[:-1]), self.signers, "changed since")
        self.refused(self.copy("grown", lambda content: content + b"\0"), self.signers, "changed since")

    def test_a_stranger_s_signature_is_no_release(self):
        stranger, _ = make_key(self.folder, "stranger")
        copy = self.copy("signed-by-a-stranger")
        build.sign(copy, stranger)
        self.refused(copy, self.signers, "not signed by a key in")

    def test_a_signature_of_the_right_key_for_another_purpose_is_no_release(self):
        copy = self.copy("signed-as-mail")
        signature = copy.with_name(copy.name + ".sig")
        signature.unlink()
        subprocess.run(
            ["ssh-keygen", "-q", "-Y", "sign", "-f", self.key, "-n", "email", copy], check=True, capture_output=True
        )
        self.refused(copy, self.signers, "not signed by a key in")

    def test_a_missing_signature_says_what_is_needed(self):
        copy = self.copy("unsigned")
        copy.with_name(copy.name + ".sig").unlink()
        self.refused(copy, self.signers, "allowed signers")

    def test_ssh_keygen_s_own_error_is_shown(self):
        copy = self.copy("empty-signature")
        copy.with_name(copy.name + ".sig").write_text("no signature")
        self.refused(copy, self.signers, "ssh-keygen says: Couldn't parse signature")

    def test_an_old_or_missing_openssh_is_named_and_the_release_is_not_called_forged(self):
        tools = self.folder / "tools"
        tools.mkdir()

        def verify(path):
            command = [HERE / "verify", self.tarball, self.signers]
            return subprocess.run(command, env={"PATH": path}, capture_output=True, text=True, check=False)

        self.assertIn("cannot be checked without ssh-keygen", verify(str(tools)).stderr)
        for version, is_enough in (("7.4", False), ("8.0", False), ("8.1", False), ("8.2", True), ("10.0", True)):
            (tools / "ssh").write_text(f"#!/bin/sh\necho 'OpenSSH_{version}p1, OpenSSL 1.1.1k  FIPS 25 Mar 2021' >&2\n")
            (tools / "ssh").chmod(0o755)
            said = verify(f"{tools}:{os.environ['PATH']}")
            self.assertEqual(said.returncode, 0 if is_enough else 1, said)
            self.assertEqual(f"cannot be checked with OpenSSH {version}; use" in said.stderr, not is_enough, said)
            self.assertNotIn("not signed", said.stderr)

    def test_the_same_inputs_give_the_same_bytes(self):
        self.addCleanup(os.umask, os.umask(0o077))
        package, tarball = build.release(self.programs, self.folder / "two", self.key)
        self.assertEqual(self.tarball.read_bytes(), tarball.read_bytes())
        self.assertEqual(self.package.read_bytes(), package.read_bytes())

    def test_the_package_is_signed_too(self):
        said = self.verify(self.package, self.signers)
        self.assertEqual(said.returncode, 0, said)

    def test_the_package_s_units_name_only_files_that_it_installs(self):
        root = self.folder / "installed"
        subprocess.run(["dpkg-deb", "--extract", self.package, root], check=True)
        units = "".join(unit.read_text() for unit in (root / "lib/systemd/system").iterdir())
        self.assertNotIn("/opt/", units)
        named = set(re.findall(r"/(usr/(?:bin|share/doc)/izar\S*)", units))
        self.assertLessEqual({f"usr/bin/{name}" for name in build.PROGRAMS}, named)
        self.assertEqual([name for name in named if not (root / name).is_file()], [])

    def test_both_packages_have_completions_and_man_pages(self):
        self.assertEqual(self.member("share/zsh/site-functions/_izar"), b"izar zsh\n")
        self.assertEqual(self.member("share/man/man1/izar.1"), b"page\n")
        listed = build.output("dpkg-deb", "--contents", self.package).split()
        for name in ("man/man1/izar.1.gz", "bash-completion/completions/izar", "zsh/vendor-completions/_izar", "fish/vendor_completions.d/izar.fish"):
            self.assertIn(f"./usr/share/{name}", listed)

    def test_both_packages_have_the_manual_where_the_controller_looks(self):
        listed = build.output("dpkg-deb", "--contents", self.package).split()
        for name in ("index.html", "zh-CN/pagefind/pagefind.js"):
            self.assertTrue(self.member(f"share/izar/manual/{name}"))
            self.assertIn(f"./usr/share/izar/manual/{name}", listed)

    def test_the_package_has_the_changelog_that_its_manual_links_to(self):
        listed = build.output("dpkg-deb", "--contents", self.package).split()
        self.assertIn("./usr/share/doc/izar/CHANGELOG.md", listed)

    def test_every_file_has_its_sum_and_an_owner_of_zero(self):
        sums = dict(reversed(line.split("  ")) for line in self.member("SHA256SUMS").decode().splitlines())
        with tarfile.open(self.tarball) as tar:
            for info in tar:
                self.assertEqual((info.uid, info.gid), (0, 0), info.name)
                self.assertIn(info.mode, (0o644, 0o755), info.name)
                name = info.name.partition("/")[2]
                if info.isfile() and name != "SHA256SUMS":
                    self.assertEqual(sums.pop(name), hashlib.sha256(tar.extractfile(info).read()).hexdigest())
        self.assertEqual(sums, {})

    def test_a_release_carries_what_it_takes_to_install_it(self):
        for name in ("bin/izar", "bin/izar-controller", "bin/izar-agent", "ansible/release/verify", "LICENSE"):
            self.assertTrue(self.member(name), name)

    def test_the_bill_of_materials_is_whole(self):
        bill = json.load(io.BytesIO(self.member("sbom.cdx.json")))
        self.assertEqual((bill["bomFormat"], bill["specVersion"]), ("CycloneDX", "1.5"))
        self.assertRegex(bill["serialNumber"], r"^urn:uuid:[0-9a-f-]{36}$")
        components = {component["bom-ref"]: component for component in bill["components"]}
        self.assertEqual(len(components), len(bill["components"]), "no component stands twice")
        for component in components.values():
            self.assertTrue(component.get("licenses"), component)
        bare = {name for name, component in components.items() if "hashes" not in component}
        local = {f"pkg:cargo/{name}" for name in ("izar", "cubecl-llvm", "tokenizers", "turso")}
        self.assertEqual({name.partition("@")[0] for name in bare if not name.startswith("pkg:cargo/izar-")}, local, "what comes from a registry has its sum")
        names = {component["name"] for component in components.values()}
        self.assertLessEqual({"tokio", "raft", "redb", "quinn", "rustls", "burn-flex", "izar-common", "ratatui"}, names)
        self.assertFalse(names & {"izar-tests", "windows-sys", "proptest"}, "only what the programs here are made of")
        main = bill["metadata"]["component"]["bom-ref"]
        for dependency in bill["dependencies"]:
            self.assertIn(dependency["ref"], {main, *components})
            self.assertLessEqual(set(dependency["dependsOn"]), set(components))

    def test_both_packages_have_a_notice_for_every_third_party_component(self):
        notices = self.member("share/izar/THIRD-PARTY-NOTICES.txt").decode()
        entries = dict(re.findall(r"(?m)^(\S.*)\n    Licence: .+\n    Authors: .+\n    Source: .+\n    Texts: +(\d.*)$", notices))
        components = json.loads(self.member("sbom.cdx.json"))["components"]
        self.assertLessEqual({f"{one['name']} {one['version']}" for one in components if "hashes" in one}, set(entries))
        self.assertEqual(set(", ".join(entries.values()).split(", ")), set(re.findall(r"(?m)^Text (\d+)$", notices)))
        for words in ("Copyright (c) Pagefind", "Tokio Contributors", "Mozilla Public License Version 2.0"):
            self.assertIn(words, notices)
        self.assertNotIn(str(pathlib.Path.home() / ".cargo"), notices)
        self.assertIn("./usr/share/doc/izar/THIRD-PARTY-NOTICES.txt", build.output("dpkg-deb", "--contents", self.package).split())

    def test_a_program_that_was_not_built_is_named(self):
        empty = self.folder / "empty"
        empty.mkdir()
        with self.assertRaisesRegex(build.Refused, "izar does not exist; build everything first"):
            build.release(empty, self.folder / "three", self.key)

    def test_programs_that_do_not_serve_all_servers_are_recorded_or_refused(self):
        self.assertFalse(json.loads(self.member("programs.json"))["cuda"])
        with self.assertRaisesRegex(build.Refused, "the agent has no CUDA"):
            build.release(self.programs, self.folder / "five", self.key, strict=True)

        # gettid came with glibc 2.30.
        source = '#define _GNU_SOURCE\n#include <unistd.h>\nint id(void) { return gettid() + getpid(); }'
        compiler = ["cc", "-shared", "-x", "c", "-", "-o", self.programs / "newer"]
        subprocess.run(compiler, input=source, text=True, check=True)
        newer = build.requirements.read(self.programs, ("izar", "newer"))
        self.assertIn("need glibc 2.30", newer.shortcomings()[0])
        self.assertEqual(build.requirements.Programs("2.9", cuda=True).shortcomings(), [])

    def test_programs_of_another_architecture_than_the_release_s_are_refused(self):
        mixed = self.folder / "mixed"
        mixed.mkdir()
        x86, arm, risc_v = (b"\x7fELF" + bytes(14) + bytes([machine, 0]) for machine in (62, 183, 243))
        for headers, machine, refusal in (
            ((x86, x86, arm), None, "izar-agent is built for aarch64, but the release is for x86_64"),
            ((x86, x86, x86), "aarch64", "izar is built for x86_64, but the release is for aarch64"),
            ((risc_v, risc_v, risc_v), None, "releases exist only for x86_64 and aarch64"),
        ):
            for name, header in zip(build.PROGRAMS, headers, strict=True):
                (mixed / name).write_bytes(header)
            with self.assertRaisesRegex(build.Refused, refusal):
                build.release(mixed, mixed / "out", self.key, machine=machine)
        self.assertFalse((mixed / "out").exists())

    def test_a_missing_key_says_how_to_make_one(self):
        with self.assertRaisesRegex(build.Refused, "ssh-keygen -t ed25519"):
            build.release(self.programs, self.folder / "four", self.folder / "nowhere")


class Notices(unittest.TestCase):
    def texts(self, expression, files):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, text in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
        package = {"name": "x", "version": "1.0.0", "authors": [], "license": expression, "license_file": None}
        return build.notices.crate(package | {"manifest_path": folder / "Cargo.toml"}).texts

    def test_a_crate_s_own_texts_are_kept_with_those_of_the_code_that_it_bundles(self):
        kept = {"LICENSE": "Ann, no warranty", "NOTICE": "Bo", "c/zlib/COPYING": "Cy"}
        others = {"src/license.rs": "code", "tests/LICENSE": "test data", "README.md": "words"}
        self.assertEqual(self.texts("MIT", kept | others), list(kept.values()))

    def test_a_crate_without_the_terms_of_its_licence_gets_the_standard_ones(self):
        for files in ({}, {"LICENSE-MIT": "../../LICENSE-MIT"}, {"c/LICENSE": "Cy, no warranty"}):
            self.assertIn("Permission is hereby granted", self.texts("Zlib OR MIT", files)[-1])
        self.assertEqual([len(self.texts(both, {})) for both in ("MIT/Apache-2.0", "MIT AND BSD-3-Clause")], [1, 2])

    def test_a_licence_without_any_text_stops_the_release(self):
        for expression in ("Zlib", "MIT AND Zlib", "Apache-2.0 WITH LLVM-exception", None):
            with self.assertRaisesRegex(build.notices.UnknownLicense, "x has no licence file"):
                self.texts(expression, {})


if __name__ == "__main__":
    unittest.main()
