"""Runs DeepSeek's models at their published sizes on simulated cards with 80 GiB, without their arithmetic.

    tests/gpu/run full_size
    tests/gpu/simulate target/python/bin/python tests/gpu/full_size.py [--against PROGRAM] [DEPLOYMENT...]

A worker's engine starts, computes prompts, fills its batch and reaches its longest context. A dense model then serves
adapters. It fails unless every card always has 1 GiB free, less the adapters' budget, and the weights, the cache and
the memory in use are within 5 % of `izar models plan`. N-gram tables must have the planned size, and the cards
must look up a token's rows once.

The counts are the first card's, for each step. `host` is the CPU time of the whole process without the simulator's,
so it is the work for all cards together, which a server with enough cores does side by side. It leaves out the real
driver and NCCL. Of repeated work, the median is shown.

--against names the example `full_size` of another commit, and compares their time for R1's prompts.
"""

import argparse
import dataclasses
import itertools
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import checkpoints
from cards import GPU, PROGRAMS, WORK

GIB = 1 << 30
CARD_MIB = 81920
# What the planner leaves for the driver.
DRIVER_BYTES = 1536 << 20
TOLERANCE = 0.05
COUNTS = ("compilations", "launches", "collectives", "barriers", "host_ns")
PROMPT = "a prompt of 512 tokens"

DENSE = {"num_key_value_heads": 8, "max_position_embeddings": 131072}
QWEN_32B = DENSE | {
    "model_type": "qwen2",
    "num_hidden_layers": 64,
    "hidden_size": 5120,
    "intermediate_size": 27648,
    "num_attention_heads": 40,
    "vocab_size": 152064,
}
LLAMA_70B = DENSE | {
    "model_type": "llama",
    "num_hidden_layers": 80,
    "hidden_size": 8192,
    "intermediate_size": 28672,
    "num_attention_heads": 64,
    "vocab_size": 128256,
}
MIXTURE = {
    "n_routed_experts": 256,
    "n_shared_experts": 1,
    "moe_intermediate_size": 2048,
    "qk_rope_head_dim": 64,
    "vocab_size": 129280,
    "topk_method": "noaux_tc",
    "norm_topk_prob": True,
    "quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]},
}
R1 = MIXTURE | {
    "model_type": "deepseek_v3",
    "num_hidden_layers": 61,
    "hidden_size": 7168,
    "intermediate_size": 18432,
    "first_k_dense_replace": 3,
    "num_attention_heads": 128,
    "q_lora_rank": 1536,
    "kv_lora_rank": 512,
    "qk_nope_head_dim": 128,
    "v_head_dim": 128,
    "num_experts_per_tok": 8,
    "n_group": 8,
    "topk_group": 4,
    "scoring_func": "sigmoid",
    "routed_scaling_factor": 2.5,
    "max_position_embeddings": 163840,
}
V4_FLASH = MIXTURE | {
    "model_type": "deepseek_v4",
    "num_hidden_layers": 43,
    "hidden_size": 4096,
    "num_attention_heads": 64,
    "num_key_value_heads": 1,
    "head_dim": 512,
    "q_lora_rank": 1024,
    "o_groups": 8,
    "o_lora_rank": 1024,
    "sliding_window": 128,
    "compress_ratios": [0, 0, 4] + [128, 4] * 20,
    "compress_rope_theta": 160000,
    "index_n_heads": 64,
    "index_head_dim": 128,
    "index_topk": 512,
    "hc_mult": 4,
    "hc_sinkhorn_iters": 20,
    "hc_eps": 1e-6,
    "num_experts_per_tok": 6,
    "num_hash_layers": 3,
    "scoring_func": "sqrtsoftplus",
    "routed_scaling_factor": 1.5,
    "swiglu_limit": 10,
    "expert_dtype": "fp4",
    "max_position_embeddings": 1 << 20,
}
V41_FLASH = V4_FLASH | {
    "model_type": "deepseek_v41",
    "num_hidden_layers": 40,
    "hidden_size": 5120,
    "q_lora_rank": 1280,
    "n_routed_experts": 384,
    "moe_intermediate_size": 2304,
    "num_hash_layers": 0,
    "compress_ratios": [0] * 2 + [2] * 18 + [1] * 20,
    "index_n_heads": 32,
    "kv_source_layer_ids": [2, 8, 14, 20],
    "index_source_layer_ids": [2, 8, 14, 20, 24, 28, 32, 36],
    "candidate_source_layer_id": 20,
    "candidate_topk_blocks": 2048,
    "candidate_block_size": 8,
    "engram_layer_ids": [1, 14],
    "engram_num_embeddings": [384_006_168, 384_016_682],
    "engram_vocab_size": 16_000_000,
    "engram_max_ngram_size": 4,
    "engram_n_heads": 8,
    "engram_head_dim": 256,
    "engram_pad_token_id": 2,
    "engram_compressed_vocab_size": 99_092,
    "quantization_config": {"quant_method": "fp8", "weight_block_size": [32, 32]},
}

