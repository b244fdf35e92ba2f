"""A project's guard judges every prompt before a worker gets it, and every answer before its client does."""

import base64
import contextlib
import http.server
import json
import re
import secrets
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import anthropic
import openai
import pytest
import scripted
from cluster import IZAR, ROOT, Cluster, until
from services import Server, only_tls_1_2
from test_batches import chat, codes, results, submit

OWN_IDS = {"trust_token_ids": True}
PASS = {"action": "NONE"}
BLOCK = {"action": "BLOCKED", "blocked_reason": "it names\nZelda"}
TOOL = {"type": "function", "function": {"name": "look", "description": "Asks Zelda."}}


def blocks(check):
    return BLOCK if "Zelda" in json.dumps(check) else PASS


def masks(check, fields=("texts", "tools", "tool_calls")):
    masked = json.loads(json.dumps(check).replace("Zelda", "某人"))
    return {"action": "GUARDRAIL_INTERVENED", **{field: masked[field] for field in fields}}


def on_answers(reply):
    return lambda check: reply if check["input_type"] == "response" else PASS


def text(chunks, index=0):
    return "".join(one.delta.content or "" for chunk in chunks for one in chunk.choices if one.index == index)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        check = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        # A guard that has failed, perhaps in an earlier test, is probed until it answers.
        if check["texts"] != ["ping"]:
            self.server.checks.append(check)
        is_right = (self.path, self.headers["x-api-key"]) == ("/beta/litellm_basic_guardrail_api", "own-secret")
        reply = self.server.judge(check) if is_right else 401
        body = reply if isinstance(reply, bytes) else json.dumps(reply).encode()
        status = reply if isinstance(reply, int) else 200
        self.wfile.write(f"HTTP/1.0 {status} -\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)


class Service(Server):
    """Replies with what `judge` returns: JSON, bytes or a status."""

    request_queue_size = 64

    def talk(self, connection):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self.secure(connection) as secured:
            Handler(secured, ("", 0), self)


class Guarded(Cluster):
    """Each test has a project of its own. The default project shows what the model says without a guard."""

    OPTIONS = "--echo-next-ms 1 --controllers 1"

    @classmethod
    def add_settings(cls, settings):
        cls.reconfigure(0, lambda old: f"{old}\n{settings}\n")

    def setUp(self):
        self.project = f"p{secrets.token_hex(4)}"
        self.izar(f"projects set {self.project}")
        self.key = self.izar(f"keys create --project {self.project}")
        self.api, self.unguarded = self.openai(self.key), self.openai(max_retries=5)
        self.plain()
        self.guard()

    def guard(self, options="names"):
        return self.izar(f"guards set {self.project} {options} --yes")

    def chat(self, prompt="hello", api=None, **fields):
        fields = {"model": "echo", "messages": [{"role": "user", "content": prompt}], "max_tokens": 8, **fields}
        return (api or self.api).chat.completions.create(**fields)

    def said(self, prompt="hello", **fields):
        """The echo model's answer depends on every byte of the prompt."""
        return self.chat(prompt, **fields).choices[0].message.content

    def plain(self, prompt="hello", **fields):
        return self.said(prompt, api=self.unguarded, **fields)

    def record(self, request_id):
        return until(lambda: (one := self.izar(f"explain {request_id}")["record"]) and one["closed_ms"] and one)

    def metric(self, start):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "metrics"]
        page = subprocess.check_output(line, text=True)
        return sum(map(float, re.findall(rf"^{re.escape(start)}\S* (\S+)$", page, re.MULTILINE)))

    @contextlib.contextmanager
    def no_worker(self):
        """A turn is counted here as soon as its jobs are sent."""
        placed = self.metric("izar_admission_seconds_count")
        self.assertGreater(placed, 0)
        yield
        self.assertEqual(self.metric("izar_admission_seconds_count"), placed)

    def blocked(self, call, *arguments, **fields):
        with self.assertRaisesRegex(openai.BadRequestError, "guard `names` has blocked") as caught:
            call(*arguments, **fields)
        self.assertEqual(caught.exception.code, "content_filter")
        return caught.exception


