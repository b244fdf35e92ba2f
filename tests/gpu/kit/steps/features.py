"""`features`: times each of Izar's other features once, beside vLLM or transformers.

All engines start and warm up at once, while the GPU is shared. Then each feature has the GPU to itself. Izar's times
include TLS and auditing, and the others have no server.
"""

import contextlib
import functools
import json
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

from kit import izar_features, peers, weights, workloads
from kit.cluster import Cluster
from kit.context import Context
from kit.processes import Deadline, Failure, Process, in_background, in_parallel
from kit.report import Section
from kit.workloads import TEXT_FEATURES, Sizes

# Times a feature that is warm, and returns its rate.
Timer = Callable[[Deadline], float]

# The shares of --feature-seconds for starting, for all timings, and for the slowest one.
START_SHARE = 0.7
TIMING_SHARE = 0.25
ONE_TIMING_SHARE = 0.08
# What all of its processes take of the GPU.
MEMORY_BYTES = 48 << 30
MODEL_FEATURES = ("embeddings", "reranking", "images", "speech")
TITLES = {
    "greedy": "{streams} greedy streams, tokens/s",
    "top-p": "with top-p",
    "schema": "with a JSON schema",
    "logprobs": "with log-probabilities",
    "adapters": "with {streams} adapters",
    "alone": "one greedy stream, tokens/s",
    "drafts": "with n-gram drafts, which random weights favour",
    "embeddings": "embeddings of {words} words, texts/s",
    "reranking": "reranking, texts/s",
    "images": "the first token after {image_pixels} x {image_pixels} pixels, images/s",
    "speech": "30 s of speech with {transcript_tokens} tokens, recordings/s",
}


