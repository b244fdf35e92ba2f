"""Numbers that do not fit a deployment's formats are noticed, and those of trained weights do fit."""

import re
import shutil
import subprocess

import granite
import numpy as np
import openai
from cluster import IZAR, ROOT, Cluster, until
from trained import Checkpoint, as_deepseek, published
from waiting import LONG_WORK_LIMIT_S

TEXT = """The library opens at nine in the morning and closes at six in the evening. Visitors may borrow up to five \
books at a time, and keep them for three weeks. If a book is returned late, the library charges a small fee for each \
day. Children have a room of their own on the second floor, where a teacher reads stories every Saturday. Last year \
the roof was damaged in a storm, and many old maps had to be moved to the town hall. They will come back when the \
repairs are finished. Until then, anyone who wants to see the maps should ask at the front desk of the town hall."""
# The calibration has seen none of these.
PROSE = ROOT / "tests/tools/acceptance/prose.txt"
ENGLISH, CHINESE = (ROOT / f"cli/src/models/check/{language}.txt" for language in ("english", "chinese"))


class Deployments(Cluster):
    OPTIONS = "--embeddings false"
    count = 0

    def add(self, checkpoint):
        Deployments.count += 1
        name = f"m{self.count}"
        self.izar(f"models import {checkpoint.write(self.folder / name)} --name {name}")
        return name

    def deploy(self, model, options="", status=0):
        """Replaces the last deployment, and returns all that the command has printed."""
        self.doCleanups()
        Deployments.count += 1
        self.name = f"d{self.count}"
        self.addCleanup(self.izar, f"models undeploy {self.name}")
        words = f"models deploy {model} --name {self.name} --cache-mib 64 --wait {options}".split()
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words]
        done = subprocess.run(line, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stderr)
        return done.stdout + done.stderr

    def scores(self, prompt=tuple(range(30, 70))):
        answer = self.openai().completions.create(model=self.name, prompt=prompt, max_tokens=0, echo=True, logprobs=0)
        return np.array(answer.choices[0].logprobs.token_logprobs[1:])

    def perplexity_change(self, model, options, exact):
        """Deploys a model, and compares it over all tokens with `exact`, the perplexity of each file in f32."""
        self.deploy(model, options)
        differences = [-self.scores(file.read_text()) - np.log(perplexity) for file, perplexity in exact.items()]
        change = np.expm1(np.concatenate(differences).mean())
        print(f"{model} {options}: perplexity {change:+.1%}")
        return change

    def logs(self):
        return "".join(self.izar(f"models logs {self.name}")["workers"][0]["lines"])


def golden(family):
    return Checkpoint.read(ROOT / "tests/golden" / family)


def rescaled(family, powers):
    """Multiplies the tensors that match each pattern by 2 to a power. A list of powers repeats along a row."""
    model = golden(family)
    for pattern, power in powers.items():
        names = [name for name in model.tensors if re.search(pattern, name)]
        assert names, pattern
        for name in names:
            model.tensors[name] *= np.exp2(np.resize(power, model.tensors[name].shape[-1]))
    return model


class Rescaled(Deployments):
    OUTLIER = np.array([8] + [0] * 31)

    def test_a_model_that_overflows_is_not_ready_and_the_named_option_helps(self):
        for family, powers, options, remedy in (
            ("qwen2", {"k_proj": 18, "q_proj": -18}, "--quant f32", "--cache-type f32"),
            ("deepseek-v3", {"kv_a_layernorm": 18, "kv_b_proj": -18}, "--quant f32 --split 2", "--cache-type f32"),
        ):
            with self.subTest(family):
                model = self.add(rescaled(family, powers))
                said = self.deploy(model, options, status=1)
                self.assertIn(f"not finite, so it cannot answer: deploy it with {remedy}", said)
                self.deploy(model, f"{options} {remedy}")
                self.assertTrue(np.isfinite(self.scores()).all())

    def test_an_overflow_that_only_a_request_causes_is_logged(self):
        model = golden("llama")
        embedding = model.tensors["model.embed_tokens.weight"]
        embedding[:, 0], embedding[40, 0] = 0, 1
        model.tensors["model.layers.0.self_attn.v_proj.weight"][:, 0] = 1e6
        self.deploy(self.add(model), "--quant f32 --cache-type f16")
        self.assertRaises(openai.APIError, self.scores)
        until(lambda: "no valid number; deploy it with --cache-type f32" in self.logs())

    def test_a_format_that_loses_a_matrix_is_refused_and_the_named_one_keeps_it(self):
        last = golden("deepseek-v3").config["n_routed_experts"] - 1
        for family, powers, options, matrix in (
            ("llama", {"up_proj": 20, "down_proj": -20}, "", "down_proj"),
            ("llama", {"up_proj": 30, "down_proj": -30}, "", "up_proj"),
            ("qwen2", {"input_layernorm": self.OUTLIER, "[qkv]_proj.weight": -self.OUTLIER}, "", "q_proj"),
            (
                "llama",
                {"post_attention": -self.OUTLIER, "gate_proj|up_proj": self.OUTLIER},
                "--quant int4 --rounding plain",
                "gate_proj",
            ),
            ("deepseek-v3", {f"experts.{last}.down": -20}, "--split 2", f"experts.{last}.down_proj"),
        ):
            with self.subTest(matrix):
                model = self.add(rescaled(family, powers))
                refusal = rf"rounding to int\d changes the results of \S+{matrix} by .* with (--quant \w+)"
                self.assertRegex(said := self.deploy(model, options, status=1), refusal)
                self.assertNotIn("warning", self.deploy(model, re.search(refusal, said)[1]))

    def test_columns_that_training_has_left_unused_cause_no_warning(self):
        model = rescaled("llama", {"gate_proj|up_proj|down_proj": -self.OUTLIER})
        for name, tensor in model.tensors.items():
            if "up_proj" in name:
                tensor[::32] /= 256
        self.assertNotIn("warning", self.deploy(self.add(model)))


