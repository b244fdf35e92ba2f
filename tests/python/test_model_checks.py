"""`izar models check` and `compare` with scripted and mocked models. tests/engines/test_checks.py has trained ones."""

import csv
import json
import subprocess

import scripted
from cluster import IZAR, ROOT
from engines import expected, mock, write_model
from test_engines import Engines, ids


class Checks(Engines):
    @classmethod
    def models(cls, words):
        line = [IZAR, "--socket", cls.config(0).with_name("admin.sock"), "models", *words.split()]
        return subprocess.run([*line, "--ready-file", cls.file], capture_output=True, text=True, cwd=cls.folder)

    @classmethod
    def check(cls, words):
        """Returns the parts of the report, and prints them."""
        done = cls.models(f"check {words} --json")
        assert done.stdout, done.stderr
        report = json.loads(done.stdout)
        assert done.returncode == (report["verdict"] != "passed"), done.stderr
        for name, part in report["parts"].items():
            print(words, name, part["verdict"], *part["details"], sep=" | ")
        return report["parts"]

    def assert_part(self, part, verdict, words=""):
        self.assertEqual(part["verdict"], verdict, part)
        self.assertIn(words, "\n".join(part["details"]))

    def assert_refused(self, words, cause):
        done = self.models(words)
        self.assertEqual(done.returncode, 1, done.stdout)
        self.assertIn(cause, done.stderr)


class Scripted(Checks):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        replies = [
            scripted.Reply(["France"], ["Paris"]),
            scripted.Reply(["hello"], ["=1+1"]),
            scripted.Reply(["2 + 3"], ["<think>", " hmm", "</think>", "Five"]),
        ]
        scripted.write(cls.folder / "script", replies)
        cls.izar(f"models import {cls.folder}/script --name script")
        cls.izar("models deploy script --replicas 2 --max-context 512 --wait")
        (cls.folder / "own.txt").write_text("The nightingale sings in the garden of the hospital. " * 3)

    def filtered(self, project, words):
        (self.folder / "words.txt").write_text(words)
        self.izar(f"projects set {project} --tenant default")
        self.izar(f"filters set {project} {self.folder}/words.txt")
        return self.izar(f"keys create --project {project}")["key"]

    def test_a_model_equals_its_own_report_and_no_other_report_is_accepted(self):
        self.izar("projects set default --cache repeatable")
        before = self.izar("status")["cache"]
        parts = self.check("script --text own.txt --save own.json --max-tokens 200")
        self.assert_part(parts["equality"], "passed", "script.1: equal in a batch, equal from the prefix cache")
        self.assert_part(parts["replicas"], "passed", "script.1 equals script.0")
        self.assert_part(parts["recall"], "not_judged", "weak or damaged")
        self.assert_part(parts["chat"], "not_judged", "raise --max-tokens")
        self.assert_part(parts["distance"], "not_judged", "--against")
        (self.folder / "edited.txt").write_text((self.folder / "own.txt").read_text().strip() + "\r\n")
        for reference in ("own.json", "script"):
            parts = self.check(f"script --text edited.txt --against {reference} --only distance")
            self.assert_part(parts["distance"], "passed", "the limit is 0, for the same numerics id")
        self.assertEqual(self.izar("status")["cache"], before)

        for words, cause in {
            "script --against own.json": "another text (own.txt)",
            "echo --text own.txt --against own.json": "another tokenizer",
            "script --against own.txt": "not a complete report",
            "script --against missing.json": "no file missing.json",
            "script --against own.json --save own.json": "also an input",
            "script --lengths 9000": "context of 512",
            "script --only perplexity": "script failed: perplexity",
            "echo --only perplexity": "echo is not judged",
        }.items():
            self.assert_refused(f"check {words}", cause)
        warned = self.models("check echo --only chat --against echo").stderr
        self.assertIn("warning: the reference has not passed", warned)

    def test_a_route_and_an_embedding_model_are_refused(self):
        self.izar("routes set both script=1 echo=1")
        self.assert_refused("check both", "is a route")
        self.izar(f"models import {ROOT}/tests/golden/bert --name bert")
        self.izar("models deploy bert")
        self.assert_refused("check bert", "embeddings")

    def test_only_the_system_role_chooses_a_replica(self):
        def ask(key, replica):
            headers = {"Authorization": f"Bearer {key['key']}", "X-Izar-Replica": replica}
            body = {"model": "script", "prompt": "a", "max_tokens": 1}
            return self.http.post(f"{self.endpoints[0]}/v1/completions", headers=headers, json=body)

        for replica, other in [("script.0", "script.1"), ("script.1", "script.0")] * 3:
            request = ask(self.ready, replica).raise_for_status().headers["x-request-id"]
            trace = str(self.izar(f"explain {request}"))
            self.assertEqual((replica in trace, other in trace), (True, False))
        self.assertEqual(ask(self.ready, "echo.0").status_code, 400)
        key = self.izar("keys create --roles security --operations completions,models")
        self.assertEqual(ask(key, "script.0").status_code, 403)
        parts = self.check(f"script --only replicas --key {key['key']}")
        self.assert_part(parts["replicas"], "not_judged", "system role")

    def test_a_word_list_is_named_and_not_bypassed(self):
        for at, rule in enumerate(("mask output", "mask input", "block input", 'refuse input "No."')):
            key = self.filtered(f"listed{at}", f"[birds] {rule}\nnightingale\n")
            part = self.check(f"script --text own.txt --only perplexity --key {key}")["perplexity"]
            self.assert_part(part, "not_judged", "word list")
            self.assertEqual(part["figures"], [])
        self.assert_refused(f"check script --text own.txt --only perplexity --save no.json --key {key}", "not saved")
        self.assertFalse((self.folder / "no.json").exists())

    def test_a_comparison_leaves_out_failed_requests_and_keeps_answers_as_text(self):
        key = self.filtered("asking", "[birds] block\nnightingale\n")
        questions = "问题;答案\r\n" + "France, 首都?;paris\r\n" * 6 + "hello;\r\nnightingale;x\r\n2 + 3;5\r\n"
        (self.folder / "q.csv").write_text(questions, "gbk")
        done = self.models(f"compare echo script --questions q.csv --csv out.csv --max-tokens 4 --json --key {key}")
        result = json.loads(done.stdout)
        self.assertEqual((done.returncode, result["judged"], result["left_out"], result["better"]), (1, 6, 2, "script"))
        self.assertEqual([(one["share"], one["failed"]) for one in result["models"]], [(0, 1), (1, 2)])
        rows = list(csv.DictReader((self.folder / "out.csv").read_text("utf-8-sig").splitlines()))
        self.assertEqual((rows[0]["question"], rows[6]["B: script"]), ("France, 首都?", "'=1+1"))
        self.assertIn("still thinking", rows[8]["B result"])
        self.assertIn("echo: question 8 failed", done.stderr)
        self.assert_refused("compare echo script --questions own.txt", "no column of questions")

    def test_a_comparison_warns_if_every_answer_is_cut(self):
        (self.folder / "one.csv").write_text("question,expected\nWhat is the capital of France?,Paris\n")
        # `echo` never ends by itself.
        for model, warns in (("echo", True), ("script", False)):
            done = self.models(f"compare {model} script --questions one.csv --max-tokens 20")
            self.assertIn("answers differ", done.stdout, done.stderr)
            self.assertEqual("raise --max-tokens" in done.stdout, warns, done.stdout)


