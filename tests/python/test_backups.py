"""Incremental backups, from taking them to a restored cluster."""

import pathlib
import shutil

from cluster import HELLO, Cluster, until
from test_storage import sealed_texts


class Incremental(Cluster):
    def backup(self, options="--incremental", at=0):
        return self.izar(f"backup --to {self.folder}/backups {options}", at)

    def listed(self):
        return self.izar(f"backup list --to {self.folder}/backups")["backups"]

    def test_a_chain_is_small_needs_its_bases_and_restores_nothing_that_was_erased(self):
        client = self.client(self.pair(), max_retries=3)
        data = self.config(0).with_name("data")
        erased = client.chat.complete(**HELLO)["data"]["context_id"]
        erased_texts = until(lambda: sealed_texts(data))
        content = b"The ward has twelve beds.\n" * 80_000
        file = self.openai().files.create(file=("beds.txt", content), purpose="assistants")
        full = self.backup()
        self.assertNotIn("base", full)

        kept, erased_later = (client.chat.complete(**HELLO)["data"]["context_id"] for _ in range(2))
        second = self.backup()
        client.contexts.delete(erased)
        third = self.backup("--incremental --keep 1")
        self.assertLess(second["bytes"] + third["bytes"], full["bytes"] / 10)
        self.assertEqual(third["removed"], [])
        bases = [pathlib.Path(one["kept_as"]) for one in (second, full)]
        verify = f"backup verify {third['kept_as']} --config {self.config(0)}"
        self.assertEqual(self.izar(verify)["bases"], [base.name for base in bases])
        self.assertEqual([len(one["bases"]) for one in self.listed()], [0, 1, 2])

        # Without its full backup, the chain is refused and not continued.
        aside = bases[1].rename(self.folder / "aside")
        target = self.folder / "target"
        for words in (verify, f"restore {third['kept_as']} --config {self.config(0)} --data-dir {target}"):
            self.assertIn(f"needs its base {bases[1].name}", self.fails(words))
        self.assertFalse(target.exists())
        self.assertIn(bases[1].name, self.listed()[-1]["broken"])
        client.contexts.delete(erased_later)
        other = self.backup()
        self.assertNotIn("base", other)
        shutil.copy(other["kept_as"], bases[1])
        self.assertIn(f"{bases[1].name} is not its base", self.fails(verify))
        aside.replace(bases[1])
        self.assertNotIn("base", self.backup(at=1))

        self.stop()
        digests = set()
        for at in range(3):
            shutil.rmtree(self.config(at).with_name("data"))
            digests.add(self.izar(f"restore {third['kept_as']} --config {self.config(at)}")["digest"])
        self.assertEqual(len(digests), 1)
        self.assertFalse(erased_texts & sealed_texts(data))
        self.start()
        client.chat.complete(**HELLO, context_id=kept)
        for context in (erased, erased_later):
            self.refused(40401, client.contexts.get, context)
        self.assertEqual(self.openai().files.content(file.id).read(), content)

        # A new life begins a new chain, and the old ones can go. Those after the restored one are foreign to it.
        self.backup("--incremental --keep 1 --remove-foreign")
        self.assertEqual([one["bases"] for one in self.listed()], [[]])


class Verification(Cluster):
    def setUp(self):
        super().setUp()
        self.place = self.folder / self._testMethodName

    def backup(self, options=""):
        return self.izar(f"backup --to {self.place} {options}")

    def truncate(self, backup):
        file = pathlib.Path(backup["kept_as"])
        file.write_bytes(file.read_bytes()[:-10])

    def test_it_is_not_continued(self):
        for increments in range(2):
            full = self.backup()
            for _ in range(increments):
                self.assertIn("base", self.backup("--incremental"))
            self.truncate(full)
            taken = self.backup("--incremental --keep 1")
            self.assertNotIn("base", taken)
            self.izar(f"backup verify {taken['kept_as']} --config {self.config(0)}")

    def test_an_increment_spares_the_previous_chain(self):
        fulls = [pathlib.Path(self.backup()["kept_as"]) for _ in range(3)]
        self.assertIn("base", self.backup("--incremental --keep 1"))
        self.assertEqual([full.exists() for full in fulls], [False, True, True])

    def test_a_failed_restore_removes_only_its_own_files(self):
        good, base = self.backup(), self.backup()
        newest = self.backup("--incremental")
        self.truncate(base)
        target = self.folder / "target"
        (target / "blobs").mkdir(parents=True)
        earlier = [target / "blobs/weights", target / "provisional.log"]
        for file in earlier:
            file.write_text("kept")

        options = f"--config {self.config(0)} --data-dir {target}"
        self.assertIn("take a full backup", self.fails(f"restore {newest['kept_as']} {options}"))
        self.assertEqual({path.name for path in target.iterdir()}, {"blobs", "provisional.log"})
        self.assertEqual([file.read_text() for file in earlier], ["kept", "kept"])
        self.izar(f"restore {good['kept_as']} {options}")

    def test_verify_says_whether_the_keys_work_with_a_pepper(self):
        wrong = self.folder / "wrong-pepper"
        wrong.touch(0o600)
        wrong.write_text("ab" * 32)
        verify = f"backup verify {self.backup()['kept_as']} --config {self.config(0)} --pepper {wrong}"
        self.assertIn("keys were created with another pepper", self.fails(verify))
        keys = self.izar(f"{verify} --pepper {self.config(0).parents[1]}/pepper")["pepper"]
        self.assertEqual((keys["working_keys"] > 0, keys["refused_keys"]), (True, 0))