class Contract(Guarded):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.service = cls.enterClassContext(Service(only_tls_1_2(cls.folder / "guard.pem")))
        closed = cls.enterClassContext(socket.socket())
        closed.bind(("127.0.0.1", 0))
        (cls.folder / "key").write_text("own-secret\n")
        untrusted = f'url = "https://localhost:{cls.service.port}/"\napi_key_file = "{cls.folder}/key"\n'
        trusted = f'{untrusted}ca = "{cls.folder}/guard.pem"\n'
        cls.add_settings(
            f"[limits]\nbatch_lines = 8\n[guards.patient]\n{trusted}timeout_ms = 120000\n"
            f"[guards.names]\n{trusted}timeout_ms = 60000\nconcurrent = 2\nparameters = {{ level = 2 }}\n"
            f"[guards.hasty]\n{trusted}timeout_ms = 50\n[guards.untrusted]\n{untrusted}"
            f'[guards.absent]\nurl = "http://127.0.0.1:{closed.getsockname()[1]}"'
        )

    def setUp(self):
        self.service.judge, self.service.checks = blocks, []
        super().setUp()

    def set_list(self, words):
        (self.folder / "list.txt").write_text(words)
        self.izar(f"filters set {self.project} {self.folder}/list.txt --yes")

    def unavailable(self, cause, **fields):
        with self.assertRaisesRegex(openai.InternalServerError, cause) as caught:
            self.chat(**fields)
        self.assertEqual((caught.exception.status_code, caught.exception.code), (503, "guard_unavailable"))
        self.assertNotRegex(caught.exception.message, "localhost|127.0.0.1|Zelda")

    def test_the_guard_reads_the_masked_prompt_without_any_key(self):
        self.set_list("[staff] mask\nAnn\n")
        answer = self.chat(f"Ann has {self.key['key']}", user="teller-7")
        # An answer of the previous test may still be judged.
        [check] = [one for one in self.service.checks if one["request_data"]["user_api_key_team_id"] == self.project]
        self.assertRegex(check["texts"][0], r"^\*\*\* has ")
        self.assertEqual(check["structured_messages"], [{"role": "user", "content": check["texts"][0]}])
        self.assertEqual((check["input_type"], check["litellm_call_id"]), ("request", answer._request_id))
        self.assertEqual(check["additional_provider_specific_params"], {"level": 2})
        self.assertNotRegex(json.dumps(check), f"{self.key['key'][-12:]}|teller")
        self.assertIn("guard=names", self.record(answer._request_id)["parameters"])

    def test_a_blocked_prompt_is_recorded_and_reaches_no_worker_on_any_route(self):
        api, hello = self.api, [{"role": "user", "content": "Zelda"}]
        file = {"filename": "a.txt", "file_data": "data:text/plain;base64," + base64.b64encode(b"Zelda").decode()}
        with self.no_worker():
            error = self.blocked(self.chat, "Zelda", stream=True)
            self.blocked(self.chat, [{"type": "file", "file": file}])
            self.blocked(api.responses.create, model="echo", input="hello", instructions="Zelda")
            self.blocked(api.responses.create, model="echo", input="Zelda", background=True)
            self.blocked(api.conversations.create, items=hello)
            for prompt in ("Zelda", ["Zelda", "Zelda!"], list(b"Zelda")):
                self.blocked(api.completions.create, model="echo", prompt=prompt)
                self.blocked(api.embeddings.create, model="echo", input=prompt, extra_body=OWN_IDS)
            for path, body in {
                "/v1/rerank": {"query": "who", "documents": ["a", "Zelda"]},
                "/v1/messages": {"messages": hello, "max_tokens": 1},
                "/api/chat": {"messages": hello},
                "/api/generate": {"prompt": "Zelda"},
                "/api/embed": {"input": "Zelda"},
            }.items():
                sent = self.http.post(
                    self.endpoints[0] + path, json={"model": "echo", **body}, headers=api.auth_headers
                )
                self.assertEqual((sent.status_code, "has blocked" in sent.text), (400, True), sent.text)
            signed = self.client(self.izar(f"keys create --pair --project {self.project}"))
            self.assertIn("has blocked", str(self.refused(40001, signed.chat.complete, model="echo", prompt="Zelda")))

            route = "/v1/chat/completions"
            line = {"custom_id": "1", "method": "POST", "url": route, "body": {"model": "echo", "messages": hello}}
            lines = api.files.create(file=("a.jsonl", json.dumps(line).encode()), purpose="batch")
            batch = api.batches.create(input_file_id=lines.id, endpoint=route, completion_window="24h")
            errors = until(lambda: api.batches.retrieve(batch.id).error_file_id)
            self.assertIn("content_filter", api.files.content(errors).text)

        self.assertIn("it names Zelda", error.message)
        hit = {"category": "guard:names", "verdict": "block", "count": 1}
        self.assertEqual(self.record(error.request_id)["hits"], [hit])
        search = f"audit search --project {self.project}"
        trail = until(lambda: "has blocked" in (found := json.dumps(self.izar(search))) and found)
        self.assertIn("block guard:names", trail)
        until(lambda: self.izar(f"{search} --guard names --event called")["records"])
        self.assertIn(error.request_id, str(self.izar(f"{search} --guard names --event turn_opened")))
        self.assertNotIn("Zelda", trail + json.dumps(self.izar(f"explain {error.request_id}")))
        self.assertGreater(self.metric('izar_guard_checks_total{service="names",side="input",verdict="blocked"'), 15)

    def test_the_model_and_the_conversation_get_the_changed_prompt(self):
        for field in ("structured_messages", "texts"):
            self.service.judge = lambda check, field=field: masks(check, [field])
            self.assertEqual(self.said("Ask Zelda"), self.plain("Ask 某人"))
        embed = self.api.embeddings.create
        self.assertEqual(embed(model="echo", input="Zelda").data, embed(model="echo", input="某人").data)
        self.assertRaisesRegex(
            openai.BadRequestError, "as text", embed, model="echo", input=list(b"Zelda"), extra_body=OWN_IDS
        )

        talk = self.api.conversations.create(items=[{"role": "user", "content": "Zelda"}])
        response = self.api.responses.create(model="echo", input="Zelda?", conversation=talk.id, max_output_tokens=8)
        items = self.api.conversations.items.list(talk.id, order="asc")
        self.assertEqual([item.content[0].text for item in items], ["某人", "某人?", response.output_text])
        self.assertEqual(self.record(response._request_id)["hits"][0]["verdict"], "mask")

    def test_no_intervention_is_dropped_silently(self):
        self.guard("names --fail-open")
        self.service.judge = lambda check: masks(check, ["texts", "structured_messages"])
        self.assertEqual(self.said("Zelda"), self.plain("某人"))
        hit = {"category": "guard:names", "verdict": "flag", "count": 1}
        self.assertEqual(self.record(self.chat()._request_id)["hits"], [hit])
        self.assertTrue(self.api.moderations.create(input="hello").results[0].flagged)

        def conflicts(check):
            messages = json.loads(json.dumps(check["structured_messages"]).replace("Zelda", "Zelda!"))
            return masks(check) | {"structured_messages": messages}

        self.service.judge = conflicts
        self.unavailable("conflicting changes in `texts`", prompt="Zelda")
        for name, who, cause in [("1", "Zelda", "conflicting changes in `tool_calls`"), ("Zelda", "", "the id")]:
            call = {"id": name, "type": "function", "function": {"name": "look", "arguments": json.dumps({"who": who})}}
            result = {"role": "tool", "tool_call_id": name, "content": "sunny"}
            self.unavailable(cause, messages=[{"role": "assistant", "tool_calls": [call]}, result])

    def test_queries_and_retrieved_passages_are_judged(self):
        stores = self.api.vector_stores
        store = stores.create(extra_body={"model": "echo"})
        stores.files.upload_and_poll(vector_store_id=store.id, file=("a.md", b"The nurse is Zelda."))
        search = {"file_search": {"vector_store_ids": [store.id]}}
        with self.no_worker():
            self.blocked(stores.search, store.id, query="Zelda")
            self.blocked(self.chat, "Zelda", extra_body=search)
        self.blocked(self.chat, "The nurse?", extra_body=search)
        self.service.judge = masks
        self.assertEqual(self.chat("The nurse?", extra_body=search).sources[0]["text"], "The nurse is 某人.")

    def test_a_guard_changes_the_tools_and_calls_of_a_prompt_but_withholds_a_new_call(self):
        replies = [scripted.Reply(["weather"], scripted.call("look", who="Zelda"))]
        scripted.write(self.folder / "scripted", replies)
        self.izar(f"models import {self.folder}/scripted --name scripted")
        self.serve("scripted", "scripted", "--quant f32 --cache-mib 32 --max-context 4096")
        self.blocked(self.chat, "weather", model="scripted", tools=[TOOL])
        schema = {"type": "json_schema", "json_schema": {"name": "a", "schema": {"description": "Zelda"}}}
        self.blocked(self.chat, model="scripted", response_format=schema)

        self.guard("names --answers")
        self.service.judge = masks
        asked = {"model": "scripted", "messages": [{"role": "user", "content": "weather"}], "max_tokens": 8}
        with anthropic.Anthropic(base_url=self.endpoints[0], api_key=self.key["key"]) as client:
            with client.messages.stream(
                **asked, tools=[{"name": "look", "input_schema": {"type": "object"}}]
            ) as stream:
                message = stream.get_final_message()
        self.assertEqual(([one for one in message.content if one.type != "text"], message.stop_reason), ([], "refusal"))
        [call] = self.service.checks[-1]["tool_calls"]

        asked["messages"] += [
            {"role": "assistant", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": call["id"], "content": "sunny"},
        ]
        asked["tools"] = [TOOL]
        masked = json.loads(json.dumps(asked).replace("Zelda", "某人"))
        lengths = [self.chat(api=self.unguarded, **one).usage.prompt_tokens for one in (masked, asked)]
        self.assertEqual(self.chat(**asked).usage.prompt_tokens, lengths[0])
        self.assertNotEqual(*lengths)

        other = {"type": "function", "function": {"name": "other"}}
        self.service.judge = lambda check: {**PASS, "tools": [TOOL]}
        self.blocked(self.chat, model="scripted", tools=[TOOL, other], tool_choice=other)

    def test_a_blocked_answer_is_neither_sent_nor_stored_even_if_it_is_cached(self):
        self.izar(f"projects set {self.project} --cache repeatable")
        expected = self.said(temperature=0)
        self.guard("names --answers")
        self.assertEqual(text(self.chat(temperature=0, stream=True)), expected)
        self.assertEqual(self.service.checks[-1]["texts"], [expected])
        self.assertRaisesRegex(openai.BadRequestError, "log-probabilities", self.chat, logprobs=True)

        self.service.judge = on_answers(BLOCK)
        stream = self.chat(temperature=0, stream=True)
        chunks = list(stream)
        self.assertEqual((text(chunks), chunks[-1].choices[0].finish_reason), ("", "content_filter"))
        record = self.record(stream.response.headers["x-request-id"])
        self.assertEqual((record["cached"], record["answer_hits"][0]["verdict"]), (True, "block"))

        responses = self.api.responses
        for background in (False, True):
            asked = {"model": "echo", "input": "hello", "max_output_tokens": 8, "background": background}
            events = list(responses.create(**asked, stream=True))
            self.assertEqual([one for one in events if one.type.endswith(".delta")], [])
            stored = responses.retrieve(events[-1].response.id)
            self.assertEqual((stored.output_text, stored.incomplete_details.reason), ("", "content_filter"))

    def test_repeated_and_resumed_answers_are_judged_again(self):
        unheld = {"Last-Event-ID": list(self.chat(stream=True))[2].event_id}
        self.guard("names --answers")
        self.assertRaises(openai.ConflictError, self.chat, stream=True, extra_headers=unheld)

        self.service.judge = on_answers({"action": "GUARDRAIL_INTERVENED", "texts": ["one", "two"]})
        asked, repeated = {"n": 2, "stream": True}, {"Idempotency-Key": "a"}
        for _ in range(2):
            chunks = list(self.chat(**asked, extra_headers=repeated))
            self.assertEqual([text(chunks, 0), text(chunks, 1)], ["one", "two"])
        resumed = {"Last-Event-ID": next(chunk for chunk in chunks if text([chunk])).event_id}
        rest = list(self.chat(**asked, extra_headers=resumed))
        self.assertEqual([text(rest, 0), text(rest, 1)], ["", "two"])

        for reply in (PASS, BLOCK):
            self.service.judge = on_answers(reply)
            for headers in (repeated, resumed):
                self.assertRaises(openai.ConflictError, self.chat, **asked, extra_headers=headers)
        self.izar(f"guards remove {self.project} --yes")
        self.assertRaises(openai.ConflictError, self.chat, **asked, extra_headers=repeated)

    def test_a_guard_without_a_verdict_fails_closed_unless_the_project_fails_open(self):
        for name in ("absent", "untrusted"):
            self.guard(name)
            self.unavailable("connection to it failed")
        for reply, cause in [
            (500, "answered 500"),
            (307, "answered 307"),
            (b"<p>Zelda", "not JSON"),
            (b" " * 100_000, "too long"),
            ([], "no `action`"),
            ({"action": "Zelda"}, "no `action`"),
        ]:
            self.guard("names --answers --fail-open=false")
            for self.service.judge in (on_answers(reply), lambda check, reply=reply: reply):
                self.unavailable(cause, stream=True)
            self.guard("names --answers --fail-open")
            answer = self.chat()
            self.assertEqual(answer.choices[0].message.content, self.plain())
        record = self.record(answer._request_id)
        self.assertEqual(
            [one["category"] for one in record["hits"] + record["answer_hits"]], ["guard:names:skipped"] * 2
        )
        self.assertRaises(openai.InternalServerError, self.api.moderations.create, input="hello")

        # It has objected to these, so they do not fail open.
        for fields, cause in [({}, "no `texts`"), ({"texts": ["a", "b"]}, "2 texts"), ({"tools": [TOOL]}, "not sent")]:
            self.service.judge = lambda check, fields=fields: {"action": "GUARDRAIL_INTERVENED", **fields}
            self.unavailable(cause)

    def test_a_slow_guard_delays_only_its_own_project(self):
        self.izar("projects set neighbour")
        self.izar("guards set neighbour names --answers")
        neighbour = self.openai(self.izar("keys create --project neighbour"))
        self.guard("names --answers")
        release, waiting = threading.Event(), []

        def stalls(check):
            if check["input_type"] == "response" and check["request_data"]["user_api_key_team_id"] == self.project:
                waiting.append(check)
                release.wait()
            return PASS

        self.service.judge = stalls
        with ThreadPoolExecutor(3) as pool, contextlib.ExitStack() as stack:
            stack.callback(release.set)
            held = [pool.submit(lambda: text(self.chat(stream=True))) for _ in range(3)]
            until(lambda: len(waiting) == 2)
            self.assertEqual(self.said(api=neighbour), self.plain())
            self.assertEqual((len(waiting), any(one.done() for one in held)), (2, False))
        self.assertEqual([one.result() for one in held], [self.plain()] * 3)

        release.clear()
        self.addCleanup(release.set)
        self.guard("hasty --answers")
        self.unavailable("within 50 ms")

    def test_batches_that_wait_for_verdicts_leave_places_to_other_projects(self):
        self.guard("patient --answers=false")
        self.izar("projects set second")
        self.izar("guards set second patient")
        release, batches = threading.Event(), []
        self.addCleanup(release.set)
        self.service.judge = lambda check: release.wait() and PASS
        # Their tenant has four places.
        for api, waiting in ((self.api, 2), (self.openai(self.izar("keys create --project second")), 3)):
            batches.append((api, submit(api, [chat()] * 4)))
            until(lambda waiting=waiting: len(self.service.checks) >= waiting)
            self.assertEqual(codes(results(self.unguarded, submit(self.unguarded, [chat()]))), [200])
            self.assertEqual(len(self.service.checks), waiting)
        release.set()
        self.assertEqual([codes(results(*batch)) for batch in batches], [[200] * 4] * 2)

    def test_moderations_come_from_the_list_and_the_guard(self):
        self.set_list("[violence] block\nfight\n")
        create = self.api.moderations.create
        answer = create(input=["hello", "a fight", "Zelda"], model="omni-moderation-latest")
        judged = type(answer).model_validate(answer.to_dict()).results
        found = [[name for name, is_set in one.categories.to_dict().items() if is_set] for one in judged]
        self.assertEqual(found, [[], ["violence"], ["guard:names"]])
        self.assertEqual(([one.flagged for one in judged], judged[2].reason), ([False, True, True], "it names Zelda"))
        [joined] = create(input=[{"type": "text", "text": part} for part in ("hello", "Zelda")]).results
        self.assertEqual((joined.flagged, joined.checked_by), (True, ["word_list", "guard"]))
        self.assertRaisesRegex(openai.BadRequestError, "nothing can", self.unguarded.moderations.create, input="Zelda")
        for wrong in (None, 7, [], ["a"] * 33, [{"type": "image_url", "image_url": {"url": "data:,"}}]):
            self.assertRaisesRegex(openai.BadRequestError, "`input`", create, input=wrong)

    def test_only_the_security_role_chooses_among_the_configured_services(self):
        self.assertIn(self.guard("names --answers"), self.izar("guards list")["guards"])
        self.assertEqual(self.izar("guards test names Zelda")["verdict"], "blocked")
        self.assertIn("connect to 127.0.0.1", self.fails("guards test absent hello"))
        self.assertIn("available: absent, hasty", self.fails(f"guards set {self.project} other --yes"))
        self.assertIn("nobody", self.fails("guards set nobody names"))
        headers = {"Authorization": f"Bearer {self.izar('keys create --roles system')['key']}"}
        removed = self.http.delete(f"{self.endpoints[0]}/admin/v1/guards/{self.project}", headers=headers)
        self.assertEqual(removed.status_code, 403)
        self.izar(f"guards remove {self.project} --yes")
        self.assertEqual(self.said("Zelda"), self.plain("Zelda"))
        self.assertIn("has no guard", self.fails(f"guards remove {self.project} --yes"))


@pytest.mark.timeout(1800)
class RealModel(Guarded):
    @classmethod
    def setUpClass(cls):
        python = ROOT / "target/name-guard/bin/python"
        subprocess.run([sys.executable, "-m", "venv", python.parents[1]], check=True)
        subprocess.run([python, "-m", "pip", "install", "-q", "torch==2.16.0", "transformers==5.27.1"], check=True)
        line = [python, ROOT / "docs/examples/name_guard.py", "--port", "0"]
        cls.example = cls.enterClassContext(subprocess.Popen(line, stdout=subprocess.PIPE, text=True))
        cls.addClassCleanup(cls.example.kill)
        settings = f'url = "{cls.example.stdout.readline().split()[-1]}"\ntimeout_ms = 120000\n'
        super().setUpClass()
        cls.add_settings(f"[guards.names]\n{settings}[guards.masks]\n{settings}parameters = {{ mask = true }}")

    def test_the_example_blocks_or_masks_a_name_and_no_worker_sees_it(self):
        named, harmless = "Which drugs did Marie Curie take?", "Which drugs lower a fever in Paris?"
        self.assertEqual(self.said(harmless), self.plain(harmless))
        with self.no_worker():
            self.assertIn("it names a person", self.blocked(self.chat, named).message)
            # This is beyond the model's first window.
            self.blocked(self.chat, "It is so. " * 150 + named)
        self.guard("masks")
        self.assertEqual(self.said(named), self.plain("Which drugs did [name] take?"))

        self.example.kill()
        self.example.wait()
        with self.assertRaises(openai.InternalServerError) as refused:
            self.chat()
        self.assertEqual(refused.exception.code, "guard_unavailable")
        self.assertTrue(self.plain(named))
