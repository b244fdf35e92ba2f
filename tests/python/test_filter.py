"""Word lists in a real cluster, in every dialect and while workers and controllers die."""

import json
import os
import secrets
import signal

import openai
import words
from cluster import ROOT, Cluster, until


def text(chunks):
    return "".join(choice.delta.content or "" for chunk in chunks for choice in chunk.choices)


class Projects(Cluster):
    """Each test has a project of its own. The default project shows what the model says without a list or a cache."""

    OPTIONS = "--echo-next-ms 10 --controllers 3"

    def setUp(self):
        self.project = f"p{secrets.token_hex(4)}"
        self.izar(f"tenants set {self.project}")
        self.izar(f"projects set {self.project} --tenant {self.project}")
        self.key = self.change(f"keys create --project {self.project}")["key"]

    def api(self, at=0, key=None):
        return openai.OpenAI(base_url=f"{self.endpoints[at]}/v1", api_key=key or self.key, http_client=self.http, max_retries=0)

    def chat(self, prompt="hello", at=0, key=None, **fields):
        fields = {"model": "echo", "messages": [{"role": "user", "content": prompt}], "max_tokens": 20, **fields}
        return self.api(at, key).chat.completions.create(**fields)

    def plain(self, prompt="hello", **fields):
        return self.chat(prompt, key=self.ready["key"], **fields).choices[0].message.content

    def set_list(self, text):
        (self.folder / "list.txt").write_text(text)
        return self.change(f"filters set {self.project} {self.folder}/list.txt --yes")

    def record(self, request_id):
        return until(lambda: (record := self.izar(f"explain {request_id}")["record"]) and record["closed_ms"] and record)


