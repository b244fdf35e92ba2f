"""Compares the engine with vLLM on the same cards, or with PyTorch (static cache, CUDA graphs) where vLLM cannot be
installed. `tests/bench/card` installs what it needs, and runs it. It exits with 1 if a goal is missed, and with 2 if it
cannot measure.

It measures long prompts, decoding (greedy, and with top-p), and the first token beside running answers. The report has
the results, the settings, the versions and the hardware. Prompts are random tokens.

Without --model, it makes a model in the shape of Llama 2 7B with random bf16 weights (13.5 GB in target/gpu). Each
engine runs alone in a process of its own, with the same lengths and no shared prefixes.
"""

import argparse
import itertools
import json
import os
import pathlib
import platform
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any, NoReturn

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
# Otherwise `import vllm` would find this file.
sys.path[0] = str(HERE.parent / "gpu")
AGENT = pathlib.Path(os.environ.get("IZAR_PROGRAMS", ROOT / "target/release"), "izar-agent")

# Izar's speed over the peer's.
PROMPT_GOAL, DECODE_GOAL = 1.0, 1.1
# The temperature and top-p that DeepSeek recommends for R1.
GREEDY, SAMPLED = (0.0, 1.0), (0.6, 0.95)
LONG = (4096, 32768)
# The most prompt tokens of a running answer, as in `bench engine --beside`.
ANSWER_PROMPT = 128
SETTINGS = ("device", "split", "long", "beside", "batch", "prompt", "tokens", "rounds")
MODEL_KEYS = ("model_type", "hidden_size", "num_hidden_layers", "vocab_size", "max_position_embeddings", "torch_dtype")
CARD_KEYS = "index,name,memory.total,driver_version,power.limit,pcie.link.gen.max,mig.mode.current"

Options = argparse.Namespace
Prompt = list[int]
# Each figure by the name of its row.
Figures = dict[str, float]


class Vllm:
    def __init__(self, options: Options) -> None:
        import vllm

        self.version, self.params = vllm.__version__, vllm.SamplingParams
        self.context = max(*options.long, options.prompt + options.tokens) + options.tokens
        self.context = min(self.context, options.config.get("max_position_embeddings", self.context))
        self.llm = vllm.LLM(
            str(options.model),
            skip_tokenizer_init=True,
            enable_prefix_caching=False,
            tensor_parallel_size=options.split,
            max_model_len=self.context,
            max_num_seqs=max(*options.batch, max(options.beside) + 1),
        )
        # `generate` numbers its own requests from 0.
        self.ids = map(str, itertools.count(10**9))

    def sampling(self, tokens: int, rule: tuple[float, float] = GREEDY) -> Any:
        return self.params(temperature=rule[0], top_p=rule[1], max_tokens=tokens, ignore_eos=True, detokenize=False)

    def generate(self, prompts: list[Prompt], tokens: int, rule: tuple[float, float]) -> None:
        self.llm.generate(
            [{"prompt_token_ids": prompt} for prompt in prompts], self.sampling(tokens, rule), use_tqdm=False
        )

    def submit(self, prompt: Prompt, tokens: int) -> str:
        request = next(self.ids)
        self.llm.llm_engine.add_request(request, {"prompt_token_ids": prompt}, self.sampling(tokens))
        return request

    def step(self) -> set[str]:
        """Returns the requests that have got a token."""
        return {output.request_id for output in self.llm.llm_engine.step() if output.outputs[0].token_ids}

    def beside(self, others: list[Prompt], prompt: Prompt) -> tuple[float, float]:
        """Returns the seconds to the prompt's first token, and the longest pause of the other answers."""
        answers = {self.submit(other, self.context - len(other)) for other in others}
        silent = set(answers)
        while silent:
            silent -= self.step()
        times = [time.perf_counter()]
        request, served = self.submit(prompt, 1), set[str]()
        while request not in served:
            if served := self.step():
                times.append(time.perf_counter())
        self.llm.llm_engine.abort_request(sorted(answers))
        return times[-1] - times[0], max(later - earlier for earlier, later in itertools.pairwise(times))


class Torch:
    """It has no batch that a prompt could join, so it lacks `beside`."""

    def __init__(self, options: Options) -> None:
        import torch
        from transformers import AutoModelForCausalLM

        self.version, self.torch = torch.__version__, torch
        self.device = "cuda" if options.device.startswith("cuda") else "cpu"
        self.model = AutoModelForCausalLM.from_pretrained(options.model, dtype="auto").to(self.device)
        self.model.generation_config.eos_token_id = None

    def generate(self, prompts: list[Prompt], tokens: int, rule: tuple[float, float]) -> None:
        sampling = {"temperature": rule[0], "top_p": rule[1], "top_k": 0} if rule != GREEDY else {}
        # With a static cache on a card, transformers compiles the decode step and replays it as a CUDA graph.
        ids = self.torch.tensor(prompts, device=self.device)
        self.model.generate(
            ids,
            attention_mask=self.torch.ones_like(ids),
            max_new_tokens=tokens,
            do_sample=bool(sampling),
            cache_implementation="static",
            pad_token_id=0,
            **sampling,
        ).cpu()


