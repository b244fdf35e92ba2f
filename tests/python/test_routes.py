"""One name, several models: weights, fall-backs, and hosted models behind a route."""

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anthropic
import drawn
import hosted
import openai
import services
import test_guard_services as guards
from cluster import ROOT, Cluster, until
from sites import A, B, Sites
from test_scaling import Loaded
from waiting import LONG_WORK_LIMIT_S

CITY = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOL = {"type": "function", "function": {"name": "weather", "parameters": CITY}}
IDENTITY = "11010519491231002X"


def said(text):
    return [{"role": "user", "content": text}]


class Asking:
    key = None

    def ask(self, model, text="hello", key=None, at=0, headers=None, **fields):
        headers = {"Authorization": f"Bearer {(key or self.key or self.ready)['key']}", **(headers or {})}
        body = {"model": model, "messages": said(text), "max_tokens": 16, **fields}
        return self.http.post(f"{self.endpoints[at]}/v1/chat/completions", headers=headers, json=body)

    def answerer(self, *arguments, **fields):
        answer = self.ask(*arguments, **fields)
        self.assertEqual(answer.status_code, 200, answer.text)
        return (events(answer)[0] if fields.get("stream") else answer.json())["model"]

    def assert_refused(self, answer, status, words):
        self.assertEqual(answer.status_code, status, answer.text)
        self.assertIn(words, answer.text)

    def records(self, answer):
        """The opening and the end of an answer's turn."""
        line = f"audit search --request {answer.headers['x-request-id']} --event "
        closed, opened = (until(lambda e=e: self.izar(line + e)["records"])[0] for e in ("turn_closed", "turn_opened"))
        return opened["record"]["what"]["opening"], closed["record"]["what"]

    def traffic(self, name, at=0):
        [route] = [one for one in self.izar("routes", at) if one["name"] == name]
        return {one["model"]: one for one in route["traffic"]}

    def wait_until_ready(self, name, at=0):
        until(lambda: all(one["ready"] for one in self.traffic(name, at).values()), LONG_WORK_LIMIT_S)

    def anthropic(self):
        key = (self.key or self.ready)["key"]
        return self.enterContext(anthropic.Anthropic(base_url=self.endpoints[0], api_key=key, max_retries=0))


def events(answer):
    return [json.loads(line[6:]) for line in answer.text.splitlines() if line.startswith("data: {")]


class Canary(Asking, Sites):
    OPTIONS = "--sites 2"
    SECOND = ""

    def test_a_tenth_of_the_users_always_get_the_second_model_at_both_sites(self):
        self.serve(self.MODEL, "second", self.SECOND)
        self.change(f"routes set chat {self.MODEL}=90 second=10")

        def chosen(at, text):
            self.wait_until_ready("chat", at)
            with ThreadPoolExecutor(8) as pool:
                models = pool.map(lambda n: self.answerer("chat", text, at=at, user=f"u{n}", max_tokens=1), range(500))
                return {user for user, model in enumerate(models) if model == "second"}

        first = chosen(A, "Hello")
        print(f"{len(first)} of 500 users get the second model")
        self.assertIn(len(first), range(30, 71))
        self.assertEqual(chosen(B, "Good morning"), first)

        self.change("routes remove chat", B)
        self.assertEqual(self.ask("chat", at=A).status_code, 404)


class RealCanary(Canary):
    MODEL = "smollm2-135m"
    OPTIONS = "--sites 2 --quant int8 --embeddings false --max-context 512"
    SECOND = "--quant int4 --rounding plain --max-context 512"

    @classmethod
    def start(cls):
        super().start(seconds=LONG_WORK_LIMIT_S)


