"""Tests the cache of dependencies with the real Cargo and pip, in copies of a small project."""

import os
import random
import shutil
import subprocess
import sys
import tempfile
import unittest
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "tests/harness"))
import cache  # noqa: E402

# `outer` plays a crate from the registry. It depends on a stand-in, and includes what its build script writes.
PACKAGE = '[package]\nname = "{}"\nversion = "1.0.0"\nedition = "2024"\n[dependencies]\n'
PROJECT = {
    "Cargo.toml": PACKAGE.format("own")
    + 'outer = "1"\n[patch.crates-io]\ninner = { path = "vendor/inner" }\n[workspace]\nexclude = ["vendor"]\n',
    "src/main.rs": 'fn main() { print!("own {}", outer::words()); }',
    "vendor/inner/Cargo.toml": PACKAGE.format("inner"),
    "vendor/inner/src/lib.rs": 'pub const WORD: &str = "inner";',
}
REGISTRY = {
    "outer/Cargo.toml": PACKAGE.format("outer") + 'inner = "1"\n',
    "outer/.cargo-checksum.json": '{"files": {}}',
    "outer/build.rs": """fn main() {
        std::fs::write(std::env::var("OUT_DIR").unwrap() + "/word", "outer").unwrap();
    }""",
    "outer/src/lib.rs": """pub fn words() -> String {
        format!("{} {}", include_str!(concat!(env!("OUT_DIR"), "/word")), inner::WORD)
    }""",
}
WHEEL = {
    "tool.py": "import sys\ndef main():\n    print(sys.prefix)\n",
    "tool-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: tool\nVersion: 1\n",
    "tool-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "tool-1.dist-info/entry_points.txt": "[console_scripts]\ntool = tool:main\n",
    "tool-1.dist-info/RECORD": "",
}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


class Checkouts(unittest.TestCase):
    def setUp(self):
        # The temporary folder may forbid running programs.
        (ROOT / "target").mkdir(exist_ok=True)
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(dir=ROOT / "target")))
        self.cache = self.folder / "cache"
        variables = {name: value for name, value in os.environ.items() if not name.startswith(("CARGO_", "PIP_"))}
        variables |= {"IZAR_TEST_CACHE": str(self.cache), "CARGO_BUILD_RUSTC_WORKSPACE_WRAPPER": ""}
        self.enterContext(mock.patch.dict(os.environ, variables, clear=True))

    def checkout(self, name, files):
        folder = self.folder / name
        shutil.copytree(ROOT / "tests/harness", folder / "tests/harness")
        # The disk of this machine may be fuller than the cache allows.
        script = folder / "tests/harness/cache.py"
        script.write_text(script.read_text().replace("disk.free - needed_bytes <", "0 >"))
        write(folder, files)
        return folder

    def call(self, folder, *command, status=0):
        done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        self.assertEqual(done.returncode, status, done.stdout)
        return done.stdout


class Crates(Checkouts):
    def setUp(self):
        super().setUp()
        write(self.folder / "registry", REGISTRY)
        source = f'[source.crates-io]\nreplace-with = "local"\n[source.local]\ndirectory = "{self.folder}/registry"\n'
        write(self.folder, {".cargo/config.toml": source})

    def build(self, name, changes=None):
        """Returns the crates that a new checkout compiles, and what its program prints."""
        folder = self.checkout(name, PROJECT | (changes or {}))
        # To Cargo, sources that are older than a build are unchanged.
        for source in changes or {}:
            os.utime(folder / source, (1, 1))
        self.said = self.call(folder, "tests/harness/cached-cargo", "all", "target/debug", "build")
        compiled = sorted(line.split()[1] for line in self.said.splitlines() if "Compiling" in line)
        printed = self.call(folder, "target/debug/own")
        shutil.rmtree(folder)
        return " ".join(compiled), printed

    def test_a_second_checkout_compiles_only_its_own_crates(self):
        self.assertEqual(self.build("first +@ü"), ("inner outer own", "own outer inner"))
        self.assertEqual(self.build("second"), ("own", "own outer inner"))
        self.assertNotIn("kept", self.said)

    def test_checkouts_that_run_at_once_each_get_their_own_code(self):
        def build(word):
            return self.build(word, {"src/main.rs": PROJECT["src/main.rs"].replace("own", word)})[1]

        with ThreadPoolExecutor(2) as pool:
            for words in (("cold-a", "cold-b"), ("warm-a", "warm-b")):
                self.assertEqual(list(pool.map(build, words)), [f"{word} outer inner" for word in words])

    def test_a_changed_stand_in_is_compiled_with_all_that_depends_on_it(self):
        self.build("first")
        changed = {"vendor/inner/src/lib.rs": 'pub const WORD: &str = "changed";'}
        self.assertEqual(self.build("second", changed), ("inner outer own", "own outer changed"))

    def test_what_is_wrong_in_one_checkout_is_not_kept_for_the_others(self):
        build = ("tests/harness/cached-cargo", "all", "target/debug", "build")
        source = "vendor/inner/src/lib.rs"
        folder = self.checkout("first", PROJECT | {source: 'pub const WORD: &str = "wrong";'})
        self.call(folder, "cargo", "build")
        # It has compiled nothing, so the folder may as well be damaged.
        self.call(folder, *build)
        self.assertFalse(self.cache.exists())

        write(folder, PROJECT)
        os.utime(folder / source, (1, 1))
        self.assertIn("Compiling own", self.call(folder, *build))
        self.assertEqual(self.build("second")[1], "own outer inner")

    def test_an_entry_for_other_settings_saves_what_it_can_and_is_renewed(self):
        self.build("first")
        changed = {"Cargo.toml": PROJECT["Cargo.toml"] + "[profile.dev.package.outer]\nopt-level = 1\n"}
        self.assertEqual(self.build("second", changed), ("outer own", "own outer inner"))
        self.assertEqual(self.build("third", changed), ("own", "own outer inner"))

    def test_a_damaged_entry_costs_one_build(self):
        self.build("first")
        (entry,) = self.cache.iterdir()
        entry.write_bytes(entry.read_bytes().replace(b"inner", b"wrong"))
        self.assertEqual(self.build("second"), ("inner outer own", "own outer inner"))
        self.assertIn("is damaged", self.said)
        self.assertEqual(self.build("third"), ("own", "own outer inner"))

    def test_a_cache_that_cannot_be_written_fails_no_build(self):
        self.cache.touch()
        self.assertEqual(self.build("first"), ("inner outer own", "own outer inner"))
        self.assertIn("cannot keep all", self.said)

    def test_a_failed_build_shows_its_error_and_keeps_nothing(self):
        folder = self.checkout("first", PROJECT | {"src/main.rs": "fn main() { absent() }"})
        said = self.call(folder, "tests/harness/cached-cargo", "all", "target/debug", "build", status=101)
        self.assertIn("cannot find function `absent`", said)
        self.assertFalse(self.cache.exists())


