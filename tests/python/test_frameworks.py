"""What agent frameworks send is answered, and what is left out is named. `tests/clients` runs the real programs."""

import json

import scripted
from cluster import Cluster, until
from izar_client import Client
from scripted import Reply, call

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
PATCH = '*** Begin\n+ "你好"'
SCRIPT = [
    Reply(["417"], ['{"count": ', "417}"]),
    Reply(["PONDER"], ["<think>", " hmm", "</think>", *call("stock", item="bolt")]),
    Reply(["COUNT"], call("stock", item="bolt")),
    Reply(["WATER"], call("garden__water", bed="north")),
    Reply(["PATCH"], call("edit", input=PATCH)),
    Reply(["WEATHER"], call("天气.查询", city="Xian")),
]
STOCK = {"name": "stock", "parameters": {"type": "object", "properties": {"item": {"type": "string"}}}}
COUNT = {"type": "object", "properties": {"count": {"type": "integer"}}, "required": ["count"]}


def user(content):
    return {"role": "user", "content": content}


def events(response):
    return [json.loads(line[6:]) for line in response.text.split("\n") if line.startswith("data: {")]


class Frameworks(Cluster):
    OPTIONS = "--agents 1"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        scripted.write(cls.folder / "scripted", SCRIPT)
        cls.izar(f"models import {cls.folder / 'scripted'} --name scripted")
        cls.serve("scripted", "scripted", "--quant f32 --cache-mib 16 --max-context 1024")
        cls.serve("echo", "small", "--max-context 64")

    def post(self, path, status=200, key=None, agent="test", **body):
        headers = {"Authorization": f"Bearer {key or self.ready['key']}", "User-Agent": agent}
        response = self.http.post(self.endpoints[0] + path, headers=headers, json={"model": "scripted", **body})
        self.assertEqual(response.status_code, status, response.text)
        return response

    def assert_omitted(self, response, *expected):
        self.assertEqual(response.headers.get("x-izar-omitted", ""), ", ".join(expected))
        stories = until(lambda: self.izar(f"explain {response.headers['x-request-id']}")["stories"])
        self.assertEqual(stories[0].get("omitted", []), list(expected))

    def test_with_a_format_the_model_calls_a_tool_and_then_answers(self):
        form = {"type": "json_schema", "json_schema": {"name": "count", "schema": COUNT}}
        ask = {"tools": [{"type": "function", "function": STOCK}], "response_format": form}
        first = self.post(CHAT, messages=[user("COUNT")], **ask).json()["choices"][0]["message"]
        self.assertEqual(first["tool_calls"][0]["function"], {"name": "stock", "arguments": '{"item": "bolt"}'})
        result = {"role": "tool", "tool_call_id": first["tool_calls"][0]["id"], "content": "417"}
        second = self.post(CHAT, messages=[user("COUNT"), first, result], **ask)
        self.assertEqual(second.json()["choices"][0]["message"]["content"], '{"count": 417}')
        self.assert_omitted(second)
        self.assertNotIn("and on", self.post(CHAT, messages=[user("Talk.")], max_tokens=1, **ask).text)

    def test_calls_come_back_as_their_tools_were_offered(self):
        garden = {"type": "namespace", "name": "garden", "tools": [{"type": "function", "name": "water"}]}
        edit = {"type": "custom", "name": "edit", "format": {"type": "grammar", "syntax": "regex", "definition": ".+"}}
        tools = [{"type": "web_search"}, garden, edit, {"type": "function", "name": "天气.查询"}]
        for word, expected in {
            "WATER": {"type": "function_call", "namespace": "garden", "name": "water", "arguments": '{"bed": "north"}'},
            "PATCH": {"type": "custom_tool_call", "name": "edit", "input": PATCH},
            "WEATHER": {"type": "function_call", "name": "天气.查询"},
        }.items():
            with self.subTest(word):
                stream = self.post(RESPONSES, input=word, tools=tools, stream=True)
                self.assert_omitted(stream, "tools[0]=web_search", "tools[2].format=grammar")
                response = events(stream)[-1]["response"]
                [item] = response["output"]
                self.assertEqual(item, item | expected)
                deltas = "".join(event.get("delta", "") for event in events(stream))
                self.assertEqual(deltas, item.get("input", item.get("arguments")))
                self.assertEqual(self.openai().responses.retrieve(response["id"]).output[0].to_dict(), item)

                result = {"type": item["type"] + "_output", "call_id": item["call_id"], "output": "417"}
                reference = {"type": "item_reference", "id": item["id"]}
                answers = [
                    self.post(RESPONSES, input=[user(word), item, result]),
                    self.post(RESPONSES, input=[user(word), reference, result]),
                    self.post(RESPONSES, input=[result], previous_response_id=response["id"]),
                ]
                self.assertEqual(len({answer.json()["usage"]["input_tokens"] for answer in answers}), 1)

    def test_a_reference_stands_for_a_stored_item_of_the_same_project(self):
        ask = {"model": "echo", "max_output_tokens": 4}
        first = self.post(RESPONSES, input="Hi", **ask).json()
        [item] = first["output"]
        reference = {"type": "item_reference", "id": item["id"]}
        sent, named = (self.post(RESPONSES, input=[one, user("More")], **ask).json() for one in (item, reference))
        self.assertEqual(named["output"][0]["content"], sent["output"][0]["content"])

        self.izar("projects set other --tenant default")
        self.post(RESPONSES, 404, self.izar("keys create --project other")["key"], input=[reference], **ask)
        for wrong in (item["id"] + "1", item["id"].replace("msg", "fc"), "msg_1"):
            self.assertIn(wrong, self.post(RESPONSES, 404, input=[{"id": wrong}], **ask).text)
        self.assertIn("at most 1024", self.post(RESPONSES, 400, input=[reference] * 1025, **ask).text)
        self.openai().responses.delete(first["id"])
        self.post(RESPONSES, 404, input=[reference], **ask)

    def test_a_stored_conversation_keeps_its_system_messages_in_place(self):
        ask = {"model": "echo", "max_output_tokens": 4}
        first = self.post(RESPONSES, input="Hi", **ask).json()
        more = [{"role": "developer", "content": "8 steps left."}, user("More")]
        stored = self.post(RESPONSES, input=more, previous_response_id=first["id"], **ask).json()
        sent = self.post(RESPONSES, input=[user("Hi"), *first["output"], *more], **ask).json()
        self.assertEqual(stored["output"][0]["content"], sent["output"][0]["content"])

    def test_only_a_strict_tool_is_refused_for_a_keyword(self):
        schema = {"properties": {"item": {"type": "string", "pattern": "^(?!-).+$"}, "tags": {"uniqueItems": True}}}
        for strict in (False, True):
            tool = {"name": "stock", "strict": strict}
            function = {**tool, "parameters": schema}
            chat = {"messages": [user("COUNT")], "max_tokens": 9}
            for path, field, offered, choice, ask in [
                (CHAT, "function.parameters", {"function": function}, "required", chat),
                (RESPONSES, "parameters", {"type": "function", **function}, "required", {"input": "COUNT"}),
                (MESSAGES, "input_schema", {**tool, "input_schema": schema}, {"type": "any"}, chat),
            ]:
                tools = [{"type": "web_search"}, offered]
                response = self.post(path, 400 if strict else 200, tools=tools, tool_choice=choice, **ask)
                self.assertIn(f"`tools[1].{field}` cannot be enforced" if strict else "bolt", response.text)
                if not strict:
                    keywords = (f"tools[1].{field}={keyword}" for keyword in ("pattern", "uniqueItems"))
                    self.assert_omitted(response, "tools[0]=web_search", *keywords)

    def test_an_image_is_refused_only_in_the_newest_message_of_the_user(self):
        for path, field, kind in [
            (CHAT, "messages", "image_url"),
            (RESPONSES, "input", "input_image"),
            (MESSAGES, "messages", "image"),
        ]:
            ask = {"max_output_tokens" if path == RESPONSES else "max_tokens": 1}
            image = user([{"type": kind}])
            self.post(path, 400, **{field: [image, {"role": "system", "content": "Be brief."}]}, **ask)
            later = self.post(path, **{field: [image, {"role": "assistant", "content": "No."}, user("Hi")]}, **ask)
            self.assert_omitted(later, f"{field}[0].content[0]=image")

    def test_the_result_of_a_tool_may_have_images_and_name_tools(self):
        called = {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "look"}]}
        content = [{"type": "image"}, {"type": "tool_reference", "tool_name": "tool_417"}]
        result = user([{"type": "tool_result", "tool_use_id": "a", "content": content}])
        response = self.post(MESSAGES, messages=[user("Look."), called, result], max_tokens=9)
        self.assert_omitted(response, "messages[2].content[0].content[0]=image")
        self.assertEqual(response.json()["content"][0]["text"], '{"count": 417}')

        called = {"type": "function_call", "call_id": "a", "name": "look", "arguments": "{}"}
        result = {"type": "function_call_output", "call_id": "a", "output": [{"type": "input_image"}]}
        self.assert_omitted(self.post(RESPONSES, input=[user("417"), called, result]), "input[2].output[0]=image")

    def test_settings_that_agents_derive_from_a_name_are_left_out(self):
        ask = {"model": "small", "input": "Hi", "text": {"verbosity": "low"}, "reasoning": {"effort": "medium"}}
        for background in (False, True):
            response = self.post(RESPONSES, background=background, **ask)
            self.assert_omitted(response, "text.verbosity=unsupported", "reasoning.effort=unsupported")

    def test_a_cut_stream_ends_as_its_client_needs(self):
        ask = {"model": "scripted", "input": "Talk.", "max_output_tokens": 3}
        for background in (False, True):
            for agent in ("codex_exec/0.177.3", "Agents/Python 0.28.0", "curl/8"):
                stream = self.post(RESPONSES, agent=agent, stream=True, background=background, **ask)
                self.assertEqual(events(stream)[-1]["type"], "response.incomplete")
            with self.openai().responses.stream(background=background, **ask) as stream:
                final = stream.get_final_response()
            self.assertEqual((final.status, final.output_text), ("incomplete", " and on" * 3))
        with self.openai().responses.stream(response_id=final.id) as stream:
            self.assertEqual(stream.get_final_response().status, "incomplete")

    def test_only_a_prompt_can_overflow_the_context(self):
        ask = {"model": "small", "max_tokens": 32_000}
        self.assertEqual(self.post(CHAT, messages=[user("Hi")], **ask).json()["usage"]["total_tokens"], 64)
        for length, numbers in [(93, "100 tokens > 64"), (57, "64 tokens > 63")]:
            error = self.post(MESSAGES, 400, messages=[user("x" * length)], **ask).json()["error"]
            self.assertRegex(error["message"], f"^prompt is too long: {numbers} maximum; ")
        huge = self.post(MESSAGES, 400, messages=[user("lamp " * 9000)], max_tokens=1)
        self.assertRegex(huge.text, r"prompt is too long: \d+ tokens > 1024 maximum")

    def test_thinking_ends_at_its_budget_and_the_answer_follows(self):
        ask = {"messages": [user("PONDER")], "max_tokens": 30}
        self.assertEqual(self.post(CHAT, thinking_token_budget=-1, **ask).text.count("hmm"), 29)
        enabled = {"thinking": {"type": "enabled", "budget_tokens": 8}}
        for path, fields in [
            (CHAT, {"thinking_budget": 8}),
            (CHAT, {"thinking_token_budget": 8, "tools": [{"function": STOCK}]}),
            (CHAT, {"reasoning": {"max_tokens": 8}, "tools": [{"function": STOCK}], "tool_choice": "required"}),
            (CHAT, enabled),
            (MESSAGES, enabled),
        ]:
            with self.subTest(fields):
                answer = self.post(path, **ask, **fields).text
                self.assertIn(answer.count("hmm"), (7, 8))
                self.assertIn("bolt", answer)
        self.assert_omitted(self.post(CHAT, thinking_budget=8, ignore_eos=True, **ask), "thinking_budget=unsupported")

    def test_a_suffix_asks_for_the_middle(self):
        path = "/v1/completions"
        for prefix in ("return ", ""):
            answer = self.post(path, prompt=prefix, suffix=";\n}").json()
            self.assertEqual((answer["choices"][0]["text"], answer["choices"][0]["finish_reason"]), ("a + b", "stop"))
            written = self.post("/tokenize", prompt=f"<|fim_prefix|>{prefix}<|fim_suffix|>;\n}}<|fim_middle|>")
            self.assertEqual(answer["usage"]["prompt_tokens"], written.json()["count"])
        for wrong in ({"model": "echo"}, {"echo": True}, {"prompt": [5]}, {"prompt": ["a", "b"]}):
            error = self.post(path, 400, **{"prompt": "a", "suffix": "b", **wrong}).json()["error"]
            self.assertEqual(error["param"], "suffix")

    def test_a_client_can_limit_the_documents_to_rank(self):
        ask = {"model": "small", "query": "owl", "documents": ["x" * 64, "x" * 65]}
        limited = self.post("/v2/rerank", max_tokens_per_doc=10, **ask)
        self.assert_omitted(limited)
        self.assertEqual(limited.json()["usage"]["total_tokens"], 23)

    def test_the_python_client_takes_an_endpoint_with_either_prefix(self):
        for prefix in ("/v1", "/v1/", "/api/v1"):
            with Client(self.ready["access_key"], self.ready["secret_key"], self.endpoints[0] + prefix) as client:
                self.assertIn("scripted", str(client.models()))