class Routes(Asking, Cluster):
    OPTIONS = "--echo-next-ms 2"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.serve("echo", "short", "--max-context 256")
        cls.izar("models deploy echo --name down --replicas 0")
        cls.izar("routes set half echo=1 short=1")

    def test_mistakes_are_refused_by_name(self):
        for name in ("bert", "xlm-roberta"):
            self.izar(f"models import {ROOT}/tests/golden/{name} --name {name}")
            self.izar(f"models deploy {name} --replicas 0")
        self.izar("models deploy bert --name twin --replicas 0")
        self.izar("routes set vectors bert --fallback twin")
        for line, cause in {
            "routes set r r": "circle",
            "routes set r echo --fallback half": "half is a route",
            "routes set r ecko": "no deployment ecko",
            "routes set r echo=0 short=0": "weights are zero",
            "routes set r echo=1 echo=2": "echo twice",
            "routes set r echo=90% short": "NAME=NUMBER",
            "routes set r echo --fallback bert": "bert is an embedder",
            "routes set r bert=1 xlm-roberta=1": "different embedders",
            "routes set r echo" + " --fallback short" * 16: "more than 16",
            "routes set echo short": "name of a deployment",
            "routes weights half down=1": "no weighted target down",
            "routes remove nothing": "no route nothing",
            "models deploy xlm-roberta --name twin": "different embedders",
            "models deploy echo --name half": "route half",
            "models alias half echo": "route half",
            "models undeploy twin": "route vectors",
            "routes weights half shrot=1": "did you mean short?",
            "routes set r! echo": "cannot name a route",
            "routes weights r! echo=1": "cannot name a route",
            "routes set r echo!": "a target of the route",
            "routes set echo=1 short=1": "the route's name is missing",
            "routes weights echo=1 short=1": "the route's name is missing",
            "routes weights echo short=1": "echo is a deployment, not a route",
            "models unalias echo": "echo is a deployment, not an alias",
            "models unalias half": "half is a route, not an alias",
            "models alias new half": "half is a route, not a deployment",
            "models scale half 2": "half is a route, not a deployment",
            "models set half --idle-after 0": "half is a route, which has only the option truncate_inputs",
            "models logs half": "half is a route, not a deployment",
            "models undeploy half": "half is a route, not a deployment",
            "models deploy half": "half is a route, not a model",
        }.items():
            self.assertIn(cause, self.fails(line), line)

    def test_a_conversation_stays_with_its_target(self):
        client, signed = self.openai(), self.client(self.izar("keys create --pair"))
        seen = set()
        for text in map(str, range(12)):
            model = self.answerer("half", text, max_tokens=1)
            longer = [*said(text), {"role": "assistant", "content": "yes"}, *said("more")]
            self.assertEqual(self.answerer("half", messages=longer, max_tokens=1), model)
            seen.add(model)

            response = client.responses.create(model="half", input=text, max_output_tokens=1)
            for _ in range(2):
                options = {"previous_response_id": response.id, "max_output_tokens": 1}
                response = client.responses.create(model="half", input="more", **options)
                self.assertEqual(response.model, model)

            first = signed.chat.complete(model="half", prompt="hi", max_tokens=1, store=True)["data"]
            second = signed.chat.complete(model="half", prompt=text, max_tokens=1, context_id=first["context_id"])
            self.assertEqual(second["data"]["model_id"], first["model_id"])
        self.assertEqual(seen, {"echo", "short"})

    def test_fall_backs_are_tried_in_order_and_the_one_that_answers_is_named(self):
        self.izar("models alias ladder down")
        self.izar("routes set ladder down --fallback short --fallback echo")
        self.izar("projects create ladder")
        self.key = self.izar("keys create --project ladder --models ladder")
        self.assertEqual(self.answerer("ladder", stream=True), "short")
        opening, _ = self.records(self.ask("ladder", "x" * 300))
        self.assertEqual(opening["deployment"], "echo")
        self.assertIn("via=ladder", opening["details"]["parameters"])
        self.assertEqual(self.openai(self.key).embeddings.create(model="ladder", input="x" * 300).model, "echo")

        usage = self.izar("usage --project ladder")["usage"]
        self.assertEqual({line["model"]: line["calls"] for line in usage}, {"short": 1, "echo": 2})
        expected = [(3, 3), (3, 2), (2, 0)]
        until(lambda: [(one["requests"], one["passed_on"]) for one in self.traffic("ladder").values()] == expected)
        self.assertTrue(self.openai(self.key).models.retrieve("ladder").ready)

        self.izar("routes set ladder down --fallback short")
        self.assert_refused(self.ask("ladder", "x" * 300), 503, "no replica of down")

    def test_a_request_that_the_queue_refuses_falls_back(self):
        self.izar("models import --echo --name slow --next-ms 100")
        self.serve("slow", "slow", "--max-batch 1")
        self.izar("routes set busy slow --fallback echo")
        with self.assertRaisesRegex(openai.BadRequestError, "cannot be compared"):
            self.openai().embeddings.create(model="busy", input="x")

        # Urgent requests cannot wait, so their queue is full as soon as the worker is.
        self.izar("projects create urgent --class urgent")
        chat = self.openai(self.izar("keys create --project urgent")).chat.completions
        models = []
        while "echo" not in models:
            self.assertLess(len(models), 20)
            stream = chat.create(model="busy", messages=said("hi"), max_tokens=3000, stream=True)
            models.append(next(self.enterContext(stream)).model)
        self.assertEqual(models[0], "slow")

    def test_an_idle_target_is_woken_while_its_fall_back_answers(self):
        self.serve("echo", "idle", "--idle-after 1s")
        self.izar("routes set waking idle --fallback echo")
        until(lambda: not self.traffic("waking")["idle"]["ready"])
        self.assertEqual(self.answerer("waking"), "echo")
        until(lambda: self.answerer("waking") == "idle")

    def test_retries_and_resumed_streams_keep_their_model(self):
        self.izar("routes set moving short")
        once = {"Idempotency-Key": "once"}
        whole, stream = self.ask("moving", headers=once), events(self.ask("moving", stream=True))
        self.izar("routes set moving echo")
        self.assertEqual(self.ask("moving", headers=once).json(), whole.json())
        rest = events(self.ask("moving", stream=True, headers={"Last-Event-ID": stream[2]["event_id"]}))
        self.assertEqual(rest, stream[3:])
        self.assertEqual(self.answerer("moving"), "echo")

    def test_a_key_for_one_target_never_reaches_another(self):
        self.izar("routes set scoped echo=9 short=1 --fallback echo")
        narrow, wide, other = (self.izar(f"keys create --models {name}") for name in ("short", "scoped", "down"))
        self.assertEqual({self.answerer("scoped", key=narrow, user=str(n)) for n in range(8)}, {"short"})
        self.assert_refused(self.ask("scoped", "x" * 300, key=narrow), 400, "context_length_exceeded")
        self.assertEqual(self.answerer("short", key=wide), "short")
        for model, key in (("echo", narrow), ("down", wide), ("scoped", other)):
            self.assert_refused(self.ask(model, key=key), 403, "out_of_scope")

    def test_no_request_fails_while_a_sole_replica_reloads(self):
        self.serve("echo", "sole", "--max-batch 2")
        self.izar("routes set steady sole --fallback echo")
        models, done = [], threading.Event()

        def load(client):
            while not done.is_set():
                answer = self.ask("steady", stream=client % 2 == 0)
                self.assertNotIn("error", answer.text)
                models.append((client, (events(answer) or [answer.json()])[0]["model"]))

        def until_all_get(model):
            models.clear()
            until(lambda: {(n, model) for n in range(6)} <= set(models) or any(one.done() for one in clients))

        with ThreadPoolExecutor(6) as pool, contextlib.ExitStack() as stack:
            stack.callback(done.set)
            clients = [pool.submit(load, client) for client in range(6)]
            for _ in range(int(os.environ.get("FAULTS", 2))):
                until_all_get("sole")
                # The replica returns only after every client has gone on, as if loading took minutes.
                self.izar("models scale sole 0")
                until_all_get("echo")
                self.izar("models scale sole 1")
            until_all_get("sole")
        for client in clients:
            client.result()


