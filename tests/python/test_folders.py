"""`izar knowledge` keeps a folder current, and replaces or erases only the document that was meant."""

import json

import openai
from test_document_life import Life, replace, upload
from test_knowledge import add, found


class Folders(Life):
    def setUp(self):
        super().setUp()
        self.store = self.api.vector_stores.create(name="drive")
        self.drive = self.folder / self.project

    def save(self, files):
        for name, text in files.items():
            (self.drive / name).parent.mkdir(parents=True, exist_ok=True)
            (self.drive / name).write_text(text)

    def add(self, *words, below="", status=0):
        return self.command("knowledge", "add", "drive", self.drive / below, *words, status=status)

    def stored(self):
        documents = self.api.vector_stores.files.list(self.store.id)
        return sorted((one.filename, self.api.files.content(one.id).text) for one in documents)

    def test_documents_keep_their_paths_and_follow_their_files(self):
        self.save({"fees.txt": "fee 1", "retail/fees.txt": "fee 2", '对公/a "b"/fees.txt': "fee 3", "old.txt": "fee 4"})
        self.add()
        names = ["fees.txt", "old.txt", "retail/fees.txt", "对公/a _b_/fees.txt"]
        self.assertCountEqual(found(self.api, self.store, "fee"), names)
        self.assertEqual(found(self.api, self.store, "retail"), ["retail/fees.txt"])

        self.save({"retail/fees.txt": "fee 5", "new/fees.txt": "fee 6"})
        (self.drive / "old.txt").unlink()
        said = self.add("--replace")
        counts = [said.count(word) for word in ("already there:", "replaced ", "added ", "file is gone: ")]
        self.assertEqual(counts, [2, 1, 1, 1], said)
        self.assertIn("file is gone: old.txt (file-", said)
        self.assertIn(("retail/fees.txt", "fee 5"), self.stored())
        self.command("knowledge", "withdraw", "drive", "old.txt")
        self.assertNotIn("gone", self.add("--replace"))

        self.save({"retail/fees.txt": "fee 7"})
        before = self.stored()
        for below in ("retail", "retail/fees.txt"):
            self.assertIn("2 meanings", self.add("--replace", "--yes", below=below, status=1))
        self.assertEqual(self.stored(), before)
        self.command("knowledge", "replace", "drive", "retail/fees.txt", self.drive / "retail/fees.txt")
        self.assertIn(("retail/fees.txt", "fee 7"), self.stored())

        self.command("knowledge", "remove", "drive", "fees.txt", "--yes")
        self.save({"retail/fees.txt": "fee 8"})
        self.add("--replace", below="retail/fees.txt")
        self.assertEqual([one for one in self.stored() if "retail" in one[0]], [("retail/fees.txt", "fee 8")])

    def test_documents_without_a_folder_keep_their_names_until_somebody_agrees(self):
        self.save({"retail/fees.txt": "fee 1", "corporate/fees.txt": "fee 2"})
        for folder in ("retail", "corporate"):
            self.add(below=f"{folder}/fees.txt")
        for words in ((), ("--replace",)):
            self.assertEqual(self.add(*words).count("already there"), 2)

        self.save({"retail/fees.txt": "fee 3", "a.txt": "new"})
        self.assertIn("--yes", self.add("--replace", status=1))
        self.assertEqual(self.stored(), [("fees.txt", "fee 1"), ("fees.txt", "fee 2")])
        self.add("--replace", "--yes")
        self.assertEqual(self.stored(), [("a.txt", "new"), ("fees.txt", "fee 2"), ("retail/fees.txt", "fee 3")])

    def test_a_script_keeps_a_labelled_folder_current(self):
        self.save({"fees.txt": "fee 1", "old.txt": "fee 2"})
        self.add("--set", "source=fees")
        self.save({"fees.txt": "fee 3"})
        (self.drive / "old.txt").unlink()

        def listed(*words):
            said = self.add("--set", "source=fees", "--replace", "--json", *words)
            documents, _ = json.JSONDecoder().raw_decode(said, said.index("["))
            return [(one["filename"], one.get("file_is_gone")) for one in documents]

        self.assertEqual(listed(), [("fees.txt", None)])
        self.assertEqual(listed("--list-gone"), [("fees.txt", None), ("old.txt", True)])
        self.assertEqual(self.stored(), [("fees.txt", "fee 3"), ("old.txt", "fee 2")])

    def test_a_folder_must_be_a_relative_path(self):
        self.assertEqual(upload(self.api, "x/a.txt", b"a", extra_body={"folder": "b/c"}).filename, "b/c/a.txt")
        for folder in ("/etc", "a/../b", "a/", ".", "C:\\a", "a\x1b"):
            with self.assertRaisesRegex(openai.BadRequestError, "`folder`"):
                upload(self.api, "a.txt", b"a", extra_body={"folder": folder})

    def test_one_patients_letter_does_not_replace_or_erase_anothers(self):
        self.save({"letter.txt": "penicillin"})
        self.add("--set", "patient=1", "--set", "ward=7")
        self.save({"letter.txt": "latex", "a.txt": "new"})
        for words in ((), ("--yes",), ("--set", "ward=7")):
            self.assertIn("patient=1", self.add("--replace", *words, status=1))
        self.assertEqual(self.stored(), [("letter.txt", "penicillin")])

        self.add("--set", "patient=2", below="letter.txt")
        said = self.command("knowledge", "remove", "drive", "letter.txt", "--yes", status=1)
        self.assertRegex(said, "(?s)patient=2.*patient=1")
        again = self.add("--set", "patient=2", "--expires-after", "90d", below="letter.txt", status=1)
        self.assertIn("another lifetime", again)
        self.assertEqual(self.stored(), [("letter.txt", "latex"), ("letter.txt", "penicillin")])

    def test_a_file_that_another_base_has_is_erased_only_on_request(self):
        api, live = self.api, self.api.vector_stores.create(name="live")
        files = [add(api, self.store, (f"{name}.txt", b"rate")) for name in "abcd"]
        for file in files[:3]:
            api.vector_stores.files.create_and_poll(file.id, vector_store_id=live.id)
        replace(api, self.store, files[2], "e.txt", b"rate 2")

        remove = ("knowledge", "remove", "drive", "--yes")
        for name in ("a.txt", "e.txt"):
            self.assertIn(f"in live ({live.id})", self.command(*remove, name, status=1))
        self.assertIn("in live", self.command(*remove, "a.txt", "--shared", "erase"))
        self.assertIn("kept b.txt", self.command(*remove, "--all"))
        self.assertCountEqual(found(api, live, "rate"), ["b.txt", "c.txt"])
        self.assertCountEqual([one.filename for one in api.files.list()], ["b.txt", "c.txt"])
        self.assertEqual(json.loads(self.command("knowledge", "list", "--json"))[0]["id"], live.id)

    def test_deleting_a_base_erases_the_earlier_versions_that_nothing_else_has(self):
        api, other = self.api, self.api.vector_stores.create()
        versions = [add(api, self.store, ("0.txt", b"dose"))]
        for number in range(1, 4):
            versions.append(replace(api, self.store, versions[-1], f"{number}.txt", b"dose"))
        api.vector_stores.files.create_and_poll(versions[1].id, vector_store_id=other.id)
        kept = add(api, self.store, ("kept.txt", b"dose"))
        self.assertEqual(replace(api, self.store, kept, "failed.pdf", b"%PDF-1.7 cut").status, "failed")

        api.vector_stores.delete(self.store.id)
        self.assertCountEqual([one.filename for one in api.files.list()], ["1.txt", "3.txt", "kept.txt", "failed.pdf"])
        self.assertEqual(found(api, other, "dose"), ["1.txt"])