class PythonPackages(Checkouts):
    def test_a_second_checkout_needs_no_source_and_has_an_environment_of_its_own(self):
        wheel = self.folder / "tool-1-py3-none-any.whl"
        with zipfile.ZipFile(wheel, "w") as archive:
            for name, text in WHEEL.items():
                archive.writestr(name, text)

        for name in ("first one", "second"):
            folder = self.checkout(name, {"tests/requirements.txt": f"{wheel}\n"})
            self.call(folder, "tests/harness/packages", "python")
            self.assertEqual(self.call(folder, "target/python/bin/tool"), f"{folder}/target/python\n")
            # As tests/run installs the checkout's client.
            client = next(folder.glob("target/python/lib/*/site-packages")) / "client.py"
            client.touch(exist_ok=False)
            wheel.unlink(missing_ok=True)

        (folder / "tests/requirements.txt").write_text(f"{wheel}\n# Other pins.\n")
        self.assertIn(wheel.name, self.call(folder, "tests/harness/packages", "python", status=1))


class Entries(Checkouts):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.multiple(cache, SPARE_BYTES=0, SPARE_SHARE=0, MAX_BYTES=250_000))
        self.report = self.enterContext(mock.patch.object(cache, "report"))

    def save(self, name, size=100_000):
        source = self.folder / "source"
        write(source, {"file": name[0] * size})
        entry = cache.Entry(name, "key")
        entry.save(source, [source])
        return entry

    def restores(self, entry):
        shutil.rmtree(self.folder / "copy", ignore_errors=True)
        is_restored = entry.restore(self.folder / "copy")
        self.assertEqual((self.folder / "copy").exists(), is_restored)
        return is_restored

    def test_the_entry_that_was_used_longest_ago_makes_room(self):
        write(self.cache, {"foreign.tar": "x" * 300_000})
        used, unused = self.save("used"), self.save("unused")
        os.utime(used.path, (1, 1))
        os.utime(unused.path, (2, 2))
        self.assertTrue(self.restores(used))
        new = self.save("new")
        self.assertCountEqual(self.cache.iterdir(), [used.path, new.path, self.cache / "foreign.tar"])

    def test_nothing_is_kept_that_exceeds_the_bound_or_would_fill_the_disk(self):
        small = self.save("small")
        self.save("large", 300_000)
        with mock.patch.object(cache, "SPARE_SHARE", 1):
            self.save("another")
        self.assertIn("MiB free", self.report.call_args.args[0])
        self.assertEqual(list(self.cache.iterdir()), [small.path])

    def test_no_changed_bit_and_no_cut_goes_unnoticed(self):
        entry = self.save("entry", 100)
        sound = entry.path.read_bytes()
        numbers = random.Random(1)
        for place in (0, 1, len(sound) - 4, len(sound) - 1, *numbers.sample(range(len(sound)), 100)):
            flipped = sound[:place] + bytes([sound[place] ^ 1 << numbers.randrange(8)]) + sound[place + 1 :]
            for damaged in (flipped, sound[:place]):
                entry.path.write_bytes(damaged)
                self.assertFalse(self.restores(entry), place)
        entry.path.write_bytes(sound)
        self.assertTrue(self.restores(entry))

    def test_one_entry_does_not_pass_for_another(self):
        other = cache.Entry("entry", "another key")
        self.save("entry").path.rename(other.path)
        self.assertFalse(self.restores(other))

    def test_a_folder_that_exists_is_left_alone(self):
        entry = self.save("entry")
        write(self.folder / "source", {"file": "newer"})
        self.assertFalse(entry.restore(self.folder / "source"))
        self.assertEqual((self.folder / "source/file").read_text(), "newer")
