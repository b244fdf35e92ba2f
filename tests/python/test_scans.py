"""Scans in knowledge bases, and images on the command line, with vision models that follow a script."""

import json
import subprocess

import openai
import scripted_vision
from cluster import IZAR, ROOT, Cluster, until
from sites import A, B
from sites import Sites as TwoSites
from test_knowledge import BY_WORDS, EXAMPLES, add, found
from test_storage import read

IMAGES = ROOT / "tests/golden/image_files"
ANSWERS = {"eyes": ["The dose of Velotrin", " is 35 mg."], "endless": [" and on", " and on"]}
PICTURE = "q 60 0 0 60 0 0 cm BI /W 2 /H 1 /BPC 8 /CS /G ID !~ EI Q "
TYPED = "BT /F 5 Tf 5 30 Td (Lunch is herring) Tj ET "


def pdf(*pages):
    kids = " ".join(f"{3 + 2 * at} 0 R" for at in range(len(pages)))
    font = "/Resources<</Font<</F<</Subtype/Type1/BaseFont/Courier>>>>>>"
    objects = ["<</Type/Catalog/Pages 2 0 R>>", f"<</Type/Pages/Kids[{kids}]/MediaBox[0 0 60 60]{font}>>"]
    for page in pages:
        objects.append(f"<</Type/Page/Parent 2 0 R/Contents {len(objects) + 2} 0 R>>")
        objects.append(f"<</Length {len(page)}>>stream\n{page}\nendstream")
    body = "".join(f"{number} 0 obj\n{one}\nendobj\n" for number, one in enumerate(objects, 1))
    return "scan.pdf", f"%PDF-1.7\n{body}trailer<</Root 1 0 R>>\n%%EOF".encode()


def serve(cluster, name):
    scripted_vision.write(cluster.folder / name, ANSWERS[name])
    cluster.izar(f"models import {cluster.folder / name} --name {name}")
    cluster.serve(name, name, "--quant f32")


def create(client, model="eyes"):
    return client.vector_stores.create(extra_body={"model": "echo", "vision_model": model})


def passages(client, file):
    stored = client.vector_stores.files.content(file.id, vector_store_id=file.vector_store_id)
    return [(one.page, one.text, getattr(one, "read_by", None)) for one in stored]


