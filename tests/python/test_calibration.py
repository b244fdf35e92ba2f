"""Calibrated rounding in a real cluster: who calibrates when, what an agent keeps, and what operators see.

The checkpoints are tiny and random. test_precision.py has what calibrating gains for trained ones.
"""

import os
import re
import shutil
import signal
import subprocess

from cluster import IZAR, Cluster, until
from test_deepseek import GOLDEN, edit

ASK = {"prompt": "Once upon a time", "seed": 7, "temperature": 1, "logprobs": 0, "extra_body": {"ignore_eos": True}}
# What a worker logs.
CALIBRATED = "calibrated the model"
REUSED = "reusing the kept calibration"
UNUSABLE = "cannot use the kept calibration"


class Calibrating(Cluster):
    def add(self, folder, name, options=""):
        """Imports a model, and returns its revision."""
        return self.izar(f"models import {folder} --name {name} {options}")["revision"]

    def deploy(self, model, name, options):
        """Creates a deployment for this test, and returns it once it is ready."""
        self.addCleanup(self.izar, f"models undeploy {name}")
        return self.izar(f"models deploy {model} --name {name} --cache-mib 32 --wait {options}")

    def scores(self, name, max_tokens=12):
        answer = self.openai().completions.create(model=name, max_tokens=max_tokens, **ASK)
        return answer.choices[0].logprobs.token_logprobs

    def logged(self, name):
        """For each worker of a ready deployment, what it has logged about its calibration."""

        def read():
            logs = ["\n".join(log["lines"]) for log in self.izar(f"models logs {name} --lines 200")["workers"]]
            found = [re.findall(f"{CALIBRATED}|{REUSED}|{UNUSABLE}", log) for log in logs]
            return all(CALIBRATED in lines or REUSED in lines for lines in found) and found

        return until(read)

    def kept_files(self, revision):
        return list(self.folder.glob(f"cluster/a*/data/blobs/*.derived.calibration-{revision}"))


class TwoAgents(Calibrating):
    OPTIONS = "--agents 2"

    def running(self):
        [request] = self.izar("requests list")["requests"]
        return request

    def test_they_calibrate_separately_and_a_stream_moves_between_them_unchanged(self):
        folder = shutil.copytree(GOLDEN / "qwen3-moe", self.folder / "long")
        edit(folder / "config.json", lambda config: config.update(max_position_embeddings=32768))
        revision = self.add(folder, "long")
        workers = self.deploy("long", "moving", "--quant int4-experts --replicas 2 --apart")["workers"]
        self.assertEqual(self.logged("moving"), [[CALIBRATED], [CALIBRATED]])
        first, second = (file.read_bytes() for file in self.kept_files(revision))
        self.assertEqual(first, second)
        self.assertEqual(workers[0]["numerics"], workers[1]["numerics"])

        # The answer is far too long to end before the kill, and only its beginning is read.
        with self.openai().completions.create(model="moving", max_tokens=30000, stream=True, **ASK) as stream:
            choices = (choice for chunk in stream for choice in chunk.choices if choice.logprobs)
            scores = (score for choice in choices for score in choice.logprobs.token_logprobs)
            moved = [next(scores)]
            agent = self.running()["agent"]
            os.kill(next(worker["pid"] for worker in workers if worker["agent"] == agent), signal.SIGKILL)
            until(lambda: self.running()["agent"] not in (agent, None))
            moved += [next(scores) for _ in range(self.running()["tokens"] + 20)]
        self.assertEqual(moved, self.scores("moving", len(moved)))