Line = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Deployment:
    config: dict[str, Any]
    cards: int
    quant: str = "native"
    max_batch: int = 32
    # With NCCL's costly allocator, as an operator might ask for. The cache must give way.
    has_costly_graphs: bool = False
    # What `deploy` must choose on eight cards, if the operator names neither a split nor a format.
    is_default: bool = False


DEPLOYMENTS = {
    "32B-on-1": Deployment(QWEN_32B, 1),
    "32B-on-2": Deployment(QWEN_32B, 2, max_batch=256),
    "70B-on-1": Deployment(LLAMA_70B, 1, "int4"),
    "70B-on-4": Deployment(LLAMA_70B, 4),
    "70B-on-4-costly-graphs": Deployment(LLAMA_70B, 4, has_costly_graphs=True),
    "V4-Flash-on-4": Deployment(V4_FLASH, 4, is_default=True),
    "V4.1-Flash-on-8": Deployment(V41_FLASH, 8, is_default=True),
    "R1-on-8": Deployment(R1, 8, "int4-experts", is_default=True),
}


def run(deployment: Deployment, model: Path, program: Path, *more: str) -> list[Line]:
    """Returns the totals after each piece of work."""
    with tempfile.TemporaryDirectory() as report:
        variables = {"FAKE_DRY": "1", "FAKE_FOLDER": report, "FAKE_CARDS": f"{GPU}:{CARD_MIB}," * deployment.cards}
        # Blank weights are then never touched.
        variables["MALLOC_MMAP_THRESHOLD_"] = str(256 << 10)
        if deployment.has_costly_graphs:
            variables["NCCL_CUMEM_ENABLE"] = "1"
        line = [str(word) for word in (program, model, deployment.quant, deployment.cards, deployment.max_batch, *more)]
        done = subprocess.run(line, env=os.environ | variables, stdout=subprocess.PIPE, check=False)
    lines = list(map(json.loads, done.stdout.splitlines()))
    if done.returncode:
        sys.exit(f"{program.name} ended with {done.returncode}, after {lines[-1]['name'] if lines else 'nothing'}")
    return lines


def plan(deployment: Deployment, model: Path) -> Line:
    line = [str(PROGRAMS / "izar"), "models", "plan", str(model), "--json", "--gpus", "8xA100-80GB"]
    line += ["--quant", deployment.quant, "--max-batch", str(deployment.max_batch)]
    layouts: list[Line] = json.loads(subprocess.check_output(line))["servers"][0]["layouts"]
    return next(layout for layout in layouts if layout["split"] == deployment.cards)


def check_default(deployment: Deployment, model: Path) -> None:
    line = [str(PROGRAMS / "izar"), "models", "plan", str(model), "--json", "--gpus", "8xA100-80GB"]
    layouts: list[Line] = json.loads(subprocess.check_output(line))["servers"][0]["layouts"]
    chosen = [(layout["split"], layout["quant"]) for layout in layouts if layout["default"]]
    if chosen != [(deployment.cards, deployment.quant)]:
        sys.exit(f"deploy would choose {chosen}, which this run does not cover")


def per_step(lines: list[Line]) -> dict[str, Line]:
    """The steps of each kind of work, and the counts for one of them. The start counts as one step."""
    rounds: dict[str, list[Line]] = {}
    for before, after in itertools.pairwise([dict.fromkeys(lines[0], 0), *lines]):
        steps = max(after["steps"] - before["steps"], 1)
        counts = {name: (after[name] - before[name]) / steps for name in COUNTS}
        rounds.setdefault(after["name"], []).append(counts | {"steps": steps})
    return {name: {key: statistics.median(own[key] for own in all) for key in all[0]} for name, all in rounds.items()}


