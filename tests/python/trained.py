#!/usr/bin/env python3
"""Usage: trained.py SOURCE TARGET

Turns the Llama in the folder SOURCE, such as SmolLM2, into a DeepSeek-V3 that computes nearly the same function.
DeepSeek's own checkpoints are too large for tests, and random weights lack the outliers that make rounding hard.
"""

import json
import os
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]

# NumPy has no bf16, so integers hold its bits.
STORED_TYPES = {"F32": "<f4", "F16": "<f2", "BF16": "<u2"}

# Of a key head's pairs of channels, the fastest keep their rotation. The others hardly turn in a short text.
ROTATED_PAIRS = 24
# A latent vector so far below the root of its norm's epsilon is only scaled by that norm.
LATENT_EPSILON = 1e-6
LATENT_SIZE = 2.0**-14
DENSE_LAYERS = 3
GROUPS = 2
GROUP_EXPERTS = 3


@dataclass
class Checkpoint:
    config: dict[str, Any]
    tensors: dict[str, Array]
    # The folder with its tokenizer.
    origin: Path

    @classmethod
    def read(cls, folder: Path) -> "Checkpoint":
        """Reads one file of floats, as f32."""
        tensors = {name: as_f32(stored) for name, stored in read_tensors(folder).items()}
        return cls(json.loads((folder / "config.json").read_text()), tensors, folder)

    def write(self, folder: Path) -> Path:
        """Rounds to bf16, in which models are published."""
        shutil.copytree(self.origin, folder, ignore=shutil.ignore_patterns("*.safetensors", "SHA256SUMS"))
        (folder / "config.json").write_text(json.dumps(self.config))
        write_tensors(folder, {name: as_bf16(tensor) for name, tensor in self.tensors.items()})
        return folder


def published(repository: str = "HuggingFaceTB/SmolLM2-135M-Instruct") -> Path:
    """The folder into which `izar dev` downloads a model."""
    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
    return cache / "izar/models" / repository


def read_tensors(folder: Path) -> dict[str, Array]:
    """Maps the tensors of a checkpoint's only file, in their stored types."""
    content = np.memmap(folder / "model.safetensors", np.uint8, "r")
    header_end = 8 + int.from_bytes(content[:8].tobytes(), "little")
    header = json.loads(content[8:header_end].tobytes())
    header.pop("__metadata__", None)
    tensors = {}
    for name, entry in header.items():
        start, end = entry["data_offsets"]
        values = np.frombuffer(content[header_end + start : header_end + end].data, STORED_TYPES[entry["dtype"]])
        tensors[name] = values.reshape(entry["shape"])
    return tensors


