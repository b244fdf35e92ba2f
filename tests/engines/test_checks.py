"""`izar models check` and `compare` with SmolLM2: sound, rounded and damaged, and on real external engines."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import trained
from cluster import ROOT
from test_model_checks import Checks
from test_vllm import ENGINE

MODELS = Path(os.environ["MODELS"])
SMALL = MODELS / "smollm2"
LIMITS = "--max-context 1024 --max-batch 8"
LAYER = "model.layers.14"

PERPLEXITY = """
import json, sys, torch, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32)
for text in json.load(sys.stdin)["evidence"]["texts"]:
    tokens = tokenizer(text["content"], return_tensors="pt").input_ids
    with torch.no_grad():
        print(model(tokens, labels=tokens).loss.exp().item())
"""


def having(verdict, parts):
    return {name for name, part in parts.items() if part["verdict"] == verdict}


def llama(name, *flags):
    command = json.dumps(["llama-server", *flags])
    return f'[engines.{name}]\nkind = "llama.cpp"\ncommand = {command}\noptions = ["threads"]\n'


class Trained(Checks):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.izar(f"models import {SMALL} --name small")

    def deploy(self, words, name="m"):
        self.izar(f"models deploy {words} --name {name} {LIMITS} --wait")
        self.addCleanup(self.izar, f"models undeploy {name}")

    def assert_sound(self, parts, *judged):
        self.assertEqual(having("failed", parts) | having("error", parts), set())
        self.assertLessEqual(set(judged), having("passed", parts))


class AgainstF32(Trained):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.izar(f"models deploy small --quant f32 --cache-type f32 {LIMITS} --wait")
        cls.parts = cls.check("small --lengths 1024 --save f32.json")

    def deploy_changed(self, model, options=""):
        folder = model.write(self.folder / "changed")
        ends = {"eos_token_id": model.config["eos_token_id"]}
        (folder / "generation_config.json").write_text(json.dumps(ends))
        settings = json.loads((folder / "tokenizer_config.json").read_text())
        vocabulary = json.loads((folder / "tokenizer.json").read_text())["model"]["vocab"]
        [settings["eos_token"]] = (token for token, number in vocabulary.items() if number == ends["eos_token_id"])
        (folder / "tokenizer_config.json").write_text(json.dumps(settings))
        self.izar(f"models import {folder} --name changed")
        shutil.rmtree(folder)
        self.deploy(f"changed {options}")

    def failures(self, model):
        """The parts that fail against the report, and without one."""
        self.deploy_changed(model)
        words = "m --lengths 1024 --only perplexity,recall,chat"
        return [having("failed", self.check(f"{words} {more}")) for more in ("--against f32.json", "")]

    def test_f32_passes_with_the_perplexity_of_transformers(self):
        self.assert_sound(self.parts, "perplexity", "recall", "chat", "equality")
        python = Path(shutil.which("vllm")).with_name("python")
        output = subprocess.check_output(
            [python, "-c", PERPLEXITY, SMALL], input=(self.folder / "f32.json").read_bytes()
        )
        for ours, theirs in zip(self.parts["perplexity"]["figures"], map(float, output.split()), strict=True):
            print(ours, "transformers:", theirs)
            self.assertAlmostEqual(ours["perplexity"] / theirs, 1, delta=0.01)

    def test_rounded_weights_pass_with_their_loss_stated(self):
        for quant, least, most in (("f16", -0.001, 0.001), ("int8", -0.02, 0.02), ("int4", 0.05, 0.4)):
            self.deploy(f"small --quant {quant} --rounding plain", quant)
            parts = self.check(f"{quant} --lengths 1024 --against f32.json")
            with self.subTest(quant):
                self.assert_sound(parts, "perplexity", "recall", "chat", "equality", "distance")
                self.assertTrue(least < parts["distance"]["figures"][0]["perplexity_change"] < most)

    def test_a_trained_deepseek_passes(self):
        self.deploy_changed(trained.as_deepseek(trained.Checkpoint.read(SMALL)))
        self.assert_sound(self.check("m --lengths 1024"), "perplexity", "recall", "chat", "equality")

    def test_a_wrong_rotary_base_fails(self):
        model = trained.Checkpoint.read(SMALL)
        model.config["rope_theta"] = 10_000
        self.assertIn("distance", self.failures(model)[0])

    def test_a_wrong_scale_of_one_layer_fails(self):
        model = trained.Checkpoint.read(SMALL)
        model.tensors[f"{LAYER}.mlp.down_proj.weight"] *= 1.5
        self.assertIn("distance", self.failures(model)[0])

    def test_two_swapped_tensors_fail(self):
        model = trained.Checkpoint.read(SMALL)
        gate, up = (f"{LAYER}.mlp.{name}_proj.weight" for name in ("gate", "up"))
        model.tensors[gate], model.tensors[up] = model.tensors[up], model.tensors[gate]
        self.assertIn("distance", self.failures(model)[0])

    def test_a_wrong_end_token_fails_even_without_a_report(self):
        model = trained.Checkpoint.read(SMALL)
        # <|endoftext|>, and the full stop.
        for token, cause in ((0, "goes on after <|im_end|>"), (30, "ordinary text `.`")):
            model.config["eos_token_id"] = token
            self.deploy_changed(model)
            self.assert_part(self.check("m --only chat")["chat"], "failed", cause)
            self.assert_part(self.check("m --only chat --against f32.json")["chat"], "failed", cause)
            self.doCleanups()


class AgainstLlama(Trained):
    MODEL = "smollm2-135m"
    OPTIONS = "--api-port 0 --engine llama.cpp --embeddings false --max-context 1024"

    @classmethod
    def start(cls):
        super().start(600)

    def test_its_report_tells_8_bits_from_4(self):
        self.join("g0", llama("single"))
        self.deploy(f"{self.MODEL} --engine single --engine-option threads=1", "llama")
        self.assert_sound(self.check("llama --lengths 512 --save llama.json"), "recall", "chat")
        self.deploy("small")
        self.assert_sound(self.check("m --only chat --against llama.json"), "chat", "distance")
        self.deploy("small --quant int4 --rounding plain", "int4")
        parts = self.check("int4 --only distance --against llama.json --max-distance 0.05")
        self.assert_part(parts["distance"], "failed")

    def test_the_replica_on_a_server_with_a_wrong_flag_is_named(self):
        for name, flags in (("g1", ["--rope-freq-base", "10000"]), ("g2", []), ("g3", [])):
            self.join(name, llama("several", *flags))
        self.deploy(f"{self.MODEL} --engine several --engine-option threads=1 --replicas 3")
        [wrong] = (one["worker"] for one in self.deployment()["workers"] if one["agent"] == "g1")
        figures = self.check("m --only replicas")["replicas"]["figures"]
        self.assertEqual([one["replica"] for one in figures if one["verdict"] == "failed"], [wrong])


class AgainstVllm(Trained):
    def test_its_report_is_the_reference_after_a_change_of_engine(self):
        self.join("g1", ENGINE)
        self.deploy("small --engine vllm")
        self.assert_sound(self.check("m --lengths 512 --save vllm.json"), "perplexity", "recall", "chat")
        self.izar("models deploy small --name m --engine izar --quant f32 --wait")
        parts = self.check("m --only chat --against vllm.json --max-distance 0.0002")
        self.assert_sound(parts, "chat", "distance")


class Compare(Trained):
    def compare(self, other):
        done = self.models(
            f"compare m {other} --questions {ROOT}/docs/examples/questions.csv --max-tokens 24 --concurrency 8 --json"
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        result = json.loads(done.stdout)
        print(json.dumps(result))
        return result

    def test_a_larger_model_is_better_and_the_same_one_is_not(self):
        self.izar(f"models import {MODELS}/smollm2-1.7b --name large")
        self.deploy("small")
        self.deploy("large", "large")
        result = self.compare("large")
        self.assertEqual((result["judged"], result["better"]), (40, "large"))
        result = self.compare("m")
        self.assertEqual((result["judged"], result["differing"], result["better"]), (40, 0, None))
