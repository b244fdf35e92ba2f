"""Coding agents and agent frameworks, unmodified, told only where Izar is.

`run` starts this in a network namespace that has only loopback, because these programs also call their vendors. The
scripted model gives its final answer only after it has read the result of its call.
"""

import asyncio
import json
import os
import socket
import subprocess
import tempfile
from pathlib import Path
from typing import Literal

import agents
import hosted
import openai
import pydantic_ai
import scripted
from cluster import ROOT, Cluster
from pydantic import BaseModel
from scripted import Reply, call

PROGRAMS = ROOT / "target/clients/agents-npm/node_modules"
FINAL = "There are 417 bolts."
SCRIPT = [
    Reply(["bolts=417"], ["There are 417", " bolts."]),
    Reply(["ASK-GOAL", "remainingTokens"], ["No goal", " is set."]),
    Reply(["ASK-GOAL"], call("goals__get_goal")),
    Reply(["ASK-CODEX"], call("exec_command", cmd="cat stock.txt")),
    Reply(["ASK-OPENCODE"], call("read", filePath="stock.txt")),
    Reply(["ASK-REPORT", "417"], call("final_result", count=417, tags=["m8"], shelves={"north": True})),
    Reply(["How many", "417"], ['{"count": ', "417}"]),
    Reply(["How many"], call("get_stock", item="bolts")),
]
QUESTION = "How many bolts are in stock?"


class Stock(BaseModel):
    count: int


class Report(Stock):
    tags: set[str]
    shelves: dict[Literal["north", "south"], bool]


class Isolated(Cluster):
    OPTIONS = "--agents 1"

    @classmethod
    def setUpClass(cls):
        assert not Path("/proc/net/route").read_text().splitlines()[1:], f"not isolated: {socket.if_nameindex()}"
        super().setUpClass()
        cls.url = cls.ready["plaintext_endpoint"]
        os.environ.update(OPENAI_BASE_URL=f"{cls.url}/v1", OPENAI_API_KEY=cls.ready["key"])
        os.environ.update(ANTHROPIC_BASE_URL=cls.url, ANTHROPIC_API_KEY=cls.ready["key"])

    def setUp(self):
        self.calls = []

        def get_stock(item: str) -> int:
            """Returns how many of an item are in stock."""
            self.calls.append(item)
            return 417

        self.tool = get_stock

    def clerk(self, model, **settings):
        tools = [agents.function_tool(self.tool)]
        return agents.Agent(name="clerk", model=model, tools=tools, output_type=Stock, **settings)


