"""Hosted models as ordinary targets: trials and probes, dialects, errors, bills, batches and proxies."""

import itertools
import json
import shutil
import subprocess
import time
import unittest

import anthropic
import drawn
import hosted
import services
import test_admin
from cluster import IZAR, until
from test_routes import CITY, TOOL, Hosting, events, said

FAR, NEXT = "far/deepseek-flash", "next/deepseek-flash"
FLAVORS = ("bailian", "volcengine", "siliconflow", "azure", "vllm")
NEEDS_CITY = CITY | {"required": ["city"]}


def form(schema, strict=True):
    named = {"name": "n", "strict": strict, "schema": schema}
    return {"response_format": {"type": "json_schema", "json_schema": named}}


def error(code, message="No."):
    return {"error": {"code": code, "message": message}}


def data(chunk):
    return f"data: {json.dumps(chunk)}\n\n".encode()


class Configured(Hosting):
    @classmethod
    def configure(cls, providers, more=""):
        """Gives each provider a route of its name. By default, it is the stand-in for DeepSeek."""
        (cls.folder / "far.secret").write_text(hosted.SECRET)
        (cls.folder / "wrong.secret").write_text("mistaken")
        usual = {"url": f"http://127.0.0.1:{cls.provider.port}", "flavor": "deepseek", "models": ["deepseek-flash"]}
        usual["secret_file"] = f"{cls.folder}/far.secret"
        for name, own in providers.items():
            more += f"\n[providers.{name}]\n"
            more += "".join(f"{key} = {json.dumps(value)}\n" for key, value in (usual | own).items())
        cls.reconfigure(0, lambda text: f"{text}\n{more}")
        for name, own in providers.items():
            cls.izar(f"routes set {name} {name}/{(usual | own)['models'][0]}")
        cls.izar("models deploy echo --name down --replicas 0")
        cls.izar(f"routes set mixed down --fallback {FAR}")

    def setUp(self):
        super().setUp()
        self.provider.reset()

    def permit(self, *providers):
        for name in providers:
            self.izar(f"providers allow {name} {self.project}")

    def run_izar(self, words):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()]
        return subprocess.run(line, capture_output=True, text=True)

    def assert_named(self, provider, check):
        """The trial names what is wrong, and clients get 503."""
        done = self.run_izar(f"providers test {provider}")
        self.assertRegex(done.stdout, f" {check} +FAILED")
        self.assertEqual(done.returncode, 1)
        self.permit(provider)
        self.assert_refused(self.ask(provider), 503, "provider_unavailable")

    def logs(self):
        return "".join(file.read_text() for file in (self.folder / "cluster/logs").iterdir())