def judge(deployment: Deployment, last: Line, planned: Line) -> bool:
    """Prints the memory, and returns whether it is as it must be."""
    free, sizes = last["least_free_bytes"], last["sizes"]
    in_use = (CARD_MIB << 20) - DRIVER_BYTES - free
    ratios = {
        "weights": sizes["weight_bytes"] / planned["weight_bytes"],
        "cache": sizes["cache_tokens"] / planned["cache_tokens"],
        "in use": in_use / sum(planned[part] for part in ("weight_bytes", "step_bytes", "cache_bytes")),
    }
    agrees = all(abs(ratio - 1) <= TOLERANCE for ratio in ratios.values())
    print(f"  least free: {free / GIB:.2f} GiB; cache: {sizes['cache_tokens']} tokens; grid: {last['tallest_grid']}")
    print("  against the plan:", ", ".join(f"{name} {ratio:.3f}" for name, ratio in ratios.items()))
    budget = planned["adapter_bytes"] if last["name"] == "adapters" else 0
    return bool(free + budget >= GIB) and agrees != deployment.has_costly_graphs


def judge_tables(deployment: Deployment, lines: list[Line], planned: Line) -> bool:
    """Prints the host memory and the lookups of the n-gram tables, and returns whether they are as they must be."""
    config, step = deployment.config, lines[-1]["tables_step"]
    if "engram_layer_ids" not in config:
        return step is None and planned["ngram_table_bytes"] == 0
    table_mib = int(re.findall(r"of (\d+) MiB", step)[0])
    token_rows = len(config["engram_layer_ids"]) * (config["engram_max_ngram_size"] - 1) * config["engram_n_heads"]
    prompts = [(before, after) for before, after in itertools.pairwise(lines) if after["name"] == PROMPT]
    rows = statistics.median(after["table_rows"] - before["table_rows"] for before, after in prompts) / 512
    print(f"  n-gram tables: {table_mib / 1024:.1f} GiB of host memory; {rows:.0f} rows for each token")
    planned_mib: int = -(-planned["ngram_table_bytes"] >> 20)
    return table_mib == planned_mib and round(rows / token_rows) == 1


def show(lines: list[Line]) -> None:
    print(f"  {'':<30}" + "".join(f"{title:>14}" for title in ("steps", *COUNTS[:-1], "host, ms")))
    for name, own in per_step(lines).items():
        counts = "".join(f"{own[key]:>14.0f}" for key in ("steps", *COUNTS[:-1]))
        print(f"  {name:<30}{counts}{own['host_ns'] / 1e6:>14.1f}")


def compare(other: Path) -> None:
    """Both get a small batch, with which they start sooner."""
    deployment = Deployment(R1, 8, "int4", max_batch=1)
    with tempfile.TemporaryDirectory(dir=WORK) as folder:
        model = Path(folder) / "model"
        checkpoints.write(model, R1)
        programs = (other, PROGRAMS / "examples/full_size")
        theirs, ours = (per_step(run(deployment, model, program, "prompts"))[PROMPT] for program in programs)
    for name in COUNTS[1:]:
        print(f"R1, {PROMPT}, {name}: {ours[name]:.0f} against {theirs[name]:.0f}, or {ours[name] / theirs[name]:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", type=Path, metavar="PROGRAM")
    parser.add_argument("names", nargs="*", metavar="DEPLOYMENT", default=DEPLOYMENTS, help=", ".join(DEPLOYMENTS))
    options, failed = parser.parse_args(), []
    if unknown := set(options.names) - set(DEPLOYMENTS):
        parser.error(f"unknown deployment {unknown.pop()}; choose from {', '.join(DEPLOYMENTS)}")
    if options.against:
        return compare(options.against)
    for name in options.names:
        deployment = DEPLOYMENTS[name]
        print(f"{name}, {deployment.quant}, --max-batch {deployment.max_batch}", flush=True)
        with tempfile.TemporaryDirectory(dir=WORK) as folder:
            model = Path(folder) / "model"
            checkpoints.write(model, deployment.config)
            if deployment.is_default:
                check_default(deployment, model)
            # Graphs have taken their memory once the worker has started.
            only = ["prompts"] if deployment.has_costly_graphs else []
            lines = run(deployment, model, PROGRAMS / "examples/full_size", *only)
            show(lines)
            planned = plan(deployment, model)
            if not all([judge(deployment, lines[-1], planned), judge_tables(deployment, lines, planned)]):
                failed.append(name)
    if failed:
        sys.exit(f"the memory is not as planned: {', '.join(failed)}")


if __name__ == "__main__":
    main()
