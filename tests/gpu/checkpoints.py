"""Checkpoints with the shapes of real models. Their weights are zeros, which take no space in the file."""

import json
import math
import re
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cards import PROGRAMS

Config = dict[str, Any]
Tensor = tuple[str, str, list[int]]
BYTES = {"F32": 4, "BF16": 2}


def write(folder: Path, config: Config) -> None:
    """Writes the tensors that a configuration asks for, in the formats in which DeepSeek publishes them."""
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    header: dict[str, Any] = {}
    end = 0
    shapes = dict(map(json.loads, subprocess.check_output([PROGRAMS / "examples/list_tensors", folder]).splitlines()))
    if "engram_layer_ids" in config:
        write_tokenizer(folder, config["engram_compressed_vocab_size"])
        for layer, rows in zip(config["engram_layer_ids"], config["engram_num_embeddings"], strict=True):
            shapes[f"layers.{layer}.engram.embed.weight"] = [rows, config["engram_head_dim"]]
    for name, whole in shapes.items():
        for tensor, kind, shape in stored(config, name, whole):
            start, end = end, end + math.prod(shape) * BYTES.get(kind, 1)
            header[tensor] = {"dtype": kind, "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    with open(folder / "model.safetensors", "wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(8 + len(text) + end)


def write_tokenizer(folder: Path, classes: int) -> None:
    """An n-gram memory needs this many tokens that differ in more than their case."""
    model = {"type": "WordLevel", "vocab": {str(token): token for token in range(classes)}, "unk_token": "0"}
    (folder / "tokenizer.json").write_text(json.dumps({"model": model}))


def stored(config: Config, name: str, shape: list[int]) -> Iterator[Tensor]:
    """Yields the name, type and shape of each tensor that holds a part of a matrix."""
    is_v4, scale = "expert_dtype" in config, name.removesuffix("weight") + "scale"
    tile = config.get("quantization_config", {}).get("weight_block_size", [128])[0]
    tiles = [-(-size // tile) for size in shape]
    if ".engram.embed." in name:
        yield from ((name, "F8_E4M3", shape), (scale, "F8_E8M0", [shape[0], tiles[1]]))
    elif is_v4 and ".experts." in name:
        yield from ((name, "I8", [shape[0], shape[1] // 2]), (scale, "F8_E8M0", [shape[0], shape[1] // 32]))
    elif is_v4 and re.search(r"(attn\.w\w+|wq_b|engram\.wkv|shared_experts\.w\d)\.weight", name):
        yield from ((name, "F8_E4M3", shape), (scale, "F8_E8M0", tiles))
    elif not is_v4 and "quantization_config" in config and "_proj" in name:
        yield from ((name, "F8_E4M3", shape), (f"{name}_scale_inv", "F32", tiles))
    else:
        yield name, "BF16", shape
