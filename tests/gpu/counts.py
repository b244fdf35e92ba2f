"""Counts what one layer of some real models asks of a simulated A100, and fails if a target is missed.

    tests/gpu/run counts
    tests/gpu/simulate target/python/bin/python tests/gpu/counts.py [--kernels] [MODEL...]

The steps decode 1 to 128 streams of about 4,096 tokens (or CONTEXT), or add 512 tokens to one of them. Of a split
model, the first card counts, without NCCL's own work. Experts and sparse keys are chosen at random. KERNELS=portable
counts the kernels without tensor cores, which takes hours.

tensor    multiply-adds on tensor cores, padding included, among all fused ones
traffic   bytes that miss an LRU cache of 40 MB or must be written back, against the weights, keys and values read
sectors   useful bytes among those of the sectors that each instruction asks for
banks     passes over shared memory that conflicts add
balance   blocks with work, against those that 108 processors could take in as many turns; the worst launch among
          those with at least 8 MiB or a billion multiply-adds, except for the merging of attention's splits
waits     calls in which the host waits for the card

Global memory is traced in every block. Multiply-adds and shared memory of the kernels for tensor cores are sampled.
"""

import argparse
import collections
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import checkpoints
from cards import BALANCED, COLUMNS, GOLDEN, NVIDIA, PROGRAMS, WORK, Simulated, balance

Launches = list[tuple[str, dict[str, int]]]
STEPS = PROGRAMS / "examples/counts"
SIZES = ("hidden_size", "intermediate_size", "num_attention_heads", "num_key_value_heads", "head_dim")
COMMON = {"num_hidden_layers": 1, "vocab_size": 16, "max_position_embeddings": 16384, "layer_types": None}
SMALLER = {"intermediate_size": 512, "n_routed_experts": 8}
QWEN_EXPERTS = {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768, "norm_topk_prob": True}
V4_FLASH = json.loads((GOLDEN / "deepseek-v4-fp4/config.json").read_text()) | {
    "compress_ratios": [4],
    "qk_rope_head_dim": 64,
    "q_lora_rank": 1024,
    "o_groups": 8,
    "o_lora_rank": 1024,
    "sliding_window": 128,
    "index_n_heads": 64,
    "index_head_dim": 128,
    "index_topk": 512,
    "n_routed_experts": 256,
    "num_experts_per_tok": 6,
    "moe_intermediate_size": 2048,
    "num_hash_layers": 0,
}
# The cards, the sizes, and the rest of config.json. V4 is published in FP8 and FP4, and the others in bf16.
MODELS: dict[str, tuple[int, tuple[int, ...], dict[str, Any]]] = {
    "R1-Distill-Qwen-32B": (1, (5120, 27648, 40, 8, 128), {"model_type": "qwen2"}),
    "Llama-70B": (4, (8192, 28672, 64, 8, 128), {"model_type": "llama"}),
    "Qwen3-30B-A3B": (1, (2048, 6144, 32, 4, 128), {"model_type": "qwen3_moe", **QWEN_EXPERTS}),
    "V4-Flash": (4, (4096, 2048, 64, 1, 512), V4_FLASH),
}
QUANTIZATION = ("quantization_config", "expert_dtype")


