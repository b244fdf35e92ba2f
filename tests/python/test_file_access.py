"""Every route that takes a file's id, with a key of each scope, for files in, out of and never in a knowledge base."""

import itertools
import json

from cluster import ROOT
from drawn import noise
from izar_client import APIError
from test_batches import CHAT, chat, lines
from test_images import Sighted

SCOPES = "chat completions embeddings models usage files search audio tuning documents".split()
CURRENT = ("listed", "withdrawn", "replaced")
FORMER = ("removed", "base deleted")
SECRET = "We go up to 3.1."
# Any file whose name ends in `.txt` can be added to a knowledge base, even if it then fails there.
CONTENTS = {"fine-tune": json.dumps({"text": SECRET}).encode(), "batch": lines([chat()]).encode(), "vision": noise(1)}


def user(*parts):
    return [{"role": "user", "content": list(parts)}]


def inputs(files, conversation):
    """The scope, path and body of each request that has a model read a file."""
    text, image = files["fine-tune"], files["vision"]
    ask = {"model": "sight", "max_tokens": 1}
    respond = {"model": "sight", "max_output_tokens": 1}
    for part in ({"type": "file", "file": {"file_id": text}}, {"type": "image_url", "image_url": {"file_id": image}}):
        yield "chat", CHAT, ask | {"messages": user(part)}
        yield "models", "/tokenize", {"model": "sight", "messages": user(part)}
    for kind, file in (("input_file", text), ("input_file", image), ("input_image", image)):
        yield "chat", "/v1/responses", respond | {"input": user({"type": kind, "file_id": file})}
    for kind, file in (("document", text), ("image", image)):
        messages = user({"type": kind, "source": {"type": "file", "file_id": file}})
        yield "chat", "/v1/messages", ask | {"messages": messages}
        yield "chat", "/v1/messages/count_tokens", {"model": "sight", "messages": messages}
    for path in ("/v1/conversations", f"/v1/conversations/{conversation}/items"):
        yield "chat", path, {"items": user({"type": "input_file", "file_id": text})}