def write_tensors(folder: Path, tensors: dict[str, Array]) -> None:
    type_names = {stored: name for name, stored in STORED_TYPES.items()}
    header, end = {}, 0
    for name, tensor in tensors.items():
        offsets = [end, end + tensor.nbytes]
        header[name] = {"dtype": type_names[tensor.dtype.str], "shape": tensor.shape, "data_offsets": offsets}
        end += tensor.nbytes
    text = json.dumps(header).encode()
    with (folder / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.writelines(tensor.tobytes() for tensor in tensors.values())


def as_f32(stored: Array) -> Array:
    if stored.dtype.str == STORED_TYPES["BF16"]:
        return (stored.astype(np.uint32) << 16).view(np.float32)
    return stored.astype(np.float32)


def as_bf16(values: Array) -> Array:
    bits = values.astype(np.float32).view(np.uint32)
    return ((bits + 0x8000) >> 16).astype(STORED_TYPES["BF16"])


def as_deepseek(llama: Checkpoint) -> Checkpoint:
    config = llama.config | {"model_type": "deepseek_v3", "architectures": ["DeepseekV3ForCausalLM"]}
    model = Checkpoint(config, dict(llama.tensors), llama.origin)
    make_attention_latent(model)
    make_experts(model)
    return model


def make_attention_latent(model: Checkpoint) -> None:
    """All key heads share one rotary key, and the rest of the keys and values passes through the latent vector.

    The key heads take turns in the rotary key, whose every pair has a frequency of its own. So all but the first turn
    a little too slowly. A query has zeros in the places of the other key heads.
    """
    config, tensors = model.config, model.tensors
    heads, key_heads, hidden = config["num_attention_heads"], config["num_key_value_heads"], config["hidden_size"]
    dim = hidden // heads
    key_head_of = np.arange(heads) // (heads // key_heads)
    pairs = np.arange(dim).reshape(2, -1).T
    still = pairs[ROTATED_PAIRS:].ravel()
    # For each channel of the rotary key: its key head, and its channel in that head.
    owner = np.tile(np.arange(key_heads).repeat(2), ROTATED_PAIRS)
    channel = pairs[:ROTATED_PAIRS].repeat(key_heads, axis=0).ravel()
    mixing = orthonormal_columns(key_heads * (len(still) + dim))
    rank = len(mixing)
    # Attention divides by the root of a query's width, which has grown.
    widening = ((len(still) + len(channel)) / dim) ** 0.5

    for layer in range(config["num_hidden_layers"]):
        attention, norm = f"model.layers.{layer}.self_attn", f"model.layers.{layer}.input_layernorm.weight"
        queries, keys, values = (tensors.pop(f"{attention}.{x}_proj.weight").reshape(-1, dim, hidden) for x in "qkv")
        is_own = (owner == key_head_of[:, None])[..., None]
        queries = np.hstack([queries[:, still], queries[:, channel] * is_own])
        passed = np.hstack([keys[:, still], values]).reshape(-1, hidden)
        lengths = np.sqrt(np.square(passed) @ np.square(tensors[norm]))

        # The norm makes the latent vector small, because int8 would lose weights that did.
        tensors[norm] = tensors[norm] * LATENT_SIZE
        converted = {
            "q_proj": queries.reshape(-1, hidden) * (widening / LATENT_SIZE),
            "kv_a_proj_with_mqa": np.vstack([mixing / lengths @ passed, keys[owner, channel] / LATENT_SIZE]),
            "kv_a_layernorm": np.full(rank, 16, np.float32),
            "kv_b_proj": (mixing * lengths).T.reshape(key_heads, -1, rank)[key_head_of].reshape(-1, rank),
        }
        converted["kv_b_proj"] *= LATENT_EPSILON**0.5 / LATENT_SIZE / converted["kv_a_layernorm"]
        tensors |= {f"{attention}.{name}.weight": tensor for name, tensor in converted.items()}

    config |= {
        "num_key_value_heads": heads,
        "q_lora_rank": None,
        "kv_lora_rank": rank,
        "qk_nope_head_dim": len(still),
        "qk_rope_head_dim": len(channel),
        "v_head_dim": dim,
        "rope_theta": config["rope_theta"] ** (ROTATED_PAIRS / len(pairs)),
        "rope_interleave": True,
    }


def make_experts(model: Checkpoint) -> None:
    """A shared expert takes some neurons of a block. Each group deals out all the others, in an order of its own.

    The router chooses a group by the token, and weighs its experts equally. So any whole group gives the block's
    result, and any other choice does not.
    """
    config, tensors, random = model.config, model.tensors, np.random.default_rng(0)
    shared, routed = np.split(
        np.arange(config["intermediate_size"]), [config["intermediate_size"] // (1 + GROUP_EXPERTS)]
    )
    for layer in range(DENSE_LAYERS, config["num_hidden_layers"]):
        block = f"model.layers.{layer}.mlp"
        dealt = np.concatenate([random.permutation(routed) for _ in range(GROUPS)]).reshape(-1, len(shared))
        experts = {"shared_experts": shared} | {f"experts.{number}": own for number, own in enumerate(dealt)}
        for matrix in ("gate_proj", "up_proj", "down_proj"):
            whole = tensors.pop(f"{block}.{matrix}.weight")
            for expert, neurons in experts.items():
                tensors[f"{block}.{expert}.{matrix}.weight"] = whole.take(neurons, axis=int(matrix == "down_proj"))
        directions = random.standard_normal((GROUPS, config["hidden_size"]), np.float32) / 16
        tensors[f"{block}.gate.weight"] = directions.repeat(GROUP_EXPERTS, axis=0)
        tensors[f"{block}.gate.e_score_correction_bias"] = np.zeros(len(dealt), np.float32)

    config |= {
        "first_k_dense_replace": DENSE_LAYERS,
        "moe_intermediate_size": len(shared),
        "n_shared_experts": 1,
        "n_routed_experts": GROUPS * GROUP_EXPERTS,
        "n_group": GROUPS,
        "topk_group": 1,
        "num_experts_per_tok": GROUP_EXPERTS,
        "routed_scaling_factor": float(GROUP_EXPERTS),
        "norm_topk_prob": True,
        "scoring_func": "sigmoid",
        "topk_method": "noaux_tc",
    }


def orthonormal_columns(count: int) -> Array:
    """Cosines of different frequencies, whose length is the next power of two."""
    length = 1 << count.bit_length()
    angles = np.outer(np.arange(length) + 0.5, np.arange(count) + 0.5) * np.pi / length
    return np.asarray(np.cos(angles) * (2 / length) ** 0.5, np.float32)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    as_deepseek(Checkpoint.read(Path(sys.argv[1]))).write(Path(sys.argv[2]))
