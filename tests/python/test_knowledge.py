"""Files and knowledge bases with the echo model: the API, bad input, erasure, backups, and two sites."""

import io
import shutil

import openai

from cluster import ROOT, Cluster, until
from sites import A, B, Sites as TwoSites
from test_storage import read, sealed_texts

EXAMPLES = ROOT / "docs/examples"
# The echo model's vectors mean nothing.
BY_WORDS = {"ranking_options": {"hybrid_search": {"embedding_weight": 0, "text_weight": 1}}}


def add(client, store, file, **options):
    return client.vector_stores.files.create_and_poll(client.files.create(file=file, purpose="assistants").id, vector_store_id=store.id, **options)


def found(client, store, query, **options):
    return [hit.filename for hit in client.vector_stores.search(store.id, query=query, **BY_WORDS, **options)]


def segments(folder, store):
    """The files of a store's indexes anywhere below a folder."""
    return set(folder.rglob(f"{store.id.removeprefix('vs_')}/*.segment"))


class Knowledge(Cluster):
    def test_documents_of_every_format_are_found_on_every_controller(self):
        key = self.change("keys create")
        client, other = self.openai(key), self.openai(key, at=1)
        store = client.vector_stores.create(name="ward", metadata={"floor": "3"})
        page = ("menu.html", b"<h1>Menu</h1><p>Fridays bring herring.<script>tracker()</script>")
        note = ("note.txt", "三号床的患者需要胰岛素。".encode("gb18030"))
        files = [EXAMPLES / "ward-handbook.md", EXAMPLES / "pharmacy.pdf", page, note]
        batch = client.vector_stores.file_batches.upload_and_poll(store.id, files=files)
        self.assertEqual((batch.status, batch.file_counts.completed), ("completed", 4))
        letter = add(client, store, EXAMPLES / "discharge-4711.docx", attributes={"patient": 4711})

        def best(query):
            hit = other.vector_stores.search(store.id, query=query, **BY_WORDS).data[0]
            return hit.filename, hit.page, hit.heading, hit.content[0].text

        self.assertEqual(best("velotrin doses")[:2], ("pharmacy.pdf", 2))
        text = "Discharge letter > Allergies\nMr Halvorsen is allergic to latex & kiwi. Keep his INR < 3.\nTake 5-10 mg while platelets are above 50 x 10^9\nNext visit; 9 March"
        self.assertEqual(best("latex"), ("discharge-4711.docx", None, "Discharge letter > Allergies", text))
        self.assertEqual(best("herring"), ("menu.html", None, "Menu", "Menu\nFridays bring herring."))
        self.assertEqual((best("谁要用胰岛素")[0], best("晚餐几点")[2]), ("note.txt", "Handbook of Ward 7 > 膳食"))
        self.assertEqual(found(other, store, "latex herring", filters={"type": "eq", "key": "patient", "value": 4711}), ["discharge-4711.docx"])

        self.assertEqual(other.files.content(letter.id).read(), (EXAMPLES / "discharge-4711.docx").read_bytes())
        self.assertEqual(other.vector_stores.retrieve(store.id).file_counts.total, 5)
        self.assertEqual(client.vector_stores.files.create(store.id, file_id=letter.id, attributes={"patient": 4711}).status, "completed")
        # Clients delete while they page through a list.
        removed = [other.vector_stores.files.delete(one.id, vector_store_id=store.id).id for one in other.vector_stores.files.list(store.id, limit=2)]
        self.assertEqual((len(set(removed)), found(client, store, "latex")), (5, []))
        self.assertTrue(client.vector_stores.delete(store.id).deleted)
        self.assertEqual(client.files.retrieve(letter.id).filename, "discharge-4711.docx")

    def test_what_was_read_is_listed_in_pages(self):
        client = self.openai()
        store = client.vector_stores.create()
        file = add(client, store, ("a.md", b"# A\none\n# B\ntwo\n# C\nthree"))

        def read(file=file, client=client, **query):
            page = client.vector_stores.files.content(file.id, vector_store_id=store.id, extra_query=query)
            return [f"{one.heading} {one.text}" for one in page], page.next_page

        self.assertEqual(read(), (["A one", "B two", "C three"], None))
        self.assertEqual(read(after=1, limit=1), (["B two"], "2"))
        self.assertEqual(read(after=2**64 - 1), ([], None))
        for wrong in ({"after": "x"}, {"limit": 10_001}, {"file": add(client, store, EXAMPLES / "scan.pdf")}):
            self.assertRaises(openai.BadRequestError, read, **wrong)
        self.change("projects set other")
        for options, error in (("--project other", openai.NotFoundError), ("--operations search", openai.PermissionDeniedError)):
            self.assertRaises(error, read, client=self.openai(self.change(f"keys create {options}")))

    def test_a_term_that_a_stored_cut_has_split_is_masked(self):
        self.change("projects set cuts")
        client = self.openai(self.change("keys create --project cuts"))
        (self.folder / "cuts.txt").write_text("[names] mask\n欧阳夏丹\n")
        self.change(f"filters set cuts {self.folder}/cuts.txt")
        text = "".join(f"随访{bed}床欧阳夏丹" for bed in range(45))
        for overlap in (0, 50):
            store = client.vector_stores.create()
            size = {"max_chunk_size_tokens": 100, "chunk_overlap_tokens": overlap}
            file = add(client, store, ("a.txt", text.encode()), chunking_strategy={"type": "static", "static": size})
            stored = client.vector_stores.files.content(file.id, vector_store_id=store.id)
            self.assertTrue(any(one.text.endswith(tuple("欧阳夏")) for one in stored))

            tool = {"type": "file_search", "vector_store_ids": [store.id], "max_num_results": 50}
            answer = client.responses.create(
                model="echo", input="随访", tools=[tool], max_output_tokens=16, include=["file_search_call.results"]
            )
            sources = [one.text for one in answer.output[0].results]
            self.assertGreater(len(sources), 8)
            self.assertNotRegex("|".join(sources), "[欧阳夏丹]")

    def test_other_projects_and_keys_without_the_scope_get_nothing(self):
        self.change("projects set other")
        client, stranger = self.openai(), self.openai(self.change("keys create --project other"))
        store = client.vector_stores.create()
        file = add(client, store, ("a.txt", b"quinoa"))
        self.assertEqual(stranger.files.list().data, [])
        for call in (lambda: stranger.files.content(file.id), lambda: stranger.files.delete(file.id), lambda: found(stranger, store, "quinoa")):
            self.assertRaises(openai.NotFoundError, call)

        reader, chatter = (self.openai(self.change(f"keys create --operations {scope}")) for scope in ("search", "chat"))
        self.assertEqual(found(reader, store, "quinoa"), ["a.txt"])
        self.assertRaises(openai.PermissionDeniedError, reader.vector_stores.delete, store.id)
        tool = {"type": "file_search", "vector_store_ids": [store.id]}
        self.assertRaises(openai.PermissionDeniedError, chatter.responses.create, model="echo", input="quinoa", tools=[tool])

    def test_bad_files_get_a_reason_and_leave_nothing_half_done(self):
        self.change("tenants set small")
        self.change("projects set small --tenant small")
        client = self.openai(self.change("keys create --project small"))
        store = client.vector_stores.create()
        cut = ("cut.docx", (EXAMPLES / "discharge-4711.docx").read_bytes()[:9000])
        for file, reason in ((EXAMPLES / "scan.pdf", "OCR"), (cut, "damaged"), (("blank.md", b"\n"), "no text")):
            failed = add(client, store, file)
            self.assertEqual((failed.status, failed.last_error.code, failed.usage_bytes), ("failed", "invalid_file", 0))
            self.assertIn(reason, failed.last_error.message)
            client.files.delete(failed.id)
        program, archive = ("a.exe", b"\x7fELF\2\1\1" + bytes(9) + b"\3"), ("a.zip", b"PK\3\4" + bytes(26) + b"a.txt")
        for file, reason in ((("a.png", b"\x89PNG"), "OCR"), (program, "binary"), (archive, "ZIP")):
            self.assertRaisesRegex(openai.BadRequestError, reason, add, client, store, file)
            self.assertEqual(client.vector_stores.files.list(store.id).data, [])
            client.files.delete(client.files.list().data[0].id)
        for name in ("pharmacy.pdf", "discharge-4711.docx", "ward-handbook.md"):
            renamed = add(client, store, ("export.dat", (EXAMPLES / name).read_bytes()))
            self.assertEqual(renamed.status, "completed")
            client.files.delete(renamed.id)

        def refused(file, purpose="assistants"):
            with self.assertRaises(openai.APIStatusError) as caught:
                client.files.create(file=file, purpose=purpose)
            return caught.exception.status_code, caught.exception.body["message"]

        with open(self.folder / "huge.txt", "w+b") as huge:
            huge.truncate(500_000_000)
            self.assertEqual(refused(huge), (413, "the body exceeds the limit of 67108864 bytes"))
        (self.folder / "huge.txt").unlink()
        self.assertIn("line 2 of the file: ", refused(("t.jsonl", b'{"text": "a"}\n{"text":'), "fine-tune")[1])
        # The space runs out in the middle of this one.
        self.change("tenants set small --context-mib 2")
        self.assertIn("limit of 2 MiB", refused(("big.txt", io.BytesIO(bytes(5 << 20))))[1])
        self.assertEqual(client.files.list().data, [])
        until(lambda: not self.is_full(client))

    def is_full(self, client):
        try:
            return not client.files.create(file=("fits.txt", bytes(1 << 20)), purpose="assistants")
        except openai.RateLimitError:
            return True

    def test_a_removed_document_is_in_no_search_cache_response_file_or_restored_backup(self):
        volume, backups = self.folder / "volume", self.folder / "backups"
        volume.mkdir()
        self.change(f"tenants set ward --storage {volume}")
        self.change("projects set care --tenant ward --cache repeatable")
        self.change("projects set office --cache repeatable")
        cases = []
        for project in ("care", "office"):
            client = self.openai(self.change(f"keys create --project {project}"), max_retries=5)
            store = client.vector_stores.create()
            add(client, store, ("kept.txt", b"<p>Lunch has no pemphigus.<s>x</s>"))
            cases.append((client, store, add(client, store, ("halvorsen.txt", b"He has pemphigus vulgaris."))))

        def ask(client, store):
            search = {"file_search": {"vector_store_ids": [store.id], **BY_WORDS}}
            raw = client.chat.completions.with_raw_response.create(model="echo", messages=[{"role": "user", "content": "pemphigus"}], temperature=0, max_tokens=4, extra_body=search)
            return raw.headers["x-izar-cache"], sorted(source["filename"] for source in raw.parse().sources)

        responses = []
        for client, store, _ in cases:
            self.assertEqual([ask(client, store), ask(client, store)], [(word, ["halvorsen.txt", "kept.txt"]) for word in ("miss", "hit")])
            tool = {"type": "file_search", "vector_store_ids": [store.id], **BY_WORDS}
            first = client.responses.create(model="echo", input="vulgaris", tools=[tool], max_output_tokens=4)
            responses.append([first.id, client.responses.create(model="echo", input="and?", previous_response_id=first.id, max_output_tokens=4).id])
        of_cluster = self.izar(f"backup --to {backups}")["kept_as"]
        of_ward = self.izar(f"tenants backup ward --to {backups}")["kept_as"]

        def everything():
            return b"".join(read(file) for folder in (volume, self.folder / "cluster") for file in folder.rglob("*"))

        self.assertEqual([word for word in (b"pemphigus", b"halvorsen", b"struck") if word in everything()], [])
        before = sealed_texts(volume)
        for client, _, file in cases:
            client.files.delete(file.id)
        # Two parts each for the file and its passages, one each for its mark and its document, and two responses.
        until(lambda: len(before - sealed_texts(volume)) == 8)
        erased = before - sealed_texts(volume)
        until(lambda: not any(map(everything().__contains__, erased)))

        def check_gone():
            for (client, store, file), ids in zip(cases, responses):
                self.assertEqual(ask(client, store), ("miss", ["kept.txt"]))
                self.assertEqual(client.vector_stores.files.list(store.id).data[0].warnings[0]["code"], "struck_text")
                self.assertRaises(openai.NotFoundError, client.files.content, file.id)
                for id in ids:
                    self.assertRaises(openai.NotFoundError, client.responses.retrieve, id)

        check_gone()
        self.izar(f"backup --to {backups} --keep 2")
        self.stop()
        for at in range(3):
            shutil.rmtree(self.config(at).with_name("data"))
            shutil.rmtree(volume / f"dev-local-c{at + 1}.1")
            self.izar(f"restore {of_cluster} --config {self.config(at)}")
        self.start()
        self.recover()
        self.change(f"tenants restore ward {of_ward}")
        check_gone()

        self.change("tenants erase ward --yes")
        self.change(f"tenants restore ward {of_ward}")
        self.assertEqual((cases[0][0].files.list().data, len(cases[1][0].files.list().data)), ([], 1))


class Sites(TwoSites):
    def test_each_site_works_alone_and_a_removal_wins(self):
        a, b = self.openai(at=A, max_retries=5), self.openai(at=B, max_retries=5)
        store = a.vector_stores.create()
        shared, large = add(a, store, ("shared.txt", b"<p>aspirin<s>x</s>")), bytes(range(256)) * 10_000
        upload = a.files.create(file=("large.bin", large), purpose="user_data")
        self.settle()
        holders = until(lambda: segments(self.config(B).parent, store))
        self.assertEqual((found(b, store, "aspirin"), b.files.content(upload.id).read() == large), (["shared.txt"], True))
        self.assertEqual(b.vector_stores.files.list(store.id).data[0].warnings[0]["code"], "struck_text")

        with self.fault(cut=True):
            second = b.vector_stores.create(file_ids=[shared.id])
            add(b, store, ("from-b.txt", b"aspirin"))
            until(lambda: found(b, second, "aspirin"))
            a.files.delete(shared.id)
        for client in (a, b):
            self.assertEqual((found(client, store, "aspirin"), found(client, second, "aspirin")), (["from-b.txt"], []))
        until(lambda: not any(holder.exists() for holder in holders))
        self.assertEqual(self.izar("sites compare")["differing"], 0)
