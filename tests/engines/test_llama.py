"""A real llama-server, which must be on the PATH, with SmolLM2."""

import json
import os
import signal
import subprocess
from pathlib import Path

import httpx
import openai
from cluster import until
from engines import write_model
from test_engines import FAULTS, Engines

QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
CITY = {"type": "object", "properties": {"city": {"enum": ["北京", "Paris"]}}, "required": ["city"]}
CITY["additionalProperties"] = False


class Real(Engines):
    def chat(self, key=None, **fields):
        return self.openai(key).chat.completions.create(
            model="m", messages=QUESTION, temperature=0, max_tokens=60, extra_body=fields
        )

    def check_chats(self):
        [choice] = self.chat(logprobs=True, top_logprobs=2).choices
        self.assertIn("Paris", choice.message.content)
        self.assertEqual((choice.finish_reason, len(choice.logprobs.content[0].top_logprobs)), ("stop", 2))
        # Each of these characters takes several tokens.
        self.assertEqual(self.chat(guided_choice=["龘医院 🩺"]).choices[0].message.content, "龘医院 🩺")
        self.assertEqual(self.complete(guided_choice=["龘"], max_tokens=1).usage.completion_tokens, 1)
        form = {"type": "json_schema", "json_schema": {"name": "city", "schema": CITY}}
        self.assertEqual(list(json.loads(self.chat(response_format=form).choices[0].message.content)), ["city"])
        tools = [{"type": "function", "function": {"name": "visit", "parameters": CITY}}]
        [call] = self.chat(tools=tools, tool_choice="required").choices[0].message.tool_calls
        self.assertEqual((call.function.name, list(json.loads(call.function.arguments))), ("visit", ["city"]))

        keys = [None, None, self.stranger()]
        usages = [self.complete(list(range(500, 640)), key, max_tokens=1).usage for key in keys]
        self.assertEqual([usage.prompt_tokens_details.cached_tokens > 0 for usage in usages], [False, True, False])


class Llama(Real):
    MODEL = "smollm2-135m"
    OPTIONS = "--api-port 0 --engine llama.cpp --embeddings false --max-context 512"

    @classmethod
    def start(cls):
        super().start(600)

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.izar(f"models undeploy {cls.MODEL}")
        cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
        cls.gguf = cache / "izar/models/HuggingFaceTB/SmolLM2-135M-Instruct.Q8_0.gguf"
        engines = '[engines.llama]\nkind = "llama.cpp"\ncommand = ["llama-server"]\noptions = ["threads"]\n'
        engines += f'[engines.old]\nkind = "llama.cpp"\nurl = "unix:{cls.folder}/old.sock"\n'
        cls.agents = {name: cls.join(name, engines) for name in ("g1", "g2")}

    def check_stream(self, client):
        # Every token is the same letter, whatever the rounding.
        ask = {"model": "m", "prompt": "Hello", "max_tokens": 40, "logit_bias": {"81": 100}}
        chunks = list(client.completions.create(stream=True, **ask))
        self.assertEqual("".join(chunk.choices[0].text for chunk in chunks), "a" * 40)
        return chunks[0].id

    def test_encrypted_weights_chat_and_tenants_share_one_slot_but_no_prefix(self):
        self.izar(f"models import {self.gguf} --name secret --encrypt")
        self.deploy("secret --engine llama --max-batch 1 --max-context 512 --engine-option threads=1")
        self.check_chats()
        with self.assertRaises(openai.BadRequestError) as refused:
            self.chat(min_tokens=3)
        self.assertIn("min_tokens", refused.exception.response.text)

    def test_streams_survive_kills_and_stops(self):
        self.deploy(f"{self.MODEL} --engine llama --replicas 2 --max-context 256 --engine-option threads=1")
        with self.load(clients=2):
            for number in range(FAULTS):
                agent = self.agents[self.busy(2)]
                pid = agent.pid("llama-server")
                os.kill(pid, (signal.SIGKILL, signal.SIGSTOP)[number % 2])
                until(lambda agent=agent, pid=pid: agent.pid("llama-server") not in (pid, None))

    def test_a_running_server_is_attached_only_for_its_own_model(self):
        self.izar(f"models import {write_model(self.folder / 'other')} --name other --engine old")
        socket = str(self.folder / "old.sock")
        server = subprocess.Popen(["llama-server", "-m", self.gguf, "--host", socket, "-c", "256", "-t", "1"])
        self.addClassCleanup(server.wait)
        self.addClassCleanup(server.kill)
        with httpx.Client(transport=httpx.HTTPTransport(uds=socket)) as direct:
            until(lambda: direct.get("http://localhost/health").is_success)
        self.assertIn("another tokenizer", self.fails("models deploy other --name m --max-context 256 --wait"))
        self.deploy(f"{self.MODEL} --engine old")
        self.assertIn("Paris", self.chat().choices[0].message.content)
