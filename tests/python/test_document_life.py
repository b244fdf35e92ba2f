"""Documents are replaced, relabelled and expire, and a knowledge base outlives its embedding model."""

import json
import shutil
import subprocess

import openai
from cluster import IZAR, ROOT, Cluster, until
from sites import A, B
from sites import Sites as TwoSites
from test_knowledge import BY_WORDS, add, found


def upload(client, name, content, **options):
    return client.files.create(file=(name, content), purpose="assistants", **options)


def replace(client, store, old, name, content):
    new = upload(client, name, content)
    client.vector_stores.files.create(store.id, file_id=new.id, extra_body={"replaces": old.id})
    return client.vector_stores.files.poll(new.id, vector_store_id=store.id)


def having(key, value):
    return {"filters": {"type": "eq", "key": key, "value": value}}


def exists(client, file):
    return file.id in [one.id for one in client.files.list()]


class Life(Cluster):
    OPTIONS = "--controllers 1"

    def setUp(self):
        self.project = self._testMethodName[-30:].replace("_", "")
        self.izar(f"projects set {self.project}")
        self.key = self.izar(f"keys create --project {self.project}")
        self.api = self.openai(self.key, max_retries=5)

    def command(self, *words, status=0):
        socket = ["--socket", self.config(0).with_name("admin.sock")]
        access = ["--endpoint", self.endpoints[0], "--ca", self.ready["ca"], "--key", self.key["key"]]
        line = [IZAR, *words, *(access if words[0] == "knowledge" else socket)]
        done = subprocess.run(line, capture_output=True, text=True, check=False)
        self.assertIn(done.returncode, (0, 1) if status is None else (status,), done.stderr)
        return done.stdout + done.stderr

    def write(self, name, text):
        path = self.folder / name
        path.write_text(text)
        return path


