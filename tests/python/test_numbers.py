"""Personal numbers in prompts, answers, batches and training files."""

import json
import random
import re
import shutil
from urllib.parse import quote, unquote

import httpx
import openai
from cluster import ROOT, Cluster, until
from faker import Faker
from waiting import HANG_LIMIT_S

KINDS = "id-number bank-card mobile-number email-address"
WIDE = {code: code + 0xFEE0 for code in range(0x21, 0x7F)} | {0x20: 0x3000}
GROUPS = {11: (3, 4, 4), 16: (4, 4, 4, 4), 18: (6, 8, 4)}
MOBILE, CARD = "13800138000", "4111 1111 1111 1111"


def masked(text):
    return re.sub(r"[^\W_]", "*", text)


def spaced(number):
    if "@" in number:
        return number.replace("@", " @ ")
    return " ".join(re.fullmatch("".join(f"(.{{{size}}})" for size in GROUPS[len(number)]), number).groups())


def spellings(count):
    """Faker's numbers: as they come, spaced, and in full width."""
    fake = Faker("zh_CN")
    fake.seed_instance(1)
    numbers = [
        make()
        for _ in range(count // 4)
        for make in (fake.ssn, fake.credit_card_number, fake.phone_number, fake.free_email)
    ]
    return [written for number in numbers for written in (number, spaced(number), number.translate(WIDE))]


class Numbers(Cluster):
    OPTIONS = ""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # The instructions for tools nearly fill its own context.
        config = shutil.copytree(ROOT / "tests/golden/llama", cls.folder / "tiny") / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 1024}))
        cls.izar(f"models import {config.parent} --name tiny")
        cls.serve("tiny", "tiny")

    def setUp(self):
        self.api = self.openai(max_retries=5)

    def set_list(self, text):
        (self.folder / "list.txt").write_text(text)
        return self.izar(f"filters set default {self.folder}/list.txt --yes")["version"]

    def chat(self, prompt="hello", **fields):
        return self.api.chat.completions.create(
            **{"model": "echo", "messages": [{"role": "user", "content": prompt}], "max_tokens": 9, **fields}
        )

    def passed(self, texts, between="，"):
        with httpx.Client(
            transport=httpx.HTTPTransport(uds=str(self.config(0).with_name("admin.sock"))), timeout=HANG_LIMIT_S
        ) as admin:
            answer = admin.post(
                "http://localhost/v1/filter-test", json={"list": f"[p] mask input {KINDS}", "text": between.join(texts)}
            )
        return answer.json()["input"]["passed"].split(between)

    def test_none_of_ten_thousand_numbers_passes(self):
        numbers = spellings(10_000)
        for between in ("，", " "):
            self.assertEqual([shown for shown in self.passed(numbers, between) if shown != masked(shown)], [])

    def test_numbers_are_masked_inside_nested_json_and_urls(self):
        numbers = spellings(200)
        expected = [f"号{masked(number)}" for number in numbers]
        nested = self.passed(json.dumps(json.dumps(f"号{number}")) for number in numbers)
        self.assertEqual([json.loads(json.loads(shown)) for shown in nested], expected)
        self.assertEqual(
            [unquote(shown) for shown in self.passed(quote(f"号{number}") for number in numbers)], expected
        )

    def test_a_trial_shows_what_a_provider_gets(self):
        (self.folder / "trial.txt").write_text("[a] pseudonymize mobile-number\n[b] mask email-address\n")
        trial = self.izar(f"filters test {self.folder}/trial.txt {MOBILE},li@qq.com")
        self.assertEqual(trial["input"]["passed"], f"{MOBILE},**@**.***")
        self.assertRegex(trial["input"]["hosted"], r"^MOBILE1[a-z]{8},\[email[A-Z]{12}\]$")
        self.assertEqual([hit["verdict"] for hit in trial["input"]["hits"]], ["pseudonymize", "mask"])
        self.assertNotIn("hosted", trial["output"])

    def test_few_order_numbers_match(self):
        draw = random.Random(1)
        orders = ["".join(draw.choices("0123456789", k=draw.randint(12, 20))) for _ in range(5000)]
        for written in (orders, [" ".join(re.findall(".{1,4}", order)) for order in orders]):
            share = sum("*" in shown for shown in self.passed(written)) / len(orders)
            print(f"{share:.1%} of numbers like {written[0]} match")
            self.assertLess(share, 0.15)

    def test_prompts_and_batches_are_checked_and_records_hold_no_number(self):
        self.set_list("[cards] block bank-card\n[phones] mask mobile-number\n[mail] flag email-address\n")
        label = self.api.completions.create(model="echo", prompt=MOBILE, echo=True, max_tokens=0).choices[0].text
        self.assertRegex(label, r"^\[mobile[A-Z]+\]$")
        # The echo model's answer depends on every byte of the prompt.
        expected = self.chat(f"电话{label}，li@example.com").choices[0].message.content
        prompts = [f"电话{MOBILE}，li@example.com", f"卡号{CARD}"]
        answer = self.chat(prompts[0])
        self.assertEqual(answer.choices[0].message.content, expected)
        self.assertRaisesRegex(openai.BadRequestError, "cards", self.chat, prompts[1])

        bodies = [
            {"model": "echo", "max_tokens": 9, "messages": [{"role": "user", "content": prompt}]} for prompt in prompts
        ]
        lines = [
            json.dumps({"custom_id": str(at), "method": "POST", "url": "/v1/chat/completions", "body": body})
            for at, body in enumerate(bodies)
        ]
        file = self.api.files.create(file=("a.jsonl", "\n".join(lines).encode()), purpose="batch")
        batch = self.api.batches.create(input_file_id=file.id, endpoint="/v1/chat/completions", completion_window="24h")
        done = until(lambda: (now := self.api.batches.retrieve(batch.id)).status == "completed" and now)
        self.assertIn(expected, self.api.files.content(done.output_file_id).text)
        self.assertIn("content_filter", self.api.files.content(done.error_file_id).text)

        hits = self.izar(f"explain {answer._request_id}")["record"]["hits"]
        self.assertEqual(
            hits,
            [
                {"category": "phones", "verdict": "mask", "count": 1},
                {"category": "mail", "verdict": "flag", "count": 1},
            ],
        )
        trail = until(lambda: "cards" in (found := json.dumps(self.izar("audit search"))) and found)
        self.assertNotRegex(trail, f"{MOBILE}|{CARD}|li@example")

    def test_streamed_json_and_tool_calls_with_a_masked_number_are_withheld(self):
        self.set_list(f"[personal] mask output {KINDS}\n")
        schema = {"type": "object", "const": {"a": int(MOBILE), "b": CARD}}
        tools = [{"type": "function", "function": {"name": "f", "parameters": schema}}]
        for asked in (
            {"response_format": {"type": "json_schema", "json_schema": {"name": "s", "schema": schema}}},
            {"tools": tools, "tool_choice": "required", "parallel_tool_calls": False},
        ):
            chunks = self.chat(model="tiny", max_tokens=300, seed=1, stream=True, **asked)
            choices = [choice for chunk in chunks for choice in chunk.choices]
            self.assertEqual([one for one in choices if one.delta.content or one.delta.tool_calls], [])
            self.assertEqual(choices[-1].finish_reason, "content_filter")

    def test_a_typed_field_may_get_a_label_and_a_number_keeps_its_type(self):
        vocabulary = json.loads((ROOT / "tests/golden/llama/tokenizer.json").read_text())["model"]["vocab"]

        def answer(field, *favourites):
            """The model writes the first of its favourite characters that the grammar allows."""
            schema = {"type": "object", "properties": {"a": field}, "required": ["a"], "additionalProperties": False}
            form = {"type": "json_schema", "json_schema": {"name": "s", "schema": schema}}
            bias = {vocabulary[one]: 100 - 30 * rank for rank, one in enumerate(favourites)}
            asked = {"model": "tiny", "max_tokens": 300, "temperature": 0, "logit_bias": bias, "response_format": form}
            return json.loads(self.chat(f"Call {MOBILE}", **asked).choices[0].message.content)["a"]

        self.set_list("[personal] mask input mobile-number\n")
        for field in ({"type": "integer"}, {"type": "string", "pattern": "^1[0-9]{10}$"}):
            self.assertRegex(answer(field, '"', "[", "}"), r"^\[[a-z]+[A-Z]{12}\]$")
        self.assertEqual(answer({"type": "integer"}, '"', "7", "}"), 7)

    def upload(self, question, answer):
        lines = [
            {"text": "Ward 7"},
            {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]},
        ]
        return self.api.files.create(
            file=("a.jsonl", "\n".join(map(json.dumps, lines)).encode()), purpose="fine-tune"
        ).id

    def train(self, file):
        jobs = self.api.fine_tuning.jobs
        job = jobs.create(model="tiny", training_file=file, seed=1, hyperparameters={"n_epochs": 1})
        until(lambda: jobs.retrieve(job.id).finished_at)
        self.assertEqual(jobs.retrieve(job.id).status, "succeeded")
        return list(jobs.list_events(job.id))

    def test_a_training_file_with_a_blocked_term_or_number_is_refused_by_its_line(self):
        self.set_list("[cards] flag bank-card\n")
        earlier = self.upload(CARD, "ok")
        self.set_list("[cards] block bank-card\n[secret] refuse output\n夜莺\n")
        self.assertRaisesRegex(openai.BadRequestError, "line 2 .*`cards`", self.train, earlier)
        self.assertRaisesRegex(openai.BadRequestError, "line 2 .*`cards`", self.upload, CARD, "ok")
        self.assertRaisesRegex(openai.BadRequestError, "line 2 .*`secret`", self.upload, "Which?", "夜鶯")
        self.upload("夜莺?", "No comment.")

    def test_a_model_is_trained_on_the_masked_file(self):
        self.set_list("[phones] mask mobile-number\n[names] mask output\nAnn\n[watch] flag\nward\n")
        events = self.train(self.upload(f"Ann {MOBILE}?", json.dumps({"Ann": int(MOBILE)})))
        expected = self.train(self.upload(f"Ann {masked(MOBILE)}?", json.dumps({"***": masked(MOBILE)})))
        losses = [[event.data["train_loss"] for event in job if event.type == "metrics"] for job in (events, expected)]
        self.assertEqual((len(losses[0]), losses[0]), (2, losses[1]))
        self.assertIn(
            "The word list found phones (mask, 2), watch (flag, 1), names (mask, 1)",
            [event.message for event in events],
        )