class External(Checks):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.izar(f"models import {write_model(cls.folder / 'model')} --name novel --engine vllm")
        cls.agents = {"g1": cls.join("g1", mock("vllm") + mock("sglang"))}
        (cls.folder / "own.txt").write_text(" ".join(f"w{number}" for number in range(10, 30)))

    def test_vllm_scores_a_prompt_before_its_answer(self):
        self.deploy("novel --engine vllm")
        prompt = list(range(10, 310))
        answer = expected(prompt, 3)
        for fields, count in (({"max_tokens": 0}, 0), ({"max_tokens": 3}, 3), ({"stop_token_ids": answer[:1]}, 1)):
            whole = self.complete(prompt, echo=True, logprobs=2, **fields)
            scores = whole.choices[0].logprobs
            self.assertEqual(ids(" ".join(scores.tokens)), prompt + answer[:count])
            self.assertEqual([ids(next(iter(top)))[0] for top in scores.top_logprobs[1:]], prompt[1:] + answer[:count])
            self.assertEqual(whole.usage.completion_tokens, count)

        parts = self.check("m --text own.txt --only perplexity,equality --save vllm.json")
        self.assert_part(parts["perplexity"], "not_judged", "1.65 over 19 tokens")
        self.assert_part(parts["equality"], "not_judged", "does not promise")
        self.assertEqual(self.agents["g1"].logged("request")[-1]["body"]["priority"], 200)

        fault = self.agents["g1"].folder / "fault"
        self.addCleanup(fault.unlink)
        for name, verdict, cause in (("unscored", "not_judged", "no log-probabilities"), ("long", "error", "failed")):
            fault.write_text(name)
            parts = self.check("m --text own.txt --only distance --against vllm.json")
            self.assert_part(parts["perplexity"], verdict, cause)
            self.assert_part(parts["distance"], "not_judged")

    def test_other_engines_are_compared_after_prefixes(self):
        self.deploy("novel --engine sglang")
        parts = self.check("m --text own.txt --only distance --against m")
        self.assert_part(parts["perplexity"], "not_judged", "19 prefixes")
        self.assert_part(parts["distance"], "passed", "100% of 19 positions")