class Scaling(Loaded):
    OPTIONS = "--echo-next-ms 200 --controllers 3 --agents 2 --replicas 1 --max-batch 4"

    def test_replicas_follow_a_load_that_triples_and_falls(self):
        self.change("models deploy echo --replicas 1 --max-replicas 3 --scale-up-after 2s --wait")
        leader = self.leader()
        follower = (leader + 1) % 3
        with self.streams(2, follower) as answers:
            until(lambda: len(answers) >= 6)
            self.assertIsNone(self.view()["scaling"]["last"])
            with self.streams(4, follower) as more:
                self.grows_to(2)
                self.kill(leader)
                self.recover()
                seen = len(more)
                until(lambda: len(more) >= seen + 8)
                with self.streams(8, follower):
                    self.grows_to(3)
                    sample = {"name": "izar_replicas_wanted", "labels": {"deployment": "echo"}, "value": 3}
                    self.assertIn(sample, self.izar("metrics")["metrics"])
            # Only now, because a stalled machine looks quiet.
            self.izar("models set echo --scale-down-after 2s")
            self.reaches(1)

        until(lambda: len(self.izar("audit search --event scaled")["records"]) >= 4)
        records = [one["record"] for one in self.izar("audit search --event scaled")["records"]]
        events = [record["what"] for record in sorted(records, key=lambda record: record["seq"])]
        changes = [(event["to"], event["reason"].split(" for ")[0]) for event in events]
        self.assertEqual(
            changes, [(2, "requests kept waiting"), (3, "requests kept waiting"), (2, "quiet"), (1, "quiet")]
        )


class Hosting(Asking, Cluster):
    """Each test has a project of its own, which may reach the provider `far` through the route `far`."""

    OPTIONS = ""
    projects = itertools.count()

    def setUp(self):
        self.project = f"p{next(self.projects)}"
        self.izar(f"projects create {self.project}")
        self.key = self.izar(f"keys create --project {self.project}")
        self.allow()

    def allow(self, options=""):
        self.izar(f"providers allow far {self.project} {options} --yes")

    def set_list(self, text):
        (self.folder / "list.txt").write_text(text)
        self.izar(f"filters set {self.project} {self.folder}/list.txt --yes")

    def texts_of_all_clients(self, question):
        """The answers through both packages and the signed API, whole and streamed."""
        ask = {"model": "far", "messages": said(question), "max_tokens": 30}
        chat, messages = self.openai(self.key).chat.completions, self.anthropic().messages
        signed = self.client(self.izar(f"keys create --pair --project {self.project}")).chat
        yield chat.create(**ask).choices[0].message.content
        yield "".join(chunk.choices[0].delta.content or "" for chunk in chat.create(stream=True, **ask))
        yield messages.create(**ask).content[0].text
        with messages.stream(**ask) as stream:
            yield stream.get_final_text()
        yield signed.complete(**ask)["data"]["text"]
        yield "".join(chunk["data"]["text"] for chunk in signed.stream_complete(**ask))


