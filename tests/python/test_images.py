"""Images through the unmodified `openai` and `anthropic` packages, on a tiny model with random weights."""

import json
import os
import signal

import anthropic
import openai
from cluster import Cluster, until
from drawn import TINY, gradient, noise, url, user
from izar_streams import Streams
from sites import A, B, Sites
from test_batches import results, submit
from test_deepseek import stat
from test_storage import read, sealed_texts

GREEDY = {"model": "sight", "temperature": 0}
# It is larger than a command, a capsule, and a body without images.
PHOTO = noise(0, 1400, 1100)


def deploy(cluster, options=""):
    cluster.izar(f"models import {TINY} --name sight")
    cluster.izar(f"models deploy sight --quant f32 --cache-type f32 --cache-mib 16 {options}")
    for at in range(len(cluster.endpoints)):
        headers = {"Authorization": f"Bearer {cluster.ready['key']}"}
        model = f"{cluster.endpoints[at]}/v1/models/sight"
        until(lambda model=model, headers=headers: cluster.http.get(model, headers=headers).json().get("ready"))


def respond(api, *parts, **fields):
    return api.responses.create(**GREEDY, input=[user(*parts, dialect="responses")], max_output_tokens=16, **fields)


def outcome(response):
    return response.output_text, response.usage.input_tokens


class Sighted(Cluster):
    OPTIONS = ""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        deploy(cls)

    def setUp(self):
        self.api = self.openai()

    def chat(self, *parts, api=None, **fields):
        fields = GREEDY | {"messages": [user(*parts)], "max_tokens": 16} | fields
        return (api or self.api).chat.completions.create(**fields)

    def post(self, path, **body):
        return self.api.post(self.endpoints[0] + path, body={"model": "sight", **body}, cast_to=object)

    def tokens(self, *parts):
        return self.post("/tokenize", messages=[user(*parts)])["tokens"]

    def anthropic(self):
        client = anthropic.Anthropic(base_url=self.endpoints[0], api_key=self.ready["key"], max_retries=0)
        return self.enterContext(client)

    def metric(self, name):
        [value] = [one["value"] for one in self.izar("metrics")["metrics"] if one["name"] == name]
        return value


