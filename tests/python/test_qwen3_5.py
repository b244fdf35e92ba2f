"""Small Qwen3.5 checkpoints in a real cluster: recurrent states across turns and workers, thinking and tool calls."""

import json
import os
import shutil
import signal

from cluster import Cluster, until
from test_deepseek import GOLDEN, edit, stat

# As in the published template: the prompt opens the thinking, the history drops it, and arguments are elements.
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool | tojson }}{% endfor %}"
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content or '' }}{% for call in m.tool_calls or [] %}"
    "<tool_call>\n<function={{ call.function.name }}>\n{% for name, value in call.function.arguments | items %}"
    "<parameter={{ name }}>\n{{ value }}\n</parameter>\n{% endfor %}</function>\n</tool_call>"
    "{% endfor %}<|eos|>{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>"
    "{{ '<think>\n\n</think>\n\n' if enable_thinking is false else '<think>\n' }}{% endif %}"
)


def add_markers(tokenizer):
    for number, content in enumerate(
        ["<think>", "</think>", "<tool_call>", "</tool_call>"], len(tokenizer["model"]["vocab"])
    ):
        tokenizer["added_tokens"].append(
            {**tokenizer["added_tokens"][0], "id": number, "content": content, "special": False}
        )


class Qwen(Cluster):
    OPTIONS = "--agents 1"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        folder = shutil.copytree(GOLDEN / "qwen3.5", cls.folder / "dense")
        edit(folder / "tokenizer.json", add_markers)
        (folder / "chat_template.jinja").write_text(TEMPLATE)
        for name, path, replicas in (("dense", folder, 1), ("moe", GOLDEN / "ggml/qwen3.5-moe.gguf", 2)):
            cls.izar(f"models import {path} --name {name}")
            cls.izar(f"models deploy {name} --cache-mib 32 --replicas {replicas}")
        until(lambda: all(one["ready"] == one["wanted"] for one in cls.izar("models list")["deployments"]))

    def setUp(self):
        super().setUp()
        self.api = self.openai()

    def test_a_stream_survives_the_death_of_its_worker(self):
        ask = {
            "model": "moe",
            "prompt": "Once upon a time",
            "seed": 7,
            "max_tokens": 1000,
            "logprobs": 1,
            "extra_body": {"ignore_eos": True},
        }
        [workers] = [one["workers"] for one in self.izar("models list")["deployments"] if one["name"] == "moe"]
        ticks = {worker["pid"]: int(stat(worker["pid"])[11]) for worker in workers}
        with self.api.completions.create(stream=True, **ask) as stream:
            chunks = [next(stream) for _ in range(100)]
            os.kill(max(ticks, key=lambda pid: int(stat(pid)[11]) - ticks[pid]), signal.SIGKILL)
            chunks += stream
        [expected] = self.api.completions.create(**ask).choices
        choices = [choice for chunk in chunks for choice in chunk.choices]
        self.assertEqual("".join(choice.text for choice in choices), expected.text)
        self.assertEqual(
            [value for choice in choices if choice.logprobs for value in choice.logprobs.token_logprobs],
            expected.logprobs.token_logprobs,
        )
        self.assertIn("the worker died", json.dumps(self.izar(f"explain {stream.response.headers['x-request-id']}")))

    def test_a_second_turn_reuses_the_state_of_the_first_and_has_the_same_answer(self):
        def ask(messages, model="dense"):
            return self.api.chat.completions.create(model=model, messages=messages, seed=1, max_tokens=20)

        self.serve("dense", "cold", "--cache-mib 32")
        # The first prompt ends at every position of a block.
        for length in range(16):
            first = [{"role": "user", "content": chr(ord("A") + length) + "~" * (60 + length)}]
            second = [*first, {"role": "assistant", "content": "Yes."}, {"role": "user", "content": "Why?"}]
            prompt = ask(first).usage.prompt_tokens
            warm, cold = ask(second), ask(second, "cold")
            self.assertGreaterEqual(warm.usage.prompt_tokens_details.cached_tokens, prompt - 20)
            self.assertEqual(cold.usage.prompt_tokens_details.cached_tokens, 0)
            self.assertEqual(warm.choices, cold.choices)

    def test_a_required_call_follows_the_thinking(self):
        properties = {"day": {"type": "string", "enum": ["today"]}, "hours": {"const": [3]}}
        tool = {
            "type": "function",
            "function": {
                "name": "plan",
                "parameters": {"type": "object", "properties": properties, "required": list(properties)},
            },
        }
        ask = {
            "model": "dense",
            "messages": [{"role": "user", "content": "Plan it."}],
            "tools": [tool],
            "seed": 1,
            "max_tokens": 400,
        }
        ask |= {"tool_choice": "required", "parallel_tool_calls": False, "extra_body": {"thinking_budget": 8}}
        message = self.api.chat.completions.create(**ask).choices[0].message
        calls = [(call.function.name, json.loads(call.function.arguments)) for call in message.tool_calls]
        self.assertEqual(calls, [("plan", {"day": "today", "hours": [3]})])
        self.assertTrue(message.reasoning_content)