class Hosted(Hosting):
    NAME = "far/deepseek-flash"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.provider = cls.enterClassContext(hosted.Provider(services.only_tls_1_2(cls.folder / "far.pem")))
        (cls.folder / "far.secret").write_text(f"\ufeff{hosted.SECRET}\r\n")
        shared = f'url = "https://localhost:{cls.provider.port}"\nflavor = "deepseek"\nmodels = ["deepseek-flash"]\n'
        shared += f'secret_file = "{cls.folder}/far.secret"\n'
        ca = f'ca = "{cls.folder}/far.pem"\n'
        # Only a closed stream may end a wait for a provider that stalls.
        far = ca + "images = true\nsilence_ms = 1800000"
        own = {"far": far, "hasty": ca + "silence_ms = 300", "untrusted": f'ca = "{cls.ready["ca"]}"'}
        settings = "".join(f"\n[providers.{name}]\n{shared}{more}\n" for name, more in own.items())
        cls.guard = cls.enterClassContext(guards.Service())
        (cls.folder / "guard.secret").write_text("own-secret")
        settings += f'[guards.names]\nurl = "http://localhost:{cls.guard.port}"\n'
        settings += f'api_key_file = "{cls.folder}/guard.secret"\n'
        cls.reconfigure(0, lambda text: text + settings)
        for name in own:
            cls.izar(f"routes set {name} {name}/deepseek-flash")
        cls.izar("models deploy echo --name down --replicas 0")
        cls.izar(f"routes set mixed down --fallback {cls.NAME}")

    def setUp(self):
        super().setUp()
        self.provider.reset()

    def sent(self):
        return json.dumps(self.provider.requests, ensure_ascii=False)

    def test_every_client_gets_the_answer(self):
        self.assertEqual(list(self.texts_of_all_clients("天气？")), ["晴，21 度"] * 6)
        self.assertIn("far", [model.id for model in self.openai(self.key).models.list()])
        ask = {"json": {"model": "far", "messages": said("hi"), "stream": False}}
        ask["headers"] = {"Authorization": f"Bearer {self.key['key']}"}
        self.assertEqual(self.http.post(f"{self.endpoints[0]}/api/chat", **ask).json()["model"], self.NAME)

    def test_a_tool_loop_with_thinking(self):
        chat = self.openai(self.key).chat.completions
        ask = {"model": "mixed", "tools": [TOOL], "extra_body": {"thinking": {"type": "enabled"}}}
        [choice] = chat.create(messages=said("天气？"), **ask).choices
        [call] = choice.message.tool_calls
        self.assertEqual((choice.finish_reason, choice.message.reasoning_content), ("tool_calls", "想一想"))
        self.assertEqual((call.function.name, json.loads(call.function.arguments)), ("weather", {"city": "北京"}))
        messages = [*said("天气？"), choice.message, {"role": "tool", "tool_call_id": call.id, "content": "21"}]
        self.assertEqual(chat.create(messages=messages, **ask).choices[0].message.content, "晴，21 度")
        self.assertIn('"reasoning_content": "想一想"', self.sent())

        ask = {"model": "far", "max_tokens": 2000, "thinking": {"type": "enabled", "budget_tokens": 1024}}
        ask["tools"] = [{"name": "weather", "input_schema": CITY}]
        with self.anthropic().messages.stream(messages=said("天气？"), **ask) as stream:
            message = stream.get_final_message()
        self.assertEqual((message.content[0].thinking, message.content[1].input), ("想一想", {"city": "北京"}))
        self.assertEqual((message.model, message.usage.input_tokens, message.usage.output_tokens), (self.NAME, 11, 7))

    def test_only_listed_fields_leave_and_only_after_the_record(self):
        def script():
            self.assertTrue(self.izar(f"audit search --project {self.project} --event turn_opened")["records"])
            yield from hosted.says("yes")

        self.provider.script = script()
        private = {"user": "teller", "metadata": {"case": "teller"}, "headers": {"X-Teller": "teller"}}
        messages = [{"role": "user", "content": "hello", "phase": "teller"}]
        answer = self.ask("mixed", messages=messages, temperature=0.7, **private)
        [(headers, body)] = self.provider.requests
        expected = {"model": "deepseek-flash", "messages": said("hello"), "temperature": 0.7, "max_tokens": 16}
        expected["thinking"] = {"type": "disabled"}
        self.assertEqual(body, expected | {"stream": True, "stream_options": {"include_usage": True}})
        listed = {"host", "user-agent", "accept", "authorization", "content-type", "content-length"}
        self.assertEqual(set(headers), listed)

        opening, closing = self.records(answer)
        self.assertEqual((answer.json()["model"], opening["deployment"]), (self.NAME, self.NAME))
        self.assertIn("via=mixed sent_to=localhost", opening["details"]["parameters"])
        provider = self.NAME.split("/")[0]
        search = f"audit search --request {opening['turn']} --route mixed --provider"
        [entry] = self.izar(f"{search} {provider}")["records"]
        self.assertEqual([entry[name] for name in ("route", "provider", "sent_to")], ["mixed", provider, "localhost"])
        self.assertEqual(self.izar(f"{search} another")["records"], [])
        self.assertEqual(opening["terms"]["tokens"], int(headers["content-length"]) - len(',"max_tokens":16') + 16)
        self.assertEqual(closing["outcome"]["finished"]["usage"]["prompt_tokens"], 11)

    def test_usage_is_charged_up_to_the_reservation(self):
        self.provider.script = hosted.says("x" * 40, {"prompt_tokens": 10**12, "completion_tokens": 10**6})
        answer = self.ask("far")
        self.assertEqual(answer.json()["usage"]["total_tokens"], self.records(answer)[0]["terms"]["tokens"])
        self.provider.reset()
        poor = self.izar(f"keys create --project {self.project} --tokens-per-day 500")
        self.assert_refused(self.ask("far", "字" * 200, key=poor), 429, "insufficient_quota")
        self.assertEqual(self.provider.connections, 0)

    def test_no_byte_leaves_without_permission(self):
        narrow = self.izar(f"keys create --project {self.project} --models down")
        self.assert_refused(self.ask("mixed", key=narrow), 503, "no_replica_ready")
        self.assert_refused(self.ask(self.NAME), 404, "model_not_found")
        self.assert_refused(self.ask("hasty"), 403, "provider_not_allowed")
        self.izar(f"providers deny far {self.project}")
        self.assert_refused(self.ask("far"), 403, "provider_not_allowed")
        self.assert_refused(self.ask("mixed", stream=True), 503, "may not send requests")
        self.assertEqual(self.provider.connections, 0)

    def test_a_permission_that_is_withdrawn_while_a_request_waits_stops_it(self):
        self.key = self.izar(f"keys create --project {self.project} --max-concurrent 1")
        self.provider.script = itertools.chain([hosted.event({"content": "a"})], self.provider.stall())
        first = self.openai(self.key).chat.completions.create(model="far", messages=said("first"), stream=True)
        with ThreadPoolExecutor() as pool, first:
            second = pool.submit(self.ask, "far")
            until(lambda: "queued" in str(self.izar("requests list")))
            self.izar(f"providers deny far {self.project}")
        self.assert_refused(second.result(), 403, "provider_not_allowed")
        until(self.provider.closed.is_set)
        self.assertEqual(self.provider.connections, 1)

    def test_a_passage_leaves_with_its_name_and_subject_masked(self):
        client = self.openai(self.key)
        store = client.vector_stores.create(extra_body={"model": "echo"})
        file = (f"letter_{IDENTITY}.md", f"# Letter\nID number: {IDENTITY}\n## Medication\nZinc.".encode())
        client.vector_stores.files.upload_and_poll(vector_store_id=store.id, file=file, poll_interval_ms=50)
        self.set_list("[personal] mask id-number")
        self.allow("--documents")
        answer = self.ask("far", "medication", file_search={"vector_store_ids": [store.id]})
        sent = self.sent()
        self.assertIn("(document: ID number: ", sent)
        self.assertIn('"subject":"ID number: ', answer.text)
        self.assertNotIn(IDENTITY, sent + answer.text)

    def test_documents_need_the_second_permission_and_pass_the_current_list(self):
        client, image, text = self.openai(self.key), drawn.noise(1), f"身份证 {IDENTITY}"
        file = client.files.create(file=("case.txt", text.encode()), purpose="assistants")
        store = client.vector_stores.create(extra_body={"model": "echo"})
        client.vector_stores.files.create_and_poll(file.id, vector_store_id=store.id, poll_interval_ms=50)
        earlier = client.responses.create(model="echo", input=text, max_output_tokens=1)
        self.set_list("[personal] mask id-number")
        document = {"type": "document", "source": {"type": "text", "media_type": "text/plain", "data": text}}
        search = [{"type": "file_search", "vector_store_ids": [store.id]}]
        calls = [
            lambda: client.responses.create(model="far", input="身份证", tools=search),
            lambda: client.responses.create(model="far", input="again", previous_response_id=earlier.id),
            lambda: client.responses.create(model="far", input=said([{"type": "input_file", "file_id": file.id}])),
            lambda: self.anthropic().messages.create(model="far", messages=said([document]), max_tokens=9),
            lambda: client.responses.create(model="far", input=[drawn.user(text, image, dialect="responses")]),
        ]
        for call in calls:
            self.assertRaises((openai.PermissionDeniedError, anthropic.PermissionDeniedError), call)
        self.assertEqual(self.provider.connections, 0)

        self.allow("--documents")
        for call in calls:
            last = call()
            self.assertRegex(self.sent(), r"身份证 \[id[A-Z]+\]")
            self.assertNotIn(IDENTITY, self.sent())
            self.provider.reset()
        client.responses.create(model="far", input="again", previous_response_id=last.id)
        self.assertIn("data:image/png;base64,", self.sent())

    def test_the_word_list_covers_the_whole_body_and_the_answer(self):
        self.set_list("[personal] mask id-number\n[secret] block\nmerger")
        self.provider.script = hosted.says(f"是 {IDENTITY}。")
        self.assertEqual(set(self.texts_of_all_clients(f"查 {IDENTITY}")), {f"是 {'*' * 18}。"})

        def tool(**schema):
            return {"tools": [{"type": "function", "function": {"name": "f", "parameters": CITY | schema}}]}

        call = {"id": IDENTITY, "type": "function", "function": {"name": "f", "arguments": f'{{"a":"{IDENTITY}"}}'}}
        messages = [*said("hi"), {"role": "assistant", "reasoning_content": IDENTITY, "tool_calls": [call]}]
        messages.append({"role": "tool", "tool_call_id": IDENTITY, "content": IDENTITY})
        self.answerer("far", messages=messages, **tool(description=IDENTITY, examples=[{"a": IDENTITY}]))
        self.assertNotIn(IDENTITY, self.sent())

        self.provider.reset()
        form = {"type": "json_schema", "json_schema": {"name": "n", "schema": {"const": IDENTITY}}}
        for fields in (tool(enum=[IDENTITY]), tool(**{IDENTITY: 1}), {"stop": IDENTITY}, {"response_format": form}):
            self.assert_refused(self.ask("far", **fields), 400, "word list hides")
        for fields in (tool(enum=["merger"]), {"text": "the merger"}, {"text": json.dumps("the\nmerger")}):
            self.assert_refused(self.ask("far", **fields), 400, "content_filter")
        self.assertEqual(self.provider.connections, 0)

    def test_the_guard_sees_history_tools_and_the_answer(self):
        responses = self.openai(self.key).responses
        earlier = responses.create(model="echo", input="I am Zelda", max_output_tokens=1)
        self.allow("--documents")
        self.guard.checks, self.guard.judge = [], guards.blocks
        self.izar(f"guards set {self.project} names --answers")
        follow = {"model": "far", "input": "Who?", "previous_response_id": earlier.id}
        self.assertRaisesRegex(openai.BadRequestError, "guard", responses.create, **follow)
        for fields in ({"tools": [guards.TOOL]}, {"stop": "Zelda"}, {"text": "Zelda"}):
            self.assert_refused(self.ask("far", **fields), 400, "guard")
        self.assertEqual(self.provider.connections, 0)

        self.guard.judge, self.provider.script = guards.masks, hosted.says("Zelda!")
        self.assertEqual(responses.create(**follow).output_text, "某人!")
        self.assertIn("I am 某人", self.sent())

    def test_a_failure_is_recorded_with_its_cause_and_without_the_secret(self):
        def calls(name, arguments):
            function = {"name": name, "arguments": arguments}
            return [hosted.event({"tool_calls": [{"index": 0, "function": function}]}, "tool_calls")]

        self.izar(f"providers allow hasty {self.project}")
        self.izar(f"providers allow untrusted {self.project}")
        begun, quoted, seen = [hosted.event({"content": "a"})], f"your key {hosted.SECRET}", ""
        for route, script, status, cause in [
            ("hasty", self.provider.stall(), 503, "for 300 ms"),
            ("untrusted", None, 503, "TLS"),
            ("far", (401, quoted), 503, "does not accept Izar's key"),
            ("far", (402, quoted), 503, "balance"),
            ("far", (429, quoted), 429, "rate limit"),
            ("far", (500, quoted), 503, "status 500"),
            ("far", (503, quoted), 503, "overloaded"),
            ("far", (307, quoted), 503, "no redirect"),
            ("far", (422, f"wrong top_p for {quoted}"), 400, "`top_p`"),
            ("far", (400, "over the maximum context length"), 400, "context length"),
            ("far", (200, quoted), 503, "something other"),
            ("far", begun, 503, "cut its stream"),
            ("far", begun + [hosted.event({}, "insufficient_system_resource")], 503, "overloaded"),
            ("far", calls("", "{}"), 503, "tool call without"),
            ("far", [hosted.event({}, "tool_calls")], 503, "tool call without"),
            ("far", itertools.cycle(begun), 503, "much longer"),
        ]:
            self.provider.script = script
            answer = self.ask(route, tools=[TOOL])
            self.assert_refused(answer, status, cause)
            _, closing = self.records(answer)
            self.assertEqual(closing["status"], status)
            self.assertIn(cause, closing["outcome"]["failed"]["reason"])
            seen += f"{answer.text}{closing}"
        self.provider.script = begun
        self.assertIn("cut its stream", events(self.ask("far", stream=True))[-1]["error"]["message"])

        logs = "".join(file.read_text() for file in (self.folder / "cluster/logs").iterdir())
        self.assertNotIn(hosted.SECRET[-8:], f"{seen}{logs}{self.izar('providers')}")
        until(lambda: self.traffic("untrusted")["untrusted/deepseek-flash"]["errors"] == 1)

    def test_what_it_cannot_do_is_refused_by_name(self):
        for name, value in {"n": 2, "logprobs": True, "top_k": 5, "min_tokens": 2, "logit_bias": {"5": 1}}.items():
            self.assert_refused(self.ask("far", **{name: value}), 400, f"`{name}` is not supported")
        with self.assertRaisesRegex(openai.BadRequestError, "only answers chats"):
            self.openai(self.key).completions.create(model="far", prompt="hello")
        with self.assertRaisesRegex(openai.BadRequestError, "only answers chats"):
            self.openai(self.key).embeddings.create(model="far", input="hello")
        self.assertIn("no hosted model far/other", self.fails("routes set r far/other"))
        self.assertEqual(self.provider.connections, 0)

    def test_an_answer_is_never_cached_resumed_or_asked_for_twice(self):
        self.izar(f"projects set {self.project} --cache all")
        for _ in range(2):
            resumed = {"Last-Event-ID": events(self.ask("far", stream=True))[1]["event_id"]}
        self.assert_refused(self.ask("far", stream=True, headers=resumed), 400, "Last-Event-ID")
        once = {"Idempotency-Key": "once"}
        self.provider.script = (429, "later")
        failed, _ = self.records(self.ask("far", headers=once))
        self.provider.script = None
        second, closing = self.records(self.ask("far", headers=once))
        self.assertEqual((second["turn"] == failed["turn"], closing["status"]), (False, 200))
        self.assert_refused(self.ask("far", headers=once), 409, "idempotency_lost")
        self.assertEqual(len(self.provider.requests), 4)

    def test_the_retry_of_a_failed_hosted_turn_returns_to_the_local_model(self):
        self.izar(f"routes set back down --fallback {self.NAME}")
        once, self.provider.script = {"Idempotency-Key": "once"}, (402, "pay")
        self.records(self.ask("back", headers=once))
        self.izar("routes set back echo --no-fallback")
        first, second = (self.ask("back", headers=once).json() for _ in range(2))
        self.assertEqual((first["model"], first, len(self.provider.requests)), ("echo", second, 1))

    def test_a_batch_gives_up_and_records_each_attempt(self):
        client, self.provider.script = self.openai(self.key), [hosted.event({"content": "a"})]
        line = {"custom_id": "a", "method": "POST", "url": "/v1/chat/completions"}
        line["body"] = {"model": "far", "messages": said("hi")}
        file = client.files.create(file=("a.jsonl", json.dumps(line).encode()), purpose="batch")
        batch = client.batches.create(input_file_id=file.id, endpoint=line["url"], completion_window="24h")
        until(lambda: client.batches.retrieve(batch.id).request_counts.failed)
        [usage] = self.izar(f"usage --project {self.project}")["usage"]
        self.assertEqual((usage["calls"], len(self.provider.requests)), (6, 6))

    def test_a_controller_stays_ready_while_only_a_hosted_model_can_answer(self):
        self.addCleanup(self.serve, "echo", "echo", "--replicas 1")
        self.izar("models scale echo 0")
        until(lambda: self.ask("echo").status_code == 503)
        self.assertEqual(self.http.get(f"{self.endpoints[0]}/readyz").status_code, 200)