class Features:
    def __init__(self, context: Context, section: Section) -> None:
        self.context = context
        self.section = section
        self.model = context.options.feature_model
        self.is_tiny = self.model.shape.startswith("tiny")
        self.sizes = Sizes.of(self.is_tiny)
        self.seconds: int = context.options.feature_seconds
        self.folder = context.scratch / "features-files"
        self.adapters = [self.folder / f"adapter-{number}" for number in range(self.sizes.streams)]
        self.processes: list[Process] = []
        self.timers: dict[tuple[str, str], Future[Timer]] = {}

    def start(self, deadline: Deadline) -> None:
        """Returns when all are warm, or their share of the time is over. Then they may go on until `measure`."""
        starting = deadline.at_most(START_SHARE * self.seconds)
        self.folder.mkdir()
        if self.context.has_package("transformers") and self.context.has_package("torch"):
            for feature in MODEL_FEATURES:
                process = self.start_peer(deadline, "transformers", "torch_features", [feature], self.folder / feature)
                self.add("izar", feature, functools.partial(self.start_model, deadline, feature, process))
        else:
            self.section.note("Embeddings, reranking, images and speech are left out, because they need transformers.")

        checkpoint = self.context.weights.folder(self.model)
        in_parallel(functools.partial(weights.write_adapter, self.model), self.adapters)
        if "vllm" in self.context.engines:
            self.start_peer(deadline, "vllm", "vllm_features", list(TEXT_FEATURES), checkpoint)
            self.start_peer(deadline, "vllm", "vllm_features", ["drafts"], checkpoint)
        self.start_text(deadline, checkpoint)
        with contextlib.suppress(Failure):
            starting.until("the engines", lambda: all(timer.done() for timer in self.timers.values()))

    def measure(self, deadline: Deadline) -> None:
        deadline = deadline.at_most(TIMING_SHARE * self.seconds)
        rates: dict[tuple[str, str], float] = {}
        # Those that are still starting get the time of the others' turns.
        order = sorted(self.timers, key=lambda key: (not self.timers[key].done(), list(TITLES).index(key[1])))
        try:
            for engine, feature in order:
                with self.section.catching(f"{engine}, {feature}"):
                    timer = self.timers[engine, feature]
                    if not timer.done() or not deadline.left_s():
                        raise Failure("it was not ready in time; see --feature-seconds")
                    rates[engine, feature] = timer.result()(deadline.at_most(ONE_TIMING_SHARE * self.seconds))
            self.show(rates)
        finally:
            in_parallel(Process.kill, self.processes)
            if cluster := self.context.clusters.get("features"):
                cluster.stop()

    def show(self, rates: dict[tuple[str, str], float]) -> None:
        rows = []
        for feature, title in TITLES.items():
            peer = "transformers" if feature in MODEL_FEATURES else "vllm"
            own, other = rates.get(("izar", feature)), rates.get((peer, feature))
            figures = [f"{rate:,.1f}" if rate else "-" for rate in (own, other)]
            ratio = f"{own / other:.2f}" if own and other else "-"
            rows.append((title.format(**vars(self.sizes)), *figures, peer, ratio))
            self.section.summary.append(f"{feature:12}{figures[0]:>10}{figures[1]:>10} {peer:13}{ratio}")
        header = ("", "izar", "other", "the other", "izar / other")
        self.section.table(f"Answers come from **{self.model}**. vLLM runs without torch.compile.", header, rows)

    def add(self, engine: str, feature: str, start: Callable[[], Timer]) -> None:
        self.timers[engine, feature] = in_background(start)

    def start_text(self, deadline: Deadline, checkpoint: Path) -> None:
        sizes = self.sizes
        limits = [f"--max-batch={sizes.streams}", f"--max-context={sizes.prompt_tokens + sizes.answer_tokens + 1}"]
        options = [*limits, "--quant=native", "--cache-mib=512"]
        plain = in_background(lambda: self.deploy(deadline, checkpoint, "plain", *options, "--draft=none"))

        def start(feature: str) -> Timer:
            if feature == "drafts":
                cluster = self.deploy(deadline, checkpoint, "drafts", *options, "--draft=ngram")
                return self.warm_up(deadline, cluster, feature, "drafts")
            cluster = plain.result()
            adapters = self.adapters if feature == "adapters" else []
            names = in_parallel(lambda folder: cluster.import_adapter(deadline, "plain", folder), adapters, at_once=2)
            return self.warm_up(deadline, cluster, feature, "plain", names)

        for feature in (*TEXT_FEATURES, "drafts"):
            self.add("izar", feature, functools.partial(start, feature))

    def start_model(self, deadline: Deadline, feature: str, writer: Process) -> Timer:
        checkpoint = self.folder / feature
        deadline.until("its weights", lambda: checkpoint.exists() or writer.has_ended())
        if not checkpoint.exists():
            raise Failure("transformers has made no weights")
        context_tokens = 32 if self.is_tiny else 2048
        limits = ["--max-batch=1", f"--max-context={context_tokens}", "--cache-mib=512"] if feature == "images" else []
        return self.warm_up(deadline, self.deploy(deadline, checkpoint, feature, *limits), feature, feature)

    def deploy(self, deadline: Deadline, checkpoint: Path, name: str, *options: str) -> Cluster:
        cluster = self.context.cluster("features", deadline)
        cluster.import_model(deadline, checkpoint.name, checkpoint)
        cluster.deploy(deadline, checkpoint.name, name, f"--device={self.context.device}", *options)
        return cluster

    def warm_up(
        self, deadline: Deadline, cluster: Cluster, feature: str, name: str, adapters: list[str] | None = None
    ) -> Timer:
        def timer(deadline: Deadline) -> float:
            rate = workloads.rate(izar_features.prepare(cluster, deadline, self.sizes, feature, adapters or [name]))
            cluster.refuse_fall_back(deadline, name)
            return rate

        timer(deadline)
        return timer

    def start_peer(
        self, deadline: Deadline, engine: str, module: str, features: list[str], checkpoint: Path
    ) -> Process:
        name = f"features-{engine}-{features[0]}"
        prefix = f"{self.folder}/{engine}-"
        job = {"features": features, "prefix": prefix, "is_tiny": self.is_tiny, "checkpoint": str(checkpoint)}
        job_file = self.context.logs / f"{name}-job.json"
        job_file.write_text(json.dumps(job | {"adapters": list(map(str, self.adapters))}))
        process = self.context.start_python(name, f"kit.{module}", job_file, **peers.default_variables(self.context))
        self.processes.append(process)

        def answer(deadline: Deadline, feature: str, kind: str) -> str:
            wanted, error = Path(f"{prefix}{feature}.{kind}"), Path(f"{prefix}{feature}.error")
            deadline.until(name, lambda: wanted.exists() or error.exists() or process.has_ended())
            if not wanted.exists():
                raise Failure(error.read_text() if error.exists() else process.describe(process.popen.returncode))
            return wanted.read_text()

        def timer(feature: str, deadline: Deadline) -> float:
            Path(f"{prefix}{feature}.turn").touch()
            return float(answer(deadline, feature, "rate"))

        def wait(feature: str) -> Timer:
            answer(deadline, feature, "ready")
            return functools.partial(timer, feature)

        for feature in features:
            self.add(engine, feature, functools.partial(wait, feature))
        return process
