"""Follow-up questions find their passage nearly as often as full ones, and changes of subject still do."""

from cluster import Cluster, until
from follow_ups import CHINESE, ENGLISH, LEAFLETS
from waiting import LONG_WORK_LIMIT_S

MULTILINGUAL = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"


class Asking(Cluster):
    OPTIONS = "--controllers 1"

    def store(self, language, model):
        self.api = self.openai(max_retries=5)
        store = self.api.vector_stores.create(extra_body={"model": model})
        self.api.vector_stores.files.upload_and_poll(
            vector_store_id=store.id, file=("a.md", language.document.encode())
        )
        return store

    def headings(self, store, *questions, **search):
        """Those of the passages that the model gets for the last question."""
        turns = [[{"role": "user", "content": text}, {"role": "assistant", "content": "…"}] for text in questions]
        body = {"file_search": {"vector_store_ids": [store.id], **search}}
        chat = self.api.chat.completions.create(
            model="echo", messages=sum(turns, [])[:-1], max_tokens=1, extra_body=body
        )
        return [source["heading"] for source in chat.sources]


class Words(Asking):
    def test_the_subject_comes_from_the_request_or_from_the_stored_conversation(self):
        store = self.store(CHINESE, "echo")
        search = {"ranking_options": {"hybrid_search": {"embedding_weight": 0, "text_weight": 1}}, "max_num_results": 1}
        tool = {"type": "file_search", "vector_store_ids": [store.id], **search}
        for drug in ("维洛宁片", "马泽颗粒", "西拉普利"):
            questions = [f"{drug}成人一天吃多少？", "儿童呢？", "有不良反应吗？"]
            self.assertEqual(self.headings(store, *questions[:2], **search), [f"{drug} > 儿童用量"])
            self.assertEqual(self.headings(store, *questions, "晚餐几点？", **search), ["膳食"])

            options = {
                "model": "echo",
                "tools": [tool],
                "include": ["file_search_call.results"],
                "max_output_tokens": 1,
            }
            for question in questions:
                response = self.api.responses.create(input=question, **options)
                options["previous_response_id"] = response.id
            self.assertEqual(response.output[0].results[0].heading, f"{drug} > 不良反应")


class RealModels(Asking):
    def test_follow_ups_and_changes_of_subject_find_their_passages(self):
        for name, hub in (("mini", "sentence-transformers/all-MiniLM-L6-v2"), ("multilingual", MULTILINGUAL)):
            until(lambda name=name, hub=hub: self.izar(f"models pull {hub} --name {name}"), LONG_WORK_LIMIT_S)
            self.serve(name, name)
        for model in ("mini", "multilingual"):
            # How often the passage comes first, and is among the five: without the earlier questions, and with them.
            follow_ups, changes = ([[0, 0], [0, 0]] for _ in range(2))
            for language in (ENGLISH, CHINESE, LEAFLETS):
                store = self.store(language, model)
                for one in language.conversations:
                    asked = [[one.full or one.last], [*one.earlier, one.last]]
                    for counts, questions in zip(follow_ups if one.full else changes, asked, strict=True):
                        headings = self.headings(store, *questions)
                        counts[0] += headings[0] == one.heading
                        counts[1] += one.heading in headings
            print(f"{model}: follow-ups {follow_ups}, changes of subject {changes}")
            for share, (alone, together) in ((0.9, follow_ups), (1, changes)):
                self.assertGreaterEqual(together[0], share * alone[0], model)
                self.assertGreaterEqual(together[1], share * alone[1], model)
