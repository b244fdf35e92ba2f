"""The files of search indexes: they outlast restarts, lose what is erased, and come back after any loss."""

import os
import shutil
import signal

from cluster import Cluster, until
from test_knowledge import BY_WORDS, add, found, segments


class Indexes(Cluster):
    def home(self, at):
        return self.config(at).with_name("data") / "search"

    def filled(self, client):
        store = client.vector_stores.create()
        add(client, store, ("kept.txt", b"Lunch has quinoa."))
        return store

    def saved(self, store, at):
        """Waits until a store's only segment is in its manifest, and returns it."""
        (segment,) = until(lambda: segments(self.home(at), store))
        manifest = segment.with_name("manifest")
        until(lambda: manifest.exists() and manifest.stat().st_size > 500)
        return segment

    def wait_for_erasures(self):
        for at in range(3):
            until(lambda at=at: self.izar("contexts erasures", at)["log_purged"])

    def test_an_index_outlasts_a_crash_and_is_rebuilt_after_damage_or_a_lost_disk(self):
        client = self.openai(at=2, max_retries=5)
        stores = [self.filled(client) for _ in range(4)]
        whole, changed, missing, unlisted = (self.saved(store, 2) for store in stores)
        stores.append(self.filled(client))
        # A running controller could save its manifest again, over the damaged one.
        os.kill(self.controllers()[2]["pid"], signal.SIGSTOP)
        for file in (changed, unlisted.with_name("manifest")):
            file.write_bytes(file.read_bytes()[:-16] + bytes(16))
        missing.unlink()
        whole.with_name("half-written.segment").write_bytes(b"izarsf01")
        self.kill(2)
        self.recover()
        self.assertEqual([found(client, store, "quinoa") for store in stores], [["kept.txt"]] * 5)
        self.assertEqual(segments(self.home(2), stores[0]), {whole})
        until(lambda: not changed.exists())
        until(lambda: not unlisted.exists())

        self.stop()
        shutil.rmtree(self.home(2).parent)
        self.start()
        self.recover()
        self.assertNotEqual(self.saved(stores[0], 2), whole)
        self.assertEqual(found(client, stores[0], "quinoa"), ["kept.txt"])

    def test_after_a_restore_an_index_is_rebuilt_and_a_newer_one_is_corrected(self):
        client = self.openai(max_retries=5)
        store = self.filled(client)
        kept = self.saved(store, 0)
        manifest = kept.with_name("manifest")
        size = manifest.stat().st_size
        backup = self.izar(f"backup --to {self.folder}/backups")["kept_as"]
        add(client, store, ("later.txt", b"Dinner has quinoa."))
        until(lambda: manifest.stat().st_size > size + 500)

        self.stop()
        newer = self.home(0).rename(self.folder / "newer")
        for at in range(3):
            shutil.rmtree(self.home(at).parent)
            self.izar(f"restore {backup} --config {self.config(at)}")
        newer.rename(self.home(0))
        self.start()
        self.recover()
        until(lambda: segments(self.home(0), store) == {kept})
        for at in range(3):
            self.assertEqual(found(self.openai(at=at, max_retries=5), store, "quinoa"), ["kept.txt"])

    def test_an_erasure_is_pending_until_the_files_are_replaced_though_nobody_searches(self):
        client = self.openai()
        store = client.vector_stores.create()
        file = add(client, store, ("halvorsen.txt", b"Quinoa gave him pemphigus."))
        holders = [self.saved(store, at) for at in range(3)]
        # With a folder in its way, this controller cannot replace its manifest.
        obstacle = holders[0].with_name("manifest.next")
        obstacle.mkdir()
        client.files.delete(file.id)
        self.assertEqual(found(client, store, "quinoa"), [])
        until(lambda: [holder.exists() for holder in holders] == [True, False, False])
        self.assertFalse(self.izar("contexts erasures")["log_purged"])
        # The others know it from this controller's readings, also after the log is purged.
        with self.assertRaisesRegex(AssertionError, "still False"):
            until(lambda: self.izar("contexts erasures", 1)["log_purged"], 7)

        obstacle.rmdir()
        client.vector_stores.delete(store.id)
        self.wait_for_erasures()
        self.assertFalse(any(holder.parent.exists() for holder in holders))

    def test_segments_move_to_the_tenants_storage_and_go_with_its_data(self):
        self.change("tenants set ward")
        self.change("projects set care --tenant ward")
        client = self.openai(self.change("keys create --project care"))
        store = self.filled(client)
        self.saved(store, 0)
        volume = self.folder / "volume"
        volume.mkdir()
        self.change(f"tenants set ward --storage {volume}")
        until(lambda: len(segments(volume, store)) == 3 and not segments(self.folder / "cluster", store))
        self.assertEqual(found(client, store, "quinoa"), ["kept.txt"])

        self.change("tenants erase ward --yes")
        self.wait_for_erasures()
        self.assertEqual(segments(self.folder, store), set())
        self.assertNotIn(store.id.removeprefix("vs_"), os.listdir(self.home(0)))

    def test_a_passage_across_two_stored_parts_is_read_whole(self):
        client = self.openai()
        store = client.vector_stores.create()
        # JSON doubles each quote, so these take more than one part of 1 MiB.
        texts = [f"mark{number} " + '"' * 3000 for number in range(180)]
        size = {"type": "static", "static": {"max_chunk_size_tokens": 4000, "chunk_overlap_tokens": 0}}
        file = add(client, store, ("long.txt", "\n\n".join(texts).encode()), chunking_strategy=size)
        self.assertGreater(file.usage_bytes, 1 << 20)
        query = " ".join(text.split()[0] for text in texts[160:])
        hits = client.vector_stores.search(store.id, query=query, max_num_results=50, **BY_WORDS)
        self.assertEqual([hit.content[0].text for hit in hits], texts[160:])
