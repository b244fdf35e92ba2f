#!/usr/bin/env python3
"""Compares the speed of a model in the shape of DeepSeek-V4 with a dense Llama that has as many active parameters.

    tests/bench/deepseek.py [--agent target/release/izar-agent] [--rounds 3] [OPTIONS OF bench engine]

Both have random weights, in the vendor's formats, and are written to target/tmp once (2.4 GB). The first has the layers
of V4-Flash at their real width, but only 4 of them, with 12 experts each.

With --layer RATIO, it only writes one such layer with all 256 experts, and prints its folder for `izar-agent bench engine`.
The routed experts are zeros there, which take no room on the disk.
"""

import argparse
import json
import math
import os
import pathlib
import random
import statistics
import struct
import subprocess

ROOT = pathlib.Path(__file__).resolve().parents[2]
HIDDEN, VOCABULARY, EXPERTS, CHOSEN, RATIOS = 4096, 8192, 12, 6, [4, 128, 4, 128]
COMMON = {
    "hidden_size": HIDDEN, "vocab_size": VOCABULARY, "max_position_embeddings": 16384,
    "quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]},
}
# FP8 codes of either sign, from 0.5 to 1.875.
MODERATE = bytes(code & 0x8F | 0x30 for code in range(256))


class Checkpoint:
    def __init__(self, has_holes=False):
        self.has_holes = has_holes
        self.tensors, self.total, self.active = {}, 0, 0

    def floats(self, name, *shape, mean=0.0):
        count = math.prod(shape)
        self.tensors[name] = ("F32", shape, lambda: struct.pack(f"<{count}f", *(random.gauss(mean, 0.01) for _ in range(count))))

    def matrix(self, name, rows, columns, share=1.0, fp4=False):
        """`share` is the fraction of tokens that pass through it."""
        self.total, self.active = self.total + rows * columns, self.active + share * rows * columns
        if fp4:
            self.tensors[f"{name}.weight"] = ("I8", (rows, columns // 2), lambda: random.randbytes(rows * columns // 2))
        else:
            self.tensors[f"{name}.weight"] = ("F8_E4M3", (rows, columns), lambda: random.randbytes(rows * columns).translate(MODERATE))
        tiles = (rows, columns // 32) if fp4 else (math.ceil(rows / 128), math.ceil(columns / 128))
        self.tensors[f"{name}.scale"] = ("F8_E8M0", tiles, lambda: bytes([120]) * math.prod(tiles))

    def save(self, name, config):
        folder = ROOT / "target/tmp" / name
        print(f"{name}: {self.total / 1e9:.2f} billion parameters, {self.active / 1e9:.2f} active")
        if not (folder / "config.json").exists():
            header, end = {}, 0
            for tensor, (kind, shape, _) in self.tensors.items():
                size = math.prod(shape) * (4 if kind == "F32" else 1)
                header[tensor], end = {"dtype": kind, "shape": shape, "data_offsets": [end, end + size]}, end + size
            text = json.dumps(header).encode()
            folder.mkdir(parents=True, exist_ok=True)
            with open(folder / "model.safetensors", "wb") as file:
                file.write(struct.pack("<Q", len(text)) + text)
                for kind, shape, make in self.tensors.values():
                    if kind == "I8" and self.has_holes:
                        file.seek(math.prod(shape), os.SEEK_CUR)
                    else:
                        file.write(make())
            (folder / "config.json").write_text(json.dumps({**config, **COMMON}))
        return folder


def attention(out, name, ratio):
    for part, shape in {"wq_a": (1024, HIDDEN), "wq_b": (32768, 1024), "wkv": (512, HIDDEN), "wo_a": (8192, 4096), "wo_b": (HIDDEN, 8192)}.items():
        out.matrix(f"{name}.{part}", *shape)
    for part, width in {"q_norm.weight": 1024, "kv_norm.weight": 512, "attn_sink": 64}.items():
        out.floats(f"{name}.{part}", width, mean=1)
    compressors = [("compressor", 512, 512)]
    if ratio == 4:
        compressors = [("compressor", 1024, 512), ("indexer.compressor", 256, 128)]
        out.matrix(f"{name}.indexer.wq_b", 8192, 1024)
        out.matrix(f"{name}.indexer.weights_proj", 64, HIDDEN)
    for part, width, dim in compressors:
        out.matrix(f"{name}.{part}.wkv", width, HIDDEN)
        out.matrix(f"{name}.{part}.wgate", width, HIDDEN)
        out.floats(f"{name}.{part}.ape", ratio, width)
        out.floats(f"{name}.{part}.norm.weight", dim, mean=1)


def mixer(out, name, outputs, scales):
    for part, shape in {"fn": (outputs, 4 * HIDDEN), "base": (outputs,), "scale": (scales,)}.items():
        out.floats(f"{name}_{part}", *shape)


def deepseek(name="random-v4", ratios=RATIOS, experts=EXPERTS, has_holes=False):
    out = Checkpoint(has_holes)
    out.matrix("embed", VOCABULARY, HIDDEN, share=0)
    out.matrix("head", VOCABULARY, HIDDEN)
    out.floats("norm.weight", HIDDEN, mean=1)
    mixer(out, "hc_head", 4, 1)
    for index, ratio in enumerate(ratios):
        layer = f"layers.{index}"
        for block in ("attn", "ffn"):
            mixer(out, f"{layer}.hc_{block}", 24, 3)
            out.floats(f"{layer}.{block}_norm.weight", HIDDEN, mean=1)
        attention(out, f"{layer}.attn", ratio)
        out.floats(f"{layer}.ffn.gate.weight", experts, HIDDEN)
        out.floats(f"{layer}.ffn.gate.bias", experts)
        for part, shape in {"w1": (2048, HIDDEN), "w3": (2048, HIDDEN), "w2": (HIDDEN, 2048)}.items():
            out.matrix(f"{layer}.ffn.shared_experts.{part}", *shape)
            for expert in range(experts):
                out.matrix(f"{layer}.ffn.experts.{expert}.{part}", *shape, share=CHOSEN / experts, fp4=True)
    config = json.loads((ROOT / "tests/golden/deepseek-v4/config.json").read_text()) | {
        "num_hidden_layers": len(ratios), "compress_ratios": ratios, "num_attention_heads": 64, "head_dim": 512, "qk_rope_head_dim": 64,
        "q_lora_rank": 1024, "o_groups": 8, "o_lora_rank": 1024, "sliding_window": 128, "index_n_heads": 64, "index_head_dim": 128,
        "index_topk": 512, "n_routed_experts": experts, "num_experts_per_tok": CHOSEN, "moe_intermediate_size": 2048,
        "num_hash_layers": 0, "swiglu_limit": 10,
    }
    return out.save(name, config), out.active


def llama(active, layers=6):
    out = Checkpoint()
    out.matrix("model.embed_tokens", VOCABULARY, HIDDEN, share=0)
    out.matrix("lm_head", VOCABULARY, HIDDEN)
    out.floats("model.norm.weight", HIDDEN, mean=1)
    projections = {"q": HIDDEN, "k": 1024, "v": 1024, "o": HIDDEN}
    inner = round(((active - out.active) / layers / HIDDEN - sum(projections.values())) / 3 / 32) * 32
    for layer in (f"model.layers.{index}" for index in range(layers)):
        for part in ("input", "post_attention"):
            out.floats(f"{layer}.{part}_layernorm.weight", HIDDEN, mean=1)
        for part, rows in projections.items():
            out.matrix(f"{layer}.self_attn.{part}_proj", rows, HIDDEN)
        for part, shape in {"gate": (inner, HIDDEN), "up": (inner, HIDDEN), "down": (HIDDEN, inner)}.items():
            out.matrix(f"{layer}.mlp.{part}_proj", *shape)
    config = {"model_type": "llama", "num_hidden_layers": layers, "intermediate_size": inner, "num_attention_heads": 32, "num_key_value_heads": 8}
    return out.save("random-llama", config)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agent", default=ROOT / "target/release/izar-agent")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--prompt", default="512")
    parser.add_argument("--layer", type=int, choices=[4, 128], help="tokens for each compressed entry")
    options, more = parser.parse_known_args()
    random.seed(21)
    if options.layer:
        return print(deepseek(f"v4-flash-layer-{options.layer}", [options.layer], 256, has_holes=True)[0])
    sparse, active = deepseek()
    dense = llama(active)

    def rates(model):
        line = [options.agent, "bench", "engine", "--json", "--model", model, "--batch", "1", "--prompt", options.prompt, *more]
        report = json.loads(subprocess.check_output(line))
        found = report["prefill_tokens_per_s"], report["decode"][0]["tokens_per_s"]
        print(f"{model.name}: loaded in {report['load_s']:.0f} s, prefill {found[0]:.1f}, decode {found[1]:.1f} tokens/s", flush=True)
        return found

    rounds = [[theirs / ours for ours, theirs in zip(rates(sparse), rates(dense))] for _ in range(options.rounds)]
    for name, ratios in zip(("prefill", "decode"), zip(*rounds)):
        print(f"{name}: V4 takes {statistics.median(ratios):.2f} times as long ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