class Kept(Sites):
    def decided(self, at):
        allowed = [one["name"] for one in self.izar("providers", at) if one["projects"]]
        return allowed, [one["hosted"] for one in self.izar("routes", at)], self.izar("guards list", at)["guards"]

    def test_routes_guards_and_permissions_survive_a_partition_and_the_loss_of_both_sites(self):
        url = f'url = "http://localhost:{self.enterContext(guards.Service()).port}"\n'
        providers = "".join(f'[providers.{name}]\n{url}flavor = "vllm"\nmodels = ["m"]\n' for name in ("one", "two"))
        for at in (A, B):
            self.reconfigure(at, lambda text: f"{text}\n{providers}[guards.names]\n{url}")
        for line in ("providers allow one default", "routes set r echo --fallback two/m", "guards set default names"):
            self.change(line)
        with self.fault(cut=True):
            self.izar("providers deny one default", A)
            self.izar("providers allow two default", B)
        decided = self.decided(B)
        self.assertEqual((decided[0], decided[1], len(decided[2])), (["two"], ["two/m"], 1))
        self.assertEqual(self.decided(A), decided)

        backup = self.izar(f"backup --to {self.folder}/backups")["kept_as"]
        self.stop()
        for at in (A, B):
            shutil.rmtree(self.config(at).with_name("data"))
        self.izar(f"restore {backup} --config {self.config(A)}")
        self.start()
        until(lambda: self.decided(A) == self.decided(B) == decided)