class OneAgent(Calibrating):
    OPTIONS = "--agents 1"

    def command(self, words):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()]
        return subprocess.run(line, capture_output=True, text=True, check=False)

    def test_a_plain_deployment_stays_plain_until_it_is_switched(self):
        def state():
            [listed] = (one for one in self.izar("models list")["deployments"] if one["name"] == "switched")
            [numerics] = {one["numerics"] for one in listed["workers"] if not one["outdated"] and not one["retiring"]}
            self.assertIn(f"int4, {listed['rounding']} rounding", self.command("models list").stdout)
            return listed["rounding"], numerics, self.scores("switched")

        revision = self.add(GOLDEN / "llama", "switched")
        self.deploy("switched", "switched", "--quant int4 --rounding plain")
        plain = state()
        self.izar("models deploy switched --quant int4 --max-batch 4 --wait")
        self.assertEqual(state(), plain)
        self.assertEqual(self.kept_files(revision), [])

        changes = self.izar("models deploy switched --rounding calibrated --wait")["changes"]
        self.assertEqual(changes, [{"setting": "rounding", "from": "plain", "to": "calibrated"}])
        calibrated = state()
        self.assertEqual((plain[0], calibrated[0]), ("plain", "calibrated"))
        self.assertNotEqual(calibrated[1], plain[1])
        self.assertNotEqual(calibrated[2], plain[2])

    def test_the_result_is_reused_and_a_lost_or_damaged_one_is_computed_again(self):
        revision = self.add(GOLDEN / "llama", "kept")
        first = self.deploy("kept", "first", "--quant int4")
        self.assertEqual((first["rounding"], self.logged("first")), ("calibrated", [[CALIBRATED]]))
        [file] = self.kept_files(revision)
        content, scores = file.read_bytes(), self.scores("first")

        for name, change, lines in (
            ("intact", lambda: None, [REUSED]),
            ("deleted", file.unlink, [CALIBRATED]),
            ("damaged", lambda: file.write_bytes(content[:-1] + bytes([content[-1] ^ 1])), [UNUSABLE, CALIBRATED]),
        ):
            with self.subTest(name):
                change()
                [worker] = self.deploy("kept", name, "--quant int4")["workers"]
                self.assertEqual(self.logged(name), [lines])
                self.assertEqual(worker["numerics"], first["workers"][0]["numerics"])
                self.assertEqual(self.scores(name), scores)
                self.assertEqual(file.read_bytes(), content)

    def test_a_split_calibrates_once_with_the_result_of_a_whole_model(self):
        revision = self.add(GOLDEN / "deepseek-v3", "mixture")
        self.deploy("mixture", "halves", "--quant int4-experts --split 2")
        self.assertEqual(len(self.scores("halves")), 12)
        self.assertEqual(self.logged("halves"), [[CALIBRATED]])
        [file] = self.kept_files(revision)
        of_halves = file.read_bytes()

        file.unlink()
        self.deploy("mixture", "whole", "--quant int4")
        self.assertEqual(file.read_bytes(), of_halves)

    def test_the_result_of_an_encrypted_model_is_sealed(self):
        contents = {}
        for name, options in (("readable", ""), ("sealed", "--encrypt")):
            revision = self.add(GOLDEN / "qwen2", name, options)
            self.deploy(name, name, "--quant int4")
            [file] = self.kept_files(revision)
            contents[name] = file.read_bytes()
        for sample in (b"model.layers.", contents["readable"][-64:]):
            self.assertEqual([name for name, content in contents.items() if sample in content], ["readable"])

        self.deploy("sealed", "unsealing", "--quant int4")
        self.assertEqual(self.logged("unsealing"), [[REUSED]])
        self.assertEqual(self.scores("unsealing"), self.scores("readable"))

    def test_the_result_outlasts_its_deployment_and_is_removed_with_its_model(self):
        # No other test imports these weights, which would keep them on the agent.
        revision = self.add(GOLDEN / "qwen3", "removed")
        self.deploy("removed", "removed", "--quant int4")
        self.doCleanups()
        until(lambda: "removed" not in {one["deployment"] for one in self.izar("agents list")["agents"][0]["workers"]})
        self.assertEqual(len(self.kept_files(revision)), 1)
        until(lambda: self.izar("models remove removed --yes"))
        until(lambda: not self.kept_files(revision))

    def test_a_rounding_that_cannot_apply_is_refused_or_noted(self):
        self.add(GOLDEN / "llama", "decoder")
        self.add(GOLDEN / "bert", "embedder")
        unknown = self.command("models deploy decoder --quant int4 --rounding best")
        self.assertNotEqual(unknown.returncode, 0)
        self.assertIn("calibrated", unknown.stderr)
        self.assertIn("only language models", self.fails("models deploy embedder --quant int4 --rounding calibrated"))

        self.addCleanup(self.izar, "models undeploy decoder")
        eight_bits = self.izar("models deploy decoder --quant int8 --rounding calibrated --replicas 0")
        self.assertNotIn("rounding", eight_bits)
        self.assertIn("has no effect", " ".join(eight_bits["notes"]))