class Filter(Projects):
    def test_a_prompt_is_blocked_refused_or_masked_and_always_recorded(self):
        version = self.set_list('[secret] block\n内幕消息\n[advice] refuse input "Ask your adviser."\nstock tip\n[names] mask\nAnn\n')["version"]
        with self.assertRaises(openai.BadRequestError) as caught:
            self.chat("有內幕·消息吗", at=1, stream=True)
        self.assertEqual(caught.exception.code, "content_filter")
        record = self.record(caught.exception.request_id)
        self.assertEqual((record["outcome"], record["filter"], record["address"]), ("failed", version, "127.0.0.1"))
        self.assertEqual(record["hits"], [{"category": "secret", "verdict": "block", "count": 1}])

        once = {"extra_headers": {"Idempotency-Key": "tip"}, "n": 2}
        for refused in (self.chat("a STOCK-TIP?", at, **once) for at in (0, 1)):
            self.assertEqual([(one.message.content, one.finish_reason) for one in refused.choices], [("Ask your adviser.", "content_filter")] * 2)
        self.assertEqual(text(self.chat("stock tip", stream=True)), "Ask your adviser.")
        # The echo model's answer depends on every byte of the prompt.
        self.assertEqual(self.chat("Ann is planning").choices[0].message.content, self.plain("*** is planning"))

        complete = self.api().completions.create
        self.assertRaises(openai.BadRequestError, complete, model="echo", prompt=list("内幕消息".encode()))
        self.assertRaises(openai.BadRequestError, complete, model="echo", prompt=[2**31])
        self.assertRaises(openai.BadRequestError, complete, model="echo", prompt="x " * 200_000 + "内幕消息", extra_body={"truncate_prompt_tokens": 9})
        self.assertRaises(openai.BadRequestError, self.api().responses.create, model="echo", input="hello", instructions="内幕消息")
        self.assertRaises(openai.BadRequestError, self.api().responses.create, model="echo", input="内幕消息", background=True)
        self.assertRaisesRegex(openai.BadRequestError, "as text", complete, model="echo", prompt=list(b"Ann"))
        self.assertRaisesRegex(openai.BadRequestError, "secret", self.chat, tools=[{"type": "function", "function": {"name": "f", "description": "内幕消息"}}])
        self.assertRaisesRegex(openai.BadRequestError, "log-probabilities", self.chat, logprobs=True)

    def test_a_refused_prompt_does_not_reach_the_model_in_a_later_turn(self):
        self.set_list('[advice] refuse "No."\nstock tip\n')
        first = self.api().responses.create(model="echo", input="a stock tip")
        second = self.api().responses.create(model="echo", input="well?", previous_response_id=first.id, max_output_tokens=20)
        said = [{"role": role, "content": text} for role, text in [("user", "*"), ("assistant", "No."), ("user", "well?")]]
        self.assertEqual(second.output_text, self.plain(messages=said))

    def test_an_answer_ends_before_a_blocked_term_in_every_dialect(self):
        said = self.plain().split()
        self.set_list(f"[secret] block output\n{' '.join(said[5:8])}\n[watch] flag\n{said[0]}\n")
        expected = " ".join(["", *said[:5], ""])

        chunks = list(self.chat(stream=True))
        self.assertEqual((text(chunks), chunks[-1].choices[0].finish_reason), (expected, "content_filter"))
        whole = self.chat()
        self.assertEqual((whole.choices[0].message.content, whole.usage.completion_tokens), (expected, 9))
        self.assertEqual([hit["category"] for hit in self.record(whole._request_id)["answer_hits"]], ["secret", "watch"])
        response = self.api().responses.create(model="echo", input="hello", max_output_tokens=20)
        self.assertEqual((response.output_text, response.incomplete_details.reason), (expected, "content_filter"))
        self.assertEqual(self.api(1).responses.retrieve(response.id), response)

        body = {"model": "echo", "max_tokens": 20, "messages": [{"role": "user", "content": "hello"}]}
        message = self.http.post(f"{self.endpoints[0]}/v1/messages", headers={"x-api-key": self.key}, json=body).json()
        self.assertEqual((message["content"][0]["text"], message["stop_reason"]), (expected, "refusal"))
        signed = self.client(self.pair(f"--project {self.project}")).chat.complete(model="echo", prompt="hello", max_tokens=20)["data"]
        self.assertEqual((signed["text"], signed["finish_reason"]), (expected, "content_filter"))
        # A stop string ends the answer while the beginning of the term is held back.
        self.assertEqual(self.chat(stop=[f" {said[6]} {said[7]}"]).choices[0].message.content, expected + said[5])

    def test_held_text_stays_held_while_a_stream_moves_and_its_list_is_replaced(self):
        said = self.plain(max_tokens=300).split()
        # Most of the answer is inside a term at any moment.
        terms = "\n".join(" ".join(said[at : at + 9]) for at in range(0, 300, 10))
        self.set_list(f"[names] mask\n{terms}\n")
        expected = "".join(" " + (word if at % 10 == 9 else "*" * len(word)) for at, word in enumerate(said))

        with self.hold(105):
            with self.chat(max_tokens=300, stream=True) as stream:
                first = [next(stream) for _ in range(4)]
            resumed = self.chat(at=1, max_tokens=300, stream=True, extra_headers={"Last-Event-ID": first[-1].event_id})
            first.append(next(resumed))
            for process in json.loads(self.file.read_text())["processes"]:
                if process["role"] == "worker":
                    os.kill(process["pid"], signal.SIGKILL)
            self.set_list(f"[secret] block\n{said[-1]}\n")
        self.assertEqual(text([*first, *resumed]), expected)
        self.assertEqual(self.chat(max_tokens=300).choices[0].finish_reason, "content_filter")

    def test_a_list_from_the_package_index_survives_a_restart(self):
        terms = words.terms()
        self.assertGreater(len(terms), 14_000)
        written = "[abuse] block input\n" + "\n".join(terms)
        self.set_list(written)
        self.kill(1)
        self.recover()
        self.assertEqual(self.izar(f"filters show {self.project}", 1)["text"], written)
        for term in terms[::1000]:
            self.assertRaisesRegex(openai.BadRequestError, "abuse", self.chat, f"so {term.upper()}!", at=1)
        self.chat("Please explain the classic assessment in Scunthorpe.", at=1)
        self.change(f"filters remove {self.project} --yes")
        self.chat(terms[0])

    def test_a_wrong_list_is_refused_and_the_old_one_stays(self):
        version, path = self.set_list("[secret] block\nmerger\n")["version"], self.folder / "wrong.txt"
        for written, expected in [
            (b"[secret] drop\nmerger\n", "line 1: `drop` is not a verdict"),
            (b"[secret] block\nmerger\n[allow]\nMERGER\n", "line 2: this term is allowed in line 4"),
            ("[secret] block\n内幕消息\n夜莺".encode("gb18030"), "name its encoding"),
            ("[secret] block\n内幕消息\n夜莺".encode("utf-16")[:-1], "line 3 has bytes that are not valid"),
            (b"[secret] block\nmerger;bid;offer\n[other] drop\n", "line 3: `drop` is not a verdict"),
        ]:
            path.write_bytes(written)
            self.assertIn(expected, self.fails(f"filters set {self.project} {path}"))
        self.assertIn("there is no project", self.fails(f"filters set nobody {self.folder}/list.txt"))
        self.assertIn("has no word list", self.fails("filters remove default --yes"))
        self.assertEqual(self.izar(f"filters show {self.project}")["version"], version)
        self.assertIn({"word_list": version}, [act["after"] for act in self.izar("acts")["acts"]])

    def test_a_tool_call_with_a_masked_term_is_withheld(self):
        self.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        self.izar("models deploy tiny")
        self.set_list("[names] mask output\nnightingale\n")
        schema = {"type": "object", "properties": {"a": {"const": "Nightingale"}}, "required": ["a"], "additionalProperties": False}
        tools = [{"type": "function", "function": {"name": "f", "parameters": schema}}]
        until(lambda: all(self.izar("status", at)["deployments"][-1]["ready"] for at in range(3)))
        [choice] = self.chat(model="tiny", tools=tools, tool_choice="required", max_tokens=120, seed=1).choices
        self.assertEqual((choice.message.tool_calls, choice.finish_reason), (None, "content_filter"))
