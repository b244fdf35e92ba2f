"""The kit's command line."""

import argparse
import os
import sys
import tempfile
from pathlib import Path

from kit import golden
from kit.cells import DEFAULT_CELLS, Cell
from kit.shapes import SHAPES, Model

STEPS = {
    "probe": "every kernel against the CPU, and Izar's view of the GPU beside nvidia-smi",
    "answers": "each golden checkpoint and weight format through a cluster: against the references, and in a batch",
    "sanitizer": "the kernels under compute-sanitizer's memcheck and racecheck",
    "speed": "tokens per second at published shapes, beside vLLM and a baseline",
    "profile": "each kernel's share of a step, and the gaps between kernels",
    "accuracy": "log-probabilities at published shapes against transformers in f32, beside vLLM's",
    "features": "top-p, a schema, adapters, drafts, encoders, images and speech, beside vLLM or transformers",
    "load": "a cluster's rate, memory, a full KV cache, and killed workers",
    "chat": "`izar dev` with a trained model against the CPU; needs --chat-model",
}
DEFAULT_STEPS = ["probe", "answers", "sanitizer", "speed", "profile"]
ENGINES = ("izar", "baseline", "vllm", "vllm-invariant")
# With fewer layers of the experts' models, all weights take 62 GB.
DEFAULT_MODELS = ("7b", "7b-awq", "v2-lite:14", "r1-eighth:8", "32b-awq")
# Between them, these have every kind of attention, of experts and of weights.
DEFAULT_SANITIZED = ["llama", "deepseek-v3.2-fp8", "deepseek-v4.1-fp4", "qwen3.5-moe", "w4a16-experts"]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="run",
        description="Checks and measures Izar on a GPU, and writes a report. Exits with 0 if all steps pass.",
        epilog="steps:\n" + "\n".join(f"  {name:10} {purpose}" for name, purpose in STEPS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_general(parser)
    add_checks(parser)
    add_timings(parser)
    add_features(parser)
    add_load(parser)
    options = parser.parse_args()

    if options.steps == ["all"]:
        options.steps = [step for step in STEPS if step != "chat" or options.chat_model]
    options.steps = list(dict.fromkeys(options.steps or DEFAULT_STEPS))
    if unknown := [step for step in options.steps if step not in STEPS]:
        parser.error(f"{unknown[0]} is not a step; choose from {', '.join(STEPS)}, or all")
    if "chat" in options.steps and not options.chat_model:
        parser.error("the step chat needs --chat-model")
    if options.sanitize == ["all"]:
        options.sanitize = list(golden.checkpoints())
    if unknown := sorted({*(options.checkpoints or ()), *options.sanitize} - set(golden.checkpoints())):
        parser.error(f"{unknown[0]} is not a checkpoint; choose from {', '.join(golden.checkpoints())}")
    options.programs = options.programs.resolve()
    options.home = options.home.resolve()
    options.weights = options.weights or [Path(f"/dev/shm/izar-kit-{os.geteuid()}"), options.home / "weights"]
    options.weights = [folder.resolve() for folder in options.weights]
    return options


def add_general(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("steps", nargs="*", metavar="STEP", help=f"before all options: steps, or all ({' '.join(DEFAULT_STEPS)})")
    add("--report", type=Path, default=Path("izar-report"), help="folder for report.md and logs.tar.gz (%(default)s)")
    add("--deadline", type=positive, default=1200, help="seconds until the kit stops and reports (%(default)s)")
    add("--step-timeout", type=positive, default=480, help="seconds that one step may take (%(default)s)")
    stage_timeout = os.environ.get("IZAR_CARD_TIMEOUT_S", "120")
    add("--stage-timeout", type=positive, default=stage_timeout, help="seconds until Izar names a hang (%(default)s)")
    add("--gpu", type=int, default=0, help="the GPU's index in nvidia-smi (%(default)s)")
    add("--gpu-memory-gib", type=positive, help="the memory that this run plans with (what is free)")
    add("--share-gpu", action="store_true", help="do not take turns with other runs of the kit for timings")
    add("--programs", type=Path, required=True, help="folder of Izar's programs (those in the kit)")
    add("--home", type=Path, default=Path(tempfile.gettempdir(), "izar-kit"), help="folder for clusters and logs")
    add("--weights", type=Path, nargs="+", help="folders that keep weights, filled in order (/dev/shm, then --home)")
    add("--python", default=sys.executable, help="the Python that has vLLM, PyTorch and transformers (this one)")


def add_checks(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("answers, sanitizer, accuracy and chat").add_argument
    add("--checkpoints", nargs="+", help="the golden checkpoints of `answers` (all)")
    add("--parallel", type=positive, default=12, help="checkpoints at once (%(default)s)")
    add("--answer-streams", type=positive, default=24, help="requests in a batch (%(default)s)")
    add("--answer-context", type=positive, default=256, help="the most tokens of a request (%(default)s)")
    add("--sanitize", nargs="*", default=DEFAULT_SANITIZED, help=f"checkpoints, or all ({' '.join(DEFAULT_SANITIZED)})")
    tools = ["memcheck", "racecheck"]
    add("--sanitizer-tools", nargs="+", default=tools, help=f"({' '.join(tools)})")
    accuracy_models = [Model.parse("7b"), Model.parse("r1-eighth:8")]
    add("--accuracy-models", nargs="+", type=Model.parse, default=accuracy_models, help="(7b r1-eighth:8)")
    add("--accuracy-tokens", type=positive, default=600, help="(%(default)s)")
    add("--chat-model", type=Path, help="a trained model's folder, such as SmolLM2-135M-Instruct")


def add_timings(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("speed and profile").add_argument
    models = [Model.parse(text) for text in DEFAULT_MODELS]
    shapes = f"SHAPE[:LAYERS] of {', '.join(SHAPES)} ({' '.join(DEFAULT_MODELS)})"
    add("--models", nargs="+", type=Model.parse, default=models, help=shapes)
    add("--engines", nargs="+", choices=ENGINES, help="(all that are present)")
    add("--baseline", type=Path, help="another izar-agent to compare with (the one in the kit)")
    cells = [Cell.parse(text) for text in DEFAULT_CELLS]
    add("--cells", nargs="+", type=Cell.parse, default=cells, help=f"PROMPT[xSTREAMS] ({' '.join(DEFAULT_CELLS)})")
    add("--profile-cells", nargs="+", type=Cell.parse, help="(the cells with up to 20,000 prompt tokens in all)")
    add("--tokens", type=positive, default=64, help="tokens that each stream decodes (%(default)s)")
    add("--rounds", type=positive, help="rounds of each cell (3, or 1 beyond 20,000 prompt tokens in all)")
    add("--no-precompile", action="store_true", help="do not compile Izar's kernels for all models at once first")


def add_features(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("features").add_argument
    model = Model.parse("1.5b")
    add("--feature-model", type=Model.parse, default=model, help="dense; tiny also shrinks the others (%(default)s)")
    add("--feature-seconds", type=positive, default=100, help="the longest that the step takes (%(default)s)")


def add_load(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("load").add_argument
    add("--load-model", type=Model.parse, default=Model.parse("7b"), help="(%(default)s)")
    add("--load-seconds", type=int, default=300, help="duration of the mixed prompts; 0 skips them (%(default)s)")
    add("--load-streams", type=positive, default=128, help="(%(default)s)")
    add("--load-longest", type=positive, default=100_000, help="tokens of the longest prompt (%(default)s)")
    add("--load-tokens", type=positive, default=512, help="tokens of an answer (%(default)s)")
    add("--load-cache-mib", type=int, default=0, help="a KV cache that mixed prompts fill sooner (all free memory)")


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)
