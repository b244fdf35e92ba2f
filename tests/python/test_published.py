"""Folders as they are published, in a real cluster: embedders, rerankers, and what a download leaves behind."""

import json
import math
import shutil
import tempfile
from pathlib import Path

from cluster import ROOT, Cluster

GOLDEN = ROOT / "tests/golden"


def reference(model):
    return json.loads((GOLDEN / model / "reference.json").read_text())


class Published(Cluster):
    OPTIONS = "--agents 1"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for name in ("xlm-roberta", "xlm-roberta-cross", "qwen3-embedding", "qwen3-reranker"):
            cls.add(GOLDEN / name, name)

    @classmethod
    def add(cls, folder, name):
        cls.izar(f"models import {folder} --name {name}")
        cls.serve(name, name, "--quant f32")

    def copy(self, model, **changes):
        folder = shutil.copytree(GOLDEN / model, Path(tempfile.mkdtemp(dir=self.folder)) / model)
        config = folder / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | changes))
        return folder

    def post(self, route, status=200, **body):
        headers = {"Authorization": f"Bearer {self.ready['key']}"}
        answer = self.http.post(f"{self.endpoints[0]}/v1/{route}", json=body, headers=headers)
        self.assertEqual(answer.status_code, status, answer.text)
        return answer.json()

    def vector(self, model, text, **fields):
        return self.post("embeddings", model=model, input=text, **fields)["data"][0]["embedding"]

    def score(self, model, query, text, **fields):
        return self.post("rerank", model=model, query=query, documents=[text], **fields)["results"][0][
            "relevance_score"
        ]

    def test_vectors_agree_with_their_prompts_and_dimensions(self):
        for model in ("xlm-roberta", "qwen3-embedding"):
            for case in reference(model):
                self.assertLess(
                    math.dist(self.vector(model, case["text"], truncate_prompt_tokens=-1), case["result"]), 1e-4
                )
            case = reference(model)[1]
            for prompt in ({"prompt_name": "query"}, {"input_type": "search_query"}):
                self.assertLess(
                    math.dist(self.vector(model, case["text"], dimensions=12, **prompt), case["as_query"]), 1e-4
                )
        refusal = self.post("embeddings", 400, model="qwen3-embedding", input="a", prompt_name="other")
        self.assertIn("document, query", refusal["error"]["message"])

    def test_rankings_and_knowledge_bases_use_the_prompt_for_queries(self):
        model = "qwen3-embedding"
        distance = math.dist(self.vector(model, "dose", prompt_name="query"), self.vector(model, "A note."))
        self.assertAlmostEqual(self.score(model, "dose", "A note."), 1 - distance**2 / 2, 5)

        stores = self.openai().vector_stores

        def score(**prefix):
            store = stores.create(name="notes", extra_body={"model": model, **prefix})
            stores.files.upload_and_poll(vector_store_id=store.id, file=("n.txt", b"The dose."), poll_interval_ms=20)
            return stores.search(store.id, query="dose").data[0].score

        self.assertEqual(score(), score(query_prefix="Find it\nQuery:"))
        self.assertNotEqual(score(), score(query_prefix=""))

    def test_scores_agree_and_follow_an_instruction(self):
        for model in ("xlm-roberta-cross", "qwen3-reranker"):
            for case in reference(model):
                expected = 1 / (1 + math.exp(-case["result"][0]))
                score = self.score(model, case["query"], case["text"], truncate_prompt_tokens=-1)
                self.assertAlmostEqual(score, expected, 5)
            self.post("embeddings", 400, model=model, input="a")
        self.assertNotEqual(self.score(model, "a", "b"), self.score(model, "a", "b", instruction="Be strict"))
        refusal = self.post("rerank", 400, model=model, query="a", documents=["b"], instruction="long " * 700)
        self.assertEqual(refusal["error"]["param"], "instruction")

    def test_an_older_reranker_is_known_by_its_model_card(self):
        folder = self.copy("qwen3-reranker")
        for name in ("modules.json", "chat_template.jinja", "config_sentence_transformers.json"):
            (folder / name).unlink()
        (folder / "README.md").write_text("---\npipeline_tag: text-ranking\n---\n# Qwen3-Reranker\n")
        self.assertIn("no token yes", self.fails(f"models import {folder} --name older"))
        tokenizer = json.loads((folder / "tokenizer.json").read_text())
        for word in ("yes", "no"):
            tokenizer["model"]["vocab"].setdefault(word, len(tokenizer["model"]["vocab"]))
        (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
        self.add(folder, "older")
        self.assertNotEqual(self.score("older", "a", "b"), self.score("older", "a", "c"))

    def test_other_forms_of_the_weights_and_byte_order_marks_are_ignored(self):
        folder = self.copy("qwen3-embedding")
        shutil.copy(folder / "model.safetensors", folder / "model.fp32-00001-of-00002.safetensors")
        (folder / "pytorch_model.bin").write_text("unused")
        for file in folder.rglob("*.json"):
            file.write_text(file.read_text(), encoding="utf-8-sig")
        self.add(folder, "edited")
        self.assertEqual(self.vector("edited", "a"), self.vector("qwen3-embedding", "a"))

    def test_files_that_git_has_not_fetched_are_named(self):
        for name in ("model.safetensors", "tokenizer.json", "config.json"):
            folder = self.copy("llama")
            (folder / name).write_text("version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1\n")
            self.assertRegex(self.fails(f"models import {folder} --name bad"), f"(?s){name}.*git lfs pull")

    def test_layers_that_the_configuration_does_not_count_are_refused(self):
        for model in ("llama", "deepseek-v3", "xlm-roberta-cross", "qwen3-embedding"):
            folder = self.copy(model, num_hidden_layers=1)
            self.assertIn("config.json counts 1", self.fails(f"models import {folder} --name bad"))

    def test_an_unsupported_setting_is_named_with_the_way_out(self):
        for key, value in {"model_type": "gemma3", "hidden_act": "relu", "indexer_types": ["full"]}.items():
            folder = self.copy("glm-5", **{key: value})
            self.assertRegex(self.fails(f"models import {folder} --name bad"), f"(?s)--engine.*`{key}`")