def prompt_row(length: int) -> str:
    return f"prompt of {length} tokens"


def decode_row(streams: int, rule: tuple[float, float]) -> str:
    return f"{'decode' if rule == GREEDY else 'top-p'}, batch of {streams}"


def beside_rows(streams: int) -> tuple[str, str]:
    return f"first token beside {streams}", f"longest pause beside {streams}"


def measure_peer(engine: Vllm | Torch, options: Options) -> Figures:
    def prompts(count: int, length: int) -> list[Prompt]:
        return [random.choices(range(options.config["vocab_size"]), k=length) for _ in range(count)]

    def medians(measure: Callable[..., tuple[float, ...]], *arguments: Any) -> list[float]:
        # The first round compiles.
        rounds = [measure(*arguments) for _ in range(1 + options.rounds)]
        return [statistics.median(column) for column in zip(*rounds[1:], strict=True)]

    def generate(streams: int, length: int, tokens: int, rule: tuple[float, float]) -> tuple[float]:
        own, begun = prompts(streams, length), time.perf_counter()
        engine.generate(own, tokens, rule)
        return (time.perf_counter() - begun,)

    def beside(streams: int) -> tuple[float, float]:
        assert isinstance(engine, Vllm)
        length = options.long[0]
        return engine.beside(prompts(streams, min(length, ANSWER_PROMPT)), prompts(1, length)[0])

    figures = {prompt_row(length): length / medians(generate, 1, length, 1, GREEDY)[0] for length in options.long}
    for rule, streams in itertools.product((GREEDY, SAMPLED), options.batch):
        whole, first = (
            medians(generate, streams, options.prompt, tokens, rule)[0] for tokens in (1 + options.tokens, 1)
        )
        if whole <= first:
            fail(f"decoding {options.tokens} tokens took no measurable time; raise --tokens")
        figures[decode_row(streams, rule)] = streams * options.tokens / (whole - first)
    for streams in options.beside if isinstance(engine, Vllm) else ():
        figures |= {
            name: 1000 * seconds for name, seconds in zip(beside_rows(streams), medians(beside, streams), strict=True)
        }
    return figures


