"""`load`: one model in a whole cluster, with the GPU to itself.

It compares the memory with the plan and the rate with the engine's own, fills the KV cache, and kills workers.
"""

import contextlib
import os
import re
import signal
import threading
import time
from collections.abc import Iterator

from kit import cuda, izar_bench
from kit.context import Context
from kit.processes import Deadline, in_background, in_parallel
from kit.report import Section
from kit.steps import probe
from kit.traffic import MixedTraffic, Streams

MIN_RATE_SHARE = 0.95
MAX_RESTART_S = 10
MAX_MEMORY_DIFFERENCE = 0.02
# A cache counts as full at this share, because the next long prompt does not fit into the rest.
MIN_CACHE_USE = 0.9
SHORT_PROMPT_TOKENS = 128
FAILOVER_STREAMS = 16
# How long the memory of ended workers may take to become free.
RELEASE_TIMEOUT_S = 20
# Agents report their GPUs' readings more often than this.
READINGS_DELAY_S = 3
MIB = 1 << 20


def prepare(context: Context, deadline: Deadline) -> None:
    """Moves the weights to the agent and compiles the kernels, while the GPU is shared."""
    load = Load(context, Section("load"), deadline)
    load.cluster.import_model(deadline, str(load.model), context.weights.folder(load.model))
    with load.deployed("load-warm", load.longest_context, load.cache_mib(load.longest_context)):
        pass


def run(context: Context, section: Section, deadline: Deadline) -> None:
    load = Load(context, section, deadline)
    options = context.options
    load.wait_for_release()
    engine_rate = 0.0
    with section.catching("the engine's own rate"):
        engine_rate = load.measure_engine()
    load.wait_for_release()

    with section.catching("one replica"), load.deployed("load", load.longest_context, cache_mib=0):
        with section.catching("rate"):
            load.compare_rate("load", engine_rate)
        with section.catching("memory"):
            load.compare_memory()
        with section.catching("restart"):
            load.time_restart("load")
        if options.load_seconds and not options.load_cache_mib:
            load.fill_cache("load")
    if options.load_seconds and options.load_cache_mib:
        load.wait_for_release()
        with section.catching("mixed prompts"), load.deployed("mixed", load.longest_context, options.load_cache_mib):
            load.fill_cache("mixed")
    load.wait_for_release()
    with section.catching("failover"):
        load.fail_over()