class Scans(Cluster):
    READ = ("The dose of Velotrin is 35 mg.", "eyes")

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for name in ANSWERS:
            serve(cls, name)

    def run_izar(self, *words, status=0):
        done = subprocess.run([IZAR, *map(str, words), "--ready-file", self.file], capture_output=True, text=True)
        self.assertEqual(done.returncode, status, done.stderr)
        return done.stdout + done.stderr

    def test_scanned_pages_are_marked_cited_and_gone_after_their_removal(self):
        self.change("projects set audited --audit-texts true")
        client = self.openai(self.change("keys create --project audited"), max_retries=5)
        store = create(client)
        self.assertEqual(client.vector_stores.retrieve(store.id).vision_model, "eyes")
        file = add(client, store, pdf(TYPED, PICTURE, "", PICTURE + TYPED))
        typed = ("Lunch is herring", None)
        self.assertEqual(passages(client, file), [(1, *typed), (2, *self.READ), (4, *typed), (4, *self.READ)])
        self.assertEqual([(one["code"], one["count"]) for one in file.warnings], [("blank_pages", 1)])

        hits = client.vector_stores.search(store.id, query="velotrin", **BY_WORDS)
        self.assertEqual(sorted((hit.page, hit.read_by) for hit in hits), [(2, "eyes"), (4, "eyes")])
        tool = {"type": "file_search", "vector_store_ids": [store.id], "max_num_results": 1, **BY_WORDS}
        response = client.responses.create(model="echo", input="velotrin", tools=[tool], max_output_tokens=4)
        (result,), (cited,) = response.output[0].results, response.output[1].content[0].annotations
        self.assertEqual((cited.read_by, cited.page), ("eyes", result.page))

        client.files.delete(file.id)
        self.assertEqual(found(client, store, "velotrin"), [])
        self.assertRaises(openai.NotFoundError, client.responses.retrieve, response.id)
        for at in range(3):
            stored = b"".join(read(one) for one in self.config(at).with_name("data").rglob("*"))
            self.assertNotIn(b"is herring", stored)

    def test_image_files_are_read_page_by_page(self):
        client = self.openai(max_retries=5)
        store = create(client)
        self.assertEqual(passages(client, add(client, store, IMAGES / "phone.jpg")), [(1, *self.READ)])
        fax = add(client, store, IMAGES / "three-pages.tif")
        self.assertEqual(passages(client, fax), [(1, *self.READ), (3, *self.READ)])
        self.assertIn("blank: 1 (page 2)", fax.warnings[0]["message"])

    def test_what_cannot_be_read_is_a_failure_or_a_warning_with_its_reason(self):
        client = self.openai(max_retries=5)
        store, endless, blind = create(client), create(client, "endless"), create(client, None)
        for where, file, reason in (
            (store, ("cut.jpg", (IMAGES / "phone.jpg").read_bytes()[:-50]), "JPEG is damaged or cut off"),
            (store, IMAGES / "cut-jpeg.pdf", "page 1 cannot be decoded"),
            (store, pdf("", ""), "blank: 2"),
            (store, pdf(*[""] * 2001), "more than 2,000 scanned pages"),
            (endless, pdf(PICTURE), "cut off or in a loop"),
            (blind, EXAMPLES / "referral.pdf", "`vision_model`"),
        ):
            failed = add(client, where, file)
            self.assertEqual((failed.status, failed.last_error.code), ("failed", "invalid_file"))
            self.assertIn(reason, failed.last_error.message)
        self.assertRaisesRegex(openai.BadRequestError, "`vision_model`", add, client, blind, IMAGES / "phone.jpg")
        self.assertRaisesRegex(openai.BadRequestError, "HEIC", add, client, store, ("a.heic", b"\0\0\0\x18ftypheic"))

        broken = "q 60 0 0 60 0 0 cm BI /W 2 /H 1 /BPC 8 /CS /G /F /DCT ID !~ EI Q "
        mixed = add(client, endless, pdf(TYPED, PICTURE, broken))
        self.assertEqual([one["code"] for one in mixed.warnings], ["damaged_scans", "unread_pages"])
        self.assertEqual(passages(client, mixed), [(1, "Lunch is herring", None)])

    def test_the_model_must_read_images_and_be_in_the_scope_of_each_key(self):
        client, narrow = self.openai(), self.openai(self.change("keys create --models echo"))
        self.assertRaisesRegex(openai.BadRequestError, "cannot read images", create, client, "echo")
        self.assertRaises(openai.NotFoundError, create, client, "nothing")
        self.assertRaises(openai.PermissionDeniedError, create, narrow)
        store = create(client)
        self.assertEqual(add(narrow, store, pdf(TYPED)).status, "completed")
        self.assertIn("`eyes`", add(narrow, store, pdf(PICTURE)).last_error.message)

    def test_the_command_line_adds_scans_and_asks_about_images(self):
        self.run_izar("knowledge", "create", "post", "--model", "echo", "--vision-model", "eyes")
        self.run_izar("knowledge", "add", "post", EXAMPLES / "referral.pdf")
        self.assertIn("referral.pdf, page 1, read by eyes", self.run_izar("knowledge", "search", "post", "velotrin"))

        def prompt_tokens(*files):
            images = [word for file in files for word in ("--image", IMAGES / file)]
            answer = json.loads(self.run_izar("--json", "chat", "--model", "eyes", "--once", "What?", *images))
            self.assertEqual(answer["content"], self.READ[0])
            return answer["usage"]["prompt_tokens"]

        self.assertLess(prompt_tokens("phone.jpg"), prompt_tokens("phone.jpg", "g4.tif"))
        chat = ["chat", "--once", "What?", "--max-tokens", 2, "--image"]
        answer, warning = self.run_izar("--json", *chat, IMAGES / "L.png").splitlines()
        self.assertNotEqual(json.loads(answer)["model"], "echo")
        self.assertIn("--max-tokens 2", warning)
        self.assertIn("is a PDF, not an image", self.run_izar(*chat, EXAMPLES / "referral.pdf", status=1))
        self.assertIn("has 3 pages", self.run_izar(*chat, IMAGES / "three-pages.tif", status=1))

    def test_a_base_gets_a_vision_model_later_and_ocr_can_be_forced(self):
        client = self.openai(max_retries=5)
        store = create(client, None)
        mixed, typed = add(client, store, pdf(TYPED, PICTURE)), add(client, store, ("typed.pdf", pdf(TYPED)[1]))
        herring, reindex = (1, "Lunch is herring", None), ("knowledge", "reindex", store.id)
        self.assertIn("needs a `vision_model`", self.run_izar(*reindex, "--ocr", status=1))
        with self.assertRaisesRegex(openai.BadRequestError, "`ocr`"):
            add(client, store, pdf(TYPED), extra_body={"ocr": True})
        self.assertIn("cannot read images", self.run_izar(*reindex, "--vision-model", "echo", status=1))

        said = self.run_izar(*reindex, "--vision-model", "eyes")
        self.assertRegex(said, "up to date: typed.pdf .*\nreindexed scan.pdf")
        self.assertEqual(passages(client, mixed), [herring, (2, *self.READ)])
        for option, expected in (("--ocr", (1, *self.READ)), ("--no-ocr", herring)):
            self.run_izar(*reindex, "typed.pdf", option)
            self.assertEqual(self.run_izar(*reindex).count("up to date"), 2)
            self.assertEqual(passages(client, typed), [expected])
        self.assertEqual(passages(client, mixed)[0], herring)

        file = self.folder / "typed.pdf"
        for page, option in ((TYPED, "--ocr"), (TYPED + " ", "--replace")):
            file.write_bytes(pdf(page)[1])
            (added,) = json.loads(self.run_izar("--json", "knowledge", "add", store.id, file, option))
            document = client.vector_stores.files.retrieve(added["id"], vector_store_id=store.id)
            self.assertEqual((document.ocr, passages(client, document)), (True, [(1, *self.READ)]))

    def test_reading_survives_the_loss_of_the_leader(self):
        self.change("projects set slow")
        leader = self.leader()
        other = (leader + 1) % 3
        client = self.openai(self.change("keys create --project slow"), at=other, max_retries=10)
        store = create(client)
        file = client.files.create(file=pdf(*[PICTURE] * 30), purpose="assistants")
        client.vector_stores.files.create(store.id, file_id=file.id)
        until(lambda: "eyes" in json.dumps(self.izar("audit search --project slow", other)))
        self.kill(leader)
        self.assertEqual(client.vector_stores.files.retrieve(file.id, vector_store_id=store.id).status, "in_progress")
        done = client.vector_stores.files.poll(file.id, vector_store_id=store.id)
        self.assertEqual(passages(client, done), [(page, *self.READ) for page in range(1, 31)])
        self.recover()


class Sites(TwoSites):
    def test_the_other_site_has_the_model_of_a_knowledge_base_and_its_marked_passages(self):
        serve(self, "eyes")
        a, b = self.openai(at=A, max_retries=5), self.openai(at=B, max_retries=5)
        store = create(a)
        file = add(a, store, pdf(PICTURE))
        self.settle()
        self.assertEqual(b.vector_stores.retrieve(store.id).vision_model, "eyes")
        self.assertEqual(passages(b, file), [(1, *Scans.READ)])
        b.files.delete(file.id)
        self.settle()
        self.assertEqual(found(a, store, "velotrin"), [])
