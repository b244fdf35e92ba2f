"""What applications get from a healthy cluster: chats, keys and quotas, word lists and knowledge bases."""

import shutil
import time

from dev import CHAT, ROOT, Dev, Refused, chat, text, until


class Serving(Dev):
    def test_a_chat_is_the_same_whole_and_streamed(self):
        client = self.client()
        whole = client.call(CHAT, chat())
        said = whole["choices"][0]["message"]["content"]
        self.assertEqual((len(said.split()), whole["usage"]["completion_tokens"]), (12, 12))
        self.assertNotEqual(client.say("goodbye"), said)

        *events, last = client.stream(chat(stream_options={"include_usage": True}))
        self.assertEqual(text(events), said)
        self.assertGreaterEqual(len(events), 12)
        self.assertEqual(events[-1]["choices"][0]["finish_reason"], "length")
        self.assertEqual(last["usage"]["total_tokens"], whole["usage"]["total_tokens"])

    def test_the_apis_of_anthropic_and_ollama_give_the_same_answer(self):
        client = self.client()
        self.assertEqual(client.call("POST /v1/messages", chat())["content"][0]["text"], client.say())
        body = {"model": "echo", "messages": chat()["messages"], "stream": False, "options": {"num_predict": 12}}
        self.assertEqual(client.call("POST /api/chat", body)["message"]["content"], client.say())

    def test_bad_requests_are_refused_with_their_cause(self):
        self.assertRaisesRegex(Refused, "^404 .*absent", self.client().say, model="absent")
        self.assertRaisesRegex(Refused, "^400 .*temperature", self.client().say, temperature=-1)

    def test_a_key_works_only_within_its_scope_and_until_it_is_revoked(self):
        key = self.izar("keys create --operations chat")
        client = self.client(key["key"])
        self.assertEqual(client.say(), self.client().say())
        self.assertRaisesRegex(Refused, "^403", client.call, "POST /v1/embeddings", {"model": "echo", "input": "a"})
        mistyped = key["key"][:-1] + ("1" if key["key"].endswith("0") else "0")
        self.assertRaisesRegex(Refused, "^401", self.client(mistyped).say)
        self.izar(f"keys revoke {key['id']}")
        self.assertRaisesRegex(Refused, "^401", client.say)

    def test_quotas_admit_exactly_what_they_allow(self):
        # It is about noon in this zone, so no quota resets during the test.
        self.izar(f"tenants set default --time-zone Etc/GMT{time.gmtime().tm_hour - 12:+}")
        tokens = self.client().call(CHAT, chat())["usage"]["total_tokens"]
        for quota in ("--calls-per-day 2", f"--tokens-per-day {2 * tokens}", f"--tokens-per-day {3 * tokens - 1}"):
            with self.subTest(quota):
                client = self.client(self.izar(f"keys create {quota}")["key"])
                self.assertEqual(client.say(), client.say())
                self.assertRaisesRegex(Refused, "^429 .*insufficient_quota", client.say)

    def test_a_word_list_blocks_and_masks_the_prompts_of_its_project(self):
        client = self.with_word_list("prompts", "[secret] block\n内幕消息\nstock tip\n[names] mask\nAnn\n")
        for prompt in ("有內幕·消息吗", "a STOCK-TIP?"):
            self.assertRaisesRegex(Refused, "^400 .*content_filter", client.say, prompt)
            self.assertTrue(self.client().say(prompt))
        self.assertEqual(client.say("Ann is planning"), self.client().say("*** is planning"))

    def test_a_word_list_ends_an_answer_before_any_part_of_the_term(self):
        words = self.client().say().split()
        client = self.with_word_list("answers", f"[secret] block\n{' '.join(words[5:8])}\n")
        events = list(client.stream(chat()))
        self.assertEqual(text(events).split(), words[:5])
        self.assertEqual(events[-1]["choices"][0]["finish_reason"], "content_filter")
        self.assertEqual(client.say().split(), words[:5])

    def test_a_knowledge_base_finds_cites_and_forgets_documents_for_its_project_only(self):
        client = self.client()
        store = client.call("POST /v1/vector_stores", {"name": "ward"})["id"]
        names = ["pharmacy.pdf", "discharge-4711.docx", "ward-handbook.md"]
        for name in names:
            shutil.copy(ROOT / "docs/examples" / name, self.folder)
        self.izar(f"knowledge add ward {' '.join(names)} --ready-file ready.json")
        # The echo model's vectors mean nothing.
        by_words = {"ranking_options": {"hybrid_search": {"embedding_weight": 0, "text_weight": 1}}}

        def search(query, caller=client):
            return caller.call(f"POST /v1/vector_stores/{store}/search", {"query": query, **by_words})["data"]

        doses, allergy, dinner = (search(query)[0] for query in ("velotrin doses", "latex", "晚餐几点"))
        self.assertEqual([hit["filename"] for hit in (doses, allergy, dinner)], names)
        self.assertEqual(doses["page"], 2)
        self.assertIn("allergic to latex & kiwi", allergy["content"][0]["text"])

        answer = client.call(CHAT, chat("latex", file_search={"vector_store_ids": [store], **by_words}))
        self.assertEqual([source["filename"] for source in answer["sources"]], [allergy["filename"]])
        self.assertGreater(answer["usage"]["prompt_tokens"], len(allergy["content"][0]["text"]))

        self.assertRaisesRegex(Refused, "^404", search, "latex", self.new_project("strangers"))
        client.call(f"DELETE /v1/files/{allergy['file_id']}")
        until(lambda: search("latex") == [])

    def with_word_list(self, project, terms):
        client = self.new_project(project)
        (self.folder / "list.txt").write_bytes(terms.encode())
        self.izar(f"filters set {project} list.txt")
        return client
