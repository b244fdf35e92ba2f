"""Speculative decoding in a real cluster: deploying drafts, their counts, and answers that do not depend on them."""

import json
import os
import shutil
import signal
from itertools import groupby
from unittest import mock

import openai
from cluster import Cluster, until
from test_deepseek import GOLDEN, edit

ASK = {"prompt": "Once upon a time", "seed": 7, "temperature": 0.3, "logprobs": 1, "extra_body": {"ignore_eos": True}}


def swap_tokens(tokenizer):
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]


class Drafts(Cluster):
    OPTIONS = "--agents 1"

    @classmethod
    def setUpClass(cls):
        # With models this small, drafting would never be worthwhile.
        cls.enterClassContext(mock.patch.dict(os.environ, IZAR_EAGER_DRAFT="1"))
        super().setUpClass()
        for name in ("llama", "qwen3.5"):
            # This Qwen3.5 has draft layers.
            folder = GOLDEN / name.replace("qwen", "drafts/qwen")
            cls.izar(f"models import {folder} --name {name}")
            cls.izar(f"models import {folder} --name sealed-{name} --encrypt")

    def setUp(self):
        super().setUp()
        self.api = self.openai()

    def deploy(self, model, name, options=""):
        """Returns the deployment, once its only current worker is ready."""
        return self.izar(f"models deploy {model} --name {name} --cache-mib 32 --wait {options}")

    def test_every_draft_gives_the_same_answer_and_counts_its_tokens(self):
        self.addCleanup(self.izar, "models undeploy same")
        # The answer of a split model has other numerics, and its draft model is in the first process alone.
        for model, options, *more in (("llama", "--split 1"), ("qwen3.5", "--split 2", "mtp")):
            answers = {}
            for draft in ("none", "ngram", *more, f"sealed-{model}"):
                self.deploy(model, "same", f"{options} --draft {draft}")
                until(lambda: len(self.izar("models list")["deployments"][-1]["workers"]) == 1)
                answer = self.api.completions.create(model="same", max_tokens=200, **ASK)
                stopped = self.api.completions.create(
                    model="same", max_tokens=200, stop=answer.choices[0].text[-8:], **ASK
                )
                answers[draft] = (
                    answer.choices,
                    answer.system_fingerprint,
                    stopped.choices,
                    stopped.usage.total_tokens,
                )
                self.assertEqual(answers[draft], answers["none"], draft)
                accepted = stopped.usage.completion_tokens_details.accepted_prediction_tokens
                self.assertLessEqual(accepted or 0, stopped.usage.completion_tokens)
                details = answer.usage.completion_tokens_details
                self.assertEqual(details.accepted_prediction_tokens is None, draft == "none")

            # This draft is the model itself.
            self.assertGreater(details.accepted_prediction_tokens, 100)
            [story] = self.izar(f"explain {answer.id}")["stories"]
            counts = {"accepted": details.accepted_prediction_tokens, "rejected": details.rejected_prediction_tokens}
            self.assertEqual(story["drafted"], counts)
        samples = self.izar("metrics")["metrics"]
        accepted = [
            one
            for one in samples
            if one["name"] == "izar_draft_tokens_total" and one["labels"]["outcome"] == "accepted"
        ]
        self.assertGreater(sum(one["value"] for one in accepted if one["labels"]["deployment"] == "same"), 200)

    def test_a_stream_moves_between_a_drafting_and_a_plain_worker(self):
        self.addCleanup(self.izar, "models undeploy moving")
        [worker] = self.deploy("qwen3.5", "moving", "--draft sealed-qwen3.5")["workers"]
        ask = {"model": "moving", "max_tokens": 1000, **ASK}
        [expected] = self.api.completions.create(**ask).choices
        for draft in ("none", "mtp", "ngram"):
            with self.api.completions.create(stream=True, stream_options={"include_usage": True}, **ask) as stream:
                chunks = [next(stream) for _ in range(5)]
                # The worker keeps the rest of the answer until its successor is ready.
                os.kill(worker["pid"], signal.SIGSTOP)
                workers = self.deploy("qwen3.5", "moving", f"--draft {draft}")["workers"]
                [worker] = [one for one in workers if not one["outdated"] and not one["retiring"]]
                chunks += stream
            choices = [choice for chunk in chunks for choice in chunk.choices]
            self.assertEqual("".join(choice.text for choice in choices), expected.text)
            self.assertEqual(
                [value for choice in choices if choice.logprobs for value in choice.logprobs.token_logprobs],
                expected.logprobs.token_logprobs,
            )
            self.assertGreater(chunks[-1].usage.completion_tokens_details.accepted_prediction_tokens, 0)
            [story] = self.izar(f"explain {chunks[0].id}")["stories"]
            places = [event["worker"] for event in story["events"] if event["what"] == "placed"]
            # A controller may try the stopped worker once more, before it hears that this is not ready.
            self.assertEqual([one == worker["worker"] for one, _ in groupby(places)], [False, True], json.dumps(story))

    def test_a_new_deployment_drafts_with_ngrams_and_keeps_its_draft_model(self):
        self.izar(f"models import {GOLDEN}/llama --name small")
        self.assertEqual(self.deploy("llama", "kept")["draft"], "ngram")
        changed = self.deploy("llama", "kept", "--draft small")
        self.assertRegex(changed["draft"], "^small@[0-9a-f]{12}$")
        self.assertEqual(changed["changes"], [{"setting": "draft", "from": "ngram", "to": changed["draft"]}])
        self.assertEqual(self.deploy("llama", "kept", "--max-batch 4")["draft"], changed["draft"])
        self.assertIn("kept", self.fails("models remove small --yes"))
        self.izar("models undeploy kept")
        until(lambda: self.izar("models remove small --yes"))

    def test_a_draft_model_keeps_a_default_context_and_shares_a_stated_cache(self):
        self.addCleanup(self.izar, "models undeploy long")
        folder = shutil.copytree(GOLDEN / "llama", self.folder / "long")
        edit(folder / "config.json", lambda config: config.update(max_position_embeddings=1 << 20))
        self.izar(f"models import {folder} --name long")
        self.izar("models deploy long --replicas 0 --cache-type f32 --max-batch 1")
        changed = self.izar("models deploy long --draft llama")
        self.assertEqual({one["setting"] for one in changed["changes"]}, {"draft", "cache_bytes"})
        [note] = changed["notes"]
        self.assertIn("hardly be faster", note)

        self.izar("models deploy long --replicas 1 --cache-mib 1 --wait")
        with self.assertRaisesRegex(openai.BadRequestError, "the context holds"):
            self.api.completions.create(model="long", prompt=[5] * 4000)

    def test_a_draft_that_cannot_work_is_refused_with_the_reason(self):
        folder = shutil.copytree(GOLDEN / "llama", self.folder / "swapped")
        edit(folder / "tokenizer.json", swap_tokens)
        self.izar(f"models import {folder} --name swapped")
        self.izar(f"models import {GOLDEN}/bert --name bert")
        for words, reason in (
            ("llama --draft swapped", r'swapped has another tokenizer than llama: its token \d+ is "b", not "a"'),
            ("llama --draft bert", "bert cannot propose tokens, like all encoders"),
            ("llama --draft mtp", "no draft layers"),
            ("llama --draft ngrams", "`ngrams` is not ngram, mtp, none or a model"),
            ("bert --draft ngram", "encoders check no proposed tokens"),
        ):
            self.assertRegex(self.fails(f"models deploy {words} --name refused"), reason)
        self.assertNotIn("refused", [one["name"] for one in self.izar("models list")["deployments"]])