def run_peer(options: Options) -> tuple[str | None, Figures]:
    """Returns the peer's version and figures. Its process sees only Izar's cards, and frees them when it ends."""
    if options.peer == "none":
        return None, {}
    first = int(options.device.partition(":")[2] or 0)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(first + options.split)))).split(",")
    own = ",".join(visible[first:][: options.split])
    environment = {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", **os.environ, "CUDA_VISIBLE_DEVICES": own}
    with tempfile.NamedTemporaryFile() as result:
        line = [sys.executable, "-B", *sys.argv, "--model", options.model, "--only-peer", result.name]
        if subprocess.run(line, env=environment, stdout=sys.stderr, check=False).returncode:
            fail(f"{options.peer} failed; its reason is above. To measure only Izar, add --peer none")
        version, figures = json.load(result)
        return version, figures


def run_izar(options: Options, arguments: str) -> dict[str, Any]:
    """Returns the arguments, the end of the log and, unless it failed, the report of `bench engine`."""
    environment = dict(os.environ)
    if options.toolkit:
        libraries = filter(None, [os.environ.get("LD_LIBRARY_PATH"), f"{options.toolkit}/lib"])
        environment |= {"CUDA_PATH": options.toolkit, "LD_LIBRARY_PATH": ":".join(libraries)}
    arguments += "".join(f" --{name} {getattr(options, name)}" for name in ("device", "split", "tokens", "rounds"))
    print(f"izar-agent bench engine {arguments}", file=sys.stderr)
    line = [AGENT, "bench", "engine", "--json", "--model", options.model, *arguments.split()]
    done = subprocess.run(line, env=environment, capture_output=True, text=True, check=False)
    print(done.stderr, end="", file=sys.stderr)
    log = done.stderr.replace(str(options.model), options.model.name).replace(str(pathlib.Path.home()), "~")
    return {
        "arguments": arguments,
        "log": log.splitlines()[-20:],
        "report": None if done.returncode else json.loads(done.stdout),
    }


def measure_izar(options: Options) -> tuple[Figures, dict[str, dict[str, Any]]]:
    """Returns the figures, and each run by its purpose. Only a failure of the first run ends the comparison."""
    quant = "--quant f16" if options.device == "cpu" else "--quant native"
    streams = f"--prompt {options.prompt} --batch {','.join(map(str, options.batch))}"
    runs = {"greedy": run_izar(options, f"{quant} {streams}")}
    if not runs["greedy"]["report"]:
        fail("Izar failed; its reason is above")
    runs["top-p"] = run_izar(options, f"{quant} {streams} --temperature {SAMPLED[0]} --top-p {SAMPLED[1]}")
    for length in options.long:
        beside = f" --beside {','.join(map(str, options.beside))}" if length == options.long[0] else ""
        runs[prompt_row(length)] = run_izar(options, f"{quant} --prompt {length} --batch 1{beside}")
    if 1 in options.batch:
        runs["int4"] = run_izar(options, f"--quant int4 --prompt {options.prompt} --batch 1")

    figures = {}
    for rule, purpose in ((GREEDY, "greedy"), (SAMPLED, "top-p")):
        for decode in (runs[purpose]["report"] or {}).get("decode", []):
            figures[decode_row(decode["streams"], rule)] = decode["tokens_per_s"]
    for name in map(prompt_row, options.long):
        if report := runs[name]["report"]:
            figures[name] = report["prefill_tokens_per_s"]
            for own in report.get("beside", []):
                figures |= dict(zip(beside_rows(own["streams"]), (own["ttft_ms"], own["pause_ms"]), strict=True))
    return figures, runs


def compare(options: Options, ours: Figures, theirs: Figures) -> list[dict[str, Any]]:
    """Returns a row for each figure. Its `ratio` is above 1 if Izar is faster."""
    wanted: list[tuple[str, str, float | None]] = [
        (prompt_row(length), "tokens/s", PROMPT_GOAL) for length in options.long
    ]
    wanted += [(decode_row(streams, GREEDY), "tokens/s", DECODE_GOAL) for streams in options.batch]
    wanted += [(decode_row(streams, SAMPLED), "tokens/s", None) for streams in options.batch]
    wanted += [(name, "ms", None) for streams in options.beside for name in beside_rows(streams)]
    rows = []
    for name, unit, goal in wanted:
        own, other = ours.get(name), theirs.get(name)
        ratio = (other / own if unit == "ms" else own / other) if own and other else None
        is_met = ratio >= goal if ratio and goal else None
        rows.append(
            {"name": name, "unit": unit, "izar": own, "peer": other, "ratio": ratio, "goal": goal, "is_met": is_met}
        )
    return rows


def said(*line: str | pathlib.Path) -> list[str]:
    """Returns the lines that a command prints; none if it fails."""
    try:
        return subprocess.run(line, capture_output=True, text=True, check=True).stdout.splitlines()
    except (OSError, subprocess.CalledProcessError):
        return []


def describe(options: Options) -> dict[str, Any]:
    """What explains the figures. It has no names of hosts or users, and no serial numbers."""
    processors = re.findall(r"^model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    packages = pathlib.Path(options.toolkit, "../..").glob("*.dist-info") if options.toolkit else ()
    return {
        "date": time.strftime("%Y-%m-%d"),
        "izar": said(AGENT, "--version") + said("git", "-C", ROOT, "rev-parse", "HEAD"),
        "cuda": sorted(package.stem for package in packages),
        "cards": said("nvidia-smi", f"--query-gpu={CARD_KEYS}", "--format=csv"),
        "topology": said("nvidia-smi", "topo", "-m"),
        "host": {
            "processor": next(iter(processors), platform.machine()),
            "threads": os.cpu_count(),
            "linux": platform.release(),
        },
        "model": {"name": options.model.name} | {key: options.config.get(key) for key in MODEL_KEYS},
        "settings": {key: getattr(options, key) for key in SETTINGS}
        | dict(zip(("temperature", "top_p"), SAMPLED, strict=True)),
    }


def show(options: Options, report: dict[str, Any]) -> None:
    def cell(number: float | None, digits: int, width: int) -> str:
        return f"{'-' if number is None else f'{number:.{digits}f}':>{width}}"

    print(options.model.name + (f", against {options.peer} {report['version']}" if report["version"] else ""))
    print(f"{'':<35}{'Izar':>10}{options.peer:>10}{'ratio':>7}{'goal':>7}")
    for row in report["rows"]:
        cells = cell(row["izar"], 1, 10) + cell(row["peer"], 1, 10) + cell(row["ratio"], 2, 7) + cell(row["goal"], 2, 7)
        verdict = {True: "  met", False: "  missed", None: ""}[row["is_met"]]
        print(f"{row['name']:<26}{row['unit']:<9}{cells}{verdict}")
    print(f"the first token is that of a prompt of {options.long[0]} tokens; a ratio above 1 is in Izar's favour")

    greedy = report["runs"]["greedy"]["report"]
    if int4 := report["runs"].get("int4", {}).get("report"):
        gain = int4["decode"][0]["tokens_per_s"] / greedy["decode"][options.batch.index(1)]["tokens_per_s"]
        print(f"one stream uses {greedy['bandwidth_share']:.0%} of the memory bandwidth (target: 85 %)")
        print(f"int4 is {gain:.2f} times as fast as the checkpoint's format (target: 2.5)")
    if sampled := report["runs"]["top-p"]["report"]:
        print(f"with its files cached, a worker is ready after {sampled['load_s']:.1f} s (target after kill -9: 6)")
    print(f"the report is in {options.json}")


def fail(reason: str) -> NoReturn:
    print(reason, file=sys.stderr)
    sys.exit(2)


def read_options() -> Options:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=pathlib.Path, help="a Hugging Face folder")
    parser.add_argument("--device", default="cuda:0", help="the first card, or cpu")
    parser.add_argument("--peer", choices=["vllm", "torch", "none"], default="vllm", help="the other engine")
    parser.add_argument("--batch", type=int, nargs="+", default=[1, 32, 128], help="numbers of streams")
    parser.add_argument(
        "--long", type=int, nargs="+", help="lengths of prompts (default: 4096, and 32768 or what fits)"
    )
    parser.add_argument(
        "--beside", type=int, nargs="+", default=[1, 32], help="numbers of answers beside the first of them"
    )
    for name, default, meaning in (
        ("split", 1, "cards"),
        ("prompt", 128, "prompt tokens of each stream"),
        ("tokens", 128, "tokens that each stream generates"),
        ("rounds", 3, "rounds, of which the median counts"),
    ):
        parser.add_argument(f"--{name}", type=int, default=default, help=f"{meaning} (default: {default})")
    parser.add_argument("--toolkit", help="a folder with CUDA's include and lib, for Izar alone")
    parser.add_argument(
        "--json",
        type=pathlib.Path,
        default=ROOT / "target/gpu/card-report.json",
        help="the report (default: target/gpu/card-report.json)",
    )
    parser.add_argument("--only-peer", type=pathlib.Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    numbers = [options.split, options.prompt, options.tokens, options.rounds, *options.batch, *options.beside]
    if min(numbers + (options.long or [])) < 1:
        parser.error("each number must be at least 1")
    if not re.fullmatch(r"cpu|cuda:\d{1,3}", options.device):
        parser.error("--device takes cpu or a card, such as cuda:0")
    if options.model and not (options.model / "config.json").is_file():
        parser.error(f"{options.model} has no config.json; name a Hugging Face folder")
    if options.peer == "torch" and options.split > 1:
        parser.error("PyTorch uses one card; leave out --split")
    if options.json.is_dir() or not os.access(options.json.parent, os.W_OK):
        parser.error(f"cannot write {options.json}; give --json a file in a folder that exists")
    if not AGENT.is_file():
        parser.error(f"{AGENT} is missing; build it, or set IZAR_PROGRAMS to its folder")
    return options


def add_model(options: Options) -> None:
    """Adds the model's configuration to the options, and the defaults that depend on it."""
    if not options.model:
        # It needs numpy, which --help must not.
        import cards

        options.model = cards.llama_7b(32, "BF16")
    options.model = options.model.resolve()
    try:
        config = json.loads((options.model / "config.json").read_text())
        options.config = config | config.get("text_config", {})
    except (ValueError, AttributeError, TypeError) as error:
        fail(f"{options.model}/config.json is not a model's configuration: {error}")
    room = options.config.get("max_position_embeddings", sys.maxsize) - options.tokens - 2
    options.long = options.long or sorted({min(length, room) for length in LONG})
    if max(options.long) > room or room < 1:
        fail(f"the model's context leaves {max(room, 0)} tokens for a prompt; lower --long or --tokens")


def main() -> None:
    options = read_options()
    add_model(options)
    if options.only_peer:
        engine = Vllm(options) if options.peer == "vllm" else Torch(options)
        options.only_peer.write_text(json.dumps([engine.version, measure_peer(engine, options)]))
        return

    version, theirs = run_peer(options)
    ours, runs = measure_izar(options)
    rows = compare(options, ours, theirs)
    report = {"peer": options.peer, "version": version, **describe(options), "rows": rows, "runs": runs}
    options.json.write_text(json.dumps(report, indent=1) + "\n")
    show(options, report)
    if failed := [purpose for purpose, run in runs.items() if not run["report"]]:
        fail(f"Izar failed in these runs: {', '.join(failed)}; the report has the reasons")
    sys.exit(1 if any(row["is_met"] is False for row in rows) else 0)


if __name__ == "__main__":
    main()