class Providers(Configured):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.provider, cls.next, cls.probed, cls.overdue = (cls.enterClassContext(hosted.Provider()) for _ in range(4))
        # Its ten refused probes pass while other tests run.
        cls.overdue.script = (429, error("PostpaidBillOverdue"))
        own = {
            "far": {"images": True, "context": 2000},
            "next": {"url": f"http://127.0.0.1:{cls.next.port}"},
            "probed": {"url": f"http://127.0.0.1:{cls.probed.port}", "probe_interval_s": 1},
            "overdue": {"url": f"http://127.0.0.1:{cls.overdue.port}", "probe_interval_s": 1},
            "hasty": {"silence_ms": 300},
            "whole": {"flavor": "vllm", "stream": False},
            "qwen": {"flavor": "bailian", "stream": False},
            "miscounting": {"detect_truncation": False},
            "keyless": {"secret_file": f"{cls.folder}/wrong.secret"},
            "retired": {"models": ["deepseek-chat"]},
            "plain": {"url": f"http://127.0.0.2:{cls.provider.port}", "allow_http": True},
        }
        cls.configure(own | {name: {"flavor": name, "context": 4000} for name in FLAVORS})
        cls.izar(f"routes set chain {FAR} --fallback {NEXT},echo")

    def setUp(self):
        super().setUp()
        self.next.reset()

    def sent(self):
        return self.provider.requests[-1][1]

    def changes(self, *arguments, **fields):
        answer = self.ask(*arguments, **fields)
        self.assertEqual(answer.status_code, 200, answer.text)
        return answer.headers.get("x-izar-omitted")

    def test_a_trial_names_what_works_and_what_is_wrong(self):
        def lacking():
            [trial] = self.izar("providers test far")
            return [one["check"] for one in trial["checks"] if one["problem"]]

        self.assertEqual(lacking(), [])
        self.provider.script = hosted.says("Fine.", None)
        self.assertEqual(lacking(), ["usage", "tools", "forced tool", "schema", "thinking"])
        self.provider.reset()
        for provider, check in {"keyless": "key", "retired": "model", "plain": "network"}.items():
            self.assert_named(provider, check)
        self.assertIn("no provider nobody", self.fails("providers test nobody"))

    def test_a_probe_feeds_routing_and_the_doctor(self):
        name = "probed/deepseek-flash"
        self.permit("probed")
        self.izar(f"routes set watched {name} --fallback echo")
        self.probed.script = (402, "pay")
        until(lambda: self.traffic("watched")[name]["ready"] is False)
        self.assertEqual(self.answerer("watched"), "echo")
        self.assertEqual(
            {json.dumps(body["messages"]) for _, body in self.probed.requests}, {json.dumps(said("Say OK."))}
        )
        found = (f"{name} fails its probe", "provider far is not probed", "provider plain has allow_http")
        until(lambda: all(map(" ".join(self.run_izar("doctor").stdout.split()).__contains__, found)))
        self.probed.script = None
        until(lambda: self.answerer("watched") == name)
        self.assertEqual(self.provider.connections, 0)

    def test_ten_refused_probes_are_a_failure_until_anything_is_answered(self):
        name = "overdue/deepseek-flash"
        self.permit("overdue")
        self.izar(f"routes set unpaid {name} --fallback echo")
        until(lambda: "has refused its last 10 probes" in " ".join(self.run_izar("doctor").stdout.split()))
        self.assertIs(self.traffic("unpaid")[name]["ready"], False)
        self.assertEqual(self.answerer("unpaid"), "echo")
        # Only its probes are refused now. As a route's last model, it is still asked, and an answer counts.
        self.overdue.script = lambda body: (429, "no") if body["messages"] == said("Say OK.") else hosted.says("Fine.")
        until(lambda: self.answerer("overdue") == name and self.traffic("unpaid")[name]["ready"])

    def test_empty_arguments_fail_if_the_tool_requires_a_field(self):
        needy = {"type": "function", "function": {"name": "weather", "parameters": NEEDS_CITY}}
        for arguments in ("", "{}"):
            self.provider.script = hosted.calls("weather", arguments)
            for stream in (False, True):
                self.assertRegex(self.ask("far", tools=[needy], stream=stream).text, "empty arguments.*stream = false")
            [call] = self.ask("far", tools=[TOOL]).json()["choices"][0]["message"]["tool_calls"]
            self.assertEqual(call["function"]["arguments"], "{}")

    def test_a_setting_asks_a_provider_without_streaming(self):
        self.permit("whole")
        functions = [{"name": "weather", "arguments": json.dumps({"city": city})} for city in ("Oslo", "Rome")]
        made = [{"type": "function", "function": function} for function in functions]
        self.provider.script = hosted.completion({"tool_calls": made}, "tool_calls")
        answer = self.ask("whole", tools=[TOOL]).json()
        self.assertEqual([call["function"] for call in answer["choices"][0]["message"]["tool_calls"]], functions)
        self.assertEqual(answer["usage"]["completion_tokens"], 7)

        self.provider.script = hosted.completion({"content": "<think>Hm.</think>Fine."})
        deltas = [choice["delta"] for event in events(self.ask("whole", stream=True)) for choice in event["choices"]]
        self.assertEqual("".join(delta.get("content") or "" for delta in deltas), "Fine.")
        # vLLM refuses `stream_options` without a stream.
        self.assertEqual((self.sent()["stream"], "stream_options" in self.sent()), (False, False))
        self.provider.script = [b"<html>"]
        self.assert_refused(self.ask("whole"), 503, "other than a chat completion")

        empty = [{"type": "function", "function": {"name": "weather", "arguments": "{}"}}]
        self.provider.script = hosted.completion({"tool_calls": empty}, "tool_calls")
        needy = {"type": "function", "function": {"name": "weather", "parameters": NEEDS_CITY}}
        answer = self.ask("whole", tools=[needy])
        self.assert_refused(answer, 503, "empty arguments")
        self.assertNotIn("stream = false", answer.text)

    def test_an_answer_fails_if_the_provider_has_cut_its_prompt(self):
        # About 9,000 tokens.
        text = "word " * 6000
        self.provider.script = hosted.says("No.", {"prompt_tokens": 6000, "completion_tokens": 2})
        self.assertIsNone(self.changes("far", text))
        self.provider.script = hosted.says("No.", {"prompt_tokens": 2048, "completion_tokens": 2})
        whole, streamed = (self.ask("far", text, stream=stream) for stream in (False, True))
        self.assert_refused(whole, 400, "has read only 2048")
        self.assertEqual(events(streamed)[-1]["error"]["code"], "context_length_exceeded")
        for answer in (whole, streamed):
            line = f"audit search --request {answer.headers['x-request-id']} --event prompt_truncated"
            [found] = until(lambda line=line: self.izar(line)["records"])
            noted = found["record"]["what"]
            self.assertEqual((noted["estimated_tokens"], noted["reported_tokens"]), (9000, 2048))
        self.permit("miscounting")
        self.assertIsNone(self.changes("miscounting", text))

    def test_bailian_thinks_without_a_stream_only_if_it_is_asked_to(self):
        self.permit("qwen", "bailian")
        self.provider.script = hosted.completion({"content": "Fine."})
        self.assertEqual((self.changes("qwen"), self.sent()["enable_thinking"]), ("thinking=disabled", False))
        self.assertEqual((self.changes("qwen", enable_thinking=True), self.sent()["enable_thinking"]), (None, True))
        self.provider.requests.clear()
        self.run_izar("providers test qwen")
        self.assertIs(self.provider.requests[0][1]["enable_thinking"], False)
        self.provider.script = hosted.says("Fine.")
        self.assertEqual((self.changes("bailian"), "enable_thinking" in self.sent()), (None, False))

    def test_thinking_in_the_text_arrives_as_reasoning_with_its_values_restored_and_filtered(self):
        self.permit("vllm")
        self.set_list("[personal] pseudonymize mobile-number\n[secret] mask\nnightingale")
        self.provider.script = lambda body: hosted.says(
            f"<think>\n{body['messages'][-1]['content']} nightingale\n</think>\n\nDone."
        )
        message = self.ask("vllm", "Call 13812345678 for").json()["choices"][0]["message"]
        self.assertEqual(message["content"], "Done.")
        self.assertRegex(message["reasoning_content"], r"^Call 13812345678 for \*+$")
        self.assertNotIn("13812345678", json.dumps(self.sent()))

    def test_deepseek_takes_ordinary_requests_and_each_change_is_named(self):
        call = {"id": "a", "type": "function", "function": {"name": "weather", "arguments": "{}"}}
        text, calling = {"role": "assistant", "content": "Wait."}, {"role": "assistant", "tool_calls": [call]}
        result = {"role": "tool", "tool_call_id": "a", "content": "21"}
        closed = NEEDS_CITY | {"additionalProperties": False}
        strict = {"type": "function", "function": {"name": "f", "strict": True, "parameters": closed}}
        for fields, named in [
            ({"tools": [TOOL], "tool_choice": "required"}, "thinking=disabled"),
            ({"temperature": 0}, "thinking=disabled"),
            ({"temperature": 0, "reasoning_effort": "high"}, "temperature=unsupported"),
            ({"response_format": {"type": "json_object"}}, "response_format=prompted"),
            ({"response_format": {"type": "json_object"}, "text": "As JSON, please."}, None),
            (form(CITY, False), "response_format=prompted"),
            ({"tools": [strict], **form(CITY)}, "tools.strict=checked, response_format=prompted"),
            ({"tools": [strict, TOOL]}, "tools.strict=checked"),
            ({"tools": [{"type": "function", "function": {"name": "f", "parameters": {}}}], "seed": -2}, None),
            ({"tools": [TOOL], "messages": [*said("hi"), text, calling, result]}, None),
            ({"tools": [TOOL], "messages": [*said("hi"), calling, text, result]}, "messages=joined"),
            ({"max_tokens": 30_000}, "max_tokens=lowered"),
        ]:
            with self.subTest(str(fields)):
                self.assertEqual(self.changes("far", **fields), named)

    def test_each_flavor_gets_its_own_spelling(self):
        self.provider.script = hosted.says('{"city": "x"}')
        self.permit(*FLAVORS)
        for flavor, kind, expected in [
            ("bailian", "json_object", {"enable_thinking": False, "max_tokens": 16}),
            ("siliconflow", "json_object", {"enable_thinking": False}),
            ("volcengine", "json_schema", {"thinking": {"type": "disabled"}}),
            ("vllm", "json_schema", {"chat_template_kwargs": {"enable_thinking": False, "thinking": False}}),
            ("azure", "json_schema", {"reasoning_effort": "none", "max_completion_tokens": 16}),
        ]:
            self.answerer(flavor, reasoning_effort="none", **form(CITY))
            self.assertEqual(self.sent(), self.sent() | expected)
            self.assertEqual(self.sent()["response_format"]["type"], kind)
        self.assertFalse(self.sent()["response_format"]["json_schema"]["strict"])
        self.assertEqual(self.provider.requests[-1][0]["api-key"], hosted.SECRET)
        self.answerer("vllm", top_k=5, max_tokens=None)
        self.assertEqual(self.sent()["top_k"], 5)
        self.assertLess(self.sent()["max_tokens"], 4000)
        self.provider.script = (429, error("insufficient_quota"))
        self.assert_refused(self.ask("bailian"), 429, "rate limit")
        self.assert_refused(self.ask("azure"), 503, "unpaid")

    def test_a_conversation_is_shortened_if_its_client_allows_that(self):
        self.allow("--documents")
        create = self.openai(self.key).responses.with_raw_response.create
        turns = [{"role": role, "content": "word " * 300} for role in ("user", "assistant") * 5] + said("last")
        cut = create(model="far", input=turns, truncation="auto")
        self.assertEqual((cut.headers["x-izar-omitted"], len(self.sent()["messages"])), ("input=truncated", 3))
        later = create(model="far", input="more", previous_response_id=cut.parse().id, truncation="auto")
        self.assertEqual(
            (later.headers["x-izar-omitted"], self.sent()["messages"]), ("stored_turns=truncated", said("more"))
        )

    def test_answers_are_held_to_strict_schemas_and_forced_tools(self):
        self.provider.script = hosted.says('{"town": 1}')
        self.assert_refused(self.ask("far", **form(NEEDS_CITY)), 503, "does not conform")
        self.assertIn(
            "does not conform", events(self.ask("far", stream=True, **form(NEEDS_CITY)))[-1]["error"]["message"]
        )
        self.answerer("far", **form(NEEDS_CITY, False))
        self.assert_refused(self.ask("far", **form({"$ref": "other.json"})), 400, "schema is invalid")
        self.assert_refused(self.ask("far", tools=[TOOL], tool_choice="required"), 503, "did not call")
        self.provider.script = hosted.calls("f", "{}")
        strict = {"type": "function", "function": {"name": "f", "strict": True, "parameters": NEEDS_CITY}}
        self.assert_refused(self.ask("far", tools=[strict]), 503, "does not conform")
        self.provider.script = [hosted.event({"content": '{"ci'}, "length")]
        self.answerer("far", **form(NEEDS_CITY))

        self.set_list("[personal] pseudonymize mobile-number")
        self.provider.script = lambda body: hosted.says(json.dumps(body["messages"][-1]["content"]))
        self.answerer("far", "13812345678", **form({"type": "string", "pattern": "^[0-9]{11}$"}))

    def test_a_target_that_lacks_a_feature_or_a_permission_is_skipped(self):
        self.izar(f"routes set pair {FAR}=1000000 echo=1")
        self.assertEqual((self.answerer("pair"), self.answerer("pair", key=self.ready)), (FAR, "echo"))
        self.assertEqual(self.answerer("pair", top_k=5), "echo")
        self.provider.script = (400, "This response_format type is unavailable now")
        self.assertEqual(self.answerer("pair"), "echo")
        for fields in ({}, {"top_k": 5}, {"tools": [TOOL], "tool_choice": "required", "reasoning_effort": "high"}):
            self.assertEqual([self.ask(route, **fields).status_code for route in ("far", "mixed")], [400, 503])

    def test_errors_keep_their_cause_and_operators_get_no_text_of_users(self):
        self.provider.headers = {"X-Request-Id": "r-4711", "Retry-After": "45"}
        for script, status, words in [
            ((400, error("Arrearage", "See help/model-studio")), 503, "unpaid"),
            ((403, error("AccountOverdueError")), 503, "unpaid"),
            ((403, {"code": 30001, "message": "No."}), 503, "unpaid"),
            ((400, {"code": 20012, "message": "No."}), 503, "does not know"),
            ((400, "Range of input length should be [1, 9]"), 400, "context_length_exceeded"),
            ((400, "Your request exceeded model token limit: 9"), 400, "context_length_exceeded"),
            ((400, "Content Exists Risk"), 400, "content_filter"),
            ((400, error("SensitiveContentDetected.Violence")), 400, "content_filter"),
            ([data(error("data_inspection_failed"))], 400, "content_filter"),
            ((400, error("bad_nightingale", "nightingale")), 400, "invalid_value"),
            ((429, "Slow down."), 429, "rate_limit_exceeded"),
        ]:
            self.provider.script = script
            answer = self.ask("far", "nightingale")
            self.assert_refused(answer, status, words)
        self.assertEqual(answer.headers["retry-after"], "45")
        for seen in (self.logs(), str(self.izar(f"audit search --project {self.project}"))):
            self.assertIn("its code: Arrearage, its request id: r-4711", seen)
            self.assertNotIn("nightingale", seen)

        self.provider.script = (400, error("context_length_exceeded"))
        with self.assertRaisesRegex(anthropic.BadRequestError, "prompt is too long"):
            self.anthropic().messages.create(model="far", messages=said("hi"), max_tokens=9)
        ends = {"content_filter": data(error("data_inspection_failed")), "stop": hosted.event({}, "eos_token")}
        for reason, last in ends.items():
            self.provider.script = [hosted.event({"content": "a"}), last]
            self.assertEqual(self.ask("far").json()["choices"][0]["finish_reason"], reason)

    def test_an_endless_reply_fails_its_request_alone(self):
        self.permit("hasty", "next")
        for piece in (hosted.KEEP_ALIVE * 99, hosted.event({}, usage=hosted.USAGE), b"x" * 9999):
            self.provider.script = itertools.repeat(piece)
            self.assert_refused(self.ask("hasty"), 503, "provider_unavailable")
        self.assertEqual(self.answerer("next"), NEXT)

    def test_an_idle_hosted_model_is_not_called_unknown(self):
        for command in ("history", "turns list", "usage"):
            idle = f"{command} --project {self.project} --model"
            self.assertNotIn("no such model", self.run_izar(f"{idle} {FAR}").stderr)
        self.assertIn(f"did you mean {FAR}?", self.fails(f"turns list --model {FAR[:-1]}"))
        self.assertIn("chain is a route", self.fails("turns list --model chain"))

    def test_a_failure_before_the_first_token_is_passed_on_and_each_sending_is_recorded(self):
        def late(_):
            # A stream without a fall-back begins after 3 s.
            yield from itertools.islice(self.provider.stall(), 70)

        self.permit("next")
        self.provider.script, self.next.script = (500, "oops"), (429, "later")
        once = {"Idempotency-Key": "once"}
        first, again = (self.ask("chain", headers=once).json() for _ in range(2))
        self.assertEqual((first["model"], first["id"]), ("echo", again["id"]))
        opened = self.izar(f"audit search --project {self.project} --event turn_opened")["records"]
        self.assertCountEqual([one["record"]["what"]["opening"]["deployment"] for one in opened], [FAR, NEXT, "echo"])
        self.assertEqual(self.run_izar(f"turns list --project {self.project}").stdout.count("at most "), 2)
        trail = self.run_izar(f"audit search --project {self.project}").stdout
        self.assertEqual(trail.count("tokens reserved for the prompt"), 2)
        self.assertIn("allowed, without documents", trail)
        turns = self.izar(f"turns list --project {self.project}")["turns"]
        for listed in (opened, turns):
            self.assertCountEqual([one.get("is_reservation") for one in listed], [True, True, None])
        self.izar(f"audit export --cef --to {self.folder}/exported")
        [cef] = self.folder.glob("exported/*.cef")
        self.assertRegex(cef.read_text(), rf"{NEXT}, \d+ tokens reserved for the prompt")

        self.izar(f"routes set counted {FAR} --fallback echo")
        self.assertNotIn("also_h", self.run_izar("audit search --event administered").stdout)
        self.assertEqual(self.answerer("counted"), "echo")
        expected = [(1, 1), (1, 0)]
        until(lambda: [(one["requests"], one["passed_on"]) for one in self.traffic("counted").values()] == expected)

        self.next.reset()
        limits = "--concurrent-requests 1 --requests-per-second 1 --burst 1"
        signed = self.signed(
            self.izar(f"keys create --pair --project {self.project} {limits}"),
            json.dumps({"model": "chain", "prompt": "hi", "max_tokens": 9}).encode(),
        )
        self.assertIn("晴", self.send(signed).text)
        responses = self.openai(self.key).responses
        self.assertEqual(responses.retrieve(responses.create(model="chain", input="hi").id).model, NEXT)
        self.provider.reset()
        self.provider.script = late
        self.assertEqual(self.answerer("chain", stream=True), NEXT)

        self.next.reset()
        for script, status in (((400, "Content Exists Risk"), 400), ([hosted.event({"content": "a"})], 503)):
            self.provider.script = script
            self.assertEqual(self.ask("chain").status_code, status)
        self.assertEqual(self.next.connections, 0)

    def test_reported_usage_counts_wherever_it_stands(self):
        usage, text = {"prompt_tokens": 21, "completion_tokens": 5}, hosted.event({"content": "a"})
        for script in (
            [text, data({"choices": [{"finish_reason": "stop", "usage": usage}]})],
            [text, hosted.event({}, "stop"), data({"choices": [], "usage": usage})],
            [hosted.event({"content": "a"}, usage=usage)],
        ):
            self.provider.script = script
            self.records(self.ask("far"))
        [line] = self.izar(f"usage --project {self.project}")["usage"]
        self.assertEqual(
            (line["prompt_tokens"], line["completion_tokens"], line.get("estimated_tokens")), (63, 15, None)
        )

    def test_estimates_follow_deepseeks_rule_of_thumb_and_are_marked(self):
        total = 0
        for text, rate in (
            ("The loan is repaid in 36 monthly instalments. " * 5, 0.3),
            ("贷款按月等额偿还，共三十六期。" * 9, 0.6),
        ):
            self.provider.script = hosted.says(text, None)
            answer = self.ask("far", text, max_tokens=500)
            usage = answer.json()["usage"]
            for side in ("prompt_tokens", "completion_tokens"):
                self.assertAlmostEqual(usage[side] / (rate * len(text)), 1, delta=0.1)
            self.assertEqual((usage["estimated"], answer.headers["x-izar-usage"]), (True, "estimated"))
            total += usage["total_tokens"]
            self.records(answer)
        for option in ("", "--monthly"):
            self.assertEqual(
                self.izar(f"usage --project {self.project} {option}")["usage"][0]["estimated_tokens"], total
            )
        self.assertIn("ESTIMATED", self.run_izar("usage").stdout)

    def test_an_image_reserves_a_fixed_price(self):
        self.allow("--documents")
        self.provider.script = hosted.says("a", None)
        messages = [drawn.user("What is it?", drawn.noise(1))]
        answer = self.ask("far", messages=messages)
        self.assertAlmostEqual(self.records(answer)[0]["prompt_tokens"], 4096, delta=300)
        self.assertAlmostEqual(answer.json()["usage"]["prompt_tokens"], 1024, delta=20)
        poor = self.izar(f"keys create --project {self.project} --tokens-per-day 4000")
        self.assert_refused(self.ask("far", messages=messages, key=poor), 429, "insufficient_quota")


