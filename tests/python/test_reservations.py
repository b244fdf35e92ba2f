"""Only tokens that were really used shorten an answer. A request waits for those that others have reserved."""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import hosted
from cluster import Cluster, until
from sites import A, B, Sites
from test_providers import Configured
from test_routes import Asking, events, said

CONTEXT_TOKENS = 512
CHATS, LINES = 14, 8
PATH = "/v1/chat/completions"


@dataclass
class Question:
    """A request, with the answer that it gets without a quota."""

    body: dict
    choices: list
    tokens: int
    prompt_tokens: int


class Batching(Asking):
    def post(self, body, key, at=0, **headers):
        headers["Authorization"] = f"Bearer {key['key']}"
        return self.http.post(self.endpoints[at] + PATH, headers=headers, json=body)

    def run_batch(self, bodies, key, at=0):
        """The response to each line, in their order."""
        client = self.openai(key, at)
        lines = [{"custom_id": str(n), "method": "POST", "url": PATH, "body": body} for n, body in enumerate(bodies)]
        file = client.files.create(file=("a.jsonl", "\n".join(map(json.dumps, lines)).encode()), purpose="batch")
        created = client.batches.create(input_file_id=file.id, endpoint=PATH, completion_window="24h")
        batch = until(lambda: (now := client.batches.retrieve(created.id)).status == "completed" and now)
        texts = [client.files.content(one).text for one in (batch.output_file_id, batch.error_file_id) if one]
        results = {int(line["custom_id"]): line["response"] for line in map(json.loads, "".join(texts).splitlines())}
        return [results[n] for n in range(len(bodies))]

    def today(self, key, at=0):
        headers = {"Authorization": f"Bearer {key['key']}"}
        return self.http.get(f"{self.endpoints[at]}/v1/key", headers=headers).json()["today"]

    def used(self, key, at=0):
        """The key's tokens, once nothing is reserved."""
        today = until(lambda: (now := self.today(key, at))["reserved_tokens"] == 0 and now)
        return today["prompt_tokens"] + today["completion_tokens"]


class Property(Batching):
    """Seeded loads of chats and a batch at once, under quotas that are ample, just enough, or too small."""

    def draw_question(self, draw):
        body = {"model": "echo", "messages": said(f"Question {draw.random()}"), "temperature": 0}
        words = self.post(body | {"max_tokens": 60}, self.ready).json()["choices"][0]["message"]["content"].split()
        place = draw.randrange(len(words) - 2)
        body["stop"] = " ".join(words[place : place + 2])
        if draw.random() < 0.3:
            body["max_tokens"] = 64
        answer = self.post(body, self.ready).json()
        self.assertEqual(answer["choices"][0]["finish_reason"], "stop")
        return Question(body, answer["choices"], answer["usage"]["total_tokens"], answer["usage"]["prompt_tokens"])

    def ask_until_decided(self, question, key, at):
        def decided():
            answer = self.post(question.body, key, at)
            return "rate_limit_exceeded" not in answer.text and answer

        answer = until(decided)
        return {"status_code": answer.status_code, "body": answer.json()}

    def limited_key(self, seed, owner, tokens):
        """A key with a daily quota, or one whose project or tenant has a monthly budget."""
        if owner == "keys":
            return self.change(f"keys create --tokens-per-day {tokens}")
        self.izar(f"tenants set limited-{seed}")
        self.izar(f"projects create limited-{seed} --tenant limited-{seed}")
        self.izar(f"{owner} set limited-{seed} --tokens-per-month {tokens}")
        return self.change(f"keys create --project limited-{seed}")

    def check(self, seed, owner, part_of_need):
        print(f"seed {seed}, {part_of_need} of the need")
        draw = random.Random(seed)
        questions = [self.draw_question(draw) for _ in range(CHATS + LINES)]
        # A request that has a limit needs room for all of it.
        quota = int(part_of_need * sum(question.tokens for question in questions)) + 64
        key = self.limited_key(seed, owner, quota)
        places = [draw.randrange(len(self.endpoints)) for _ in range(CHATS + 1)]
        with ThreadPoolExecutor(CHATS + 1) as pool:
            lines = pool.submit(self.run_batch, [one.body for one in questions[CHATS:]], key, places.pop())
            chats = pool.map(self.ask_until_decided, questions[:CHATS], [key] * CHATS, places)
            responses = [*chats, *lines.result()]

        self.settle()
        used = self.used(key)
        self.assertLessEqual(used, quota)
        delivered = 0
        for number, (question, response) in enumerate(zip(questions, responses, strict=True)):
            body = response["body"]
            if response["status_code"] != 200:
                self.assertEqual(body["error"]["code"], "insufficient_quota", body)
                limit = question.body.get("max_tokens")
                need = question.prompt_tokens + limit if limit else question.tokens
                self.assertGreater(used + need, quota, f"request {number} was refused, although it fits: {body}")
                continue
            delivered += body["usage"]["total_tokens"]
            if body["choices"] != question.choices:
                self.assertLess(number, CHATS, "a line of the batch was shortened")
                self.assertEqual((body["choices"][0]["finish_reason"], used), ("length", quota))
        self.assertLessEqual(delivered, used)
        answers = [response["body"].get("choices") for response in responses]
        self.assertEqual(answers == [question.choices for question in questions], part_of_need >= 1)

    def test_no_answer_is_shortened_while_it_fits_and_the_quota_holds(self):
        daily = [("keys", part_of_need) for part_of_need in (3, 1, 1, 0.7, 0.4)]
        for seed, (owner, part_of_need) in enumerate([*daily, ("tenants", 1), ("projects", 0.7)]):
            with self.subTest(seed=seed):
                self.check(seed, owner, part_of_need)


