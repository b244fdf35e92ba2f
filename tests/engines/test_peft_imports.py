"""What the real PEFT saves is computed as PEFT does, also after an export, or is refused with its cause."""

import json
import subprocess

import test_adapter_imports
from cluster import ROOT

TOKENS = [0, 17, 301, 44, 250, 99, 7, 412]
READ = ["plain", "bf16", "f16-bin", "some-layers", "rslora", "patterns", "mica", "pissa_converted"]
REFUSED = {
    "pissa": "pissa_convert",
    "dora": "use_dora",
    "lora-bias": "lora_bias",
    "head": "output layer",
    "embeddings": "changes the embeddings",
    "norms": "modules_to_save",
    "tokens": "trainable_token_indices",
    "ia3": "IA3, and only LoRA",
    ".": "has one",
    "plain/adapter_model.safetensors": "name the folder",
}


class PeftImports(test_adapter_imports.Importing):
    OPTIONS = "--embeddings false --quant f32"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.python = subprocess.check_output([ROOT / "tests/engines/install-peft"], text=True).strip()
        cls.saved = cls.folder / "saved"
        cls.peft("save", cls.MODEL, cls.saved)

    @classmethod
    def peft(cls, *words):
        return subprocess.check_output([cls.python, ROOT / "tests/engines/save_adapters.py", *words])

    def distance(self, model, expected):
        answer = self.call(
            "POST",
            "/v1/completions",
            json={"model": model, "prompt": TOKENS, "max_tokens": 1, "logprobs": 5, "temperature": 0},
        )
        # Tokens with the same text share an entry.
        top = answer.json()["choices"][0]["logprobs"]["top_logprobs"][0].values()
        return max(min(abs(ours - theirs) for theirs in expected) for ours in top)

    def test_plain_lora_gives_pefts_log_probabilities(self):
        models = {}
        for kind in READ:
            saved, exported = self.saved / kind, self.folder / kind
            models[saved] = self.imported(saved, "llama")
            self.tune("export", models[saved], exported)
            models[exported] = self.imported(exported, "llama")
        scores = dict(zip(models, json.loads(self.peft("score", self.MODEL, json.dumps(TOKENS), *models)), strict=True))
        for folder, model in models.items():
            with self.subTest(str(folder)):
                self.assertLess(self.distance(model, scores[folder]), 0.01)
                self.assertLess(self.distance(model, scores[self.saved / folder.name]), 0.01)
                self.assertGreater(self.distance("llama", scores[folder]), 0.05)

    def test_everything_else_is_refused_with_its_cause(self):
        for kind, cause in REFUSED.items():
            with self.subTest(kind):
                self.assertIn(cause, self.tune("import", self.saved / kind, "--model", "llama", status=1).stderr)
