"""A reader can check a source without the right to delete it, and no search finds a withdrawn document."""

import shutil
import subprocess

import openai
from cluster import IZAR, ROOT, until
from formulary import DRUGS, formulary
from sites import A, B
from sites import Sites as TwoSites
from test_document_life import Life, replace, upload
from test_knowledge import BY_WORDS, add, found


def post(client, file, verb):
    return client.post(f"/vector_stores/{file.vector_store_id}/files/{file.id}/{verb}", cast_to=object)


def chat(client, store, question, **options):
    return client.chat.completions.with_raw_response.create(
        model="echo",
        messages=[{"role": "user", "content": question}],
        temperature=0,
        max_tokens=4,
        extra_body={"file_search": {"vector_store_ids": [store.id], **BY_WORDS}},
        **options,
    )


def respond(client, store, question):
    tool = {"type": "file_search", "vector_store_ids": [store.id], **BY_WORDS}
    return client.responses.create(model="echo", input=question, tools=[tool], max_output_tokens=4)


class Ward(Life):
    def setUp(self):
        super().setUp()
        self.store = self.api.vector_stores.create(name="ward")

    def key_for(self, operations):
        return self.izar(f"keys create --project {self.project} --operations {operations}")


class Sources(Ward):
    def test_a_source_has_its_attributes_its_date_and_the_warnings_of_its_page(self):
        api, store = self.api, self.store
        file = add(api, store, ("formulary.pdf", formulary()), attributes={"state": "draft"})
        for page, drug in enumerate(DRUGS, 1):
            # If the garbage collector closed the stream, it could do so inside the client's own lock.
            with chat(api, store, drug, stream=True).parse() as stream:
                first_chunk = next(stream)
            for source in (
                api.vector_stores.search(store.id, query=drug, **BY_WORDS).data[0].to_dict(),
                chat(api, store, drug).parse().sources[0],
                first_chunk.sources[0],
                api.responses.retrieve(respond(api, store, drug).id).output[0].results[0].to_dict(),
            ):
                facts = source["page"], source["attributes"], source["created_at"]
                self.assertEqual(facts, (page, {"state": "draft"}, file.created_at))
                warnings = [(one["code"], one["pages"]) for one in source["warnings"]]
                self.assertEqual(warnings, [("comments", [2])] if page == 2 else [])

        add(api, store, ("fees.html", b"<p>Parking costs <s>2</s>5 yuan."))
        self.assertEqual(chat(api, store, "parking").parse().sources[0]["warnings"][0]["code"], "struck_text")

    def test_a_reader_opens_the_documents_of_its_project_and_nothing_else(self):
        api, store = self.api, self.store
        old = add(api, store, ("old.svg", b"The dose is 50 mg."))
        file = replace(api, store, old, "new.html", b"<p>The dose is 15 mg.")
        spare = upload(api, "spare.txt", b"private")
        foreign = add(self.openai(), self.openai().vector_stores.create(), ("other.txt", b"private"))
        searcher, reader, chatter = (self.openai(self.key_for(one)) for one in ("search", "documents", "chat"))

        self.assertRaisesRegex(openai.PermissionDeniedError, "`search`", chatter.vector_stores.list)
        self.assertRaises(openai.PermissionDeniedError, found, reader, store, "dose")
        base, original = f"/vector_stores/{store.id}", f"/files/{file.id}"
        for path in (original, f"{original}/content", f"{base}/files", base + original, f"{base}{original}/content"):
            self.assertEqual(reader.get(path, cast_to=str), api.get(path, cast_to=str))
            self.assertRaisesRegex(openai.PermissionDeniedError, "`documents`", searcher.get, path, cast_to=str)
        for client in (searcher, reader):
            self.assertEqual(client.vector_stores.list().data, [client.vector_stores.retrieve(store.id)])
            changes = [f"{base}{original}{verb}" for verb in ("", "/withdraw", "/reinstate", "/reindex")]
            for method, paths in (
                (client.get, ["/files", "/batches"]),
                (client.delete, [original, base, base + original]),
                (client.post, ["/files", "/vector_stores", base, f"{base}/files", f"{base}/file_batches", *changes]),
            ):
                for path in paths:
                    self.assertRaises(openai.PermissionDeniedError, method, path, cast_to=str)

        earlier = reader.files.content(old.id).response
        headers = [earlier.headers[name] for name in ("content-type", "content-disposition", "x-content-type-options")]
        self.assertEqual(headers, ["application/octet-stream", "attachment", "nosniff"])
        self.izar(f"projects set {self.project} --operations files --requests-per-second 1000")
        self.assertEqual(reader.files.content(file.id).content, b"<p>The dose is 15 mg.")
        api.vector_stores.files.delete(file.id, vector_store_id=store.id)
        for other in (spare, foreign, file, old):
            self.assertRaises(openai.NotFoundError, reader.files.content, other.id)
            self.assertRaises(openai.NotFoundError, reader.files.retrieve, other.id)

    def test_a_withdrawn_document_is_in_no_search_or_cached_answer_until_it_is_reinstated(self):
        api, store = self.api, self.store
        self.izar(f"projects set {self.project} --cache repeatable")
        add(api, store, ("valid.md", b"For adults of any age, the dose is 15 mg."))
        file = add(api, store, ("wrong.md", b"Dose: 35 mg."))
        cited = respond(api, store, "dose")
        until(lambda: chat(api, store, "dose").headers["x-izar-cache"] == "hit")
        before = api.vector_stores.search(store.id, query="dose").data
        for _ in range(3):
            self.assertIs(post(api, file, "reinstate")["withdrawn"], False)
            self.assertEqual(api.vector_stores.search(store.id, query="dose").data, before)
            self.assertIs(post(api, file, "withdraw")["withdrawn"], True)
            self.assertEqual(found(api, store, "dose", max_num_results=1), ["valid.md"])
        answer = chat(api, store, "dose")
        self.assertEqual((answer.headers["x-izar-cache"], len(answer.parse().sources)), ("miss", 1))
        self.assertEqual(len(api.responses.retrieve(cited.id).output[0].results), 2)

        change = {"vector_store_id": store.id, "attributes": {"withdrawn": False}}
        with self.assertRaisesRegex(openai.BadRequestError, "reinstate"):
            api.vector_stores.files.update(file.id, **change, extra_body={"withdrawn": False})
        self.assertTrue(api.vector_stores.files.update(file.id, **change).withdrawn)
        self.assertTrue(api.vector_stores.files.create(store.id, file_id=file.id).withdrawn)
        renamed = replace(api, store, file, "renamed.md", b"Dose: 35 mg.")
        self.assertEqual(found(api, store, "dose"), ["valid.md"])
        replace(api, store, renamed, "corrected.md", b"Dose: 15 mg.")
        self.assertCountEqual(found(api, store, "dose"), ["corrected.md", "valid.md"])

    def test_the_command_line_shows_saves_and_withdraws_a_source(self):
        file = add(self.api, self.store, ("formulary.pdf", formulary()), attributes={"state": "draft\n\x1b[2J"})
        add(self.api, self.api.vector_stores.create(name="annex"), ("formulary.pdf", formulary()))
        self.assertRegex(self.command("knowledge", "withdraw", "ward", "formulary.pdf"), "(?s)withdrew.*found in annex")
        self.assertRegex(self.command("knowledge", "list", "ward"), f"{file.id} +withdrawn")
        self.assertEqual(self.command("knowledge", "search", "ward", "velotrin"), "")
        self.command("knowledge", "reinstate", "ward", file.id)

        self.key = self.key_for("chat,models,search")
        # The echo model never ends an answer, so `ask` fails after it has shown its sources.
        for verb, status in (("search", 0), ("ask", 1)):
            said = self.command("knowledge", verb, "ward", "velotrin", status=status)
            self.assertRegex(said, r"formulary.pdf, page 2 \(added 20..-..-.., state=draft.+\)\n +warning: comments: 1")
            self.assertNotIn("\x1b", said)
        download = ("knowledge", "download", "ward", "formulary.pdf", self.folder / "saved.pdf")
        self.assertIn("`documents`", self.command(*download, status=1))
        self.key = self.key_for("documents")
        self.command(*download)
        self.assertEqual(download[-1].read_bytes(), formulary())
        self.assertIn("exists", self.command(*download, status=1))

    def test_a_chinese_name_is_found_whatever_follows_it_in_the_question(self):
        names = ["张秀华", "张秀英"]
        for at, name in enumerate(names):
            add(self.api, self.store, (f"{at}.md", f"# 出院记录\n\n姓名：{name}\n\n## 经过\n\n好转。".encode()))
        for at, name in enumerate(names):
            self.assertEqual(found(self.api, self.store, f"{name}住了多久？")[:2], [f"{at}.md"] * 2)

    def test_a_copy_of_a_withdrawn_document_is_refused_alone_and_in_a_batch(self):
        api, stores, store = self.api, self.api.vector_stores, self.store
        wrong = add(api, store, ("dose.md", b"Dose: 35 mg."))
        post(api, wrong, "withdraw")
        copy, corrected = upload(api, "copy.md", b"Dose: 35 mg.").id, upload(api, "dose.md", b"Dose: 15 mg.").id
        refusal = (openai.BadRequestError, f"{copy} has the same content as {wrong.id}")
        self.assertRaisesRegex(*refusal, stores.files.create, store.id, file_id=copy)
        self.assertRaisesRegex(*refusal, stores.file_batches.create, store.id, file_ids=[corrected, copy])
        self.assertEqual(stores.retrieve(store.id).file_counts.total, 1)
        self.assertFalse(stores.files.create(store.id, file_id=corrected).withdrawn)
        self.assertFalse(stores.files.create(stores.create().id, file_id=copy).withdrawn)
        post(api, wrong, "reinstate")
        self.assertFalse(stores.files.create(store.id, file_id=copy).withdrawn)

    def test_the_command_line_adds_no_copy_of_a_withdrawn_document(self):
        add(self.api, self.store, ("valid.md", b"Dose: 15 mg."))
        post(self.api, add(self.api, self.store, ("wrong.md", b"Dose: 35 mg.")), "withdraw")
        same, renamed = (self.write(name, "Dose: 35 mg.") for name in ("wrong.md", "renamed.md"))
        self.assertIn("stays withdrawn", self.command("knowledge", "add", "ward", same))
        for verb, *words in (("add", same, "--set", "a=b"), ("add", renamed), ("replace", "valid.md", same)):
            self.assertIn("which is withdrawn", self.command("knowledge", verb, "ward", *words, status=1))
        self.assertEqual(found(self.api, self.store, "dose"), ["valid.md"])

    def test_the_command_line_shows_a_subject_and_names_the_right_to_withdraw(self):
        add(self.api, self.store, ("letter.md", b"# Letter\n\nCase number: 4701\n\n## Course\n\nHalve the dose."))
        self.key = self.key_for("chat,models,search")
        for verb, status in (("search", 0), ("ask", 1)):
            said = self.command("knowledge", verb, "ward", "dose", status=status)
            self.assertIn("\n    subject: Case number: 4701\n", said)
        self.assertIn("the answer is incomplete", said)
        self.assertIn("the operation `files`", self.command("knowledge", "withdraw", "ward", "letter.md", status=1))

    def test_a_tenant_without_room_can_still_withdraw(self):
        self.izar("tenants set full --context-mib 1")
        self.izar("projects set full --tenant full")
        api = self.openai(self.izar("keys create --project full"))
        store = api.vector_stores.create()
        file = add(api, store, ("wrong.md", b"dose"))
        upload(api, "filler.txt", bytes(1 << 20))
        self.assertRaises(openai.RateLimitError, upload, api, "more.txt", b"x")
        post(api, file, "withdraw")
        self.assertEqual(found(api, store, "dose"), [])