class Dialects(Sighted):
    def test_every_dialect_gives_the_prompt_and_the_answer_of_transformers(self):
        claude = self.anthropic()
        for case in json.loads((TINY / "images.json").read_text())["cases"]:
            parts = [part if isinstance(part, str) else gradient(*part) for part in case["parts"]]
            self.assertEqual(self.tokens(*parts), case["prompt"])
            expected = self.post("/detokenize", tokens=case["greedy"])["prompt"], len(case["prompt"])

            chat = self.chat(*parts)
            self.assertEqual((chat.choices[0].message.content, chat.usage.prompt_tokens), expected)
            self.assertEqual(outcome(respond(self.api, *parts)), expected)
            ask = {"model": "sight", "messages": [user(*parts, dialect="anthropic")]}
            message = claude.messages.create(**ask, max_tokens=16, extra_body={"temperature": 0})
            self.assertEqual((message.content[0].text, claude.messages.count_tokens(**ask).input_tokens), expected)

    def test_a_photo_gets_one_answer_as_data_as_a_file_in_a_batch_and_in_the_background(self):
        expected = outcome(respond(self.api, PHOTO, "What?", store=False))

        file = self.api.files.create(file=("photo.png", PHOTO), purpose="vision")
        content = [{"type": "input_image", "file_id": file.id}, {"type": "input_text", "text": "What?"}]
        by_id = self.api.responses.create(**GREEDY, input=[{"role": "user", "content": content}], max_output_tokens=16)
        self.assertEqual(outcome(by_id), expected)

        blocks = [{"type": "image", "source": {"type": "file", "file_id": file.id}}, {"type": "text", "text": "What?"}]
        ask = {"model": "sight", "max_tokens": 16, "messages": [{"role": "user", "content": blocks}]}
        message = self.anthropic().messages.create(**ask, extra_body={"temperature": 0})
        self.assertEqual(message.content[0].text, expected[0])
        signed = self.client(self.ready | {"key": self.ready["secret_key"]}).chat
        for image in (PHOTO, file.id):
            messages = [{"role": "user", "content": "What?", "images": [image]}]
            self.assertEqual(signed.complete(**GREEDY, messages=messages, max_tokens=16)["data"]["text"], expected[0])
        self.assertRaises(TypeError, signed.complete, **GREEDY, prompt=PHOTO)

        body = {**GREEDY, "messages": [user(PHOTO, "What?")], "max_tokens": 16}
        [line] = results(self.api, submit(self.api, [body]))
        self.assertEqual(line["response"]["body"]["choices"][0]["message"]["content"], expected[0])

        queued = respond(self.api, PHOTO, "What?", background=True)
        until(lambda: self.api.responses.retrieve(queued.id).status not in ("queued", "in_progress"))
        self.assertEqual(outcome(self.api.responses.retrieve(queued.id)), expected)

        later = [respond(self.api, "And?", previous_response_id=first.id) for first in (by_id, queued)]
        self.assertEqual(*map(outcome, later))
        self.api.files.delete(file.id)
        self.assertRaises(openai.NotFoundError, self.api.responses.retrieve, later[0].id)

    def test_the_result_of_a_tool_may_be_an_image(self):
        def ask(seed):
            called = {"type": "function_call", "call_id": "a", "name": "look", "arguments": "{}"}
            output = user("Here", noise(seed), dialect="responses")["content"]
            result = {"type": "function_call_output", "call_id": "a", "output": output}
            items = [user("Look", dialect="responses"), called, result]
            return outcome(self.api.responses.create(**GREEDY, input=items, max_output_tokens=16))

        called = {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "look", "input": {}}]}
        shown = user("Here", noise(1), dialect="anthropic")["content"]
        result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": shown}]}
        message = self.anthropic().messages.create(
            model="sight", messages=[user("Look"), called, result], max_tokens=16, extra_body={"temperature": 0}
        )
        self.assertEqual(message.content[0].text, ask(1)[0])
        self.assertNotEqual(ask(1), ask(2))

    def test_a_bad_image_is_refused_with_its_field_and_the_reason(self):
        whole = noise(1)
        for location, reason in [
            ({"url": "https://127.0.0.1/a.png"}, "fetches no URL"),
            ({"url": "data:image/png;base64,*"}, "not base64"),
            ({"url": url(b"%PDF-1.7 and more")}, "PNG"),
            ({"url": url(whole[: len(whole) // 2])}, "damaged"),
            ({"file_id": "file-1"}, "no file with this id"),
            ({}, "neither data"),
        ]:
            content = [{"type": "text", "text": "a"}, {"type": "image_url", "image_url": location}]
            with self.subTest(reason), self.assertRaisesRegex(openai.BadRequestError, reason) as caught:
                self.chat(messages=[{"role": "user", "content": content}])
            self.assertEqual(caught.exception.param, "messages[0].content[1]")

        with self.assertRaisesRegex(openai.BadRequestError, "only a user's message"):
            self.chat(messages=[user(whole) | {"role": "system"}, user("a")])
        with self.assertRaisesRegex(openai.BadRequestError, "truncate_prompt_tokens"):
            self.chat(whole, extra_body={"truncate_prompt_tokens": 20})
        with self.assertRaisesRegex(openai.BadRequestError, "`file`"):
            self.api.files.create(file=("a.png", b"no image"), purpose="vision")

    def test_only_a_model_with_vision_says_so_and_reads_images(self):
        reads = {model.id: model.input_modalities for model in self.api.models.list()}
        self.assertEqual(reads, {"echo": ["text"], "sight": ["text", "image"]})
        with self.assertRaisesRegex(openai.BadRequestError, "`echo` reads only text"):
            self.chat(noise(1), model="echo")

        first = respond(self.api, noise(1))
        later = self.api.responses.with_raw_response.create(
            model="echo", input="a", previous_response_id=first.id, max_output_tokens=16
        )
        self.assertEqual(later.headers["x-izar-omitted"], "history=image")

    def test_a_client_cannot_write_a_placeholder(self):
        for path, field in [("/v1/completions", "prompt"), ("/detokenize", "tokens")]:
            with self.assertRaisesRegex(openai.BadRequestError, "vocabulary ends"):
                self.post(path, **{field: [5, 1 << 31]})
        self.assertNotIn(self.tokens(noise(1))[10], self.tokens("<image>"))

    def test_caches_quotas_word_lists_and_the_trail_know_each_image(self):
        self.izar("projects set seen --cache repeatable")
        (self.folder / "list").write_text("[names] mask\n夜莺\n")
        self.izar(f"filters set seen {self.folder}/list")
        api = self.openai(self.izar("keys create --project seen"))

        answers = [self.chat("夜莺", noise(seed), "夜莺?", api=api) for seed in (1, 2, 1)]
        masked = self.chat("**", noise(1), "**?")
        self.assertEqual(answers[0].choices, masked.choices)
        self.assertNotEqual(answers[0].choices, answers[1].choices)
        is_hit = [one.usage.prompt_tokens_details.cached_tokens == one.usage.prompt_tokens for one in answers]
        self.assertEqual(is_hit, [False, False, True])
        used = 3 * len(self.tokens("**", noise(1), "**?"))
        until(lambda: [line["prompt_tokens"] for line in self.izar("usage --project seen")["usage"]] == [used])

        (self.folder / "image").write_bytes(noise(2))
        digest = self.izar(f"audit digest {self.folder}/image --tenant default")["digest"]
        records = [json.dumps(self.izar(f"audit search --request {one._request_id}")) for one in answers]
        self.assertEqual([f"image={digest}" in record for record in records], [False, True, False])

        self.chat(noise(1), extra_headers={"Idempotency-Key": "a"})
        with self.assertRaises(openai.UnprocessableEntityError):
            self.chat(noise(2), extra_headers={"Idempotency-Key": "a"})
        poor = self.openai(self.izar("keys create --tokens-per-day 60"))
        self.assertRaises(openai.RateLimitError, self.chat, noise(1), api=poor)
        self.chat("a", api=poor)


class Stored(Sighted):
    def test_a_conversation_keeps_its_images_sealed_backed_up_and_erasable(self):
        client, texts = self.client(self.ready | {"key": self.ready["secret_key"]}), sealed_texts(self.folder)
        ask = {**GREEDY, "max_tokens": 16}
        first = client.chat.complete(**ask, prompt="What?", images=[PHOTO, noise(1)])["data"]
        context = first["context_id"]
        parts = until(lambda: (new := sealed_texts(self.folder) - texts) and len(new) >= 9 and new)
        self.assertFalse(any(PHOTO[9000:9032] in read(file) for file in self.folder.rglob("*")))
        of_tenant = self.izar(f"tenants backup default --to {self.folder}/backups")["kept_as"]

        # The controller loses all texts, and what it has decoded.
        self.stop()
        for file in self.folder.glob("cluster/**/*.texts"):
            file.unlink()
        self.start()
        self.recover()
        self.izar(f"tenants restore default {of_tenant}")
        second = until(lambda: client.chat.complete(**ask, prompt="And?", context_id=context))["data"]
        history = [user(PHOTO, noise(1), "What?"), {"role": "assistant", "content": first["text"]}, user("And?")]
        self.assertEqual(second["text"], self.chat(messages=history).choices[0].message.content)
        self.assertEqual(client.contexts.get(context)["data"]["messages"][0]["images"], [0, 1])
        self.assertEqual(client.contexts.get(context, image=0)["data"]["image"], url(PHOTO))

        until(lambda: self.metric("izar_decoded_images_bytes") > 0)
        client.contexts.delete(context)
        until(lambda: self.metric("izar_decoded_images_bytes") == 0)
        self.izar(f"tenants restore default {of_tenant}")
        until(lambda: self.izar("contexts erasures")["log_purged"])
        until(lambda: not any(tag in kept for kept in map(read, self.folder.glob("cluster/**/*")) for tag in parts))

    def test_a_long_conversation_leaves_out_its_oldest_images(self):
        # Narrow pictures have few tokens, so their number is what does not fit.
        strips = [noise(1, 90, 3)] * 40
        first = respond(self.api, *strips)
        self.assertRaises(openai.BadRequestError, respond, self.api, *strips, previous_response_id=first.id)
        second = respond(self.api, *strips, previous_response_id=first.id, truncation="auto")
        self.assertEqual(outcome(second), outcome(first))
        third = respond(self.api, *strips[:24], previous_response_id=second.id, truncation="auto")
        self.assertGreater(third.usage.input_tokens, first.usage.input_tokens * 1.5)


class Losses(Cluster):
    OPTIONS = "--controllers 3"

    def test_a_stream_about_a_photo_survives_its_worker_and_its_controller(self):
        deploy(self, "--replicas 2")

        def workers():
            [model] = [one for one in self.izar("models list", 1)["deployments"] if one["name"] == "sight"]
            return model["ready"] == 2 and [worker["pid"] for worker in model["workers"]]

        ask = {"model": "sight", "messages": [user(PHOTO, "What?")], "seed": 7, "max_tokens": 2000}
        ask |= {"extra_body": {"ignore_eos": True}}
        ticks = {pid: int(stat(pid)[11]) for pid in until(workers)}
        streams = Streams([f"{endpoint}/v1" for endpoint in self.endpoints], api_key=self.ready["key"])
        chunks = []
        for number, chunk in enumerate(streams.chat(**ask)):
            chunks.append(chunk)
            if number == 100:
                os.kill(max(ticks, key=lambda pid: int(stat(pid)[11]) - ticks[pid]), signal.SIGKILL)
                turn = "turn_" + chunk.id.split("-")[-1].removeprefix("turn_")
                until(lambda turn=turn: "the worker died" in json.dumps(self.izar(f"explain {turn}")))
                self.kill(0)

        self.assertTrue(self.izar(f"audit search --request {turn} --event turn_resumed", 1)["records"])
        [expected] = self.openai(at=1, max_retries=3).chat.completions.create(**ask).choices
        self.assertEqual("".join(chunk.choices[0].delta.content or "" for chunk in chunks), expected.message.content)


class Replicated(Sites):
    def test_the_other_site_has_the_images_of_a_strict_turn_and_erases_them_too(self):
        deploy(self)
        self.change("tenants set default --replicated strict")
        here, there = self.openai(at=A), self.openai(at=B)
        first = respond(here, noise(0, 300, 300), "What?")
        with self.fault(cut=True):
            later = [respond(api, "And?", previous_response_id=first.id, store=False) for api in (here, there)]
        self.assertEqual(*map(outcome, later))

        folder = self.config(B).parent
        parts = sealed_texts(folder)
        self.assertEqual(len(parts), 3)
        here.responses.delete(first.id)
        until(lambda: not sealed_texts(folder) & parts)
