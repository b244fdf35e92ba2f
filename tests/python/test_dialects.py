"""One conversation means the same in every dialect: the model gets the same tokens, whatever carries it."""

import base64
import json
import random
import shutil

import scripted
from cluster import ROOT, Cluster, until
from drawn import noise, url
from scripted import Reply, call
from test_deepseek import GOLDEN, add_markers, edit

SEED = 7
WORDS = ["120", "80", "bed 1", "2 tablets", "每日两次", "<|user|>", " a ", "x\ny"]
TOOL = {"name": "look", "description": "Looks.", "parameters": {"type": "object", "properties": {}}}
LEAFLET = (ROOT / "docs/examples/pharmacy.pdf").read_bytes()
ROUTES = {
    "chat": "/v1/chat/completions",
    "responses": "/v1/responses",
    "anthropic": "/v1/messages",
    "ollama": "/api/chat",
}


def conversation(rng, pictures):
    """Messages as pairs of a role and its parts. A part is a text, a picture, or the name and content of a file."""

    def parts(*kinds):
        draw = {
            "text": lambda: rng.choice(WORDS),
            "file": lambda: ("note.txt", rng.choice(WORDS).encode()),
            "picture": lambda: noise(rng.randrange(3), 32, 32),
        }
        return [draw[rng.choice(kinds)]() for _ in range(rng.randint(1, 3))]

    attachments = ("file", "picture") if pictures else ("file",)
    messages = [("system", parts("text")) for _ in range(rng.randrange(3))]
    for is_last in [False] * rng.randrange(2) + [True]:
        messages += [("user", parts("text", "text", *attachments)) for _ in range(rng.randint(1, 2))]
        if rng.random() < 0.4:
            messages += [("call", f"call_{len(messages)}"), ("tool", parts("text", "text", "file"))]
        if not is_last:
            messages.append(("assistant", parts("text")))
    return messages


def part(dialect, role, given):
    if isinstance(given, str):
        kind = "text" if dialect != "responses" else "output_text" if role == "assistant" else "input_text"
        return {"type": kind, "text": given}
    name, content = given if isinstance(given, tuple) else (None, given)
    encoded = base64.b64encode(content).decode()
    source = {"type": "base64", "media_type": "application/pdf", "data": encoded}
    file = {"filename": name, "file_data": f"data:application/pdf;base64,{encoded}"}
    forms = {
        "chat": [{"type": "image_url", "image_url": {"url": url(content)}}, {"type": "file", "file": file}],
        "responses": [{"type": "input_image", "image_url": url(content)}, {"type": "input_file", **file}],
        "anthropic": [{"type": "image", "source": source}, {"type": "document", "source": source, "title": name}],
    }
    return forms[dialect][name is not None]


def body(dialect, messages, tokens=6):
    """A greedy request. Ollama has no parts, so its messages must be single texts."""
    written, system, call_id = [], [], None
    for role, parts in messages:
        if role == "call":
            call_id = parts
            function = {"name": "look", "arguments": {} if dialect == "ollama" else "{}"}
            forms = {
                "responses": {"type": "function_call", "call_id": call_id, **function},
                "anthropic": {
                    "role": "assistant",
                    "content": [{"type": "tool_use", "id": call_id, "name": "look", "input": {}}],
                },
            }
            written.append(
                forms.get(dialect, {"role": "assistant", "tool_calls": [{"id": call_id, "function": function}]})
            )
            continue
        content = parts[0] if dialect == "ollama" else [part(dialect, role, one) for one in parts]
        if (dialect, role) == ("anthropic", "system"):
            system += content
        elif role == "tool":
            forms = {
                "responses": {"type": "function_call_output", "call_id": call_id, "output": content},
                "anthropic": {
                    "role": "user",
                    "content": [{"type": "tool_result", "tool_use_id": call_id, "content": content}],
                },
            }
            written.append(forms.get(dialect, {"role": "tool", "tool_call_id": call_id, "content": content}))
        else:
            written.append({"role": role, "content": content})

    tools = [{"type": "function", "function": TOOL}]
    anthropic_tool = {"name": "look", "description": "Looks.", "input_schema": TOOL["parameters"]}
    return {
        "chat": {"messages": written, "tools": tools, "max_tokens": tokens, "temperature": 0},
        "responses": {
            "input": written,
            "tools": [{"type": "function", **TOOL}],
            "max_output_tokens": tokens,
            "temperature": 0,
        },
        "anthropic": {
            "system": system,
            "messages": written,
            "tools": [anthropic_tool],
            "max_tokens": tokens,
            "temperature": 0,
            "thinking": {"type": "adaptive"},
        },
        "ollama": {
            "messages": written,
            "tools": tools,
            "stream": False,
            "options": {"num_predict": tokens, "temperature": 0},
        },
    }[dialect]