class Documents(Life):
    def test_a_new_version_takes_the_place_of_the_old_one_and_keeps_its_conversations(self):
        api, store = self.api, self.api.vector_stores.create()
        old = add(api, store, ("old.md", b"The dose is 50 mg."), attributes={"drug": "V"})
        tool = {"type": "file_search", "vector_store_ids": [store.id], "filters": {}, **BY_WORDS}
        cited = api.responses.create(model="echo", input="dose", tools=[tool], max_output_tokens=4)

        self.assertEqual(replace(api, store, old, "broken.pdf", b"%PDF-1.7 cut").status, "failed")
        self.assertEqual(found(api, store, "dose"), ["old.md"])
        new = replace(api, store, old, "new.md", b"The dose is 15 mg.")
        self.assertEqual((new.replaces, new.attributes), ([old.id], {"drug": "V"}))
        self.assertEqual(found(api, store, "dose", **having("drug", "V")), ["new.md"])
        self.assertEqual([one.id for one in api.vector_stores.files.list(store.id, filter="completed")], [new.id])
        self.assertEqual(api.responses.retrieve(cited.id).status, cited.status)

        again = api.vector_stores.files.create(store.id, file_id=new.id, extra_body={"replaces": old.id})
        self.assertEqual(again.status, "completed")
        with self.assertRaisesRegex(openai.BadRequestError, "replaced already"):
            replace(api, store, old, "third.md", b"The dose is 5 mg.")

        api.files.delete(new.id)
        self.assertEqual(found(api, store, "dose"), [])
        self.assertRaises(openai.NotFoundError, api.responses.retrieve, cited.id)
        self.assertRaises(openai.NotFoundError, api.files.content, old.id)

    def test_removing_a_document_erases_its_earlier_versions_unless_another_base_has_them(self):
        api, (store, other) = self.api, (self.api.vector_stores.create() for _ in range(2))
        first = add(api, store, ("first.md", b"The dose is 50 mg."))
        api.vector_stores.files.create_and_poll(first.id, vector_store_id=other.id)
        second = replace(api, store, first, "second.md", b"The dose is 15 mg.")
        third = replace(api, store, second, "third.md", b"The dose is 5 mg.")

        api.vector_stores.files.delete(third.id, vector_store_id=store.id)
        self.assertRaises(openai.NotFoundError, api.files.content, second.id)
        self.assertEqual(api.files.content(third.id).read(), b"The dose is 5 mg.")
        self.assertEqual((found(api, store, "dose"), found(api, other, "dose")), ([], ["first.md"]))

    def test_the_command_line_replaces_relabels_and_erases_every_version(self):
        self.command("knowledge", "create", "ward")
        self.command("knowledge", "add", "ward", self.write("letter.md", "Take 50 mg."), "--set", "patient=1")
        self.command("knowledge", "add", "ward", self.write("letter.md", "Take 7 mg."), "--set", "patient=9")
        second = self.write("letter.md", "Take 15 mg.")
        self.assertIn("2 meanings", self.command("knowledge", "add", "ward", second, "--replace", status=1))
        other = ("knowledge", "add", "ward", second, "--replace", "--set", "patient=3")
        self.assertIn("other attributes", self.command(*other, status=1))
        for outcome in ("replaced", "already there"):
            said = self.command("knowledge", "add", "ward", second, "--replace", "--set", "patient=1")
            self.assertIn(outcome, said)
        newest = json.loads(self.command("knowledge", "list", "ward", "--json"))[0]["id"]
        self.command("knowledge", "replace", "ward", newest, self.write("final.md", "Take 5 mg."))
        self.assertIn('{"patient":"2"}', self.command("knowledge", "set", "ward", "final.md", "patient=2"))
        self.assertNotIn("file-", self.command("knowledge", "unused"))
        self.assertNotIn("final.md", self.command("knowledge", "search", "ward", "take", "--where", "patient!=2"))
        again = ("knowledge", "add", "ward", self.folder / "final.md", "--replace", "--expires-after")
        self.command(*again, "90", status=2)
        self.assertRegex(self.command(*again, "90d"), "(?s)replaced .*expires 20")

        self.command("knowledge", "remove", "ward", "--where", "patient=1", "--yes", status=1)
        self.command("knowledge", "remove", "ward", "--where", "patient=2", "--yes")
        self.assertEqual([self.api.files.content(one.id).text for one in self.api.files.list()], ["Take 7 mg."])

    def test_slips_in_names_and_attributes_are_refused_or_named(self):
        self.command("knowledge", "create", "slips")
        add_letter = ("knowledge", "add", "slips", self.write("letter.md", "Take 50 mg."), "--replace")
        self.assertIn("replaced nothing", self.command(*add_letter, "--set", "patient=1"))
        self.write("letter.md", "Take 7 mg.")
        self.assertNotIn("warning", self.command(*add_letter, "--set", "patient=1"))
        self.assertIn("two values", self.command(*add_letter, "--set=patient=2", "--set=patient=1", status=1))

        for condition, warns in (("patient=1", 0), ("patient!=1", 0), ("pateint!=1", 1), ("patient\uff01=1", 1)):
            said = self.command("knowledge", "search", "slips", "take", "--where", condition)
            self.assertEqual(said.count("no document has the attribute"), warns, condition)
        said = self.command("knowledge", "search", "slips", "take", "--where", "patient != 1", status=1)
        self.assertIn("a space", said)
        for value, slip in (("\uff11", "full-width"), ("1 ", "a space"), ("1\uff0c科室=内科", "another KEY=VALUE")):
            self.assertIn(slip, self.command("knowledge", "set", "slips", "letter.md", f"patient={value}", status=1))

    def test_new_attributes_count_at_once(self):
        api, store = self.api, self.api.vector_stores.create()
        file = add(api, store, ("rule.md", b"Wear gloves."), attributes={"state": "valid"})
        for state in ("withdrawn", "valid", "withdrawn"):
            changed = api.vector_stores.files.update(file.id, vector_store_id=store.id, attributes={"state": state})
            self.assertEqual(changed.attributes, {"state": state})
            for wanted in ("valid", "withdrawn"):
                self.assertEqual(len(found(api, store, "gloves", **having("state", wanted))), int(wanted == state))
        self.assertEqual(api.vector_stores.search(store.id, query="gloves").data[0].attributes, {"state": "withdrawn"})
        with self.assertRaisesRegex(openai.BadRequestError, "attributes"):
            api.post(f"/vector_stores/{store.id}/files/{file.id}", cast_to=object, body={"atributes": {}})

    def test_a_batch_names_the_file_that_it_cannot_take(self):
        ids = [upload(self.api, "good.txt", b"Owls.").id, upload(self.api, "Thumbs.db", bytes(range(32)) * 4).id]
        with self.assertRaisesRegex(openai.BadRequestError, f"Thumbs.db .{ids[1]}"):
            self.api.vector_stores.file_batches.create(self.api.vector_stores.create().id, file_ids=ids)

    def test_uploads_and_the_results_of_batches_expire(self):
        api, store = self.api, self.api.vector_stores.create()
        brief, long = ({"anchor": "created_at", "seconds": seconds} for seconds in (1, 3600))
        kept = upload(api, "kept.txt", b"aspirin", expires_after=long)
        self.assertEqual(kept.expires_at - kept.created_at, 3600)
        api.vector_stores.files.create_and_poll(kept.id, vector_store_id=store.id)
        gone = upload(api, "gone.txt", b"aspirin", expires_after=brief)

        body = {"model": "echo", "prompt": "hello", "max_tokens": 2}
        line = json.dumps({"custom_id": "1", "method": "POST", "url": "/v1/completions", "body": body})
        requests = api.files.create(file=("in.jsonl", line.encode()), purpose="batch")
        batch = api.batches.create(
            input_file_id=requests.id, endpoint="/v1/completions", completion_window="24h", output_expires_after=brief
        )
        until(lambda: api.batches.retrieve(batch.id).output_file_id)
        until(lambda: {one.id for one in api.files.list()} == {kept.id, requests.id})
        self.assertRaises(openai.NotFoundError, api.files.content, gone.id)
        self.assertEqual(found(api, store, "aspirin"), ["kept.txt"])

        with self.assertRaisesRegex(openai.BadRequestError, "expires_after"):
            api.vector_stores.files.create(store.id, file_id=kept.id, extra_body={"expires_after": brief})
        for wrong in ({"seconds": 0}, {"seconds": "soon"}, {"anchor": "last_active_at", "seconds": 9}):
            with self.assertRaisesRegex(openai.BadRequestError, "expires_after"):
                upload(api, "a.txt", b"a", expires_after=wrong)

    def test_unused_files_and_a_whole_project_are_erased(self):
        api, store = self.api, self.api.vector_stores.create()
        used, spare = add(api, store, ("used.txt", b"aspirin")), upload(api, "spare.txt", b"x")
        neighbour = upload(self.openai(), "other.txt", b"x")
        self.assertIn("spare.txt", self.command("knowledge", "unused"))
        self.assertTrue(exists(api, spare))
        self.command("knowledge", "unused", "--erase", "--yes")
        self.assertEqual([one.id for one in api.files.list()], [used.id])

        self.assertIn("izar projects erase", self.command("projects", "remove", self.project, status=1))
        self.assertEqual(self.izar(f"projects erase {self.project} --dry-run")["files"], 1)
        self.assertTrue(exists(api, used))
        self.izar(f"projects erase {self.project} --yes")
        self.assertEqual((api.files.list().data, api.vector_stores.list().data), ([], []))
        self.assertTrue(exists(self.openai(), neighbour) and exists(api, upload(api, "later.txt", b"x")))

    def test_a_restored_backup_has_the_newest_version_with_its_attributes(self):
        api, store = self.api, self.api.vector_stores.create()
        new = replace(api, store, add(api, store, ("old.md", b"dose")), "new.md", b"dose")
        api.vector_stores.files.update(new.id, vector_store_id=store.id, attributes={"patient": "Halvorsen"})
        api.vector_stores.update(store.id, name="Pemphigus")
        backup = self.izar(f"backup --to {self.folder / 'backups'}")["kept_as"]
        self.stop()
        stored = b"".join(path.read_bytes() for path in (self.folder / "cluster").rglob("*") if path.is_file())
        self.assertEqual([word for word in (b"Halvorsen", b"Pemphigus") if word in stored], [])

        shutil.rmtree(self.config(0).with_name("data"))
        self.izar(f"restore {backup} --config {self.config(0)}")
        self.start()
        self.recover()
        self.assertEqual(found(api, store, "dose", **having("patient", "Halvorsen")), ["new.md"])
        self.assertEqual(found(api, store, "dose"), ["new.md"])
        self.assertEqual(api.vector_stores.retrieve(store.id).name, "Pemphigus")