class Batches(Configured):
    WINDOW_S = 100

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.provider = cls.enterClassContext(hosted.Provider())
        cls.configure({"far": {}}, f"[limits]\nbatch_window_ms = {cls.WINDOW_S * 1000}")
        cls.izar(f"routes set weighted {FAR}=1000000 down=1")

    def test_a_fall_back_gets_only_the_last_quarter_and_a_rate_limit_uses_no_attempt(self):
        def script(body):
            route = body["messages"][0]["content"]
            arrived[route].append(time.time())
            return (429, "later") if route == "far" and len(arrived[route]) < 8 else hosted.says("Fine.")

        arrived = {"far": [], "weighted": [], "mixed": []}
        client, self.provider.script, self.provider.headers = self.openai(self.key), script, {"Retry-After": "3"}
        line = {"method": "POST", "url": "/v1/chat/completions"}
        lines = [line | {"custom_id": route, "body": {"model": route, "messages": said(route)}} for route in arrived]
        file = client.files.create(file=("a.jsonl", "\n".join(map(json.dumps, lines)).encode()), purpose="batch")
        batch = client.batches.create(input_file_id=file.id, endpoint=line["url"], completion_window="24h")
        until(lambda: client.batches.retrieve(batch.id).request_counts.completed == 3, 2 * self.WINDOW_S)
        last_quarter = batch.expires_at - self.WINDOW_S / 4 - 1
        self.assertEqual([times[0] > last_quarter for times in arrived.values()], [False, False, True])
        self.assertEqual([len(times) for times in arrived.values()], [8, 1, 1])
        self.assertGreaterEqual(min(later - earlier for earlier, later in itertools.pairwise(arrived["far"])), 3)