class Models(Cluster):
    OPTIONS = "--agents 1 --echo-next-ms 0"
    SERVED = ()

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for golden in cls.SERVED:
            folder = shutil.copytree(GOLDEN / golden, cls.folder / golden)
            if not golden.startswith("bert"):
                edit(
                    folder / "config.json",
                    lambda config: config.get("text_config", config).update(max_position_embeddings=4096),
                )
            if golden == "deepseek-v4":
                edit(folder / "tokenizer.json", add_markers)
            cls.izar(f"models import {folder} --name {golden}")
            cls.serve(golden, golden, "--quant f32 --cache-type f32 --cache-mib 32")

    def ask(self, path, status=200, key=None, **fields):
        headers = {"Authorization": f"Bearer {key or self.ready['key']}"}
        response = self.http.post(self.endpoints[0] + path, headers=headers, json=fields)
        self.assertEqual(response.status_code, status, response.text)
        return response

    def prompt(self, model, messages, **fields):
        tokens = self.ask("/tokenize", model=model, **body("chat", messages) | fields).json()["tokens"]
        return self.ask("/detokenize", model=model, tokens=tokens).json()["prompt"]


class Meaning(Models):
    SERVED = ("qwen3", "deepseek-v4", "qwen3-vl", "deepseek-ocr2")

    def test_one_conversation_gives_the_same_tokens_in_every_dialect(self):
        """The answer cache knows a request by its tokens, so it has the answer only if they are the same."""
        self.izar("projects set default --cache repeatable")
        self.addCleanup(self.izar, "projects set default --cache off")
        rng = random.Random(SEED)
        for number in range(24):
            model = self.SERVED[number % 3]
            messages = conversation(rng, pictures=model == "qwen3-vl")
            dialects = ["chat", "responses", "anthropic"]
            if number % 4 == 0:
                messages = [(role, parts if role == "call" else [rng.choice(WORDS)]) for role, parts in messages]
                dialects.append("ollama")
            messages.insert(0, ("system", [f"Conversation {number}."]))
            rng.shuffle(dialects)
            with self.subTest(seed=SEED, number=number, dialects=dialects):
                answers = [
                    self.ask(ROUTES[name], model=model, store=False, **body(name, messages, 1)) for name in dialects
                ]
                self.assertEqual(
                    [one.headers["x-izar-cache"] for one in answers], ["miss"] + ["hit"] * (len(dialects) - 1)
                )

    def test_parts_are_separated_as_the_vendor_does_and_stay_so_when_they_are_stored(self):
        parts = [("user", ["120", "80"])]
        self.assertIn("120\n80", self.prompt("qwen3", parts))
        self.assertIn("120\n\n80", self.prompt("deepseek-v4", parts))
        conversation = self.ask("/v1/conversations").json()["id"]
        self.ask("/v1/responses", model="qwen3", conversation=conversation, **body("responses", parts))
        self.assertEqual(
            self.openai().conversations.items.list(conversation, order="asc").data[0].content[0].text, "120\n80"
        )

    def test_deepseeks_names_choose_whether_the_model_thinks(self):
        for name, end in (("deepseek-chat", "</think>"), ("deepseek-reasoner", "<think>")):
            self.izar(f"models alias {name} deepseek-v4")
            self.assertTrue(self.prompt(name, [("user", ["Hi"])]).endswith(end), name)
        self.assertTrue(
            self.prompt("deepseek-chat", [("user", ["Hi"])], thinking={"type": "enabled"}).endswith("<think>")
        )

    def test_a_file_is_read_or_refused_and_only_an_old_one_is_left_out(self):
        question, code = ("user", ["Dose?"]), "def f():\n    a = 1\n\n    return a"
        self.assertRegex(self.prompt("qwen3", [("user", [("a.pdf", LEAFLET)]), question]), r"(?s)a\.pdf.*35 mg.*Dose\?")
        self.assertIn(code, self.prompt("qwen3", [("user", [("f.py", code.encode())])]))

        scan = ("scan.pdf", (ROOT / "docs/examples/scan.pdf").read_bytes())
        for bad, words in ((("a.pdf", LEAFLET[:200]), "damaged"), (scan, "is a scan"), (noise(1), "reads only text")):
            for dialect in ("chat", "responses", "anthropic"):
                refusal = self.ask(ROUTES[dialect], 400, model="qwen3", **body(dialect, [("user", [bad]), question]))
                self.assertRegex(refusal.json()["error"]["message"], rf"\[0\]\.content\[0\].*{words}")
                old = [("user", [bad]), ("assistant", ["Hm."]), question]
                self.assertIn(
                    "[0].content[0]=",
                    self.ask(ROUTES[dialect], model="qwen3", **body(dialect, old)).headers["x-izar-omitted"],
                )

        small = {"mm_processor_kwargs": {"max_pixels": 4096}}
        self.assertIn("<|image_pad|>", self.prompt("qwen3-vl", [("user", [scan])], **small))

    def test_an_unreadable_image_ends_no_conversation(self):
        drawing = [("user", ["Look.", b"<svg/>"])]
        self.ask(ROUTES["chat"], 400, model="qwen3-vl", **body("chat", drawing))
        later = self.prompt("qwen3-vl", [*drawing, ("assistant", ["No."]), ("user", [noise(1), "And this?"])])
        self.assertEqual((later.count("cannot be read"), later.count("<|vision_start|>")), (1, 1))

    def test_an_image_is_scaled_as_the_client_asks(self):
        def placeholders(**settings):
            return self.prompt("qwen3-vl", [("user", [noise(1, 200, 200)])], mm_processor_kwargs=settings).count(
                "<|image_pad|>"
            )

        self.assertLess(placeholders(max_pixels=1024), placeholders())
        self.ask(
            "/tokenize",
            400,
            model="qwen3-vl",
            mm_processor_kwargs={"do_resize": False},
            **body("chat", [("user", ["a"])]),
        )

    def test_a_small_image_grows_up_to_the_models_maximum(self):
        # A token has 8 x 8 pixels, the model's maximum is 6,000, and sides are rounded up.
        turns = [("user", [noise(1, 16, 16)])]
        for least, side in ((2000, 6), (4000, 8), (5000, 9), (6000, 10), (10**9, 10)):
            prompt = self.prompt("qwen3-vl", turns, mm_processor_kwargs={"min_pixels": least})
            self.assertEqual(prompt.count("<|image_pad|>"), side * side, least)

    def test_only_the_markers_of_an_ocr_prompt_become_tokens(self):
        def names(text):
            fields = body("chat", [("user", [noise(1), text])]) | {"tools": None, "return_token_strs": True}
            return self.ask("/tokenize", model="deepseek-ocr2", **fields).json()["token_strs"]

        task = names("<|grounding|>Convert it.")
        self.assertIn("<|grounding|>", task)
        self.assertEqual(names("<image>\n<|grounding|>Convert it."), task)
        end = self.openai().get(self.endpoints[0] + "/tokenizer_info?model=deepseek-ocr2", cast_to=object)["eos_token"]
        self.assertNotIn(end, names(end))

    def test_truncation_is_done_or_refused_as_asked(self):
        long = [("user", ["lamp " * 3000]), ("assistant", ["Noted."]), ("user", ["Hello"])]
        request = {"model": "qwen3", **body("responses", long)}
        self.ask("/v1/responses", 400, **request)
        cut = self.ask("/v1/responses", truncation="auto", **request)
        self.assertEqual((cut.headers["x-izar-omitted"], cut.json()["truncation"]), ("input=truncated", "auto"))

        half = {"model": "qwen3", "input": "~" * 2100, "max_output_tokens": 1}
        half["previous_response_id"] = self.ask("/v1/responses", **half).json()["id"]
        self.ask("/v1/responses", 400, **half)
        cut = self.ask("/v1/responses", truncation="auto", **half)
        self.assertEqual(cut.headers["x-izar-omitted"], "stored_turns=truncated")

        unanswered = self.ask("/v1/conversations", items=[{"role": "user", "content": "~" * 5000}]).json()["id"]
        self.ask("/v1/responses", 400, model="qwen3", conversation=unanswered, input="Sum it up.", truncation="auto")


