"""`answers`: serves each golden checkpoint and weight format on the GPU, through a whole cluster.

Its log-probabilities must be close to the CPU's and to the reference's, and have the same bits alone as in a batch.
"""

import json
import math
import random
import shutil
import statistics
import time
from dataclasses import dataclass
from pathlib import Path

from kit import golden, izar_bench
from kit.cluster import Cluster
from kit.context import Context
from kit.processes import Deadline, in_parallel
from kit.report import Section

# For medians, because a near tie between two experts may change a single token by much more.
MAX_CPU_ERROR = 0.05
MAX_REFERENCE_ERROR = 0.1
# How many of the reference's most probable tokens are scored after each of its prompts.
REFERENCE_TOKENS = 3
# A dense model, and one with experts, also run in the formats that Izar makes itself.
CONVERTED = ("llama", "deepseek-v3")
CONVERSIONS = (("f32", "f32"), ("f16", "bf16"), ("int8", "f16"), ("int4", "f16"))
HEADER = ("checkpoint", "ready, s", "CPU, median", "CPU, most", "reference, median", "alone as in a batch")


@dataclass(frozen=True)
class Case:
    checkpoint: str
    path: Path
    quant: str = "native"
    cache_type: str = "f16"

    @property
    def name(self) -> str:
        return self.checkpoint if self.quant == "native" else f"{self.checkpoint}-as-{self.quant}"

    @property
    def is_rounded(self) -> bool:
        return self.quant.startswith("int")


def run(context: Context, section: Section, deadline: Deadline) -> None:
    chosen = context.options.checkpoints
    cases = [Case(name, path) for name, path in golden.checkpoints().items() if not chosen or name in chosen]
    converted = [case for case in cases if case.checkpoint in CONVERTED]
    cases += [Case(case.checkpoint, case.path, *formats) for case in converted for formats in CONVERSIONS]
    cluster = context.cluster("small", deadline)
    rows: list[tuple[str, ...]] = []

    def attempt(case: Case) -> None:
        with section.catching(case.name):
            if case.path.name == "model.gguf":
                rows.append(start_without_tokenizer(context, deadline, case))
            else:
                rows.append(check(context, section, deadline, cluster, case))
            section.table("Differences of log-probabilities:", HEADER, sorted(rows))

    in_parallel(attempt, cases, context.options.parallel)
    section.note(f"{len(cases) - len(section.failures)} of {len(cases)} checkpoints and formats hold.")


def check(context: Context, section: Section, deadline: Deadline, cluster: Cluster, case: Case) -> tuple[str, ...]:
    vocabulary, length = golden.limits(case.path)
    length = min(length, context.options.answer_context)
    streams = context.options.answer_streams
    generator = random.Random(case.checkpoint)
    text = generator.choices(range(10, vocabulary), k=length * 3 // 5)
    lengths = [generator.randint(1, length // 2) for _ in range(streams)]
    prompts = [generator.choices(range(10, vocabulary), k=tokens) for tokens in lengths]

    cluster.import_model(deadline, case.checkpoint, with_tokenizer(context, case))
    common = ["--cache-mib=64", f"--max-context={length}", f"--max-batch={streams}"]
    common += ["--rounding=plain"] if case.quant == "int4" else []
    on_cpu = [f"--quant={case.quant}", "--activations=int16"] if case.is_rounded else ["--quant=f32"]
    on_cpu += ["--cache-type=f32", "--threads=1"]
    with cluster.deployed(deadline, case.checkpoint, f"{case.name}-cpu", *common, *on_cpu):
        expected = cluster.score(deadline, f"{case.name}-cpu", text)

    def generate(prompt: list[int]) -> object:
        sampling = {"max_tokens": max(length // 6, 2), "temperature": 0, "logprobs": 0, "ignore_eos": True}
        return cluster.complete(deadline, f"{case.name}-gpu", prompt, **sampling)["logprobs"]["token_logprobs"]

    on_gpu = [f"--device={context.device}", f"--quant={case.quant}", f"--cache-type={case.cache_type}"]
    begun = time.monotonic()
    with cluster.deployed(deadline, case.checkpoint, f"{case.name}-gpu", *common, *on_gpu):
        ready_s = time.monotonic() - begun
        scores = cluster.score(deadline, f"{case.name}-gpu", text)
        reference_error = compare_with_reference(deadline, cluster, case, length)
        together = in_parallel(generate, prompts)
        same = sum(generate(prompt) == answer for prompt, answer in zip(prompts, together, strict=True))

    errors = [abs(own - other) for own, other in zip(scores, expected, strict=True)]
    cpu_error = statistics.median(errors)
    if not cpu_error < MAX_CPU_ERROR:
        section.fail(f"{case.name}: log-probabilities differ from the CPU's by a median of {cpu_error:.3f}")
    elif reference_error is not None and not reference_error < MAX_REFERENCE_ERROR:
        section.fail(f"{case.name}: log-probabilities differ from the reference's by a median of {reference_error:.3f}")
    elif same < streams:
        section.fail(f"{case.name}: {streams - same} of {streams} answers change in a batch")
    reference = "-" if reference_error is None else f"{reference_error:.4f}"
    return case.name, f"{ready_s:.0f}", f"{cpu_error:.4f}", f"{max(errors):.3f}", reference, f"{same} of {streams}"


def compare_with_reference(deadline: Deadline, cluster: Cluster, case: Case, length: int) -> float | None:
    """Returns the median difference from the logits that are stored with the checkpoint, if it has any."""
    stored = case.path / "golden.json"
    if case.is_rounded or not stored.exists():
        return None
    errors = []
    for example in json.loads(stored.read_text())["cases"]:
        prompt, logits = example["prompt"], example["last_logits"]
        if len(prompt) + 2 > length:
            continue
        log_sum = math.log(sum(map(math.exp, logits)))
        for token in sorted(range(len(logits)), key=logits.__getitem__)[-REFERENCE_TOKENS:]:
            score = cluster.score(deadline, f"{case.name}-gpu", [*prompt, token])[-1]
            errors.append(abs(score - (logits[token] - log_sum)))
    return statistics.median(errors) if errors else None


def with_tokenizer(context: Context, case: Case) -> Path:
    """The checkpoints of the quantized formats have none, but an import needs one."""
    if case.path.is_file() or (case.path / "tokenizer.json").exists():
        return case.path
    copy = Path(shutil.copytree(case.path, context.scratch / f"golden-{case.name}"))
    golden.write_tokenizer(copy, golden.limits(case.path)[0])
    return copy


def start_without_tokenizer(context: Context, deadline: Deadline, case: Case) -> tuple[str, ...]:
    """No cluster can serve this file. But an engine compares its kernels with the CPU when it starts."""
    line = [*izar_bench.command(context, context.agent, case.path), *izar_bench.small_arguments(context, case.path)]
    process = context.start_izar(f"answers-{case.name}", line)
    process.finish(deadline)
    izar_bench.refuse_fall_back(process.output())
    return case.name, "-", "-", "-", "-", "only the checks at its start"