class Llama(Hosting):
    """Real llama-servers as providers. `izar dev --engine` writes their GGUF file."""

    MODEL = "smollm2-135m"
    OPTIONS = "--engine llama.cpp --embeddings false --max-context 512"

    @classmethod
    def start(cls):
        super().start(seconds=LONG_WORK_LIMIT_S)

    @classmethod
    def setUpClass(cls):
        if not shutil.which("llama-server"):
            found = subprocess.check_output([ROOT / "tests/engines/run", "llama-path"], text=True)
            os.environ["PATH"] += os.pathsep + found.splitlines()[-1]
        super().setUpClass()
        cls.log = cls.folder / "llama.log"
        cls.ports = {name: services.free_port() for name in ("far", "twin")}
        cls.servers = {name: cls.run_server(port) for name, port in cls.ports.items()}

        (cls.folder / "far.secret").write_text(hosted.SECRET)
        settings = "\n[alerts.rules]\nIzarProviderDown = { for_s = 1 }\n"
        for name, port in cls.ports.items():
            settings += f'[providers.{name}]\nurl = "http://127.0.0.1:{port}/v1"\nflavor = "vllm"\n'
            settings += f'models = ["smol:135m"]\nsecret_file = "{cls.folder}/far.secret"\nprobe_interval_s = 10\n'
        cls.reconfigure(0, lambda text: text + settings)
        cls.izar("routes set far far/smol-135m")

    @classmethod
    def run_server(cls, port):
        cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
        line = ["llama-server", "-m", cache / "izar/models/HuggingFaceTB/SmolLM2-135M-Instruct.Q8_0.gguf"]
        line += f"--host 127.0.0.1 --port {port} -c 1024 -t 1 --temp 0 -v --api-key {hosted.SECRET}".split()
        server = cls.enterClassContext(subprocess.Popen(line, stderr=cls.enterClassContext(cls.log.open("a"))))
        cls.addClassCleanup(server.kill)
        until(lambda: cls.http.get(f"http://127.0.0.1:{port}/health").is_success)
        return server

    def test_two_servers_share_a_route_with_a_local_model_and_one_stops_under_load(self):
        def ask(user):
            answer = self.ask("shared", "Count to ten.", user=f"u{user}", stream=True, max_tokens=4, top_k=5)
            self.assertEqual(answer.status_code, 200, answer.text)
            return events(answer)

        def shares(users):
            return [self.answerer("shared", user=f"u{user}", max_tokens=1) for user in range(users)]

        def is_firing():
            alerts = self.izar("alerts list")["alerts"]
            return ("IzarProviderDown", "firing") in {(one["rule"], one["status"]) for one in alerts}

        far, twin, local = "far/smol-135m", "twin/smol-135m", self.ready["model"]
        self.izar(f"providers allow twin {self.project}")
        self.izar(f"routes set shared {far}=45 {twin}=45 {local}=10 --fallback {twin},{far},{local}")
        self.wait_until_ready("shared")
        before = shares(100)
        for model, weight in ((far, 45), (twin, 45), (local, 10)):
            self.assertAlmostEqual(before.count(model), weight, delta=9)

        chat = self.openai(self.key).chat.completions
        long = {"messages": said("Write a long story."), "max_tokens": 400, "user": f"u{before.index(twin)}"}
        with ThreadPoolExecutor(4) as pool:
            load = [pool.submit(ask, user) for user in range(80)]
            load[10].result()
            with chat.create(model="shared", stream=True, **long) as begun:
                self.servers["twin"].kill()
                self.assertRaisesRegex(openai.APIError, "cut its stream", list, begun)
        streams = [one.result() for one in load]
        failed = [stream for stream in streams if "error" in stream[-1]]
        for stream in failed:
            self.assertEqual(stream[0]["model"], twin)
            self.assertTrue(any(event["choices"][0]["delta"].get("content") for event in stream[:-1]))
        moved = sum(stream[0]["model"] != model for stream, model in zip(streams, before, strict=False))
        print(f"shares: {[before.count(one) for one in (far, twin, local)]}; {len(failed)} failed, {moved} moved")
        self.assertGreater(moved, 0)
        until(is_firing)

        self.servers["twin"] = self.run_server(self.ports["twin"])
        self.wait_until_ready("shared")
        self.assertEqual(shares(30), before[:30])
        until(lambda: not is_firing(), LONG_WORK_LIMIT_S)

    def test_every_client_gets_the_answer(self):
        for text in self.texts_of_all_clients("What is the capital of France?"):
            self.assertIn("Paris", text)
        schema = {"type": "object", "properties": {"city": {"enum": ["北京"]}}, "required": ["city"]}
        form = {"type": "json_schema", "json_schema": {"name": "city", "schema": schema}}
        answer = self.ask("far", response_format=form, max_tokens=60).json()
        self.assertEqual(json.loads(answer["choices"][0]["message"]["content"])["city"], "北京")
        self.assertLess(answer["usage"]["prompt_tokens"], 60, "the server's count, not the bytes")
        self.assert_refused(self.ask("far", "word " * 2000), 400, "context length")

    def test_it_gets_nothing_without_permission_and_no_identity_number(self):
        self.assert_refused(self.ask("far", "unpermitted", key=self.ready), 403, "provider_not_allowed")
        self.set_list("[personal] mask id-number")
        self.answerer("far", f"Remember {IDENTITY}.")
        until(lambda: b"Remember [id" in self.log.read_bytes())
        for text in (IDENTITY, "unpermitted"):
            self.assertNotIn(text.encode(), self.log.read_bytes())