class Embedders(Life):
    def doctor(self):
        return " ".join(self.command("doctor", status=None).split())

    def test_a_base_outlives_its_model(self):
        api = self.api
        self.izar(f"models import {ROOT}/tests/golden/bert --name vectors --encrypt")
        self.serve("vectors", "vectors")
        store = api.vector_stores.create(name="ward", extra_body={"model": "vectors"})
        for name in ("aspirin", "insulin"):
            add(api, store, (f"{name}.txt", f"Take {name} daily.".encode()))

        def scores():
            return [(hit.filename, round(hit.score, 3)) for hit in api.vector_stores.search(store.id, query="insulin")]

        before = scores()
        self.assertIn(store.id, self.command("models", "undeploy", "vectors", "--yes"))
        # Its worker has to stop first.
        until(lambda: store.id in self.command("models", "remove", "vectors", "--yes", status=None))
        self.assertIn(f"cannot be searched: {store.id}", self.doctor())
        self.izar(f"models import {ROOT}/tests/golden/bert --name vectors --encrypt")
        self.serve("vectors", "vectors")
        self.assertIn("only if its weights are the same", self.doctor())
        self.assertEqual(scores(), before)
        self.assertIn("every knowledge base has its embedding model", self.doctor())
        self.assertEqual(self.command("knowledge", "reindex", "ward", "--model", "vectors").count("up to date"), 2)
        self.assertIn("every knowledge base has its embedding model", self.doctor())

        self.izar("models undeploy vectors --yes")
        self.izar(f"models import {ROOT}/tests/golden/xlm-roberta --name other")
        self.serve("other", "vectors")
        self.assertRaisesRegex(openai.BadRequestError, "needs revision .* reindex", scores)
        self.assertIn("other weights now", self.doctor())
        self.assertIn("needs revision", self.command("knowledge", "reindex", "ward", status=1))

        moved = api.vector_stores.update(store.id, extra_body={"model": "echo"})
        self.assertEqual((moved.model, moved.needs_reindex, scores()[0][0]), ("echo", True, "insulin.txt"))
        self.assertIn(f"from an earlier model: {store.id}", self.doctor())
        self.assertEqual(self.command("knowledge", "reindex", "ward").count("reindexed"), 2)
        fresh = api.vector_stores.create(file_ids=[one.id for one in api.files.list()], extra_body={"model": "echo"})
        until(lambda: api.vector_stores.retrieve(fresh.id).file_counts.completed == 2)
        moved_scores, store = scores(), fresh
        self.assertEqual(moved_scores, scores())
        self.assertFalse(api.vector_stores.retrieve(moved.id).needs_reindex)


class Sites(TwoSites):
    def test_versions_attributes_settings_and_expiry_reach_the_other_site(self):
        a, b = self.openai(at=A, max_retries=5), self.openai(at=B, max_retries=5)
        store = a.vector_stores.create()
        old = add(a, store, ("old.md", b"dose"))
        self.settle()
        with self.fault(cut=True):
            new = replace(a, store, old, "new.md", b"dose")
            a.vector_stores.files.update(new.id, vector_store_id=store.id, attributes={"state": "valid"})
            b.vector_stores.update(store.id, name="ward")
            self.assertEqual(found(b, store, "dose"), ["old.md"])
        self.assertEqual(found(b, store, "dose"), found(b, store, "dose", **having("state", "valid")))
        self.assertEqual((found(b, store, "dose"), a.vector_stores.retrieve(store.id).name), (["new.md"], "ward"))

        brief = upload(a, "brief.txt", b"x", expires_after={"anchor": "created_at", "seconds": 2})
        until(lambda: not exists(a, brief))
        self.settle()
        self.assertFalse(exists(b, brief))
        self.izar("projects erase default --yes", B)
        until(lambda: not a.files.list().data)
        until(lambda: self.izar("sites compare")["differing"] == 0)