class Load:
    def __init__(self, context: Context, section: Section, deadline: Deadline) -> None:
        options = context.options
        self.context = context
        self.section = section
        self.deadline = deadline
        self.cluster = context.cluster("large", deadline)
        self.model = options.load_model
        self.streams: int = options.load_streams
        self.tokens: int = options.load_tokens
        self.prompt: int = min(SHORT_PROMPT_TOKENS, options.load_longest)
        self.longest_context: int = options.load_longest + 4 * self.tokens

    @contextlib.contextmanager
    def deployed(self, name: str, context_tokens: int, cache_mib: int, replicas: int = 1) -> Iterator[None]:
        options = [f"--device={self.context.device}", "--quant=native", f"--max-batch={self.streams}"]
        options += [f"--max-context={context_tokens}", f"--cache-mib={cache_mib}", f"--replicas={replicas}"]
        with self.cluster.deployed(self.deadline, str(self.model), name, *options):
            yield

    def cache_mib(self, tokens: int) -> int:
        return int(self.model.cache_bytes(tokens * 9 // 8) // MIB + 16)

    def memory_mib(self) -> tuple[int, int]:
        """The GPU's total and free memory."""
        total, free = cuda.query(self.context.options.gpu, "memory.total", "memory.free")
        return int(total), int(free)

    def wait_for_release(self) -> None:
        """Waits until the controller sees an idle GPU, since it plans with that reading."""
        wait = self.deadline.at_most(RELEASE_TIMEOUT_S)
        while wait.left_s():
            gpus = self.cluster.izar(self.deadline, "gpus")["gpus"]
            own = [gpu for gpu in gpus if gpu["index"] == self.context.options.gpu]
            if all((gpu["memory_used_bytes"] or 0) < 1024 * MIB for gpu in own):
                return
            time.sleep(0.2)
        self.section.note("Other programs hold some of the GPU's memory.")

    def measure_engine(self) -> float:
        run = izar_bench.BenchRun(self.model, self.prompt, [self.streams], self.tokens)
        result = izar_bench.measure(self.context, self.deadline, "load-engine", self.context.agent, run)
        return float(result["decode"][0]["tokens_per_s"])

    def compare_rate(self, name: str, engine_rate: float) -> None:
        streams = Streams(self.cluster, self.deadline, name, self.model.vocabulary)
        streams.decode_rate(self.streams, self.prompt, min(self.tokens, 16))
        rate = streams.decode_rate(self.streams, self.prompt, self.tokens)
        finding = f"{self.streams} streams get {rate:,.0f} tokens/s through the cluster"
        share = f", {rate / engine_rate:.3f} of the engine's {engine_rate:,.0f}." if engine_rate else "."
        self.section.check(rate >= MIN_RATE_SHARE * engine_rate, finding + share)

    def compare_memory(self) -> None:
        """The KV cache takes the memory that the worker finds free, so its size shows how good the plan is."""
        limits = [f"--max-batch={self.streams}", f"--max-context={self.longest_context}", "--quant=native"]
        servers = self.cluster.izar(self.deadline, "models", "plan", str(self.model), *limits)["servers"]
        plan = servers[0]["layouts"][0]
        cache_mib = int(re.findall(r"sized the cache.* bytes=(\d+)", self.cluster.log())[-1]) // MIB
        planned = {part: plan[f"{part}_bytes"] // MIB for part in ("weight", "step", "cache")}
        # A layer's cache has a largest size, so a plan may not fill the GPU.
        planned["cache"] = min(planned["cache"], int(self.model.cache_bytes(plan["cache_tokens"])) // MIB)
        total_mib, free_mib = self.memory_mib()
        difference = (cache_mib - planned["cache"]) / total_mib
        self.section.check(
            abs(difference) <= MAX_MEMORY_DIFFERENCE,
            f"{cache_mib:,} MiB were free for the KV cache, and {planned['cache']:,} planned: {difference:+.1%} of the "
            f"GPU. The plan has {planned['weight']:,} MiB of weights and {planned['step']:,} for steps and to spare. "
            f"{free_mib:,} MiB are still free.",
        )
        time.sleep(READINGS_DELAY_S)
        probe.compare_readings(self.context, self.section, self.deadline, self.cluster, is_steady=True)

    def time_restart(self, name: str) -> None:
        [killed] = self.cluster.workers(self.deadline, name)
        os.kill(killed["pid"], signal.SIGKILL)
        begun = time.monotonic()

        def is_back() -> bool:
            workers = self.cluster.workers(self.deadline, name)
            return any(worker["state"] == "ready" and worker["pid"] != killed["pid"] for worker in workers)

        self.deadline.until("the killed worker", is_back)
        seconds = time.monotonic() - begun
        self.section.check(seconds < MAX_RESTART_S, f"A killed worker is ready again after {seconds:.1f} s.")

    def fill_cache(self, name: str) -> None:
        options = self.context.options
        [before] = self.cluster.workers(self.deadline, name)
        streams = Streams(self.cluster, self.deadline, name, self.model.vocabulary)
        traffic = MixedTraffic(streams, self.streams, options.load_longest, 4 * self.tokens)
        peak_use, least_free_mib = 0.0, self.memory_mib()[1]
        try:
            duration = self.deadline.at_most(options.load_seconds)
            while duration.left_s():
                time.sleep(min(duration.left_s(), 1))
                metrics = self.cluster.metrics(self.deadline, name)
                use = metrics.get("izar_cache_blocks_used", 0) / max(metrics.get("izar_cache_blocks", 0), 1)
                peak_use, least_free_mib = max(peak_use, use), min(least_free_mib, self.memory_mib()[1])
        finally:
            traffic.stop()

        [after] = self.cluster.workers(self.deadline, name)
        finding = (
            f"In {options.load_seconds} s of {self.streams} mixed streams, {len(traffic.started)} answers began, after "
            f"prompts of up to {max(traffic.started, default=0):,} tokens, and {len(traffic.finished)} ended. "
            f"{len(traffic.errors)} failed. The KV cache was up to {peak_use:.0%} full, and at least "
            f"{least_free_mib:,} MiB stayed free."
        )
        holds = not traffic.errors and bool(traffic.started) and peak_use >= MIN_CACHE_USE
        self.section.check(holds, "\n".join([finding, *sorted(set(traffic.errors))[:8]]))
        if after["pid"] != before["pid"]:
            self.section.fail(f"The worker restarted under load: {after['detail']}")

    def fail_over(self) -> None:
        count, length = min(FAILOVER_STREAMS, self.streams), self.prompt + self.tokens + 1
        streams = Streams(self.cluster, self.deadline, "pair", self.model.vocabulary)
        prompts = [streams.prompt(self.prompt) for _ in range(count)]
        with self.deployed("pair", length, self.cache_mib(count * (length + 16)), replicas=2):
            expected = in_parallel(lambda prompt: streams.text(prompt, self.tokens), prompts)
            moved_before = self.cluster.metrics(self.deadline, "pair").get("izar_placed_again_total", 0)
            victim = self.cluster.workers(self.deadline, "pair")[0]["pid"]

            begun = threading.Semaphore(0)
            answers = in_background(lambda: in_parallel(lambda own: streams.text(own, self.tokens, begun), prompts))
            for _ in prompts:
                begun.acquire(timeout=self.deadline.left_s())
            os.kill(victim, signal.SIGKILL)
            same = sum(own == other for own, other in zip(answers.result(), expected, strict=True))
            moved = self.cluster.metrics(self.deadline, "pair").get("izar_placed_again_total", 0) - moved_before
        self.section.check(
            same == count and moved > 0,
            f"A worker was killed, and {moved:.0f} streams moved to a second replica. {same} of {count} are unchanged.",
        )
