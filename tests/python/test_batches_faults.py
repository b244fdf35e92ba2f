"""Batches while controllers and sites are lost, and their data: sealed, backed up, replicated and erased."""

import os
import shutil
import signal

import openai
import sites
from cluster import Cluster, until
from sites import A, B
from test_batches import CHAT, ENDLESS, chat, codes, ended, has_answered, results, submit
from test_storage import read, sealed_texts


class Controllers(Cluster):
    def test_each_line_is_answered_and_charged_once_although_leaders_die(self):
        # A line that was charged twice would leave another one without a call.
        key = self.change("keys create --calls-per-day 300 --max-concurrent 16")
        client = self.openai(key, max_retries=10)
        lengths = [40 + n % 50 for n in range(300)]
        batch = submit(client, [chat(tokens=length) for length in lengths])
        for count in (20, 120):
            has_answered(client, batch, count)
            self.kill(self.leader())
            self.recover()
        answered = results(client, batch)
        self.assertEqual(codes(answered), [200] * 300)
        self.assertEqual([line["response"]["body"]["usage"]["completion_tokens"] for line in answered], lengths)
        self.assertEqual(results(self.openai(key, 2), batch), answered)

    def test_a_leader_that_wakes_up_deposed_charges_no_line_again(self) -> None:
        self.izar("models import --echo --name late --first-ms 150")
        self.serve("late", "late")
        bodies = {CHAT: chat(model="late"), "/v1/embeddings": {"model": "late", "input": ["a", "b"]}}
        batches = []
        for url, body in bodies.items():
            client = self.openai(self.change("keys create --calls-per-day 300 --max-concurrent 16"), max_retries=10)
            batches.append((client, submit(client, [body] * 300, url)))
        for count in (10, 60, 110):
            has_answered(*batches[0], count)
            self.depose(self.leader())
        for client, batch in batches:
            with self.subTest(batch.endpoint):
                self.assertEqual(codes(results(client, batch)), [200] * 300)

    def depose(self, leader: int) -> None:
        """Stops the leader until another one is elected. It then sends its successor what it was proposing."""
        process = self.controllers()[leader]["pid"]
        os.kill(process, signal.SIGSTOP)
        try:
            until(lambda: self.izar("tenants set spare", (leader + 1) % 3))
        finally:
            os.kill(process, signal.SIGCONT)
        self.recover()

    def test_batches_are_sealed_restored_and_erased_for_good(self):
        volume, backups = self.folder / "volume", self.folder / "backups"
        volume.mkdir()
        self.change(f"tenants set ward --storage {volume}")
        for project, tenant in (("care", "ward"), ("office", "default")):
            self.change(f"projects set {project} --tenant {tenant}")
        ward, office = (self.openai(self.change(f"keys create --project {name}"), 0, 10) for name in ("care", "office"))
        self.enterContext(self.hold(10))
        cases = []
        for client in (ward, office):
            kept, erased = (submit(client, [chat("pemphigus"), {}], metadata={"of": "halvorsen"}) for _ in range(2))
            running = submit(client, [chat("pemphigus"), ENDLESS])
            has_answered(client, running, 1)
            cases.append((client, kept, results(client, kept), ended(client, erased), running))
        of_cluster = self.izar(f"backup --to {backups}")["kept_as"]
        of_ward = self.izar(f"tenants backup ward --to {backups}")["kept_as"]

        def everything(*more):
            return b"".join(read(file) for top in (volume, self.folder / "cluster", *more) for file in top.rglob("*"))

        for word in ("pemphigus", "halvorsen", "病历", "chat.completion"):
            self.assertFalse(word.encode() in everything(backups), word)
        # For each of three batches, 2 parts of its input and its own. Then 5 for two files and an end, or 3 of results.
        until(lambda: len(sealed_texts(volume)) == 3 * 3 + 2 * 5 + 3)
        before = sealed_texts(volume)
        for client, _, _, erased, _ in cases:
            client.delete(f"/batches/{erased.id}", cast_to=object)
            client.files.delete(erased.input_file_id)
        until(lambda: len(before - sealed_texts(volume)) == 3 + 5)
        until(lambda: not any(map(everything().__contains__, before - sealed_texts(volume))))

        self.izar(f"backup --to {backups} --keep 2")
        self.stop()
        for at in range(3):
            shutil.rmtree(self.config(at).with_name("data"))
            shutil.rmtree(volume / f"dev-local-c{at + 1}.1")
            self.izar(f"restore {of_cluster} --config {self.config(at)}")
        self.start()
        self.recover()
        # Three batches, their inputs, and two files for each that ended. One batch was deleted with its three files.
        self.assertEqual(self.change(f"tenants restore ward {of_ward}")["items"], {"restored": 6, "skipped": 4})
        for client, kept, answered, erased, running in cases:
            self.assertEqual(results(client, kept), answered)
            self.assertRaises(openai.NotFoundError, client.batches.retrieve, erased.id)
            self.assertRaises(openai.NotFoundError, client.files.content, erased.output_file_id)
            client.batches.cancel(running.id)
            self.assertEqual(codes(results(client, running)), [200, "batch_cancelled"])

        self.assertEqual(self.change("tenants erase ward --yes")["batch_jobs"], 2)
        self.assertEqual(self.change(f"tenants restore ward {of_ward}")["items"], {"restored": 0, "skipped": 10})
        self.assertEqual((ward.batches.list().data, ward.files.list().data), ([], []))
        until(lambda: not sealed_texts(volume))


class Sites(sites.Sites):
    def setUp(self):
        self.a, self.b = (self.openai(at=at, max_retries=10) for at in (A, B))

    def test_the_other_site_shows_cancels_and_erases_a_batch(self):
        self.enterContext(self.hold(10))
        batch = submit(self.a, [chat(), ENDLESS])
        self.settle()
        has_answered(self.b, batch, 1)
        self.b.batches.cancel(batch.id)
        self.assertEqual(codes(results(self.b, batch)), [200, "batch_cancelled"])
        self.assertEqual(results(self.a, batch), results(self.b, batch))
        output = ended(self.a, batch).output_file_id
        self.b.delete(f"/batches/{batch.id}", cast_to=object)
        self.settle()
        self.assertRaises(openai.NotFoundError, self.a.files.content, output)
        self.assertEqual(self.izar("sites compare")["differing"], 0)

    def test_the_other_site_continues_the_batch_of_a_lost_one(self):
        release = self.enterContext(self.hold(10))
        client = self.openai(self.change("keys create --max-concurrent 4"))
        batch = submit(client, [chat()] * 4 + [chat(tokens=20)] * 56)
        self.settle()
        has_answered(self.b, batch, 2)
        with self.fault(off="a"):
            self.assertEqual(self.b.batches.retrieve(batch.id).status, "in_progress")
            release()
            until(lambda: self.izar("sites declare-lost a", B))
            answered = results(self.b, batch)
        self.assertEqual(codes(answered), [200] * 60)
        self.assertEqual(results(self.a, batch), answered)
        until(lambda: self.izar("sites compare")["differing"] == 0)
