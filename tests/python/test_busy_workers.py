"""A worker that reads a long prompt, or has no cache left, is busy and not broken."""

import itertools
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor

from cluster import until
from engines import expected, mock
from test_engines import Mocked, ids

LIMIT_S = 6
# A mock needs 10 s for this, in steps of 50 ms.
LONG_PROMPT = [7] * 4000
SLOW_READER = f"hang_timeout_s = {LIMIT_S}\nenv = {{ MOCK_TOKEN_MS = '50', MOCK_CHUNK = '20' }}"


class Busy(Mocked):
    def ask(self, prompt):
        [choice] = self.complete(prompt, max_tokens=2).choices
        self.assertEqual(ids(choice.text), expected(prompt, 2))

    def requests(self, agent, prompt):
        return sum(prompt in one["body"].values() for one in agent.logged("request"))


class LongPrompts(Busy):
    def test_reading_a_prompt_is_progress_with_and_without_metrics(self):
        self.reconfigure(0, lambda text: f"{text}\n[limits]\nworker_silence_ms = {LIMIT_S * 1000}\n")
        agent = self.join("g1", mock("vllm", more=SLOW_READER) + mock("sglang", more=SLOW_READER))
        self.agents = {"g1": agent}
        # The mock of SGLang serves no metrics.
        for kind in ("sglang", "vllm"):
            self.deploy(f"novel --engine {kind}")
            engine = agent.pid()
            self.ask(LONG_PROMPT)
            self.assertEqual((agent.pid(), self.requests(agent, LONG_PROMPT)), (engine, 1))

        # An engine whose metrics stand still hangs, however long the prompt is.
        os.kill(engine, signal.SIGUSR1)
        with ThreadPoolExecutor(1) as pool:
            answer = pool.submit(self.ask, LONG_PROMPT)
            until(lambda: "the engine hangs" in (agent.folder / "log").read_text())
            answer.result()


class FullCache(Busy):
    def test_a_request_that_waits_for_cache_moves_and_counts_against_nobody(self):
        engines = mock("vllm", more="env = { MOCK_TOKEN_MS = '50', MOCK_CACHE = '1000' }")
        self.agents = {name: self.join(name, engines) for name in ("g1", "g2")}
        self.deploy("novel --engine vllm --replicas 2 --apart")
        engines = [agent.pid() for agent in self.agents.values()]
        filler = [9] * 900
        # The other replica has as many jobs, so routing cannot tell that only this one is full.
        with self.complete(filler, stream=True, max_tokens=7000) as first:
            next(first)
            with self.complete([8], stream=True, max_tokens=7000) as second:
                next(second)
                [full] = (agent for agent in self.agents.values() if self.requests(agent, filler))
                before = len(full.logged("request"))
                # Routing would send a repeated prompt to the replica that has it cached.
                prompts = ([token] * 200 for token in itertools.count(10))
                until(lambda: self.ask(next(prompts)) or len(full.logged("request")) >= before + 4)
        self.assertNotIn("taken out", json.dumps(self.izar("agents list")))
        self.assertEqual([agent.pid() for agent in self.agents.values()], engines)
