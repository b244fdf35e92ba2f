"""OpenAI's conversations and attached files through the unmodified package: stored, replicated, restored and erased."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import openai
from cluster import until
from sites import A, B, Sites
from test_storage import read

SECRET = "the ward code is 4711"


def texts(api, conversation):
    return [item.content[0].text for item in api.conversations.items.list(conversation, order="asc", limit=2)]


class Conversations(Sites):
    def respond(self, api, said, **fields):
        return api.responses.create(model="echo", input=said, max_output_tokens=3, **fields)

    def test_a_conversation_is_continued_at_both_sites_and_erased_at_both(self):
        here, there = self.openai(at=A), self.openai(at=B)
        made = here.conversations.create(items=[{"role": "user", "content": SECRET}], metadata={"ward": "3"}).id
        first = self.respond(here, "one", conversation=made)
        self.assertEqual(first.conversation.id, made)
        self.assertGreater(first.usage.input_tokens, len(SECRET))
        self.respond(here, "aside", previous_response_id=first.id)
        here.conversations.update(made, metadata={"ward": "4"})
        self.assertRaises(openai.BadRequestError, here.post, f"/conversations/{made}", body={}, cast_to=object)
        [added] = here.conversations.items.create(made, items=[{"role": "assistant", "content": "noted"}]).data

        self.settle()
        second = self.respond(there, "two", conversation={"id": made})
        self.assertEqual(there.conversations.retrieve(made).metadata, {"ward": "4"})
        self.assertEqual(there.conversations.items.retrieve(added.id, conversation_id=made), added)
        self.assertEqual(texts(there, made), [SECRET, "one", first.output_text, "noted", "two", second.output_text])
        self.assertFalse([file for file in self.folder.rglob("*") if SECRET.encode() in read(file)])

        self.izar("projects set other")
        stranger = self.openai(self.change("keys create --project other"))
        self.assertRaises(openai.NotFoundError, stranger.conversations.retrieve, made)
        self.assertRaises(openai.NotFoundError, here.conversations.retrieve, second.id.replace("resp", "conv"))
        self.assertRaises(openai.BadRequestError, here.conversations.items.delete, added.id, conversation_id=made)

        there.conversations.delete(made)
        self.settle()
        for api in (here, there):
            self.assertRaises(openai.NotFoundError, api.conversations.retrieve, made)
            self.assertRaises(openai.NotFoundError, api.responses.retrieve, first.id)
            self.assertRaises(openai.NotFoundError, self.respond, api, "three", conversation=made)

    def test_responses_at_the_same_time_are_all_kept(self):
        api = self.openai()
        made = api.conversations.create().id
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda said: self.respond(api, said, conversation=made), "abc"))
        self.assertEqual(sorted(texts(api, made)[::2]), ["a", "b", "c"])

    def test_the_text_of_an_upload_is_erased_with_it(self):
        api = self.openai()
        file = api.files.create(file=("note.txt", SECRET.encode()), purpose="user_data").id
        said = [{"role": "user", "content": [{"type": "input_file", "file_id": file}]}]
        made = api.conversations.create().id
        response = self.respond(api, said, conversation=made)
        self.assertIn(SECRET, texts(api, made)[0])
        seeded = api.conversations.create(items=said).id

        api.files.delete(file)
        self.settle()
        for other in (api, self.openai(at=B)):
            self.assertRaises(openai.NotFoundError, other.responses.retrieve, response.id)
            self.assertRaises(openai.NotFoundError, other.conversations.retrieve, seeded)
            self.assertEqual(texts(other, made), [])

    def test_z_a_backup_has_the_conversations(self):
        made = self.openai().conversations.create(items=[{"role": "user", "content": SECRET}]).id
        backup = self.izar(f"backup --to {self.folder / 'backups'}")["kept_as"]
        self.stop()
        for at in range(len(self.endpoints)):
            shutil.rmtree(self.config(at).with_name("data"))
        self.izar(f"restore {backup} --config {self.config(A)}")
        self.start()
        self.assertEqual(until(lambda: texts(self.openai(max_retries=8), made)), [SECRET])
