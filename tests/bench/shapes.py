#!/usr/bin/env python3
"""Compares Izar's engine with a peer's at DeepSeek's shapes: latent attention and a mixture of experts.

    pip install gguf numpy
    tests/bench/shapes.py --json shapes.json
    tests/bench/shapes.py --name ik_llama.cpp --peer 'PATH/llama-batched-bench -rtr' --shapes V2-Lite
    tests/bench/shapes.py --name 0.3.0 --earlier PATH/izar --shapes V2-Lite OTHER.gguf

Both read the same Q4_0 file (about 3 GB for each shape, kept in the cache folder), and take turns. The figures are
medians in tokens per second. With several --peer commands, the fastest counts for each figure.

The peer must be built for this processor, and must use varied tokens, as llama.cpp does. ik_llama.cpp's program
passes token 0 to `common_batch_add`, and so always reads the same experts: make those tokens random.
"""

import argparse
import dataclasses
import json
import re
import shlex
import shutil
import statistics
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import shapes_gguf

llamacpp = import_module("llamacpp")

ROOT = Path(__file__).resolve().parents[2]
# What each stream generates.
TOKENS = 64
# After longer prompts, only one stream is measured: reading eight of them would take most of the time.
SHORT_PROMPT = 256
LONGEST_PROMPT = 16_000


def main() -> None:
    options = arguments()
    print(f"| shape | work | Izar | {options.name} | ratio |\n| --- | --- | --- | --- | --- |")
    rows = []
    for shape in options.shapes:
        for prompt in options.prompts:
            for work, ours, theirs in compare(options, model(shape, options.layers), prompt):
                rows.append({"shape": shape, "work": work, "izar": ours, "peer": theirs})
                print(f"| {shape} | {work} | {ours:.1f} | {theirs:.1f} | {ours / theirs:.2f} |", flush=True)
    if options.json:
        machine = {"threads": options.threads, "instruction_sets": llamacpp.instruction_sets()}
        options.json.write_text(json.dumps({"peer": options.name, **machine, "rows": rows}, indent=2) + "\n")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--izar", default=str(ROOT / "target/release/izar"))
    parser.add_argument("--peer", action="append", type=shlex.split, help="[default: llama-batched-bench]")
    parser.add_argument("--name", default="llama.cpp", help="the peer's name in the results")
    parser.add_argument("--shapes", nargs="+", default=list(shapes_gguf.SHAPES), help="%(default)s, or GGUF files")
    parser.add_argument("--earlier", metavar="IZAR", help="another build instead of a peer; also compares peak memory")
    parser.add_argument("--prompts", nargs="+", type=int, default=[128, 2048, 8192], help="their lengths in tokens")
    parser.add_argument("--layers", type=int, choices=range(1, 9), help="fewer make a shorter run")
    parser.add_argument("--kernels", default="auto", help="Izar's instruction set, such as avx2")
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results there, for shapes_chart.py")
    options = parser.parse_args()
    if options.earlier and options.peer:
        parser.error("give either --earlier or --peer")
    options.peer = options.peer or [[options.earlier or "llama-batched-bench"]]
    for shape in options.shapes:
        if shape not in shapes_gguf.SHAPES and not Path(shape).is_file():
            parser.error(f"--shapes: {shape} is neither a file nor one of {', '.join(shapes_gguf.SHAPES)}")
    if min(options.rounds, options.threads, *options.prompts) < 1 or max(options.prompts) > LONGEST_PROMPT:
        parser.error(f"--rounds and --threads must be positive, and --prompts from 1 to {LONGEST_PROMPT}")
    if options.json and not options.json.parent.is_dir():
        parser.error(f"--json: there is no folder {options.json.parent}")
    for command in [[options.izar], *options.peer]:
        if not command or not shutil.which(command[0]):
            parser.error(f"cannot run '{shlex.join(command)}'; give the programs' paths with --izar and --peer")
    return options


def model(shape: str, layers: int | None) -> Path:
    if shape not in shapes_gguf.SHAPES:
        return Path(shape)
    sizes = shapes_gguf.SHAPES[shape]
    sizes = dataclasses.replace(sizes, layers=layers or sizes.layers)
    path: Path = llamacpp.cache() / "bench" / f"deepseek-{shape.lower()}-{sizes.layers}-layers.Q4_0.gguf"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        shapes_gguf.write(sizes, path.with_suffix(".part"))
        path.with_suffix(".part").rename(path)
    return path


def compare(options: argparse.Namespace, file: Path, prompt: int) -> list[tuple[str, float, float]]:
    """Each kind of work, with Izar's rate and the peer's."""
    streams = [1, 8] if prompt <= SHORT_PROMPT else [1]
    rounds = []
    for _ in range(options.rounds):
        if options.earlier:
            peers = [izar_rates(options.earlier, file, options, prompt, streams)]
        else:
            peers = [peer_rates(command, file, options.threads, prompt, streams) for command in options.peer]
        rounds.append([izar_rates(options.izar, file, options, prompt, streams), *peers])

    decoding = [f"{count} stream{'s' * (count > 1)} after {prompt:,}" for count in streams]
    memory = [f"peak MB with {prompt:,}"] if options.earlier else []
    results = []
    for place, work in enumerate([f"prompt of {prompt:,}", *decoding, *memory]):
        ours, *theirs = (statistics.median(rates[place] for rates in side) for side in zip(*rounds, strict=True))
        results.append((work, ours, max(theirs)))
    return results


def izar_rates(program: str, file: Path, options: argparse.Namespace, prompt: int, streams: list[int]) -> list[float]:
    """The rate of the prompt, then that of each number of streams, then the peak memory in MB."""
    flags = f"--threads {options.threads} --kernels {options.kernels} --rounds 1"
    flags += f" --prompt {prompt} --batch {','.join(map(str, streams))} --tokens {TOKENS}"
    report = json.loads(run([program, "bench", "engine", "--json", "--model", str(file), *flags.split()]).stdout)
    decoding = [decode["tokens_per_s"] for decode in report["decode"]]
    return [report["prefill_tokens_per_s"], *decoding, report["resident_peak_bytes"] / 1e6]


def peer_rates(command: list[str], file: Path, threads: int, prompt: int, streams: list[int]) -> list[float]:
    """Like `izar_rates`, without memory. A short prompt is sent first, so that the peer is as warm as Izar."""
    counts = [1, *streams] if prompt <= SHORT_PROMPT else streams
    prompts = prompt if prompt <= SHORT_PROMPT else f"{SHORT_PROMPT},{prompt}"
    flags = f"-t {threads} -tb {threads} -c {(prompt + 256) * max(streams)} -npp {prompts} -ntg {TOKENS}"
    done = run([*command, "-m", str(file), *flags.split(), "-npl", ",".join(map(str, counts))])
    # Its columns: PP, TG, B, N_KV, T_PP, S_PP, T_TG, S_TG, T, S.
    table = [line.split("|") for line in re.findall(r"^\|( +\d.*)", done.stdout + done.stderr, re.MULTILINE)][1:]
    if len(table) != len(streams):
        sys.exit(f"{command[0]} did not print the table of llama-batched-bench:\n{done.stdout[-2000:]}")
    return [float(table[0][5]), *(float(row[7]) for row in table)]


def run(command: list[str]) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode != 0:
        sys.exit(f"{shlex.join(command)} failed:\n{done.stderr[-2000:]}")
    return done


if __name__ == "__main__":
    main()
