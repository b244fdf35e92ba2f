"""Decides when each step runs. Time on a GPU server is scarce, so only timings have the GPU to themselves.

First, all at once: the checks, the weights, Izar's compilation and the first wave of vLLM's processes. Then, one
after another: the features, that wave's timings, Izar's, the further waves, and the steps that need all of the memory.
"""

import contextlib
import fcntl
import functools
import threading
import time
from collections.abc import Callable, Iterator

from kit import cuda, izar_bench, peers, tracing
from kit.context import Context
from kit.peers import Peer
from kit.processes import Deadline, Failure, in_background, in_parallel
from kit.report import Report
from kit.steps import answers, chat, features, load, probe, profile, sanitizer
from kit.steps.accuracy import Accuracy
from kit.steps.speed import Speed

Work = Callable[[Deadline], object]

GIB = 1 << 30
# What a worker with a small or shortened model takes of a GPU, or what the controller wants to see free for it.
SMALL_WORKER_BYTES = 3 * GIB
SHORT_MODEL_BYTES = 6 * GIB
# A layer in f32, and a worker's steps.
ACCURACY_OVERHEAD_BYTES = 12 * GIB
# After its deadline, a step has this long to kill its programs and say what hung.
CLEAN_UP_S = 8


class Schedule:
    def __init__(self, context: Context, report: Report, deadline: Deadline) -> None:
        self.context = context
        self.options = context.options
        self.report = report
        self.sections = report.sections
        self.deadline = deadline
        self.peers = peers.plan(context)
        self.agents = {"izar": context.agent, "baseline": context.baseline}
        self.agents = {engine: agent for engine, agent in self.agents.items() if engine in context.engines}
        self.speed = Speed(context, self.sections["speed"]) if "speed" in self.sections else None
        self.accuracy = Accuracy(context, self.sections["accuracy"]) if "accuracy" in self.sections else None
        self.features = features.Features(context, self.sections["features"]) if "features" in self.sections else None

    def run(self) -> None:
        waiting = list(self.peers)
        memory_bytes = self.usable_memory_bytes() if waiting else 0
        with self.gpu(fcntl.LOCK_SH):
            # The engines of the features keep their memory until they are timed.
            wave = self.run_shared(waiting, memory_bytes - (features.MEMORY_BYTES if self.features else 0))
        if "small" in self.context.clusters:
            self.context.clusters["small"].stop()
        if self.features:
            with self.gpu(fcntl.LOCK_EX):
                self.whole_step("features", self.features.measure)

        # What the other work takes of the GPU is only an estimate, so these get a second chance.
        crowded_out = [peer for peer in wave if peer.lacked_memory()]
        waiting[:0] = crowded_out
        wave = [peer for peer in wave if peer not in crowded_out]
        self.take_turns(wave)
        self.time_izar()
        while waiting:
            # A process that seems too large for the GPU may still try alone.
            wave = peers.next_wave(waiting, memory_bytes) or [waiting.pop(0)]
            with self.gpu(fcntl.LOCK_SH):
                self.start_wave(wave)
            self.take_turns(wave)
        if accuracy := self.accuracy:
            self.part("accuracy", "", lambda _: accuracy.judge(self.peers))
        for step in ("speed", "profile", "accuracy"):
            self.finish(step)

        for step, run in (("chat", chat.run), ("load", load.run)):
            if step in self.sections and not self.sections[step].failures:
                with self.gpu(fcntl.LOCK_EX):
                    self.whole_step(step, functools.partial(run, self.context, self.sections[step]))

    def run_shared(self, waiting: list[Peer], memory_bytes: int) -> list[Peer]:
        """Runs all shared work, and starts processes of vLLM in the memory that it leaves or frees. Returns those."""
        shared = list(self.shared_work())
        spare_bytes = memory_bytes - sum(needed_bytes for _, needed_bytes in shared)
        started: list[Peer] = []
        lock = threading.Lock()

        def run_then_start_peers(job: tuple[Callable[[], object], int]) -> None:
            nonlocal spare_bytes
            work, needed_bytes = job
            work()
            with lock:
                wave = peers.next_wave(waiting, spare_bytes + needed_bytes)
                spare_bytes += needed_bytes - sum(peer.memory_bytes() for peer in wave)
                started.extend(wave)
            self.start_wave(wave)

        in_parallel(run_then_start_peers, [(lambda: None, 0), *shared])
        return started

    def shared_work(self) -> Iterator[tuple[Callable[[], object], int]]:
        """Yields each piece of work, with an estimate of the GPU's memory that it takes."""
        context, options = self.context, self.options
        for step, run, needed_bytes in (
            ("probe", probe.run, SMALL_WORKER_BYTES),
            ("answers", answers.run, options.parallel * SMALL_WORKER_BYTES),
            ("sanitizer", sanitizer.run, options.parallel * GIB),
        ):
            if step in self.sections:
                work = functools.partial(run, context, self.sections[step])
                yield functools.partial(self.whole_step, step, work), needed_bytes
        if self.accuracy:
            needed_bytes = sum(model.weight_bytes() + ACCURACY_OVERHEAD_BYTES for model in options.accuracy_models)
            yield functools.partial(self.part, "accuracy", "", self.accuracy.compute), needed_bytes
        if self.features:
            yield functools.partial(self.part, "features", "start", self.features.start), 0
        if "load" in self.sections:
            needed_bytes = options.load_model.weight_bytes() + 2 * SHORT_MODEL_BYTES
            prepare = functools.partial(load.prepare, context)
            yield functools.partial(self.part, "load", "preparation", prepare), needed_bytes
        if "profile" in self.sections:
            yield functools.partial(self.part, "profile", "tracer", lambda _: tracing.library(context)), 0
        if self.speed or "profile" in self.sections:
            engines = 0 if options.no_precompile else len(self.agents)
            yield self.prepare_timings, engines * len(options.models) * SHORT_MODEL_BYTES

    def prepare_timings(self) -> None:
        """Writes the weights and compiles the kernels. If that fails, the timings fail in the same way, and say so."""
        cells = self.options.cells if self.speed else self.context.profile_cells()
        deadline = self.deadline.at_most(self.options.step_timeout)
        work: list[Callable[[], object]] = []
        for model in self.options.models:
            work.append(functools.partial(self.context.weights.folder, model))
            for engine, agent in () if self.options.no_precompile else self.agents.items():
                work.append(
                    functools.partial(izar_bench.precompile, self.context, deadline, engine, agent, model, cells)
                )
        try:
            in_parallel(lambda one: one(), work)
            self.report.progress("the weights and Izar's kernels are ready")
        except (Failure, OSError) as error:
            self.report.progress(f"the preparation of timings failed: {error}")

    def start_wave(self, wave: list[Peer]) -> None:
        def start(peer: Peer) -> None:
            if deadline.left_s():
                peer.start(deadline)
                self.report.progress(f"{peer.name}: {'ready' if 'is_ready' in peer.result() else peer.error}")

        deadline = self.deadline.at_most(self.options.step_timeout)
        in_parallel(start, wave)

    def take_turns(self, wave: list[Peer]) -> None:
        if not wave:
            return
        with self.gpu(fcntl.LOCK_EX):
            for peer in wave:
                peer.take_turn(self.deadline.at_most(self.options.step_timeout))
                if self.speed and peer.timed:
                    with self.speed.section.catching(peer.name):
                        self.speed.collect(peer)
                    self.report.progress(f"speed: {peer.name}")
                if peer.traced:
                    with self.sections["profile"].catching(peer.name):
                        profile.collect(self.context, self.sections["profile"], peer)
                if version := peer.result().get("version"):
                    self.report.server["vLLM"] = version
                self.report.write()

    def time_izar(self) -> None:
        if not self.speed and "profile" not in self.sections:
            return
        with self.gpu(fcntl.LOCK_EX):
            for engine, agent in self.agents.items():
                for model in self.options.models:
                    if self.speed:
                        measure = functools.partial(self.speed.measure_izar, engine=engine, agent=agent, model=model)
                        self.part("speed", f"{engine}-{model}", measure)
                    if (
                        engine == "izar"
                        and "profile" in self.sections
                        and (self.context.scratch / "tracer.so").exists()
                    ):
                        trace = functools.partial(
                            profile.trace_izar, self.context, self.sections["profile"], model=model
                        )
                        self.part("profile", f"izar-{model}", trace)

    def whole_step(self, step: str, work: Work) -> None:
        self.part(step, "", work)
        self.finish(step)

    def part(self, step: str, subject: str, work: Work) -> None:
        """Runs a part of a step, and leaves it behind if it outlasts its deadline."""
        extra_s = self.options.load_seconds if step == "load" and not subject else 0
        deadline = self.deadline.at_most(self.options.step_timeout + extra_s)
        with self.sections[step].catching(subject):
            if not self.deadline.left_s() and step != "accuracy":
                raise Failure("no time was left; see --deadline")
            future = in_background(lambda: work(deadline))
            Deadline(deadline.left_s() + CLEAN_UP_S).until("it to end", future.done)
            future.result()
        if subject:
            self.report.progress(f"{step}: {subject}")
        self.report.write()

    def finish(self, step: str) -> None:
        if section := self.sections.get(step):
            section.is_finished = True
            self.report.progress(f"{step}: {section.verdict()}")
            self.report.write()

    @contextlib.contextmanager
    def gpu(self, mode: int) -> Iterator[None]:
        """Holds the GPU against other runs of the kit: shared, or exclusively for timings."""
        with (self.options.home / f"gpu-{self.options.gpu}.lock").open("w") as lock:
            while not self.options.share_gpu and self.deadline.left_s():
                try:
                    fcntl.flock(lock, mode | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    time.sleep(0.1)
            yield

    def usable_memory_bytes(self) -> int:
        if self.options.gpu_memory_gib:
            return int(self.options.gpu_memory_gib * GIB)
        try:
            return (int(cuda.query(self.options.gpu, "memory.free")[0]) << 20) - 2 * GIB
        except (Failure, ValueError):
            return 0