def run(model: str, weights: str, modules: set[str]) -> Iterator[tuple[str, Launches, int, list[str]]]:
    """Yields each step with its launches, the most bytes that it can need and its calls. Fills `modules`."""
    cards, sizes, config = MODELS[model]
    quant = "int4" if weights == "int4" else "native"
    if weights == "bf16":
        config = {key: value for key, value in config.items() if key not in QUANTIZATION}
    with tempfile.TemporaryDirectory(dir=WORK) as name:
        folder = Path(name)
        config = config | dict(zip(SIZES, sizes, strict=True)) | COMMON
        checkpoints.write(folder / "first", config)
        checkpoints.write(folder / "others", config | {key: SMALLER[key] for key in SMALLER if key in config})
        server = Simulated(folder, "A100:80:81920," * cards, FAKE_COUNT=f"{folder}/step")  # type: ignore[no-untyped-call]
        steps = subprocess.check_output([STEPS, folder, quant, str(cards)], env=server.environment)
        modules.update(file.read_text() for file in folder.glob("*.ptx"))
        launches = collections.defaultdict(list)
        for label, kernel, *numbers in map(str.split, (folder / "counts").read_text().splitlines()):
            launches[label].append((kernel, dict(zip(COLUMNS, map(int, numbers), strict=True))))
        for step in map(json.loads, steps.splitlines()):
            calls = (folder / "calls").read_text()[slice(*step["calls"])].splitlines()
            # Whatever else a step may read does not count as needed.
            most = step["weights"] + step["positions"] * 4 * max(sizes[3] // cards, 1) * sizes[4]
            yield step["name"], of_layer(launches[step["name"]]), most, calls


def of_layer(launches: Launches) -> Launches:
    """Leaves out the embedding, and the head of V4, which reads all of its streams."""
    names = [name.split("_")[0] for name, _ in launches]
    end = max((at + 1 for at, name in enumerate(names) if name == "spread"), default=None)
    return launches[names.index("factors") if "factors" in names else 0 : end]


def measures(step: str, launches: Launches, most: int, calls: list[str]) -> list[tuple[str, bool]]:
    """Returns each measure as text, with whether it holds."""
    total = {column: sum(own[column] for _, own in launches) for column in COLUMNS}
    judged = [own for name, own in launches if not name.startswith("flash_merge")]
    large = [own for own in judged if 32 * own["moved"] >= 8 << 20 or own["tensor"] + own["scalar"] >= 1e9]
    tensor = total["tensor"] / (total["tensor"] + total["scalar"])
    traffic = total["moved"] / min(total["needed"], most / 32)
    sectors = total["useful"] / 32 / total["sectors"]
    banks = total["conflicts"] / max(total["passes"], 1)
    balanced = min(balance(own["blocks"]) for own in large)
    waits, is_prompt = calls.count("0 wait"), not step.endswith("x1")
    return [
        (f"{tensor:.1%}", tensor >= 0.95 or step == "1x1"),
        ("-", True) if is_prompt else (f"{traffic:.3f}", traffic <= 1.15),
        (f"{sectors:.1%}", sectors >= 0.9),
        (f"{banks:.1%}", banks <= 0.05),
        (f"{balanced:.1%}", balanced >= BALANCED),
        ("-", True) if is_prompt else (str(waits), waits == 1 and "0 graph" in calls),
    ]


def spills(module: str) -> bool:
    line = [f"{NVIDIA}/cuda_nvcc/bin/ptxas", "-v", "-arch=sm_80", "-o", "/dev/null", "-"]
    said = subprocess.run(line, input=module, check=True, capture_output=True, text=True).stderr
    return any(map(int, re.findall(r"(\d+) bytes spill stores, (\d+)", said)[0]))


def show(title: str, cells: Iterable[str]) -> None:
    print(f"{title:<38}" + "".join(f"{cell:>11}" for cell in cells), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kernels", action="store_true", help="also print the counts of each launch")
    parser.add_argument("models", nargs="*", metavar="MODEL", default=MODELS, help=", ".join(MODELS))
    options, missed, modules = parser.parse_args(), 0, set[str]()
    if unknown := set(options.models) - set(MODELS):
        parser.error(f"unknown model {unknown.pop()}; choose from {', '.join(MODELS)}")
    show("model, weights, streams x tokens", ("tensor", "traffic", "sectors", "banks", "balance", "waits"))
    show("target", (">= 95%", "<= 1.15", ">= 90%", "<= 5%", f">= {BALANCED:.0%}", "1"))
    for model in options.models:
        for weights in ["bf16", "int4"] + ["FP8+FP4"] * ("expert_dtype" in MODELS[model][2]):
            for step, launches, most, calls in run(model, weights, modules):
                found = measures(step, launches, most, calls)
                show(f"{model} {weights} {step}", (text if holds else f"MISS {text}" for text, holds in found))
                missed += sum(not holds for _, holds in found)
                for kernel, own in launches if options.kernels else ():
                    print(f"    {kernel}", *(f"{column}={count}" for column, count in own.items()))
    spilling = [re.findall(r"\.entry (\w+)", module)[0] for module in modules if spills(module)]
    print(f"{len(spilling)} of {len(modules)} kernels spill", *spilling)
    if missed or spilling:
        sys.exit("a target is missed")


main()
