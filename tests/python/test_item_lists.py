"""Lists that are longer than a page of their index, with cursors and filters, and a disk that fills up."""

import hashlib
import json
import pathlib
import subprocess
from concurrent.futures import ThreadPoolExecutor

import openai

from cluster import IZAR, ROOT, Cluster, until
from test_knowledge import add


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class Lists(Cluster):
    OPTIONS = "--controllers 1"

    def knowledge(self, *words):
        return subprocess.run(
            [IZAR, "knowledge", "--ready-file", self.file, *words], capture_output=True, text=True, check=False
        )

    def test_files_are_listed_from_any_cursor_and_by_purpose(self):
        self.izar("projects set many")
        client = self.openai(self.izar("keys create --project many"))
        with ThreadPoolExecutor(8) as pool:
            files = list(
                pool.map(
                    lambda n: client.files.create(
                        file=("a.txt", b"a"), purpose="assistants" if n % 100 else "user_data"
                    ),
                    range(270),
                )
            )
        ids = sorted(file.id for file in files)

        def page(**query):
            listed = client.files.list(extra_query=query)
            return [file.id for file in listed.data], listed.has_more

        def check():
            self.assertEqual(page(), (ids[::-1], False))
            self.assertEqual(page(order="asc", after=ids[3], limit=260), (ids[4:264], True))
            self.assertEqual(page(before=ids[3], limit=2), ([ids[5], ids[4]], True))
            self.assertEqual(page(after=ids[5], before=ids[3]), ([ids[4]], False))
            self.assertEqual(page(after=ids[3], before=ids[5]), ([], False))
            self.assertEqual(page(order="asc", after="file-" + "f" * 32), ([], False))
            self.assertEqual(page(order="asc", purpose="user_data"), (sorted(file.id for file in files[::100]), False))
            self.assertEqual(page(purpose="unheard-of"), ([], False))

        check()
        # Lists are only slower without the leader's tags, so look for a field of theirs on the disk.
        database = next(self.config(0).parent.rglob("state.redb"))
        until(lambda: database.read_bytes().count(b"purpose") >= len(files))
        self.kill(0)
        self.recover()
        check()

    def test_documents_are_found_by_status_name_and_content(self):
        client = self.openai()
        store, other = client.vector_stores.create(name="ward"), client.vector_stores.create()
        a, longer, copy, blank = (
            add(client, store, file)
            for file in (("a.txt", b"one"), ("a.txt", b"three"), ("b.txt", b"one"), ("c.txt", b"\n"))
        )
        add(client, other, ("a.txt", b"one"))

        def listed(**query):
            return list(client.vector_stores.files.list(store.id, order="asc", limit=1, extra_query=query))

        self.assertEqual(
            [listed(filter=status) for status in ("completed", "failed", "cancelled")], [[a, longer, copy], [blank], []]
        )
        self.assertEqual(listed(filename_sha256=sha256(b"a.txt")), [a, longer])
        self.assertEqual(listed(filename_sha256=sha256(b"a.txt"), file_bytes=5), [longer])
        self.assertEqual(listed(file_sha256=sha256(b"one")), [a, copy])
        self.assertEqual(listed(file_sha256=sha256(b"one"), filename_sha256=sha256(b"b.txt")), [copy])
        wrong = {"file_sha256": "x", "file_bytes": 3, "filter": "done", "limit": -1, "order": "ASC", "after": store.id}
        for name, value in wrong.items():
            with self.assertRaises(openai.BadRequestError) as refused:
                listed(**{name: value})
            self.assertEqual(refused.exception.param, name)

        self.assertIn("nothing was removed", self.knowledge("remove", "ward", "b.txt", "file-0", "--yes").stderr)
        self.assertIn(longer.id, self.knowledge("remove", "ward", "a.txt", "--yes").stderr)
        removed = json.loads(self.knowledge("--json", "remove", "ward", a.id, longer.id, blank.id, "--yes").stdout)
        self.assertEqual([one["id"] for one in removed], [blank.id, longer.id, a.id])
        self.assertEqual([one["id"] for one in json.loads(self.knowledge("--json", "list", "ward").stdout)], [copy.id])
        store = client.vector_stores.retrieve(store.id)
        self.assertEqual((store.file_counts.total, store.usage_bytes), (1, copy.usage_bytes))

    def test_documents_are_found_and_erased_by_their_attributes(self):
        client = self.openai()
        store, other = client.vector_stores.create(name="patients"), client.vector_stores.create()
        text, number, failed, elsewhere, neighbour = (
            add(client, store, ("a.txt", content), attributes={"patient": patient, "科室": ward}).id
            for content, patient, ward in (
                (b"one", "4711", "内科"),
                (b"two", 4711.0, "内科"),
                (b"\n", 4711, "内科"),
                (b"three", 4711, "外科"),
                (b"four", 47110, "内科"),
            )
        )
        client.vector_stores.files.create(other.id, file_id=neighbour, attributes={"patient": 4711})

        def listed(pair):
            query = {"attribute_sha256": sha256(pair.encode())}
            found = client.vector_stores.files.list(store.id, order="asc", limit=1, extra_query=query)
            return [one.id for one in found]

        self.assertEqual(listed("patient=4711"), [text, number, failed, elsewhere])
        database = next(self.config(0).parent.rglob("state.redb"))
        until(lambda: database.read_bytes().count(b"attributes") >= 6)
        self.assertEqual(listed("patient=4711"), [text, number, failed, elsewhere])
        self.assertEqual(listed("patient=47"), [])
        self.assertNotIn("内科".encode(), database.read_bytes())

        removed = self.knowledge("--json", "remove", "patients", "--where=科室=内科", "--where=patient=4711", "--yes")
        self.assertEqual([one["id"] for one in json.loads(removed.stdout)], [failed, number, text])
        self.assertEqual((listed("patient=4711"), listed("科室=内科")), ([elsewhere], [neighbour]))

        (self.folder / "b.txt").write_text("five")
        self.knowledge("add", "patients", self.folder / "b.txt", "--set=patient=4711.00")
        removed = self.knowledge("remove", "patients", "--where=patient=4711.00", "--yes")
        self.assertEqual(removed.stdout, "removed b.txt\nremoved a.txt\n")

    def test_a_batch_has_each_file_once_and_belongs_to_its_store(self):
        client = self.openai()
        batches = client.vector_stores.file_batches
        store, other = (client.vector_stores.create().id for _ in range(2))
        file = client.files.create(file=("a.txt", b"one"), purpose="assistants").id
        with self.assertRaisesRegex(openai.BadRequestError, "named twice"):
            batches.create(store, files=[{"file_id": file, "attributes": {"patient": n}} for n in (1, 2)])

        batch = batches.create(store, file_ids=[file, file])
        self.assertEqual(batch.file_counts.total, 1)
        self.assertEqual([one.id for one in batches.list_files(batch.id, vector_store_id=store)], [file])
        for read in batches.retrieve, batches.list_files:
            self.assertRaises(openai.NotFoundError, read, batch.id, vector_store_id=other)

    def test_the_events_of_a_job_are_listed_from_any_cursor(self):
        self.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        self.serve("tiny", "tiny")
        client = self.openai()
        jobs = client.fine_tuning.jobs
        file = client.files.create(file=("t.jsonl", b'{"text":"a b"}\n'), purpose="fine-tune").id
        with self.assertRaisesRegex(openai.BadRequestError, "cannot be tuned"):
            jobs.create(model="echo", training_file=file)
        job = jobs.create(model="tiny", training_file=file, hyperparameters={"n_epochs": 4, "batch_size": 1}).id
        until(lambda: jobs.retrieve(job).status == "succeeded")

        def page(**query):
            return [event.id.removeprefix("ftevent-") for event in jobs.list_events(job, extra_query=query).data]

        self.assertEqual(list(jobs.list_events(job, limit=1)), jobs.list_events(job).data)
        self.assertEqual(page(order="asc", limit=3), ["created", "start-0", "1"])
        self.assertEqual(page(before="ftevent-created", limit=2), ["1", "start-0"])
        # The event of a checkpoint disappears with the next one.
        self.assertEqual(page(after="ftevent-saved-1"), ["1", "start-0", "created"])
        self.assertRaises(openai.BadRequestError, page, after="ftevent-x")

    def small_disk(self):
        """Mounts 20 MiB in a namespace, and returns a path that leads there."""
        if subprocess.run(["unshare", "--mount", "--map-root-user", "true"], check=False).returncode:
            self.skipTest("this kernel allows no mount namespace")
        folder = self.folder / "disk"
        folder.mkdir()
        script = f"mount -t tmpfs -o size=20m tmpfs {folder} && echo && exec cat"
        holder = self.enterClassContext(
            subprocess.Popen(
                ["unshare", "--mount", "--map-root-user", "sh", "-c", script],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
        )
        self.addClassCleanup(self.stop)
        self.assertTrue(holder.stdout.readline())
        return pathlib.Path(f"/proc/{holder.pid}/root{folder}")

    def test_only_the_disk_limits_a_large_tenant(self):
        disk = self.small_disk()
        self.izar(f"tenants set large --context-mib 10000000 --storage {disk}")
        self.izar("projects set large --tenant large")
        client = self.openai(self.izar("keys create --project large"))

        def respond(client=client, **options):
            return client.responses.create(model="echo", input="hello", max_output_tokens=16, **options)

        def refusal(call, **options):
            try:
                call(**options)
            except openai.APIStatusError as error:
                return error.status_code, error.code
            return None

        kept = respond(store=True)
        (disk / "filler").write_bytes(bytes(18 << 20))
        full = (507, "disk_full")
        self.assertEqual(until(lambda: refusal(respond, store=True)), full)
        self.assertEqual(refusal(respond, background=True), full)
        self.assertEqual(refusal(client.files.create, file=("a.txt", b"a"), purpose="assistants"), full)
        self.assertEqual(refusal(respond), full)
        self.assertRaises(openai.NotFoundError, client.responses.retrieve, respond(store=False).id)
        self.assertIsNone(refusal(respond, client=self.openai(), store=True))
        self.assertEqual(client.responses.retrieve(kept.id).output_text, kept.output_text)

        (disk / "filler").unlink()
        until(lambda: not refusal(respond, store=True))