class FileAccess(Sighted):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        cls.serve("tiny", "tiny")
        cls.keys = {}

    def key(self, scopes, options=""):
        if (scopes, options) not in self.keys:
            self.keys[scopes, options] = self.izar(f"keys create --operations {scopes} {options}")
        return self.keys[scopes, options]

    def call(self, scopes, method, path, body=None):
        headers = {"Authorization": f"Bearer {self.key(scopes)['key']}"}
        return self.http.request(method, self.endpoints[0] + path, headers=headers, json=body)

    def check(self, status, scopes, method, path, body=None):
        answer = self.call(scopes, method, path, body)
        self.assertEqual(answer.status_code, status, (scopes, method, path, body, answer.text))
        return answer

    def upload(self, purpose):
        return self.api.files.create(file=("a.txt", CONTENTS[purpose]), purpose=purpose).id

    def new_store(self):
        return self.api.vector_stores.create(extra_body={"model": "echo"}).id

    def add(self, store, file, **fields):
        self.api.vector_stores.files.create(store, file_id=file, extra_body=fields)
        self.api.vector_stores.files.poll(file, vector_store_id=store, poll_interval_ms=20)

    def files_that_are(self, state):
        """A file of each purpose, after it has been through `state`."""
        files = {purpose: self.upload(purpose) for purpose in CONTENTS}
        if state == "unused":
            return files
        store = self.new_store()
        for file in files.values():
            self.add(store, file)
            if state == "withdrawn":
                self.api.post(f"/vector_stores/{store}/files/{file}/withdraw", cast_to=object)
            if state == "removed":
                self.api.vector_stores.files.delete(file, vector_store_id=store)
            if state == "replaced":
                successor = self.upload("fine-tune")
                self.add(store, successor, replaces=file)
        if state == "base deleted":
            self.api.vector_stores.delete(store)
        return files

    def test_reading_a_file_that_is_or_was_in_a_knowledge_base_needs_documents(self):
        for state in ("unused", *CURRENT, *FORMER):
            with self.subTest(state):
                files = self.files_that_are(state)
                self.check_downloads(files["fine-tune"], state in CURRENT)
                self.check_messages(files, state == "unused")
                self.check_signed(files["vision"], state == "unused")
                self.check_jobs(files, state == "unused")

    def check_downloads(self, file, is_current):
        allowed = {"files": 200, "documents": 200 if is_current else 404}
        for scope, path in itertools.product(SCOPES, (f"/v1/files/{file}", f"/v1/files/{file}/content")):
            self.check(allowed.get(scope, 403), scope, "GET", path)

    def check_messages(self, files, is_open):
        conversation = self.api.conversations.create().id
        for needed, path, body in inputs(files, conversation):
            for scope in SCOPES:
                answer = self.check(200 if scope == needed == "chat" and is_open else 403, scope, "POST", path, body)
                if scope == needed and answer.status_code == 403:
                    self.assertIn("`chat` or `files`" if is_open else "`documents`", answer.text)
            self.check(200, f"{needed},files", "POST", path, body)
            self.check(403 if needed == "models" and is_open else 200, f"{needed},documents", "POST", path, body)
            if needed == "models":
                self.check(200 if is_open else 403, "models,chat", "POST", path, body)
                self.check(403, "models,tuning", "POST", path, body)

    def check_signed(self, image, is_open):
        def ask(scopes):
            client = self.client(self.key(scopes, "--pair"))
            try:
                client.chat.complete(model="sight", prompt="What?", images=[image], max_tokens=1)
            except APIError as error:
                return error.http_status
            return 200

        for scope in SCOPES:
            self.assertEqual(ask(scope), 200 if scope == "chat" and is_open else 403, scope)
        self.assertEqual(ask("chat,documents"), 200)

    def check_jobs(self, files, is_open):
        batch = {"input_file_id": files["batch"], "endpoint": CHAT, "completion_window": "24h"}
        for scopes in (*SCOPES, "chat,documents", "chat,files"):
            self.check(200 if scopes == "chat,files" else 403, scopes, "POST", "/v1/batches", batch)

        # The number of epochs is refused only after both files were read, so no job runs.
        job = {"model": "tiny", "training_file": self.upload("fine-tune"), "hyperparameters": {"n_epochs": 5000}}
        fields = ("training_file", "validation_file")
        for field, scopes in itertools.product(fields, (*SCOPES, "tuning,documents", "tuning,files")):
            is_read = scopes.startswith("tuning,") or (scopes == "tuning" and is_open)
            body = job | {field: files["fine-tune"]}
            answer = self.check(400 if is_read else 403, scopes, "POST", "/v1/fine_tuning/jobs", body)
            self.assertEqual("n_epochs" in answer.text, is_read)

    def test_only_files_changes_a_file_and_only_documents_shows_its_passages(self):
        file, successor, store = self.upload("fine-tune"), self.upload("fine-tune"), self.new_store()
        self.add(store, file)
        base = f"/v1/vector_stores/{store}"
        document = f"{base}/files/{file}"
        for scope, path in itertools.product(SCOPES, (document, f"{document}/content")):
            self.check(200 if scope in ("documents", "files") else 403, scope, "GET", path)

        changes = [
            ("POST", "/v1/vector_stores", {"model": "echo", "file_ids": [file]}),
            ("POST", f"{base}/files", {"file_id": file}),
            ("POST", f"{base}/file_batches", {"file_ids": [file]}),
            ("POST", document, {"attributes": {"year": 2020}}),
            *(("POST", f"{document}/{verb}", {}) for verb in ("reindex", "withdraw", "reinstate")),
            ("POST", f"{base}/files", {"file_id": successor, "replaces": file}),
            ("DELETE", f"{base}/files/{successor}", None),
            ("DELETE", f"/v1/files/{file}", None),
        ]
        for change in changes:
            for scope in sorted(SCOPES, key=lambda scope: scope == "files"):
                self.check(200 if scope == "files" else 403, scope, *change)

    def test_an_earlier_message_loses_a_file_that_its_key_may_not_read(self):
        files = self.files_that_are("withdrawn")
        parts = user({"type": "file", "file_id": files["fine-tune"]}, {"type": "file", "file_id": files["vision"]})
        messages = [*parts, {"role": "assistant", "content": "Yes?"}, {"role": "user", "content": "And?"}]
        body = {"model": "sight", "messages": messages}
        answer = self.check(200, "chat", "POST", CHAT, body | {"max_tokens": 1})
        self.assertEqual(answer.headers["x-izar-omitted"].count("=file"), 2)
        tokens = self.check(200, "models", "POST", "/tokenize", body).json()["tokens"]
        self.assertNotIn(SECRET, self.post("/detokenize", tokens=tokens)["prompt"])

    def test_a_stored_turn_does_not_open_an_image_that_has_become_a_document(self):
        image, ask = self.upload("vision"), {"model": "sight", "prompt": "What?", "max_tokens": 1}
        chatter, reader = (self.client(self.key(scopes, "--pair")) for scopes in ("chat", "chat,documents"))
        context = chatter.chat.complete(**ask, images=[image])["data"]["context_id"]
        shown = chatter.contexts.get(context, image=0)["data"]
        self.add(self.new_store(), image)
        self.refused(40301, chatter.contexts.get, context, image=0)
        self.refused(40301, chatter.chat.complete, **ask, context_id=context)
        self.assertEqual(reader.contexts.get(context, image=0)["data"], shown)
        reader.chat.complete(**ask, context_id=context)