class OneSite(Property, Cluster):
    OPTIONS = f"--echo-next-ms 1 --controllers 3 --max-context {CONTEXT_TOKENS}"

    def settle(self):
        self.change("tenants list")

    def test_a_request_waits_for_a_reservation_until_its_deadline(self):
        key = self.change("keys create --tokens-per-day 300")
        body = {"model": "echo", "messages": said("Hello"), "max_tokens": 200}
        short = body | {"max_tokens": 10}
        stop = self.post(short, self.ready).json()["choices"][0]["message"]["content"].split()[3]
        with ThreadPoolExecutor() as pool:
            with self.hold(1):
                first = pool.submit(self.post, body | {"stop": stop}, key)
                until(lambda: self.today(key)["reserved_tokens"])
                second = pool.submit(self.post, body, key)
                until(lambda: "queued" in str(self.izar("requests list")))
                hurried = self.post(body, key, **{"X-Izar-Deadline-Ms": "200"})
                self.assert_refused(hurried, 429, "have reserved the tokens")
                self.assertIn("retry-after", hurried.headers)
            self.assertEqual(first.result().json()["choices"][0]["finish_reason"], "stop")
            self.assertEqual(second.result().json()["usage"]["completion_tokens"], 200)

    def test_a_line_that_outgrows_the_quota_fails_and_can_be_sent_again(self):
        key = self.change("keys create --tokens-per-day 100")
        body = {"model": "echo", "messages": said("Hello")}
        [failed] = self.run_batch([body], key)
        self.assertEqual((failed["status_code"], failed["body"]["error"]["code"]), (429, "insufficient_quota"))
        self.change(f"keys set {key['id']} --tokens-per-day 1000")
        [whole] = self.run_batch([body], key)
        self.assertEqual(whole["body"]["usage"]["total_tokens"], CONTEXT_TOKENS)


class TwoSites(Property, Sites):
    OPTIONS = f"--echo-next-ms 1 --sites 2 --max-context {CONTEXT_TOKENS}"

    def test_a_site_that_is_cut_off_answers_within_its_share_and_shortens_nothing(self):
        question = self.draw_question(random.Random(0))
        question.body.pop("max_tokens", None)
        endless = {"model": "echo", "messages": said("Hello")}
        key = self.change("keys create --tokens-per-day 400")
        with self.fault(cut=True):
            self.assertEqual(self.post(question.body, key, A).json()["choices"], question.choices)
            self.assert_refused(self.post(endless, key, A), 429, "could reserve for it")
            last = events(self.post(endless | {"stream": True}, key, B))[-1]
            self.assertEqual(last["error"]["code"], "insufficient_quota")
        self.assertEqual(self.used(key), 400)


class Hosted(Batching, Configured):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.provider = cls.enterClassContext(hosted.Provider())
        cls.configure({"far": {}})

    def test_a_provider_gets_all_that_is_unused_as_its_limit(self):
        self.provider.script = hosted.says("Fine.")
        key = self.izar(f"keys create --project {self.project} --tokens-per-day 2000")
        body = {"model": "far", "messages": said("Hello")}
        with ThreadPoolExecutor(6) as pool:
            answers = list(pool.map(lambda _: self.post(body, key), range(6)))
        self.assertEqual({answer.headers.get("x-izar-omitted") for answer in answers}, {"max_tokens=quota"})
        limits = [sent["max_tokens"] for _, sent in self.provider.requests]
        each = hosted.USAGE["prompt_tokens"] + hosted.USAGE["completion_tokens"]
        self.assertEqual(limits, [limits[0] - each * number for number in range(6)])
        self.assertGreater(limits[0], 1700)

    def test_an_answer_fails_if_only_its_prompts_reservation_has_cut_it(self):
        usage = {"prompt_tokens": 1140, "completion_tokens": 100}
        self.provider.script = [hosted.event({"content": "Fi"}, "length", usage), b"data: [DONE]\n\n"]
        key = self.izar(f"keys create --project {self.project} --tokens-per-day 6000")
        self.assert_refused(self.post({"model": "far", "messages": said("word " * 1140)}, key), 429, "by its bytes")

    def test_a_line_of_a_batch_says_what_was_left_out(self):
        self.provider.script = hosted.says("Fine.")
        self.set_list("[projects] block\nnightingale\n")
        later = [{"role": "assistant", "content": "Noted."}, *said("Go on.")]
        bodies = [{"model": "far", "messages": said(text) + later} for text in ("Nightingale", "Hello")]
        lines = self.run_batch(bodies, self.key)
        self.assertEqual([line.get("omitted") for line in lines], ["messages=content_filter", None])