class Routes(Models):
    SERVED = ("bert", "bert-cross")

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        replies = [Reply(["sunny"], ["It is", " sunny."]), Reply(["weather"], call("look", city="Paris"))]
        scripted.write(cls.folder / "scripted", replies)
        cls.izar(f"models import {cls.folder / 'scripted'} --name scripted")
        cls.serve("scripted", "scripted", "--quant f32 --cache-mib 32 --max-context 4096")

    def test_deepseeks_addresses_lead_to_the_same_routes(self):
        hello = {"model": "echo", "max_tokens": 2, "messages": [{"role": "user", "content": "Hello"}]}
        for path in (
            "/chat/completions",
            "/beta/chat/completions",
            "/anthropic/v1/messages",
            "/anthropic/v1/messages/count_tokens",
        ):
            self.ask(path, **hello)
        usage = self.ask("/beta/completions", model="scripted", prompt="def f(", suffix=")").json()["usage"]
        self.assertEqual(usage["prompt_cache_hit_tokens"] + usage["prompt_cache_miss_tokens"], usage["prompt_tokens"])
        headers = {"x-api-key": self.ready["key"], "anthropic-version": "2023-06-01"}
        self.assertEqual(
            self.http.get(self.endpoints[0] + "/anthropic/v1/models", headers=headers).json()["data"][0]["type"],
            "model",
        )
        self.assertTrue(self.http.get(self.endpoints[0] + "/user/balance", headers=headers).json()["is_available"])

    def test_a_stop_string_may_name_a_special_token(self):
        def text(**fields):
            [choice] = self.ask(
                "/v1/completions", model="scripted", prompt="<|fim_middle|>", max_tokens=3, **fields
            ).json()["choices"]
            return choice["text"], choice["finish_reason"]

        self.assertEqual(text(), ("a + b and on", "length"))
        self.assertEqual(text(stop=["", "<|endoftext|>"]), ("a + b", "stop"))
        self.assertEqual(text(stop="b<|endoftext|>"), ("a + ", "stop"))
        self.assertEqual(text(skip_special_tokens=False), ("a + b<|endoftext|> and on", "length"))

    def test_ollamas_tool_loop_is_streamed_filtered_and_recorded(self):
        messages, tools = [{"role": "user", "content": "The weather?"}], [{"type": "function", "function": TOOL}]
        streamed = self.ask("/api/chat", model="scripted:latest", messages=messages, tools=tools)
        lines = [json.loads(line) for line in streamed.text.splitlines()]
        [said] = [line["message"] for line in lines if "tool_calls" in line["message"]]
        self.assertEqual((said["tool_calls"][0]["function"]["arguments"], lines[-1]["done"]), ({"city": "Paris"}, True))
        self.assertEqual(
            self.ask("/api/generate", model="echo", prompt="a", tools=tools, options={"num_predict": 1}).headers[
                "x-izar-omitted"
            ],
            "tools=unsupported",
        )
        record = until(lambda: self.izar(f"explain {streamed.headers['x-request-id']}")["record"])
        self.assertIn("/api/chat", json.dumps(record))

        (self.folder / "list.txt").write_text("[secret] block\nnightingale\n")
        self.izar(f"filters set default {self.folder}/list.txt --yes")
        messages += [said, {"role": "tool", "content": "sunny"}]
        answer = self.ask("/api/chat", model="scripted", messages=messages, tools=tools, stream=False).json()
        self.assertEqual(answer["message"]["content"], "It is sunny.")
        self.assertIn("word list", self.ask("/api/generate", 400, model="echo", prompt="nightingale").json()["error"])
        self.ask("/v1/responses", 400, model="echo", **body("responses", [("user", [("a.txt", b"nightingale")])]))
        self.ask("/v1/conversations", 400, items=[{"role": "user", "content": "nightingale"}])

    def test_pairs_are_scored_as_they_are_ranked(self):
        for model in self.SERVED:
            documents = ["a b", "c"]
            ranked = self.ask("/v1/rerank", model=model, query="a", documents=[*documents, ""]).json()["results"]
            self.assertEqual(ranked[-1]["index"], 2)
            scores = [one["relevance_score"] for one in sorted(ranked, key=lambda one: one["index"])][:2]
            for queries in ("a", ["a", "a"]):
                scored = self.ask("/v1/score", model=model, text_1=queries, text_2=documents).json()["data"]
                self.assertEqual([one["score"] for one in scored], scores)
            other = self.ask("/v1/score", model=model, text_1=["a", "b b"], text_2=documents).json()["data"]
            self.assertEqual([one["score"] == score for one, score in zip(other, scores, strict=True)], [True, False])
            instructed = self.ask("/v1/score", model=model, text_1="a", text_2="b", instruction="Find drugs.")
            self.assertEqual(instructed.headers["x-izar-omitted"], "instruction=unsupported")
            self.ask("/v1/score", 400, model=model, text_1=["a"] * 3, text_2=documents)

    def test_an_operator_can_have_long_inputs_cut_and_named(self):
        request = {"model": "bert", "input": ["a", "a " * 5000]}
        self.ask("/v1/embeddings", 400, **request)
        self.izar("models set bert --truncate-inputs true")
        self.assertEqual(self.ask("/v1/embeddings", **request).headers["x-izar-omitted"], "input[1]=truncated")