class Lasting(Ward):
    def test_a_withdrawal_outlasts_another_model_and_both_kinds_of_restore(self):
        api, store, backups = self.api, self.store, self.folder / "backups"
        add(api, store, ("valid.md", b"dose"))
        file = add(api, store, ("wrong.md", b"dose"))
        earlier = self.izar(f"tenants backup default --to {backups}")["kept_as"]
        post(api, file, "withdraw")
        self.izar(f"models import {ROOT}/tests/golden/bert --name vectors")
        self.serve("vectors", "vectors")
        self.assertEqual(self.command("knowledge", "reindex", "ward", "--model", "vectors").count("reindexed"), 2)
        self.assertEqual(found(api, store, "dose"), ["valid.md"])

        later = self.izar(f"backup --to {backups}")["kept_as"]
        self.stop()
        shutil.rmtree(self.config(0).with_name("data"))
        self.izar(f"restore {later} --config {self.config(0)}")
        self.start()
        self.recover()
        self.izar(f"tenants restore default {earlier}")
        self.assertEqual(found(api, store, "dose"), ["valid.md"])
        post(api, file, "reinstate")
        self.assertCountEqual(found(api, store, "dose"), ["valid.md", "wrong.md"])


class Sites(TwoSites):
    def test_a_withdrawn_document_is_found_at_neither_site(self):
        a, b = self.openai(at=A, max_retries=5), self.openai(at=B, max_retries=5)
        store = a.vector_stores.create()
        file = add(a, store, ("wrong.md", b"dose"))
        key = self.change("keys create --operations search,documents")
        readers = [self.openai(key, at, max_retries=5) for at in (A, B)]

        def results():
            return [found(reader, store, "dose") for reader in readers]

        self.assertEqual(results(), [["wrong.md"]] * 2)
        until(lambda: post(a, file, "withdraw")["pending_at"] is None)
        self.assertEqual(results(), [[], []])
        self.assertEqual(readers[B].files.content(file.id).text, "dose")
        until(lambda: post(b, file, "reinstate")["pending_at"] is None)
        self.assertEqual(results(), [["wrong.md"]] * 2)

        with self.fault(cut=True):
            self.assertEqual(post(a, file, "withdraw")["pending_at"], self.partner(A)["site"])
            b.vector_stores.files.update(file.id, vector_store_id=store.id, attributes={"checked": True})
            self.assertEqual(results(), [[], ["wrong.md"]])
            line = [IZAR, "knowledge", "--ready-file", self.file, "withdraw", store.id, file.id]
            repeated = subprocess.run(line, capture_output=True, text=True)
            self.assertEqual((repeated.returncode, "still finds the document" in repeated.stderr), (1, True))
        self.assertEqual(results(), [[], []])
        until(lambda: self.izar("sites compare")["differing"] == 0)

        chatter = self.openai(self.change("keys create --operations chat"), B, max_retries=5)
        a.vector_stores.delete(store.id)
        until(lambda: store.id not in [one.id for one in b.vector_stores.list()])
        until(lambda: self.izar("sites compare")["differing"] == 0)
        items = [{"role": "user", "content": [{"type": "input_file", "file_id": file.id}]}]
        self.assertRaisesRegex(openai.PermissionDeniedError, "`documents`", chatter.conversations.create, items=items)
