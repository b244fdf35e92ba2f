"""What models, providers, guards and clients read of a user's text."""

import base64
import json
import os
import random
import re
import shutil
import struct
import subprocess
import unittest
import zlib
from urllib.parse import quote

import drawn
import hosted
import openai
import test_guard_services as guards
import test_routes as routes
from cluster import IZAR, ROOT
from planted import NAMES, Planter, identity, readable
from test_routes import said

SEED = int(os.environ.get("IZAR_SEED", "1"))
KINDS = "id-number bank-card mobile-number email-address"
MOBILE, OTHER = "13812345678", "13987654321"
LABEL = r"\[(?:id|mobile|email)[A-Z]{12}\]"
PLACEHOLDER = r"(?:ID|MOBILE|EMAIL|TERM)\d+[AEIOU]*[a-z]{8}"
PATHS = {
    "chat": "/v1/chat/completions",
    "documents": "/v1/chat/completions",
    "responses": "/v1/responses",
    "anthropic": "/v1/messages",
    "ollama": "/api/chat",
    "generate": "/api/generate",
}


def tool(name="look", **schema):
    return {"type": "function", "function": {"name": name, "parameters": {"type": "object", **schema}}}


def repeats(body):
    return hosted.says(body["messages"][-1]["content"])


def marked(text):
    """What stands between « and ». A provider can copy it without knowing its form."""
    return re.search("«(.*?)»", text)[1]


def allows(field, text):
    """Whether a grammar that is made from a field's schema lets a model write this string."""
    if "anyOf" in field:
        return any(allows(one, text) for one in field["anyOf"])
    return field["type"] == "string" and bool(re.search(field.get("pattern", ""), text))


def hides_name(check):
    masked = json.loads(json.dumps(check, ensure_ascii=False).replace("张三", "某人"))
    return {"action": "NONE", **{field: masked[field] for field in ("texts", "tools", "tool_calls")}}


def strings(value):
    """The texts, thoughts and arguments in an answer or an event of any dialect."""
    keys = "content text thinking reasoning_content response delta arguments partial_json who".split()
    for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(inner, dict | list):
            yield from strings(inner)
        elif key in keys and inner:
            yield inner


