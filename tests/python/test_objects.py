"""Uploaded files in a mock object store. tests/objects has the long tests, with a real one."""

import random

import openai

from cluster import HELLO, until
from stores import BUCKET, WithStore
from test_knowledge import add, found
from test_storage import read

# Three parts.
LARGE = random.Random(1).randbytes(2 << 20) + b"pemphigus"


def upload(client, content=LARGE):
    return client.files.create(file=("halvorsen.txt", content), purpose="assistants").id


def text_bytes(folder):
    """How much of the texts in a folder has not been overwritten."""
    return sum(len(read(file).replace(b"\0", b"")) for file in folder.rglob("*.texts"))


class Files(WithStore):
    OPTIONS = ""

    def unavailable(self, reason, call, *arguments):
        with self.assertRaisesRegex(openai.InternalServerError, reason) as caught:
            call(*arguments)
        self.assertEqual((caught.exception.status_code, caught.exception.code), (503, "object_store_unavailable"))
        self.assertNotIn("127.0.0.1", caught.exception.message)

    def test_a_file_is_sealed_in_the_store_and_a_tenants_backup_mends_it(self):
        client = self.openai()
        file = upload(client)
        self.assertEqual(client.files.content(file).read(), LARGE)
        first, _, last = sorted(self.objects(file))
        sealed = self.s3.get_object(Bucket=BUCKET, Key=last)["Body"].read()
        self.assertNotIn(b"pemphigus", sealed)
        self.assertIn("files in the object store", self.output(f"backup --to {self.folder}/backups"))
        self.assertLess(text_bytes(self.folder), 100_000)

        backup = self.izar(f"tenants backup default --to {self.folder}/backups")["kept_as"]
        self.s3.put_object(Bucket=BUCKET, Key=first, Body=sealed)
        self.unavailable("missing or damaged", client.files.content, file)
        self.fails(f"tenants backup default --to {self.folder}/backups")
        self.izar(f"tenants restore default {backup}")
        until(lambda: self.izar("objects")["pending_moves"] == 0 and text_bytes(self.folder) < 100_000)
        self.assertEqual((client.files.content(file).read(), len(self.objects(file))), (LARGE, 3))

    def test_while_the_store_is_down_chats_go_on_and_indexing_and_erasures_wait(self):
        client = self.openai()
        indexed = client.vector_stores.create()
        add(client, indexed, ("a.txt", b"aspirin"))
        store = client.vector_stores.create().id
        kept, erased = upload(client, b"quinoa"), upload(client, b"herring")
        with self.failing(lambda *_: "down"):
            client.vector_stores.files.create(store, file_id=kept)
            client.files.delete(erased)
            self.unavailable("cannot be reached", upload, client)
            self.unavailable("cannot be reached", client.files.content, kept)
            self.assertTrue(client.completions.create(**HELLO).choices[0].text)
            self.assertEqual(found(client, indexed, "aspirin"), ["a.txt"])
            until(lambda: "\nizar_object_store_failing 1" in self.output("metrics"))
            self.assertIn("check objects.endpoint", self.output("doctor"))
            self.assertFalse(self.izar("contexts erasures")["objects_deleted"])
            self.assertEqual(client.vector_stores.retrieve(store).file_counts.in_progress, 1)
        self.assertEqual(client.vector_stores.files.poll(kept, vector_store_id=store).status, "completed")
        until(lambda: self.izar("contexts erasures")["objects_deleted"])
        self.assertEqual(self.objects(erased), set())

    def test_an_error_without_a_body_is_reported_and_deletions_go_on_after_it(self):
        client = self.openai()
        file = upload(client, b"quinoa")
        with self.failing(lambda *_: "proxy"):
            self.unavailable("object store", upload, client, b"herring")
            until(lambda: "\nizar_object_store_failing 1" in self.output("metrics"))
        client.files.delete(file)
        until(lambda: not self.objects(file))
        self.assertEqual(self.izar("status")["alarms"], {})

    def test_a_store_that_fills_up_during_an_upload_keeps_none_of_it_and_serves_reads(self):
        client = self.openai()
        kept = upload(client, b"quinoa")
        before = self.objects()
        with self.failing(lambda method, path: "full" if method == "PUT" and "/1-" not in path else None):
            self.unavailable("StorageFull", upload, client)
            until(lambda: self.izar("objects")["problem"] and self.objects() == before)
            self.assertEqual(client.files.content(kept).read(), b"quinoa")