class Trained(Deployments):
    MODEL = "smollm2-135m"

    @classmethod
    def start(cls):
        super().start(seconds=LONG_WORK_LIMIT_S)

    def test_smollm2_and_a_deepseek_made_of_it_keep_their_quality_at_the_defaults(self):
        deepseek = self.add(as_deepseek(Checkpoint.read(published())))
        perplexities = []
        for model, bounds in (
            (self.MODEL, {"--quant int4": 0.6}),
            (deepseek, {"--quant int4-experts": 0.35, "--split 2": 0.08}),
        ):
            self.deploy(model, "--quant f32 --cache-type f32")
            exact = self.scores(TEXT)
            perplexities.append(np.exp(-exact.mean()))
            for options, bound in (bounds | {"": 0.08}).items():
                with self.subTest(model=model, options=options):
                    self.assertNotIn("warning", self.deploy(model, options))
                    error = np.abs(self.scores(TEXT) - exact).mean()
                    print(f"{model} {options}: perplexity {perplexities[-1]:.2f} in f32, mean error {error:.3f}")
                    self.assertLess(error, bound)

            messages = [{"role": "user", "content": "What is the capital of France?"}]
            answer = self.openai().chat.completions.create(model=self.name, messages=messages, temperature=0)
            self.assertIn("Paris", answer.choices[0].message.content)
            self.assertEqual(answer.choices[0].finish_reason, "stop")
        # The original has neither latent attention nor experts, so it is a reference for both.
        self.assertAlmostEqual(perplexities[1] / perplexities[0], 1, delta=0.08)


class RoundedDense(Deployments):
    MODEL = "smollm2-135m"

    @classmethod
    def start(cls):
        super().start(seconds=LONG_WORK_LIMIT_S)

    def test_calibrated_int4_loses_at_most_a_tenth_and_less_than_plain_int4(self):
        self.deploy(self.MODEL, "--quant f32 --cache-type f32")
        exact = {file: np.exp(-self.scores(file.read_text()).mean()) for file in (PROSE, ENGLISH, CHINESE)}
        calibrated = self.perplexity_change(self.MODEL, "--quant int4", exact)
        self.assertLessEqual(calibrated, 0.10)
        self.assertLess(calibrated, self.perplexity_change(self.MODEL, "--quant int4 --rounding plain", exact))


class RoundedMixture(Deployments):
    # Of the published checkpoint in f32, so they also check the conversion. tests/golden/perplexities.py prints them.
    EXACT = {ENGLISH: 8.8695, CHINESE: 16.2985}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # Without an external engine, a family that Izar cannot run is refused before the download.
        source = published(granite.REPOSITORY)
        subprocess.run([IZAR, "models", "pull", granite.REPOSITORY, "--engine", "vllm", "--to", source], check=True)
        converted = cls.folder / "granite"
        granite.convert(source, converted)
        cls.izar(f"models import {converted} --name granite")
        shutil.rmtree(converted)

    def test_int8_stays_near_f32_whole_and_split(self):
        for options in ("--quant int8", "--quant int8 --split 2"):
            with self.subTest(options):
                self.assertAlmostEqual(self.perplexity_change("granite", options, self.EXACT), 0, delta=0.03)

    def test_calibrated_experts_lose_at_most_six_percent_and_less_than_plain_ones(self):
        calibrated = self.perplexity_change("granite", "--quant int4-experts", self.EXACT)
        plain = self.perplexity_change("granite", "--quant int4-experts --rounding plain", self.EXACT)
        self.assertLessEqual(calibrated, 0.06)
        self.assertLess(calibrated, plain)
