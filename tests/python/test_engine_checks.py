"""Engines are checked, not trusted: their versions, their limits, and what they would silently ignore."""

import json
import re
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import openai
from cluster import until
from drawn import TINY, gradient, user
from engines import MOCK, mock, write_model
from test_engines import Mocked, ids

SCHEMA = {"type": "object", "properties": {"n": {"type": "integer"}}, "required": ["n"], "additionalProperties": False}
STRICT = {"type": "json_schema", "json_schema": {"name": "n", "strict": True, "schema": SCHEMA}}


def imitating(kind, name, **variables):
    return mock(kind, name, "env = { " + ", ".join(f'{key} = "{value}"' for key, value in variables.items()) + " }")


class Checks(Mocked):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        with socket.create_server(("127.0.0.1", 0)) as free:
            cls.port = free.getsockname()[1]
        engines = mock("vllm") + mock("sglang")
        for kind, oldest, ancient in (("vllm", "0.23.0", "0.22.1"), ("sglang", "0.5.18", "0.5.16")):
            engines += imitating(kind, f"oldest-{kind}", MOCK_VERSION=oldest)
            engines += imitating(kind, f"ancient-{kind}", MOCK_VERSION=ancient)
            engines += imitating(kind, f"free-{kind}", MOCK_IGNORES="grammars")
            engines += imitating(kind, f"short-{kind}", MOCK_IGNORES="first-token")
        engines += f'[engines.attached]\nkind = "vllm"\nurl = "http://127.0.0.1:{cls.port}"\n'
        cls.agent = cls.join("g1", engines, env={"CUDA_PATH": str(cls.folder)})
        cls.agents = {"g1": cls.agent}
        cls.thinker = write_model(cls.folder / "thinker", thinks=True)
        cls.izar(f"models import {cls.thinker} --name thinker --engine vllm")

    def chat(self, **fields):
        messages = [{"role": "user", "content": "w7 w8"}]
        return self.openai().chat.completions.create(model="m", messages=messages, extra_body=fields)

    def refusal(self, call, **fields):
        with self.assertRaises(openai.BadRequestError) as refusal:
            call(**fields)
        return refusal.exception.message

    def logs(self):
        return "".join(self.izar("models logs m")["workers"][0]["lines"])

    @contextmanager
    def attached(self, *flags):
        command = [*MOCK, "vllm", str(self.thinker), "--port", str(self.port), *flags]
        with subprocess.Popen(command, stderr=subprocess.PIPE) as server:
            try:
                server.stderr.readline()
                self.deploy("thinker --engine attached")
                yield
            finally:
                server.terminate()

    def test_an_engine_that_is_too_old_or_cuts_prompts_never_serves(self):
        for engine, cause in {
            "ancient-vllm": "vllm 0.22.1 is too old; install 0.23.0 or newer",
            "ancient-sglang": "sglang 0.5.16 is too old; install 0.5.18 or newer",
            "short-sglang": "it has read 0 tokens of a prompt that has 1",
            "short-vllm": "it has read 0 tokens of a prompt that has 1",
        }.items():
            self.assertIn(cause, self.fails(f"models deploy novel --name m --engine {engine} --wait"))
            self.undeploy()

    def test_the_oldest_vllm_serves_a_model_with_vision_but_refuses_its_images(self):
        self.izar(f"models import {TINY} --name sight")
        self.deploy("sight --engine oldest-vllm")
        until(lambda: "images will be refused" in self.logs())
        create = self.openai().chat.completions.create
        self.assertEqual(create(model="m", messages=[user("hello")], max_tokens=3).usage.completion_tokens, 3)
        before = len(self.agent.logged("request"))
        self.assertIn("it takes no images", self.refusal(create, model="m", messages=[user(gradient(150, 90))]))
        self.assertEqual(len(self.agent.logged("request")), before)

    def test_an_answer_that_leaves_its_grammar_is_refused(self):
        for kind in ("vllm", "sglang"):
            self.deploy(f"novel --engine {kind}")
            self.assertEqual(self.complete(guided_choice=[" w5 w6"]).choices[0].text.split(), ["w5", "w6"])
            self.assertIn("its answer has another form", self.refusal(self.chat, response_format=STRICT))
            # The mock ends after the longest literal, which is only the beginning here.
            unfinished = 'start: " w5 w6" " w7"'
            self.assertIn("its answer has another form", self.refusal(self.complete, guided_grammar=unfinished))

    def test_an_engine_that_ignores_grammars_gets_none(self):
        for kind in ("vllm", "sglang"):
            self.deploy(f"novel --engine free-{kind}")
            before = len(self.agent.logged("request"))
            self.assertIn("it failed a trial", self.refusal(self.chat, response_format=STRICT))
            self.assertEqual(len(self.agent.logged("request")), before)
            self.assertEqual(len(ids(self.complete(max_tokens=5).choices[0].text)), 5)

    def test_a_running_vllm_keeps_budgets_and_grammars_with_or_without_a_reasoning_parser(self):
        for flags in ([], ["--reasoning-parser", "deepseek_r1"]):
            with self.attached(*flags):
                answer = self.chat(guided_choice=[" w5 w6"], thinking_token_budget=9)
                message = answer.choices[0].message
                self.assertEqual((len(ids(message.reasoning_content)), ids(message.content)), (9, [5, 6]))
                self.assertEqual((answer.choices[0].finish_reason, answer.usage.completion_tokens), ("stop", 13))

                free = self.chat(thinking_token_budget=4, max_tokens=12).choices[0]
                self.assertEqual((len(ids(free.message.reasoning_content)), len(ids(free.message.content))), (4, 7))
                cut = self.chat(thinking_token_budget=40, max_tokens=12).choices[0]
                self.assertEqual((len(ids(cut.message.reasoning_content)), cut.finish_reason), (12, "length"))
                if flags:
                    self.assertIn("--reasoning-parser", self.refusal(self.complete, guided_choice=[" w5"]))

    def test_a_budget_does_not_switch_thinking_on(self):
        folder = write_model(self.folder / "hybrid", thinks=True)
        settings = folder / "tokenizer_config.json"
        settings.write_text(settings.read_text().replace("#}<think>", "#}"))
        self.izar(f"models import {folder} --name hybrid --engine vllm")
        self.deploy("hybrid")
        plain = self.chat(thinking_token_budget=4, max_tokens=12).choices[0].message
        self.assertEqual((getattr(plain, "reasoning_content", None), len(ids(plain.content))), (None, 12))
        # With this bias, the mock begins each request with <think>.
        eager = self.chat(thinking_token_budget=4, max_tokens=12, logit_bias={"2": 100}).choices[0].message
        self.assertEqual(len(re.findall(r"w\d+", eager.reasoning_content)), 3)

    def test_an_answer_without_a_limit_ends_where_sglang_s_cache_does(self):
        options = "--engine-option max-total-tokens=100 --engine-option speculative-algorithm=EAGLE"
        for engine in ("sglang", "oldest-sglang"):
            self.deploy(f"novel --engine {engine} --max-context 512 {options}")
            answer = self.chat()
            self.assertEqual((answer.usage.total_tokens, answer.choices[0].finish_reason), (96, "length"))
            self.assertIn("its cache holds only 96", self.refusal(self.complete, prompt=[7] * 200))

    def test_an_engine_finds_its_own_tools_and_not_the_agent_s_cuda(self):
        self.deploy("novel --engine sglang")
        [start] = self.agent.logged("start")
        self.assertNotIn("CUDA_PATH", start["env"])
        self.assertEqual(start["env"]["PATH"].split(":")[0], str(Path(sys.executable).parent))

    def test_offloading_is_passed_on_and_needs_the_server_s_memory(self):
        options = "--engine-option kt-num-gpu-experts=2 --engine-option kt-method=FP8"
        self.deploy(f"novel --engine sglang {options} --engine-option enable-hierarchical-cache")
        argv = self.agent.logged("start")[0]["argv"]
        self.assertEqual(argv[argv.index("--kt-weight-path") + 1], argv[argv.index("--model-path") + 1])

        self.deploy("novel --engine vllm --engine-option kv-offloading-size=0.01")
        self.izar("models deploy novel --name m --engine-option kv-offloading-size=900000")
        until(lambda: "MiB of free memory of 921600000 MiB needed" in json.dumps(self.deployment()))
        self.assertIn("a number of gigabytes", self.fails("models deploy novel --engine-option cpu-offload-gb=8G"))