@unittest.skipUnless(shutil.which("tinyproxy"), "tinyproxy is not installed")
class Proxy(Configured):
    PASSWORD = "open-sesame"
    start_provider = test_admin.Oidc.start_provider
    stop_provider = test_admin.Oidc.stop_provider
    sign_in = test_admin.Oidc.sign_in
    call = test_admin.Oidc.call

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        tls, port = services.only_tls_1_2(cls.folder / "far.pem"), services.free_port()
        cls.provider, cls.webhook = (cls.enterClassContext(hosted.Provider(tls)) for _ in range(2))
        cls.webhook.script = [b"{}"]
        cls.log, config = cls.folder / "proxy.log", cls.folder / "proxy.conf"
        config.write_text(f'Listen 127.0.0.1\nPort {port}\nBasicAuth izar {cls.PASSWORD}\nLogFile "{cls.log}"\n')
        cls.addClassCleanup(cls.enterClassContext(subprocess.Popen(["tinyproxy", "-d", "-c", config])).kill)
        until(lambda: cls.log.exists() and "Accepting connections" in cls.log.read_text())

        (cls.folder / "proxy.secret").write_text(f"{cls.PASSWORD}\n")
        (cls.folder / "hook.secret").write_text(f"https://localhost:{cls.webhook.port}/")
        far = {"url": f"https://localhost:{cls.provider.port}", "ca": f"{cls.folder}/far.pem", "proxy_user": "izar"}
        far |= {"proxy": f"http://127.0.0.1:{port}", "proxy_password_file": f"{cls.folder}/proxy.secret"}
        own = {
            "far": far,
            "refused": far | {"proxy_password_file": f"{cls.folder}/wrong.secret"},
            "gone": far | {"proxy": f"http://127.0.0.2:{port}"},
            "untrusted": far | {"ca": cls.ready["ca"]},
        }
        hook = f'format = "json"\nurl_file = "{cls.folder}/hook.secret"\nca = "{cls.folder}/far.pem"\n'
        (cls.folder / "signing.secret").write_text("a" * 44)
        cls.configure(own, f'[alerts.webhooks.own]\n{hook}secret_file = "{cls.folder}/signing.secret"\n')

    def test_only_the_provider_is_reached_through_its_proxy(self):
        port = self.provider.port
        self.start_provider("RS256")
        oidc = f'\n[admin.oidc]\nissuer = "{self.issuer}"\naudience = "izar"\nca = "{self.ready["ca"]}"\n'
        self.reconfigure(0, lambda text: text + oidc + 'roles = { system = "ops", security = "sec", audit = "aud" }\n')
        self.assertEqual(self.call(self.sign_in("ops")["id_token"]).json()["roles"], ["system"])
        self.izar("alerts test")
        self.assertTrue(self.webhook.requests)
        self.assertEqual(self.answerer("far"), FAR)
        asked = {line.split("): ")[1] for line in self.log.read_text().splitlines() if "Request (file" in line}
        self.assertEqual(asked, {f"CONNECT localhost:{port} HTTP/1.1"})
        self.assertNotIn(self.PASSWORD, f"{self.logs()}{self.izar('providers')}")

    def test_a_wrong_password_address_or_certificate_is_named(self):
        for provider, check in {"refused": "proxy", "gone": "proxy", "untrusted": "certificate"}.items():
            self.assert_named(provider, check)
