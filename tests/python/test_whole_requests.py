"""Status 200 means that Izar did what was asked: the model read all of it, and nothing was ignored or altered."""

import json
from typing import Any

import hosted
import httpx
from cluster import ROOT, until
from test_providers import FAR, Configured, form
from test_routes import CITY, TOOL, events, said

CONTEXT = 256
LONG = "A note. " * 125
HISTORY = [*said(LONG), {"role": "assistant", "content": "Noted."}, *said("Which antibiotic?")]
PATHS = {
    "chat": "/v1/chat/completions",
    "responses": "/v1/responses",
    "anthropic": "/v1/messages",
    "ollama": "/api/chat",
}


class WholeRequests(Configured):
    """The tokens of `short` and `cutting` are bytes. `tiny` has a real prefix cache."""

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.provider = cls.enterClassContext(hosted.Provider())
        cls.configure({"far": {"flavor": "openai", "context": 1000}})
        for name in ("short", "cutting"):
            cls.serve("echo", name, f"--max-context {CONTEXT}")
        cls.izar("models set cutting --truncate-inputs true")
        for folder, name in (("llama", "tiny"), ("bert-cross", "cross")):
            cls.izar(f"models import {ROOT}/tests/golden/{folder} --name {name}")
            cls.serve(name, name)

    def post(self, path: str, status: int = 200, **body: Any) -> httpx.Response:
        headers = {"Authorization": f"Bearer {self.key['key']}"}
        answer = self.http.post(self.endpoints[0] + path, headers=headers, json=body)
        self.assertEqual(answer.status_code, status, answer.text)
        return answer

    def chat(self, dialect: str, model: str, messages: list[Any], status: int = 200, **more: Any) -> httpx.Response:
        field = "input" if dialect == "responses" else "messages"
        body = {field: messages, "max_tokens": 20, "options": {"num_predict": 20}, "stream": False}
        return self.post(PATHS[dialect], status, model=model, **(body | more))

    def assert_omitted(self, answer: httpx.Response, pattern: str) -> None:
        self.assertRegex(answer.headers.get("x-izar-omitted", ""), pattern)

    def test_a_conversation_is_cut_only_if_its_client_or_an_operator_asks(self) -> None:
        for dialect in PATHS:
            with self.subTest(dialect):
                field, yes = ("truncate", True) if dialect == "ollama" else ("truncation", "auto")
                refusal = self.chat(dialect, "short", HISTORY, 400).text
                self.assertTrue(f"`{field}`" in refusal and "--truncate-inputs" in refusal, refusal)
                self.assert_omitted(self.chat(dialect, "short", HISTORY, **{field: yes}), "=truncated")
                self.assert_omitted(self.chat(dialect, "cutting", HISTORY), "=truncated")
                for no in ({"truncate": False}, {"truncation": "disabled"}):
                    self.chat(dialect, "cutting", HISTORY, 400, **no)
                self.chat(dialect, "cutting", said(LONG), 400)

    def test_stored_turns_are_left_out_only_if_somebody_asks(self) -> None:
        turn = {"input": "x" * 150, "max_output_tokens": 1}
        response = self.post(PATHS["responses"], model="short", **turn).json()["id"]
        conversation = self.post("/v1/conversations").json()["id"]
        self.post(PATHS["responses"], model="short", conversation=conversation, **turn)
        for earlier in ({"previous_response_id": response}, {"conversation": conversation}):
            self.post(PATHS["responses"], 400, model="short", **turn, **earlier)
            cut = self.post(PATHS["responses"], model="cutting", **turn, **earlier)
            self.assert_omitted(cut, "stored_turns=truncated")

    def test_a_route_truncates_for_all_its_models_until_that_is_turned_off(self) -> None:
        self.assertTrue(self.izar("routes set forgetful short --truncate-inputs true")["truncate_inputs"])
        self.assert_omitted(self.chat("chat", "forgetful", HISTORY), "messages=truncated")
        self.assert_omitted(self.post("/v1/embeddings", model="forgetful", input=LONG), "input=truncated")
        self.chat("chat", "short", HISTORY, 400)

        self.izar(f"routes set forgetful {FAR}")
        self.provider.script = hosted.says("Fine.", {"prompt_tokens": 3000, "completion_tokens": 2})
        for is_cut in (True, False):
            self.chat("chat", "forgetful", HISTORY * 10)
            self.assertEqual(len(self.provider.requests[-1][1]["messages"]) < 30, is_cut)
            self.izar("models set forgetful --truncate-inputs false")
        self.assertIn("is a route", self.fails("models set forgetful --exact-prompt true"))

    def test_turning_a_routes_truncation_off_names_the_deployments_that_still_cut(self) -> None:
        for target, outcome in (("cutting", "still cut by cutting;"), ("short", "are refused")):
            self.izar(f"routes set strict {target}")
            self.assertIn(outcome, self.run_izar("models set strict --truncate-inputs false").stdout)
            self.chat("chat", "strict", HISTORY, 200 if target == "cutting" else 400)

    def test_a_response_says_which_truncation_applied(self) -> None:
        for model, expected in (("cutting", "auto"), ("short", "disabled")):
            answer = self.chat("responses", model, said("Hi")).json()
            stored = self.openai(self.key).responses.retrieve(answer["id"])
            self.assertEqual((answer["truncation"], stored.truncation), (expected, expected))

    def test_a_prompt_that_is_cut_to_fit_leaves_room_for_the_answer(self) -> None:
        ask = {"model": "short", "max_tokens": 20, "truncate_prompt_tokens": -1}
        for prompt in (LONG, list(LONG.encode())):
            usage = self.post("/v1/completions", prompt=prompt, **ask).json()["usage"]
            self.assertEqual((usage["prompt_tokens"], usage["completion_tokens"]), (CONTEXT - 20, 20))

    def test_a_provider_whose_count_fills_its_context_has_cut_a_longer_prompt(self) -> None:
        for count, status in ((1000, 400), (980, 400), (1500, 200)):
            self.provider.script = hosted.says("No.", {"prompt_tokens": count, "completion_tokens": 2})
            self.chat("chat", "far", said("word " * 1500), status)

    def test_a_providers_cut_passes_only_if_the_client_is_told_of_a_truncation(self) -> None:
        question = said("word " * 6000)
        self.provider.script = hosted.says("No.", {"prompt_tokens": 2048, "completion_tokens": 2})
        self.assertIn("has read only", self.chat("chat", "far", question, 400, truncation="auto").text)
        self.assert_omitted(self.chat("chat", "far", HISTORY[:2] + question, truncation="auto"), "messages=truncated")

    def test_a_text_to_embed_is_cut_only_if_somebody_asks(self) -> None:
        for path, field in (("/api/embed", "input"), ("/api/embeddings", "prompt")):
            self.assertIn("`truncate`", self.post(path, 400, model="short", **{field: LONG}).text)
            self.assert_omitted(self.post(path, model="short", truncate=True, **{field: LONG}), "=truncated")
            self.assert_omitted(self.post(path, model="cutting", **{field: LONG}), "=truncated")
            self.post(path, 400, model="cutting", truncate=False, **{field: LONG})

    def test_a_long_document_is_ranked_by_its_best_window(self) -> None:
        documents = [LONG + "zzzz " * 40, LONG]
        whole = self.post("/v1/rerank", model="short", query="zzzz", documents=documents)
        self.assert_omitted(whole, "^$")
        self.assertGreater(whole.json()["usage"]["total_tokens"], len("".join(documents)))
        best, other = whole.json()["results"]
        self.assertTrue(best["index"] == 0 and best["relevance_score"] > other["relevance_score"] + 0.1, whole.text)
        scored = self.post("/v1/score", model="short", text_1=["zzzz"] * 2, text_2=documents).json()["data"]
        self.assertEqual([one["score"] for one in scored], [best["relevance_score"], other["relevance_score"]])

        for model in ("short", "cross"):
            ask = {"model": model, "query": "a", "documents": ["a " * 2000, "a"]}
            counts = [
                self.post("/v1/rerank", **ask, **limit).json()["usage"]["total_tokens"]
                for limit in ({"truncate_prompt_tokens": -1}, {"max_tokens_per_doc": 1000}, {})
            ]
            self.assertTrue(counts[0] < 1000 <= counts[1] < counts[2] and counts[2] > 2000, (model, counts))
            refusal = self.post("/v1/rerank", 400, **ask | {"query": "a " * 2000}).json()
            self.assertEqual(refusal["error"]["param"], "query")

    def store(self, model: str = "echo") -> str:
        stores = self.openai(self.key).vector_stores
        store = stores.create(extra_body={"model": model}).id
        stores.files.upload_and_poll(vector_store_id=store, file=("a.txt", b"zzzz zzzz"), poll_interval_ms=20)
        return store

    def test_a_search_reads_its_whole_query_or_fails(self) -> None:
        path = f"/v1/vector_stores/{self.store('short')}/search"
        by_meaning = {"hybrid_search": {"embedding_weight": 1, "text_weight": 0}}
        scores = [
            self.post(path, query=query, ranking_options=by_meaning).json()["data"][0]["score"]
            for query in (LONG, LONG + "zzzz " * 200)
        ]
        self.assertGreater(scores[1], scores[0] + 0.1)
        self.assertIn("`query`", self.post(path, 400, query="z" * 8193).text)

    def test_a_chat_searches_and_reranks_with_its_whole_question(self) -> None:
        def score(question: str, **ranking: Any) -> float:
            search = {"vector_store_ids": [store], "ranking_options": ranking}
            answer = self.chat("chat", "echo", said(question), file_search=search).json()
            return max([source["score"] for source in answer["sources"]], default=0)

        store, by_words = self.store(), {"embedding_weight": 0, "text_weight": 1}
        filler = " " * 9000
        rare, common = (score(f"a{filler}{end}", hybrid_search=by_words) for end in ("zzzz", "b"))
        self.assertGreater(rare, common)

        alone = {text: score(text, reranker="cross") for text in ("a " * 600, "the " * 600)}
        worse, better = sorted(alone, key=alone.__getitem__)
        self.assertGreater(score(worse + better, reranker="cross"), alone[worse], alone.values())

    def test_a_search_refuses_the_fields_that_it_does_not_know(self) -> None:
        store = self.store()
        weights = {"embedding_weight": 1, "text_weight": 1}
        for fields, unknown in (
            ({"filter": {"type": "eq", "key": "patient", "value": "4711"}}, "filter"),
            ({"ranking_options": {"threshold": 0.9}}, "threshold"),
            ({"ranking_options": {"hybrid_search": weights | {"weight": 1}}}, "weight"),
            ({"ranking_options": {"ranker": "auto"}}, None),
        ):
            status, search = 400 if unknown else 200, {"vector_store_ids": [store], **fields}
            for answer in (
                self.post(f"/v1/vector_stores/{store}/search", status, query="zzzz", rewrite_query=False, **fields),
                self.chat("chat", "echo", said("zzzz"), status, file_search=search),
                self.chat("responses", "echo", said("zzzz"), status, tools=[{"type": "file_search", **search}]),
            ):
                self.assertIn(f"`{unknown}`" if unknown else "a.txt", answer.text)

    def test_a_searchs_options_are_refused_beside_it(self) -> None:
        search = {"vector_store_ids": [self.store()]}
        only = {"type": "eq", "key": "patient", "value": "4711"}
        places = {"chat": {"file_search": search}, "responses": {"tools": [{"type": "file_search", **search}]}}
        for dialect, fields in places.items():
            self.chat(dialect, "echo", said("zzzz"), **fields, filters=None)
            for name, value in ({"filters": only, "filter": only, "max_num_results": 1} | search).items():
                refusal = self.chat(dialect, "echo", said("zzzz"), 400, **fields, **{name: value})
                self.assertEqual(refusal.json()["error"]["param"], name)

    def test_a_round_bound_is_no_personal_number_unless_a_list_says_so(self) -> None:
        def ask(maximum: int, status: int) -> str:
            parameters = {"type": "object", "properties": {"size": {"type": "integer", "maximum": maximum}}}
            tool = {"type": "function", "function": {"name": "grow", "parameters": parameters}}
            return self.chat("chat", "far", said("Hi"), status, tools=[tool]).text

        self.provider.script = hosted.says("Fine.")
        for maximum in (2**34, 2**34 - 1, 19_999_999_999, 2**63 - 1):
            ask(maximum, 200)
            self.assertIn(str(maximum), json.dumps(self.provider.requests[-1][1]))
        refusal = ask(13812345678, 400)
        self.assertTrue("`tools`" in refusal and "--real-numbers" in refusal and "word list" not in refusal, refusal)
        self.set_list("[deal] pseudonymize\n15000000000\n")
        self.assertIn("word list", ask(15_000_000_000, 400))

    def test_a_stored_responses_instructions_are_masked_except_for_readers_of_originals(self) -> None:
        self.set_list("[staff] mask\nZelda\n")
        tool = {"type": "function", "name": "ask", "description": "Asks Zelda.", "parameters": CITY}
        created = self.chat("responses", "echo", said("Hi"), instructions="Serve Zelda.", tools=[tool]).json()
        for operations, name in (("chat", "*****"), ("chat,documents", "Zelda")):
            key = self.izar(f"keys create --project {self.project} --operations {operations}")
            stored = self.openai(key).responses.retrieve(created["id"])
            self.assertEqual((stored.instructions, stored.tools[0].description), (f"Serve {name}.", f"Asks {name}."))

    def test_a_moderation_needs_something_that_checks_prompts(self) -> None:
        self.assertIn("nothing can check", self.post("/v1/moderations", 400, input="a fight").text)
        for category in ("block output", "pseudonymize"):
            self.set_list(f"[violence] {category}\nfight\n")
            self.post("/v1/moderations", 400, input="a fight")
        self.set_list("[violence] flag\nfight\n")
        self.assertTrue(self.post("/v1/moderations", input="a fight").json()["results"][0]["flagged"])

    def test_a_response_is_stored_or_fails(self) -> None:
        self.izar("tenants set small --context-mib 2")
        self.izar("projects set thrifty --tenant small --available true")
        self.key = self.izar("keys create --project thrifty")
        api = self.openai(self.key)
        api.files.create(file=("archive.txt", b"x" * 1_200_000), purpose="assistants")
        api.responses.retrieve(self.chat("responses", "echo", said("Hello")).json()["id"])
        self.assertIn("`store`", self.chat("responses", "echo", said("x" * 1_100_000), 400).text)

    def test_token_ids_are_embedded_only_on_somebodys_word(self) -> None:
        def vector(text: Any, **fields: Any) -> Any:
            return self.post("/v1/embeddings", model="cutting", input=text, **fields).json()["data"]

        for path in ("/v1/embeddings", "/api/embed"):
            for ids in ([97, 98], [[97, 98]]):
                self.assertIn("check_embedding_ctx_length", self.post(path, 400, model="cutting", input=ids).text)
        self.assertEqual(vector([97, 98], trust_token_ids=True), vector("ab"))
        self.izar("models set cutting --trust-token-ids true")
        self.assertEqual(vector([97, 98]), vector("ab"))

    def test_the_model_reads_who_speaks(self) -> None:
        self.set_list("[staff] mask\nZelda\n")
        self.provider.script = hosted.says("Fine.")
        speakers = (("user", "doctor"), ("assistant", "triage"), ("user", "Zelda"))
        messages = [{"role": role, "name": name, "content": "5 mg."} for role, name in speakers]
        for dialect in ("chat", "responses", "ollama"):
            self.chat(dialect, "far", messages)
            sent = [message["content"] for message in self.provider.requests[-1][1]["messages"]]
            self.assertEqual(sent, ["doctor: 5 mg.", "triage: 5 mg.", "*****: 5 mg."])

    def test_a_call_that_the_list_changes_is_withheld_in_every_dialect(self) -> None:
        self.set_list("[places] mask output\nRome\n[projects] block output\nnightingale\n")
        tools = {
            "responses": [{"type": "function", **TOOL["function"]}],
            "anthropic": [{"name": "weather", "input_schema": CITY}],
        }
        for city in ("Rome", "Nightingale", "Oslo"):
            self.provider.script = hosted.calls("weather", json.dumps({"unit": "kelvin", "city": city}))
            for dialect in PATHS:
                for stream in (False, True):
                    text = self.chat(dialect, "far", said("Hi"), tools=tools.get(dialect, [TOOL]), stream=stream).text
                    is_filtered = ('"refusal"' if dialect == "anthropic" else '"content_filter"') in text
                    self.assertEqual(("kelvin" in text, is_filtered), (city == "Oslo", city != "Oslo"), text)

    def test_json_that_the_list_changes_is_withheld(self) -> None:
        self.set_list("[places] mask output\nRome\n")
        for asked in (form(CITY), {"response_format": {"type": "json_object"}}):
            for city, expected in (("Rome", ("", "content_filter")), ("Oslo", ('{"city": "Oslo"}', "stop"))):
                self.provider.script = hosted.says(json.dumps({"city": city}))
                choices = [one for event in events(self.ask("far", stream=True, **asked)) for one in event["choices"]]
                text = "".join(one["delta"].get("content") or "" for one in choices)
                self.assertEqual((text, choices[-1]["finish_reason"]), expected)

    def test_a_stop_string_leaves_the_cached_tokens_right(self) -> None:
        def ask(**fields: Any) -> tuple[str, int]:
            answer = self.ask("tiny", "Draft the offer. " * 8, temperature=0, max_tokens=40, **fields).json()
            return answer["choices"][0]["message"]["content"], answer["usage"]["prompt_tokens_details"]["cached_tokens"]

        text, first = ask()
        cached = until(lambda: ask()[1])
        stop = next(letter for letter in text if letter.isascii() and letter.isalpha())
        self.assertEqual((first, ask(stop=[stop])), (0, (text[: text.index(stop)], cached)))
