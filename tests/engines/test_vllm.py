"""A real vLLM on the CPU. One test needs a fixed port, so `run` gives it its own network."""

import json
import os
import shutil
import subprocess
import tomllib

import httpx
from cluster import until
from test_llama import CITY, Real

# With --enforce-eager, the CPU build skips a warm-up that its second rank needs.
FLAGS = "vllm serve -cc.mode=1 --dtype float32 --kv-cache-memory-bytes 200000000 --gpu-memory-utilization 0.1"
ENGINE = f"""[engines.vllm]
kind = "vllm"
command = {json.dumps(FLAGS.split())}
[engines.vllm.env]
GLOO_SOCKET_IFNAME = "lo"
OMP_NUM_THREADS = "1"
TORCHDYNAMO_DISABLE = "1"
VLLM_CPU_OMP_THREADS_BIND = "nobind"
[engines.attached]
kind = "vllm"
url = "http://127.0.0.1:8000"
"""


class Vllm(Real):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.agents = {"g1": cls.join("g1", ENGINE)}

    def test_an_encrypted_model_that_was_imported_for_izar_chats(self):
        self.izar(f"models import {os.environ['MODELS']}/smollm2 --name smol --encrypt")
        self.deploy("smol --engine vllm --max-context 512 --max-batch 4")
        self.check_chats()

    def thinker(self):
        """SmolLM2 with R1's markers in the place of two unused tokens, and a template that opens the thinking."""
        folder = self.folder / "thinker"
        shutil.copytree(f"{os.environ['MODELS']}/smollm2", folder, ignore=shutil.ignore_patterns("SHA256SUMS"))
        for name in ("tokenizer.json", "tokenizer_config.json"):
            text = (folder / name).read_text().replace("<jupyter_start>", "<think>")
            (folder / name).write_text(text.replace("<jupyter_text>", "</think>"))
        settings = json.loads((folder / "tokenizer_config.json").read_text())
        settings["chat_template"] += "{# </think> #}{% if add_generation_prompt %}<think>{% endif %}"
        (folder / "tokenizer_config.json").write_text(json.dumps(settings))
        return folder

    def test_a_running_server_with_a_reasoning_parser_keeps_a_strict_schema(self):
        folder = self.thinker()
        self.izar(f"models import {folder} --name thinker --engine attached")
        program, serve, *flags = FLAGS.split()
        flags += ["--host", "127.0.0.1", "--max-model-len", "512", "--reasoning-parser", "deepseek_r1"]
        variables = os.environ | tomllib.loads(ENGINE)["engines"]["vllm"]["env"] | {"HF_HUB_OFFLINE": "1"}
        server = subprocess.Popen([program, serve, folder, *flags], env=variables | {"DO_NOT_TRACK": "1"})
        self.addClassCleanup(server.wait)
        self.addClassCleanup(server.terminate)
        until(lambda: httpx.get("http://127.0.0.1:8000/health").is_success, 900)
        self.deploy("thinker --max-context 512")
        until(lambda: "only after the thinking" in str(self.izar("models logs m")))

        form = {"type": "json_schema", "json_schema": {"name": "city", "strict": True, "schema": CITY}}
        # This model never learned to end its thinking, so a budget or a bias has to.
        close = json.loads((folder / "tokenizer.json").read_text())["model"]["vocab"]["</think>"]
        for fields in ({"thinking_token_budget": 8}, {"logit_bias": {str(close): 50}}):
            [choice] = self.chat(response_format=form, **fields).choices
            self.assertEqual((list(json.loads(choice.message.content)), choice.finish_reason), (["city"], "stop"))
        tools = [{"type": "function", "function": {"name": "visit", "parameters": CITY}}]
        message = self.chat(tools=tools, tool_choice="required", thinking_token_budget=8).choices[0].message
        self.assertTrue(message.reasoning_content)
        self.assertEqual(list(json.loads(message.tool_calls[0].function.arguments)), ["city"])
