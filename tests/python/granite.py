#!/usr/bin/env python3
"""Usage: granite.py SOURCE TARGET

Turns the Granite mixture of experts in the folder SOURCE into a Qwen3-MoE that computes the same function. It is
small enough for tests, and its routers and experts are trained. They are copied bit for bit.

The two families differ in Granite's four constant multipliers, and in Qwen3's norms of queries and keys. All of
these are folded into other weights.
"""

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import numpy as np
from trained import Array, as_bf16, as_f32, read_tensors, write_tensors

REPOSITORY = "ibm-granite/granite-3.1-1b-a400m-instruct"

# What attention's input is multiplied by. A query or key this far below the root of epsilon is only scaled by its norm.
INPUT_SIZE = 2.0**-18
# The size of the values in the cache, where f16 would lose smaller ones. Powers of two change no digit of a bf16.
VALUE_SIZE = 2.0**-6

COMMON_SETTINGS = (
    "bos_token_id",
    "eos_token_id",
    "hidden_act",
    "hidden_size",
    "intermediate_size",
    "max_position_embeddings",
    "num_attention_heads",
    "num_experts_per_tok",
    "num_hidden_layers",
    "num_key_value_heads",
    "rope_theta",
    "tie_word_embeddings",
    "vocab_size",
)


def convert(source: Path, target: Path) -> None:
    granite = json.loads((source / "config.json").read_text())
    config = qwen_config(granite)
    stored = read_tensors(source)

    tensors = embedding_and_last_norm(granite, stored)
    for number in range(config["num_hidden_layers"]):
        prefix = f"model.layers.{number}."
        layer = {name[len(prefix) : -len(".weight")]: stored[name] for name in stored if name.startswith(prefix)}
        converted = attention(config, granite["attention_multiplier"], layer) | experts(layer)
        tensors |= {f"{prefix}{name}.weight": tensor for name, tensor in converted.items()}

    target.mkdir(parents=True)
    write_tensors(target, tensors)
    (target / "config.json").write_text(json.dumps(config))
    for name in ("generation_config.json", "tokenizer.json", "tokenizer_config.json"):
        shutil.copyfile(source / name, target / name)


def qwen_config(granite: dict[str, Any]) -> dict[str, Any]:
    """Qwen3 has no multiplier for a block's result, so its hidden state is Granite's divided by that multiplier."""
    return {name: granite[name] for name in COMMON_SETTINGS} | {
        "model_type": "qwen3_moe",
        "architectures": ["Qwen3MoeForCausalLM"],
        "head_dim": granite["hidden_size"] // granite["num_attention_heads"],
        "num_experts": granite["num_local_experts"],
        "moe_intermediate_size": granite["intermediate_size"],
        "norm_topk_prob": True,
        # It grows with the mean square that it is added to.
        "rms_norm_eps": granite["rms_norm_eps"] / granite["residual_multiplier"] ** 2,
    }


def embedding_and_last_norm(granite: dict[str, Any], stored: dict[str, Array]) -> dict[str, Array]:
    """The embedding is also the output layer, so the last norm cancels its growth. In f32, neither is rounded much."""
    growth = granite["embedding_multiplier"] / granite["residual_multiplier"]
    return {
        "model.embed_tokens.weight": as_f32(stored["model.embed_tokens.weight"]) * growth,
        "model.norm.weight": as_f32(stored["model.norm.weight"]) / (growth * granite["logits_scaling"]),
    }


def attention(config: dict[str, Any], score_multiplier: float, layer: dict[str, Array]) -> dict[str, Array]:
    head_dim = config["head_dim"]
    neutral_norm = config["rms_norm_eps"] ** 0.5 / INPUT_SIZE
    # Qwen3 divides the scores by the root of a head's width, where Granite applies its multiplier.
    query_norm = neutral_norm * score_multiplier * head_dim**0.5
    return {
        "input_layernorm": as_bf16(as_f32(layer["input_layernorm"]) * INPUT_SIZE),
        "self_attn.q_proj": layer["self_attn.q_proj"],
        "self_attn.q_norm": np.full(head_dim, query_norm, np.float32),
        "self_attn.k_proj": layer["self_attn.k_proj"],
        "self_attn.k_norm": np.full(head_dim, neutral_norm, np.float32),
        "self_attn.v_proj": as_bf16(as_f32(layer["self_attn.v_proj"]) * (VALUE_SIZE / INPUT_SIZE)),
        "self_attn.o_proj": as_bf16(as_f32(layer["self_attn.o_proj"]) / VALUE_SIZE),
    }


def experts(layer: dict[str, Array]) -> dict[str, Array]:
    """Granite stacks a layer's experts, and each expert's gate on its up projection."""
    tensors = {
        "post_attention_layernorm": layer["post_attention_layernorm"],
        "mlp.gate": layer["block_sparse_moe.router.layer"],
    }
    gates, ups = np.split(layer["block_sparse_moe.input_linear"], 2, axis=1)
    for name, stack in (("gate", gates), ("up", ups), ("down", layer["block_sparse_moe.output_linear"])):
        tensors |= {f"mlp.experts.{number}.{name}_proj": matrix for number, matrix in enumerate(stack)}
    return tensors


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    convert(Path(sys.argv[1]), Path(sys.argv[2]))