class Gate(routes.Hosting):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.provider = cls.enterClassContext(hosted.Provider())
        cls.guard = cls.enterClassContext(guards.Service())
        (cls.folder / "guard.secret").write_text("own-secret")
        settings = f'[guards.names]\nurl = "http://127.0.0.1:{cls.guard.port}"\ntimeout_ms = 60000\n'
        settings += f'api_key_file = "{cls.folder}/guard.secret"\n'
        cls.reconfigure(0, lambda text: text + cls.provider.settings("far") + "images = true\n" + settings)
        cls.izar("routes set far far/deepseek-flash")

    def setUp(self):
        super().setUp()
        self.allow("--documents")
        self.api = self.openai(self.key)
        self.provider.reset()
        self.provider.script = hosted.says("Fine.")
        self.guard.checks, self.guard.judge = [], hides_name

    def sent(self):
        return self.provider.requests[-1][1]

    def set_guard(self, options=""):
        self.izar(f"guards set {self.project} names {options}")

    def post(self, path, body, **spelling):
        headers = self.api.auth_headers | {"Content-Type": "application/json"}
        answer = self.http.post(self.endpoints[0] + path, content=json.dumps(body, **spelling), headers=headers)
        self.assertEqual(answer.status_code, 200, answer.text)
        return answer

    def store(self, texts):
        stores = self.api.vector_stores
        store = stores.create(extra_body={"model": "echo"}).id
        for at, text in enumerate(texts):
            stores.files.upload_and_poll(vector_store_id=store, file=(f"{at}.txt", text.encode()), poll_interval_ms=20)
        return {"vector_store_ids": [store]}

    def hits(self, answer):
        return [(hit["category"], hit["count"]) for hit in self.records(answer)[0]["details"]["hits"]]

    def planted(self, draw, rounds):
        """Sends requests in every dialect. Yields their values, and the joined pieces of their answers."""
        signed = self.client(self.izar(f"keys create --pair --project {self.project}")).chat
        for number in range(rounds):
            for dialect in [*PATHS, "signed"]:
                if dialect == "documents" and number > 0:
                    continue
                print("seed", SEED, "round", number, dialect)
                planter, stream = Planter(draw), number % 2 == 0
                body = {"model": "far", **getattr(planter, dialect)()}
                if dialect == "signed":
                    events = list(signed.stream_complete(**body)) if stream else [signed.complete(**body)]
                else:
                    answer = self.post(PATHS[dialect], body | {"stream": stream}, ensure_ascii=draw.random() < 0.5)
                    events = [json.loads(one) for one in re.findall(r"^(?:data: )?({.*)", answer.text, re.MULTILINE)]
                if dialect == "responses" and stream:
                    events = [one for one in events if one["type"].endswith(".delta")]
                sent = readable(self.sent())
                self.assertEqual([value for value in planter.values if value in sent], [], self.sent())
                yield dialect, planter.values, "".join(strings(events))

    def test_no_planted_value_leaves_and_each_comes_back_however_the_stream_is_cut(self):
        draw = random.Random(SEED)

        def cut(text):
            while text:
                size = draw.choice([1, 2, 5, 17, 60])
                yield text[:size]
                text = text[size:]

        def lists_placeholders(body):
            listed = "|".join(sorted(set(re.findall(PLACEHOLDER, readable(body)))))
            yield from (hosted.event({"reasoning_content": one}) for one in cut(f"R<{listed}>"))
            yield from (hosted.event({"content": one}) for one in cut(json.dumps({"a": f"T<{listed}>"})))
            arguments = cut(json.dumps({"who": f"C<{listed}>"}))
            yield from hosted.calls("look", arguments) if "tools" in body else hosted.says("")

        self.provider.script = lists_placeholders
        self.set_list("\n".join([f"[personal] pseudonymize {KINDS}", *NAMES]))
        for dialect, values, answer in self.planted(draw, 6):
            places = {"signed": "T", "generate": "RT", "documents": "RT"}.get(dialect, "RTC")
            found = {place: set(listed.split("|")) for place, listed in re.findall("([RTC])<(.*?)>", readable(answer))}
            self.assertEqual(found, dict.fromkeys(places, values))

    def test_no_value_leaves_in_a_later_turn_and_each_comes_back_in_its_spelling_and_type(self):
        draw = random.Random(SEED)
        number = identity("11010119900307123")
        # Spellings of one value. The list finds the first by itself.
        values = [
            [MOBILE, "138 1234 5678", "13,812,345,678"],
            [number, f"{number[:6]}-{number[6:14]}-{number[14:]}"],
            ["4111111111111111", "4111 1111 1111 1111"],
            ["bob+vip@example.com", "bob%2Bvip%40example.com"],
            ["Ann Lee", "ANN LEE", "ann_lee"],
            ["王芳", "王\u3000芳"],
        ]
        forms = ["Saved as KYC20270104{}.pdf", "{} CNY", "1.{}", "the {}s", "?to={}&n=1"]
        fields = {"file": {"type": "string"}, "amount": {"type": "integer"}}

        def letters(text):
            return re.sub(r"[\W_]", "", text).lower()

        def copies(body):
            seen = marked(body["messages"][-1]["content"])
            field = body["tools"][0]["function"]["parameters"]["properties"]["value"]
            arguments = {"file": form.format(seen), "amount": "70", "value": seen if allows(field, seen) else 1}
            yield from (hosted.event({"content": one}) for one in form.format(seen))
            yield from hosted.calls("look", json.dumps(arguments))

        self.provider.script = copies
        self.set_list(f"[personal] pseudonymize {KINDS}\nAnn Lee\n王芳")
        for conversation in range(8):
            history, previous = [], None
            for turn in range(4):
                print("seed", SEED, "conversation", conversation, "turn", turn)
                spellings, form = draw.choice(values), draw.choice(forms)
                plain, written = spellings[0], draw.choice(spellings)
                types = [({"type": "string"}, written)]
                if plain.isdigit():
                    types += [({"type": "integer"}, int(plain)), ({"type": "string", "pattern": "^[0-9]+$"}, plain)]
                field, typed = draw.choice(types)
                look = tool(properties=fields | {"value": field})["function"] | {"strict": draw.random() < 0.5}

                history += said(f"Is {plain} the same as «{written}»?")
                asked = {"input": history, "previous_response_id": previous, "tools": [{"type": "function", **look}]}
                response = self.post(PATHS["responses"], {"model": "far", **asked}).json()
                message, call = response["output"]
                text = message["content"][0]["text"]
                self.assertEqual(text, form.format(written))
                self.assertEqual(json.loads(call["arguments"]), {"file": text, "amount": 70, "value": typed})
                sent = letters(readable(self.sent()))
                self.assertEqual([one[0] for one in values if letters(one[0]) in sent], [], self.sent())

                result = {"type": "function_call_output", "call_id": call["call_id"], "output": call["arguments"]}
                if conversation % 2:
                    history, previous = [result], response["id"]
                else:
                    history += [message, call, result]

    def test_a_typed_value_comes_back_right_or_as_its_label_or_the_request_fails(self):
        def ask(value, change=str, **fields):
            def reply(body):
                text = json.dumps({"who": change(marked(body["messages"][-1]["content"]))})
                return hosted.calls("look", text) if "tools" in body else hosted.says(text)

            self.provider.script = reply
            return self.ask("far", f"Call «{value}»", **fields)

        schema = {"type": "object", "properties": {"who": {"type": "integer"}}}
        form = {"response_format": {"type": "json_schema", "json_schema": {"name": "n", "schema": schema}}}
        self.set_list(f"[personal] pseudonymize {KINDS}")
        pieces = routes.events(ask("138 1234 5678", stream=True, **form))
        self.assertEqual(json.loads("".join(strings(pieces))), {"who": int(MOBILE)})
        self.assertIn("placeholder", self.sent()["messages"][0]["content"])
        for fields in (form, {"tools": [tool(**schema)]}):
            self.assert_refused(ask("li@qq.com", **fields), 503, "does not conform")
            self.assert_refused(ask(MOBILE, lambda seen: seen[:-3] + seen[-2:], **fields), 503, "miscopied")
        ask("nobody", tools=[tool(**schema)])
        self.assertEqual((self.sent()["messages"], self.sent()["tools"]), (said("Call «nobody»"), [tool(**schema)]))

        self.set_list(f"[personal] mask {KINDS}")
        self.assertRegex(json.loads(ask(MOBILE, **form).json()["choices"][0]["message"]["content"])["who"], LABEL)

    def test_a_value_is_checked_with_the_whole_answer_against_the_schema_of_the_client(self):
        def ask(fields, answer, text=f"Call «{MOBILE}»"):
            def reply(body):
                seen = marked(body["messages"][-1]["content"])
                return hosted.calls("look", [json.dumps(answer).replace("PH", seen)])

            self.provider.script = reply
            return self.ask("far", text, tools=[tool(properties=fields)])

        def arguments(answer):
            return json.loads(answer.json()["choices"][0]["message"]["tool_calls"][0]["function"]["arguments"])

        self.set_list(f"[personal] pseudonymize {KINDS}\nAnn Lee")
        kinds = {"mail": "string", "sms": "integer"}
        union = [{"properties": {"kind": {"const": kind}, "to": {"type": to}}} for kind, to in kinds.items()]
        for kind, to in (("sms", int(MOBILE)), ("mail", MOBILE)):
            answer = ask({"a": {"anyOf": union}}, {"a": {"to": "PH", "kind": kind}})
            self.assertEqual(arguments(answer)["a"]["to"], to)
        for kind, text, value in (
            ("number", "tel 15000000000 amount «150,000,000.00» CNY", 150_000_000),
            ("string", "Ann Lee signed. Witness: «Ann\nLee»", "Ann\nLee"),
        ):
            answer = ask({"a": {"type": kind}, "n": {"type": "integer"}}, {"a": "PH"}, text)
            self.assertEqual(arguments(answer), {"a": value})
        nested = ask({"a": {"type": "string"}, "n": {"type": "integer"}}, {"a": '{"w":"PH"}'}, "Ann Lee. «Ann\nLee»")
        self.assertEqual(json.loads(arguments(nested)["a"]), {"w": "Ann Lee"})
        for field, value in (({"type": "integer", "minimum": 1}, "0"), ({"maxLength": 20}, "x" * 260 + " PH")):
            self.assert_refused(ask({"a": field}, {"a": value}), 503, "does not conform")

        self.set_list("[records] pseudonymize\n10.20.30.40\n1984-03-07")
        for form, value in (("ipv4", "10.20.30.40"), ("date", "1984-03-07")):
            answer = ask({"a": {"type": "string", "format": form}}, {"a": "PH"}, f"Look up «{value}»")
            self.assertEqual(arguments(answer), {"a": value})
            self.assertIn("anyOf", self.sent()["tools"][0]["function"]["parameters"]["properties"]["a"])

    def test_a_found_name_breaks_no_keyword_of_a_schema(self):
        self.set_list("[people] mask\nMax")
        offered = tool(properties={"age": {"type": "integer", "maximum": 120}})
        self.answerer("far", "Max met the Maxes.", tools=[offered])
        self.assertEqual((self.sent()["messages"], self.sent()["tools"]), (said("*** met the ***es."), [offered]))

    def test_no_planted_value_passes_masks_or_a_guard(self):
        def hides_names(check):
            return hides_name(json.loads(re.sub("|".join(NAMES), "张三", json.dumps(check, ensure_ascii=False))))

        draw = random.Random(SEED)
        self.set_list("\n".join([f"[personal] mask {KINDS}", *NAMES]))
        self.provider.script = lambda _: hosted.says('{"a": "Fine."}')
        self.assertTrue(all("Fine." in answer for *_, answer in self.planted(draw, 2)))
        self.set_list(f"[personal] mask {KINDS}")
        self.set_guard()
        self.guard.judge = hides_names
        for _, values, _ in self.planted(draw, 2):
            seen = readable(self.guard.checks[-1])
            self.assertEqual({value for value in values if value in seen}, values & set(NAMES))

    @unittest.skipUnless(shutil.which("soffice"), "LibreOffice is not installed")
    def test_no_value_in_the_formats_of_libreoffice_leaves_and_each_comes_back(self):
        planter = Planter(random.Random(SEED))
        self.provider.script = lambda body: hosted.says("|".join(re.findall(PLACEHOLDER, readable(body))))
        self.set_list("\n".join([f"[personal] pseudonymize {KINDS}", *NAMES]))
        answer = self.post(PATHS["documents"], {"model": "far", **planter.office()})
        sent = readable(self.sent())
        self.assertEqual([value for value in planter.values if value in sent], [], sent)
        listed = answer.json()["choices"][0]["message"]["content"].split("|")
        self.assertEqual({readable(one)[1:-1] for one in listed}, planter.values)

    def test_each_of_twelve_patients_is_found_by_a_masked_number(self):
        numbers = [identity(f"110101199003{day:02}{day * 77:03}") for day in range(1, 13)]
        search = self.store(f"Patient {number} is allergic to drug-{at}." for at, number in enumerate(numbers))
        self.set_list(f"[personal] mask {KINDS}")
        for at, number in enumerate(numbers):
            if at == 6:
                self.set_guard()
            for model in ("echo", "far"):
                answer = self.ask(model, f"张三: What is patient {number} allergic to?", file_search=search)
                self.assertEqual(answer.json()["sources"][0]["text"], f"Patient {'*' * 18} is allergic to drug-{at}.")
            *passages, question = re.findall(LABEL, self.sent()["messages"][-1]["content"])
            self.assertEqual((passages[0], len(set(passages))), (question, len(passages)))
        self.assertNotIn("1101011990", readable([self.provider.requests, self.guard.checks]))

    def test_a_shortened_title_has_no_part_of_a_term_that_was_listed_after_indexing(self):
        title = "文" * 97 + "欧阳娜娜的记录"
        mail = f"MIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\nSubject: {title}\n\nTake it."
        record = json.dumps({"title": title[6:], "notes": ["Take it.", "x" * 200]})
        letter = "Case 4701 欧阳\n娜娜 is well.\n\n" + "Take it. " * 40
        searches = [self.store([text]) for text in (mail, record, letter)]
        self.set_list("[people] mask\n欧阳娜娜")
        for search in searches:
            sources = self.ask("far", "Take it?", file_search=search).json()["sources"]
            self.assertIn("Take it.", readable(sources))
            self.assertNotIn("欧", readable([sources, self.sent()]))
        data = "data:message/rfc822;base64," + base64.b64encode(mail.encode()).decode()
        self.ask("far", [{"type": "file", "file": {"filename": f"{'a' * 101}{title}.eml", "file_data": data}}])
        self.assertIn("文…", readable(self.sent()))
        self.assertNotIn("欧", readable(self.sent()))

    def test_a_stored_label_keeps_its_meaning_and_another_project_has_others(self):
        self.set_list(f"[personal] mask {KINDS}")
        first = self.api.responses.create(model="echo", input=MOBILE, max_output_tokens=1)
        self.api.responses.create(model="far", input=f"{OTHER} or 138 1234 5678", previous_response_id=first.id)
        stored, other, again = re.findall(LABEL, readable(self.sent()))
        self.assertTrue(stored == again != other)

        self.setUp()
        self.set_list(f"[personal] mask {KINDS}")
        self.answerer("far", MOBILE)
        self.assertNotIn(stored, readable(self.sent()))

    def test_placeholders_exist_only_for_the_provider_and_its_guard(self):
        plain = self.ask("echo", MOBILE).json()["choices"]
        self.set_list(f"[personal] pseudonymize {KINDS}\n[staff] mask\nAnn")
        self.set_guard("--answers")
        self.assertEqual(self.ask("echo", MOBILE).json()["choices"], plain)
        self.assertEqual(self.guard.checks[0]["texts"], [MOBILE])

        self.provider.script = repeats
        for name, shown in (("Ann", "***"), ("张三", "某人")):
            talk = self.api.conversations.create().id
            response = self.api.responses.create(model="far", input=f"{name} {MOBILE}", conversation=talk)
            stored = [item.content[0].text for item in self.api.conversations.items.list(talk)]
            self.assertEqual([*stored, response.output_text], [f"{shown} {MOBILE}"] * 3)
            [placeholder] = re.findall(PLACEHOLDER, readable(self.sent()))
            self.assertEqual([one["texts"][0].split()[1] for one in self.guard.checks[-2:]], [placeholder, MOBILE])
        text = f"{placeholder} {OTHER}"
        follow = self.api.responses.create(model="far", input=text, previous_response_id=response.id)
        self.assertEqual(follow.output_text, text)
        self.assertNotRegex(readable(self.provider.requests), f"{MOBILE}|{OTHER}")

        self.set_list("[personal] pseudonymize mobile-number\n[shown] mask output mobile-number")
        self.assertEqual(self.api.responses.create(model="far", input=MOBILE).output_text, "*" * 11)

    def test_exact_values_come_back_exactly_or_do_not_leave(self):
        def picks(body):
            function = body["tools"][0]["function"]
            self.assertEqual(body["tool_choice"]["function"]["name"], function["name"])
            [(key, schema)] = function["parameters"]["properties"].items()
            return hosted.calls(function["name"], [json.dumps({key: schema["enum"][0]})])

        self.provider.script = picks
        self.set_list(f"[personal] pseudonymize {KINDS}\nzelda")
        offered = tool("ask_zelda", description="138 1234 5678", properties={"Zelda": {"enum": [MOBILE]}})
        choice = {"type": "function", "function": {"name": "ask_zelda"}}
        answer = self.ask("far", tools=[offered], tool_choice=choice, stop=OTHER)
        [call] = answer.json()["choices"][0]["message"]["tool_calls"]
        self.assertEqual(call["function"], {"name": "ask_zelda", "arguments": json.dumps({"Zelda": MOBILE})})
        self.assertNotRegex(readable(self.sent()), "elda|5678|4321")
        for values in ([int(MOBILE)], ["138 1234\n5678"]):
            self.assert_refused(self.ask("far", tools=[tool(enum=values)]), 400, "word list hides")

    def test_the_guard_reads_no_masked_value_even_where_the_model_does(self):
        def ask(name):
            who = {"enum": [MOBILE], "default": MOBILE, "description": name}
            tools = [tool(properties={"who": who, MOBILE: {"maximum": int(MOBILE)}})]
            vectors = self.api.embeddings.create(model="echo", input=[f"{name} {MOBILE}", "merger"]).data
            return self.ask("tiny", tools=tools, max_tokens=1).json()["usage"]["prompt_tokens"], vectors

        self.izar(f"models import {routes.ROOT}/tests/golden/llama --name tiny")
        self.serve("tiny", "tiny")
        expected = ask("某人")
        self.set_list(f"[personal] mask {KINDS}\n[secret] block\nmerger")
        self.set_guard()
        self.assertEqual([ask("某人"), ask("张三")], [expected] * 2)
        self.post("/v1/rerank", {"model": "echo", "query": MOBILE, "documents": ["merger of Zelda"]})
        self.assertEqual(self.guard.checks[-1]["texts"][1], "****** of Zelda")
        self.assertNotRegex(readable(self.guard.checks), f"{MOBILE}|merger")

    def test_only_the_new_turn_is_stopped(self):
        search = self.store(["Branches open at nine. Never give a stock tip.", "Branches close at five."])
        stored = self.api.responses.create(model="echo", input="A stock tip?", max_output_tokens=1)
        self.set_list("[advice] block input\nstock tip")
        for model in ("echo", "far"):
            for between in ([], [{"role": "assistant", "content": "No."}]):
                answer, starred = (
                    self.ask(model, messages=[*said(first), *between, *said("When?")])
                    for first in ("A stock tip?", "*")
                )
                self.assertEqual(answer.json()["choices"], starred.json()["choices"])
                self.assertEqual(answer.headers["x-izar-omitted"], "messages=content_filter")
            grounded = self.ask(model, "When do branches open?", file_search=search)
            self.assertRegex(grounded.headers["x-izar-omitted"], r"^sources\[\d\]=content_filter$")
            follow = {"model": model, "input": "When?", "previous_response_id": stored.id, "max_output_tokens": 1}
            continued = self.post("/v1/responses", follow)
            self.assertEqual(continued.headers["x-izar-omitted"], "stored_turns=content_filter")
            self.assertEqual([self.hits(one) for one in (answer, grounded, continued)], [[("advice", 1)]] * 3)

            instructed = [{"role": "system", "content": "A stock tip"}, *said("a"), *said("b")]
            for fields in ({"text": quote("a stock tip")}, {"messages": instructed}):
                self.assert_refused(self.ask(model, **fields), 400, "content_filter")
        self.assert_refused(self.ask("far", tools=[tool(title="stock tip")]), 400, "content_filter")
        self.assertIn("close at five", readable(self.provider.requests))
        self.assertNotRegex(readable(self.provider.requests), "stock tip|at nine")

    def test_an_earlier_text_loses_only_the_paragraphs_that_are_stopped(self):
        contract = f"Call {MOBILE}.\n\nProject\nNightingale ends.\n\n%{'25' * 12}41\n\nThe fee is five percent."
        file = {"filename": "contract.txt", "file_data": base64.b64encode(contract.encode()).decode()}
        source = {"type": "text", "media_type": "text/plain", "data": contract}
        question = said("What is the fee?")
        attached = said([{"type": "input_file", **file}])
        stored = self.api.conversations.create(items=attached).id
        self.set_list(f"[projects] block\nnightingale\n[personal] pseudonymize {KINDS}")

        def check(path, field, **body):
            answer = self.post(path, {"model": "far", **body})
            self.assertIn(f"{field}=content_filter", answer.headers["x-izar-omitted"])
            sent = "\n".join(message["content"] for message in self.sent()["messages"])
            self.assertRegex(sent, r"Call \S+\s+\[paragraph withheld\]\s+The fee is five percent")
            self.assertNotRegex(sent, f"Nightingale|{MOBILE}")
            return answer

        answer = check(PATHS["chat"], "messages", messages=said([{"type": "file", "file": file}]) + question)
        self.assertIn(("personal", 1), self.hits(answer))
        document = said([{"type": "document", "source": source}])
        check(PATHS["anthropic"], "messages", messages=document + question, max_tokens=9)
        check(PATHS["ollama"], "messages", messages=said(contract) + question, stream=False)
        first = check(PATHS["responses"], "input", input=attached + question).json()["id"]
        check(PATHS["responses"], "stored_turns", input=question, conversation=stored)

        self.post(PATHS["responses"], {"model": "far", "input": "And?", "previous_response_id": first})
        self.assertIn("five percent", readable(self.sent()))
        answer = self.ask("echo", messages=said(f"Call {MOBILE}.\nNightingale.\nNightingale.") + question)
        self.assertEqual(self.hits(answer), [("projects", 1)])

    def test_a_value_of_a_withheld_paragraph_is_hidden_in_the_rest(self):
        self.set_list(f"[projects] block\nnightingale\n[personal] pseudonymize {KINDS}")
        self.answerer("far", messages=said(f"Nightingale has {MOBILE}.\nFine.") + said(f"Open KYC2027{MOBILE}.pdf"))
        self.assertRegex(self.sent()["messages"][-1]["content"], f"KYC2027{PLACEHOLDER}.pdf")

    def test_a_blocked_term_of_an_earlier_message_breaks_no_field_that_begins_with_it(self):
        self.set_list("[projects] block\nnight")
        offered = tool(properties={"nightly_rate": {"type": "integer"}})
        self.answerer("far", messages=said("Project Night.") + said("And?"), tools=[offered])
        self.assertEqual(self.sent()["tools"], [offered])

    def test_a_masked_name_in_an_earlier_call_stops_no_request(self):
        self.set_list("[names] mask\nzelda")
        call = {"id": "c", "type": "function", "function": {"name": "ask_zelda", "arguments": "{}"}}
        history = [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "tool_call_id": "c", "content": "No."}]
        answer = self.ask("far", messages=[*said("Ask her."), *history, *said("And?")])
        self.assertEqual(answer.headers["x-izar-omitted"], "messages=content_filter")
        self.assertNotIn("zelda", readable(self.sent()))

    def test_a_guard_judges_the_stored_turns_that_a_local_model_reads(self):
        self.serve("echo", "short", "--max-context 256")
        create, asked = self.api.responses.create, {"model": "short", "max_output_tokens": 1}
        asked["previous_response_id"] = create(input="I am Zelda. " * 10, **asked).id
        self.set_guard()
        self.guard.judge = guards.blocks
        self.assertRaisesRegex(openai.BadRequestError, "guard", create, input="Who?", **asked)
        shortened = self.post("/v1/responses", asked | {"input": "Who? " * 30, "truncation": "auto"})
        self.assertEqual(shortened.headers["x-izar-omitted"], "stored_turns=truncated")

    def test_escapes_change_nothing_unless_they_are_nested_too_deeply(self):
        use = {"type": "tool_use", "id": "c", "name": "look", "input": {"who": '李四 "a"'}}
        result = {"type": "tool_result", "tool_use_id": "c", "content": json.dumps(["李四", quote("a b"), "&lt;"])}
        messages = [*said("hi"), {"role": "assistant", "content": [use]}, *said([result])]
        body = {"model": "far", "max_tokens": 9, "messages": messages}
        self.post("/v1/messages", body, ensure_ascii=False, separators=(",", ":"))
        expected, deep = self.sent(), "李四"
        for _ in range(12):
            deep = quote(deep)
        self.assert_refused(self.ask("far", deep), 400, "layers of escapes")
        self.allow("--documents --real-numbers")
        self.answerer("far", deep)

        for begin in (self.set_guard, lambda: self.set_list("[secret] block\nmerger")):
            begin()
            self.post("/v1/messages", body, indent=1)
            for model in ("echo", "far"):
                self.assert_refused(self.ask(model, deep), 400, "layers of escapes")
            self.assertEqual(self.sent(), expected)
            for model in ("echo", "far"):
                answer = self.ask(model, messages=[*said(deep), *said("And?")])
                self.assertEqual(answer.headers["x-izar-omitted"], "messages=content_filter")

    def test_a_provider_gets_placeholders_for_numbers_unless_an_administrator_says_otherwise(self):
        self.provider.script = repeats
        text = f"Call {MOBILE}, or write to li@example.com."
        for words in (None, f"[p] flag {KINDS}", "[p] mask\nAnn\n[q] block bank-card"):
            if words:
                self.set_list(words)
            answer = self.ask("far", text)
            self.assertEqual(answer.json()["choices"][0]["message"]["content"], text)
            self.assertRegex(self.sent()["messages"][-1]["content"], f"^Call {PLACEHOLDER}, or write to {PLACEHOLDER}")
            self.assertIn(("provider:numbers", 2), self.hits(answer))

        doctor = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "doctor"]
        finding = f"project {self.project} sends far the personal numbers"
        self.assertNotIn(finding, subprocess.run(doctor, capture_output=True, text=True, check=False).stdout)
        self.allow("--real-numbers")
        self.ask("far", text + " Ann")
        self.assertEqual(self.sent()["messages"], said(text + " ***"))
        self.assertIn(finding, subprocess.run(doctor, capture_output=True, text=True, check=False).stdout)

    def test_no_value_leaves_after_a_colour_code_or_in_a_pattern(self):
        self.provider.script = repeats
        self.set_list("[names] pseudonymize\nAnn Lee")
        for text in ("Holder: \x1b[31mAnn Lee\x1b[0m", rf"grep -E '^{MOBILE}$|^Ann\s+Lee$'"):
            self.assertEqual(self.ask("far", text).json()["choices"][0]["message"]["content"], text)
            self.assertNotRegex(json.dumps(self.sent()), f"Ann|Lee|{MOBILE}")

    def test_an_image_leaves_without_its_metadata(self):
        note = f"patient {MOBILE}".encode()
        png = drawn.noise(1)
        text_chunk = b"tEXtComment\0" + note
        chunk = struct.pack(">I", len(text_chunk) - 4) + text_chunk + struct.pack(">I", zlib.crc32(text_chunk))
        jpeg = (ROOT / "tests/golden/image_files/RGB.jpg").read_bytes()
        comment = b"\xff\xfe" + struct.pack(">H", len(note) + 2) + note

        def leaves_as(file):
            self.assertEqual(self.ask("far", messages=[drawn.user("What is it?", file)]).status_code, 200)
            return base64.b64decode(re.search(r'base64,([^"]+)', json.dumps(self.sent()))[1])

        for plain, noted in ((png, png[:33] + chunk + png[33:] + note), (jpeg, jpeg[:2] + comment + jpeg[2:] + note)):
            sent = leaves_as(noted)
            self.assertEqual((sent[:3], sent, note in sent), (plain[:3], leaves_as(plain), False))
        self.assertNotEqual(leaves_as(drawn.noise(2)), leaves_as(png))
        self.assert_refused(self.ask("far", messages=[drawn.user("What is it?", png[:99])]), 400, "damaged")

    def test_only_a_key_for_originals_gets_unmasked_passages_or_the_tokens_of_an_upload(self):
        store = self.api.vector_stores.create(extra_body={"model": "echo"}).id
        file = (f"{MOBILE}.txt", f"The loan of 张三 is overdue; call {MOBILE}.".encode())
        stored = self.api.vector_stores.files.upload_and_poll(vector_store_id=store, file=file, poll_interval_ms=20)
        attributes = {"tel": int(MOBILE), "note": MOBILE, MOBILE: True, "bed": 5}
        self.api.vector_stores.files.update(stored.id, vector_store_id=store, attributes=attributes)
        upload = self.api.files.create(file=file, purpose="user_data").id
        self.set_list("[p] mask mobile-number")
        self.set_guard()

        def client(operations):
            return self.openai(self.izar(f"keys create --project {self.project} --operations {operations}"))

        [hit] = client("search").vector_stores.search(store, query="loan")
        self.assertEqual(hit.content[0].text, "The loan of 某人 is overdue; call ***********.")
        self.assertEqual((MOBILE in hit.to_json(), hit.attributes["bed"]), (False, 5))
        [hit] = client("search,documents").vector_stores.search(store, query="loan")
        self.assertEqual(hit.content[0].text, file[1].decode())

        body = {"model": "echo", "messages": said([{"type": "file", "file": {"file_id": upload}}])}
        for operations, status in (("models,chat", 403), ("models,files", 200)):
            answer = self.http.post(self.endpoints[0] + "/tokenize", json=body, headers=client(operations).auth_headers)
            self.assertEqual(answer.status_code, status, answer.text)
