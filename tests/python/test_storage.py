"""Where a tenant's texts lie, and that erased ones stay erased: in every file, and after every kind of restore."""

import pathlib
import shutil

from cluster import HELLO, Cluster, until


def sealed_texts(folder):
    """The last 16 bytes of every text in a folder (controller/consensus/src/texts/segment.rs)."""
    tags = set()
    for file in folder.rglob("*.texts"):
        rest = read(file)
        while rest:
            end = 4 + int.from_bytes(rest[:4], "big")
            # A record that is being written has no tag yet, and an empty one would be found in every file.
            if end <= len(rest):
                tags.add(rest[end - 16 : end])
            rest = rest[end:]
    return tags - {bytes(16)}


def read(file):
    try:
        return file.read_bytes() if file.is_file() else b""
    except FileNotFoundError:
        return b""


class Storage(Cluster):
    def holders(self, tag):
        """The folders and files of the cluster in which these bytes occur."""
        return {file.relative_to(self.folder).parts[0] for file in self.folder.rglob("*") if tag in read(file)}

    def begin(self, client):
        return client.chat.complete(**HELLO)["data"]["context_id"]

    def test_a_tenant_is_stored_backed_up_restored_and_erased_alone(self):
        volume, backups = self.folder / "volume", self.folder / "backups"
        self.assertIn("cannot write", self.fails(f"tenants set ward --storage {volume}"))
        self.change("tenants set ward")
        self.change("projects set care --tenant ward")
        pairs = self.pair("--project care"), self.pair()
        ward, office = (self.client(pair, max_retries=3) for pair in pairs)

        # A conversation moves to the tenant's storage. For now, the log has it as well.
        ward_erased = self.begin(ward)
        volume.mkdir()
        self.change(f"tenants set ward --storage {volume}")
        (erased_text,) = until(lambda: sealed_texts(volume))
        ward_kept, office_erased, office_kept = self.begin(ward), self.begin(office), self.begin(office)
        (kept_text,) = until(lambda: sealed_texts(volume) - {erased_text})
        self.assertEqual(self.holders(erased_text), {"cluster", "volume"})
        of_cluster = self.izar(f"backup --to {backups}")["kept_as"]
        of_ward = self.izar(f"tenants backup ward --to {backups}")["kept_as"]

        ward.contexts.delete(ward_erased)
        office.contexts.delete(office_erased)
        until(lambda: self.izar("contexts erasures") == {"storage_usable": True, "log_purged": True, "listed_with_backups": False, "confirmed_by_partner": True})
        until(lambda: (self.holders(erased_text), self.holders(kept_text)) == (set(), {"volume"}))
        self.izar(f"backup --to {backups} --keep 2")
        self.assertTrue(self.izar("contexts erasures")["listed_with_backups"])

        # A controller that loses both disks gets the texts from the others.
        self.stop()
        shutil.rmtree(self.config(2).with_name("data"))
        shutil.rmtree(volume / "dev-local-c3.1")
        self.start()
        self.recover()
        self.client(pairs[0], 2).contexts.get(ward_kept)
        until(lambda: self.holders(kept_text) == {"volume"})

        # Everything is lost, and the backups from before the erasures are restored.
        self.stop()
        alone = shutil.copy(of_cluster, self.folder)
        for at in range(3):
            shutil.rmtree(self.config(at).with_name("data"))
            shutil.rmtree(volume / f"dev-local-c{at + 1}.1")
            self.assertIn("--without-erasures", self.fails(f"restore {alone} --config {self.config(at)}"))
            self.izar(f"restore {of_cluster} --config {self.config(at)}")
        self.start()
        office.contexts.get(office_kept)
        self.refused(40401, office.contexts.get, office_erased)
        self.refused(50301, self.client(pairs[0]).contexts.get, ward_kept)

        cut = self.folder / "cut"
        cut.write_bytes(pathlib.Path(of_ward).read_bytes()[:-1])
        for wrong in (f"default {of_ward}", f"ward {cut}"):
            self.assertIn("unusable", self.fails(f"tenants restore {wrong}"))
        self.assertIn("izar tenants restore", self.fails(f"backup verify {of_ward} --config {self.config(0)}"))
        self.assertEqual(self.change(f"tenants restore ward {of_ward}"), {"restored": 1, "skipped": 1})
        ward.chat.complete(**HELLO, context_id=ward_kept)
        self.refused(40401, ward.contexts.get, ward_erased)

        for words in ("tenants erase ward --dry-run", "tenants erase ward --yes"):
            self.assertEqual(self.change(words)["contexts"], 1)
        until(lambda: not self.holders(kept_text) and not self.holders(erased_text) and not list(volume.rglob("*.texts")))
        self.assertEqual(self.change(f"tenants restore ward {of_ward}"), {"restored": 0, "skipped": 2})
        office.contexts.get(office_kept)