class Scripted(Isolated):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.provider = cls.enterClassContext(hosted.Provider())
        cls.reconfigure(0, lambda text: text + cls.provider.settings("far"))
        scripted.write(cls.folder / "scripted", SCRIPT)
        cls.izar(f"models import {cls.folder / 'scripted'} --name scripted")
        cls.serve("scripted", "scripted", f"--quant f32 --cache-mib 64 --max-context {scripted.CONTEXT}")
        # Shorter than the 32,000 tokens that opencode asks for.
        cls.serve("scripted", "shorter", "--quant f32 --cache-mib 64 --max-context 30000")
        # Codex sends other tools and settings to a model whose name it knows.
        cls.izar("models alias gpt-5.5 scripted")
        for name in ("scripted", "shorter"):
            cls.izar(f"models set {name} --max-answer-tokens 20")

    def program(self, line, config_path, config):
        # Codex does not install its sandbox in a home below /tmp.
        home = Path(self.enterContext(tempfile.TemporaryDirectory(dir=ROOT / "target/clients")))
        (home / config_path).parent.mkdir(parents=True)
        (home / config_path).write_text(config)
        project = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (project / "stock.txt").write_text("bolts=417\n")
        subprocess.run(["git", "init", "--quiet", project], check=True)
        variables = {"PATH": os.environ["PATH"], "HOME": str(home), "IZAR_KEY": self.ready["key"]}
        return subprocess.run(line, cwd=project, env=variables, input="", capture_output=True, text=True, timeout=600)

    def codex(self, prompt, model="scripted"):
        config = f"""
            model = "{model}"
            model_provider = "izar"
            model_providers.izar = {{ name = "Izar", base_url = "{self.url}/v1", env_key = "IZAR_KEY" }}
        """
        return self.program([PROGRAMS / ".bin/codex", "exec", prompt], ".codex/config.toml", config)

    def test_codex_runs_a_command(self):
        for model in ("scripted", "gpt-5.5"):
            done = self.codex("ASK-CODEX", model)
            self.assertEqual((done.returncode, done.stdout.strip()), (0, FINAL), done.stderr)

    def test_codex_calls_a_tool_in_a_namespace(self):
        done = self.codex("ASK-GOAL")
        self.assertEqual((done.returncode, done.stdout.strip()), (0, "No goal is set."), done.stderr)

    def test_codex_reports_a_cut_answer(self):
        done = self.codex("Talk.")
        self.assertNotEqual(done.returncode, 0, done.stderr)
        self.assertIn("max_output_tokens", done.stderr)

    def test_opencode_reads_a_file(self):
        options = {"baseURL": f"{self.url}/v1", "apiKey": "{env:IZAR_KEY}"}
        for model in ("scripted", "shorter"):
            provider = {"npm": "@ai-sdk/openai-compatible", "options": options, "models": {model: {}}}
            config = json.dumps({"model": f"izar/{model}", "provider": {"izar": provider}})
            line = [min(PROGRAMS.glob("opencode-linux-*/bin/opencode")), "run", "ASK-OPENCODE"]
            done = self.program(line, ".config/opencode/opencode.json", config)
            self.assertEqual((done.returncode, done.stdout.strip()), (0, FINAL), done.stderr)

    def test_openai_agents_calls_a_tool_and_returns_a_typed_result_or_reports_a_cut(self):
        async def streamed(agent, prompt):
            result = agents.Runner.run_streamed(agent, prompt)
            async for _ in result.stream_events():
                pass
            return result

        async def check():
            for run in (agents.Runner.run, streamed):
                self.assertEqual((await run(self.clerk("scripted"), QUESTION)).final_output, Stock(count=417))
                with self.assertRaisesRegex(agents.ModelBehaviorError, "incomplete"):
                    await run(agents.Agent(name="talker", model="scripted"), "Talk.")

        asyncio.run(check())
        self.assertEqual(self.calls, ["bolts"] * 2)

    def test_pydantic_ai_calls_a_tool_and_returns_sets_and_dictionaries(self):
        for api in ("openai-chat", "openai-responses", "anthropic"):
            agent = pydantic_ai.Agent(f"{api}:scripted", tools=[self.tool], output_type=Report)
            report = agent.run_sync(f"ASK-REPORT {QUESTION}").output
            self.assertEqual(report, Report(count=417, tags={"m8"}, shelves={"north": True}), api)
        self.assertEqual(self.calls, ["bolts"] * 3)

    def test_pydantic_ai_calls_a_tool_and_returns_native_output(self):
        for api in ("openai-chat", "openai-responses"):
            agent = pydantic_ai.Agent(f"{api}:scripted", tools=[self.tool], output_type=pydantic_ai.NativeOutput(Stock))
            self.assertEqual(agent.run_sync(QUESTION).output, Stock(count=417), api)
        self.assertEqual(self.calls, ["bolts"] * 2)

    def test_pydantic_ai_stops_at_a_full_context_unless_it_asks_for_truncation(self):
        history = [
            pydantic_ai.ModelRequest.user_text_prompt("lamp " * scripted.CONTEXT),
            pydantic_ai.ModelResponse([pydantic_ai.TextPart("Noted.")]),
        ]
        for api in ("openai-chat", "openai-responses", "anthropic"):
            agent = pydantic_ai.Agent(f"{api}:scripted")
            with self.assertRaisesRegex(pydantic_ai.ModelHTTPError, "truncation"):
                agent.run_sync("bolts=417", message_history=history)
            settings = {"extra_body": {"truncation": "auto"}}
            self.assertEqual(
                agent.run_sync("bolts=417", message_history=history, model_settings=settings).output, FINAL
            )

    def test_a_hosted_model_calls_a_tool_with_a_number_that_it_never_sees(self):
        def copies(body):
            last = body["messages"][-1]
            if last["role"] == "tool":
                return hosted.says(last["content"])
            return hosted.calls("lookup", json.dumps({"mobile": last["content"].removeprefix("Find ")}))

        def lookup(mobile: str) -> str:
            self.calls.append(mobile)
            return f"{mobile} is now 13987654321"

        async def converse():
            async with openai.AsyncOpenAI(api_key=self.izar("keys create --project far")["key"]) as client:
                for dialect in (agents.OpenAIResponsesModel, agents.OpenAIChatCompletionsModel):
                    agent = agents.Agent(
                        name="clerk", model=dialect("far", client), tools=[agents.function_tool(lookup)]
                    )
                    asked = {"input": "Find 13812345678", "run_config": agents.RunConfig(tracing_disabled=True)}
                    whole, streamed = (
                        await agents.Runner.run(agent, **asked),
                        agents.Runner.run_streamed(agent, **asked),
                    )
                    async for _ in streamed.stream_events():
                        pass
                    self.assertEqual({whole.final_output, streamed.final_output}, {"13812345678 is now 13987654321"})

        self.provider.script = copies
        (self.folder / "list.txt").write_text("[personal] pseudonymize mobile-number")
        self.izar("projects set far")
        self.izar(f"filters set far {self.folder}/list.txt")
        self.izar("providers allow far far")
        self.izar("routes set far far/deepseek-flash")
        asyncio.run(converse())
        self.assertEqual(self.calls, ["13812345678"] * 4)
        self.assertNotRegex(json.dumps(self.provider.requests), "13812345678|13987654321")

    def test_frameworks_force_a_tool_and_get_a_typed_answer_through_deepseeks_validator(self):
        def reply(body):
            if body["messages"][-1]["role"] != "tool":
                return hosted.calls("get_stock", '{"item": "bolts"}')
            stock = json.dumps({"count": int(body["messages"][-1]["content"])})
            return hosted.calls("final_result", stock) if "tool_choice" in body else hosted.says(stock)

        async def converse():
            async with openai.AsyncOpenAI() as client:
                for dialect in (agents.OpenAIResponsesModel, agents.OpenAIChatCompletionsModel):
                    for choice in ("required", "get_stock"):
                        forced = agents.ModelSettings(tool_choice=choice)
                        clerk = self.clerk(dialect("far", client), model_settings=forced)
                        quiet = agents.RunConfig(tracing_disabled=True)
                        yield (await agents.Runner.run(clerk, QUESTION, run_config=quiet)).final_output
            for api in ("openai-chat", "openai-responses"):
                for output in (Stock, pydantic_ai.NativeOutput(Stock)):
                    agent = pydantic_ai.Agent(f"{api}:far", tools=[self.tool], output_type=output)
                    yield (await agent.run(QUESTION)).output

        async def collect():
            return [one async for one in converse()]

        self.provider.reset()
        self.provider.script = lambda body: hosted.validate(body) or reply(body)
        self.izar("providers allow far default")
        self.izar("routes set far far/deepseek-flash")
        self.assertEqual(asyncio.run(collect()), [Stock(count=417)] * 8)
        self.assertEqual(self.calls, ["bolts"] * 8)
        self.assertEqual(sum("tool_choice" in body for _, body in self.provider.requests), 8)


class Trained(Isolated):
    """A trained model decides by itself to call the tool. It decodes greedily, so that runs are alike."""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.izar(f"models import {os.environ['IZAR_MODEL']} --name trained")
        cls.serve("trained", "trained", "--quant int8 --max-context 2048 --cache-mib 512 --sampling temperature=0")

    def test_openai_agents(self):
        self.assertEqual(agents.Runner.run_sync(self.clerk("trained"), QUESTION).final_output, Stock(count=417))
        self.assertTrue(self.calls)

    def test_pydantic_ai(self):
        agent = pydantic_ai.Agent("openai-chat:trained", tools=[self.tool], output_type=pydantic_ai.NativeOutput(Stock))
        self.assertEqual(agent.run_sync(QUESTION).output, Stock(count=417))
        self.assertTrue(self.calls)
