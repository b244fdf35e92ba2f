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
    for name, whole in map(json.loads, subprocess.check_output([PROGRAMS / "examples/counts", folder]).splitlines()):
        for tensor, kind, shape in stored(config, name, whole):
            start, end = end, end + math.prod(shape) * BYTES.get(kind, 1)
            header[tensor] = {"dtype": kind, "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    with open(folder / "model.safetensors", "wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(8 + len(text) + end)


def stored(config: Config, name: str, shape: list[int]) -> Iterator[Tensor]:
    """Yields the name, type and shape of each tensor that holds a part of a matrix."""
    is_v4, scale = "expert_dtype" in config, name.removesuffix("weight") + "scale"
    tiles = [-(-size // 128) for size in shape]
    if is_v4 and ".experts." in name:
        yield from ((name, "I8", [shape[0], shape[1] // 2]), (scale, "F8_E8M0", [shape[0], shape[1] // 32]))
    elif is_v4 and re.search(r"(attn\.w\w+|wq_b|shared_experts\.w\d)\.weight", name):
        yield from ((name, "F8_E4M3", shape), (scale, "F8_E8M0", tiles))
    elif not is_v4 and "quantization_config" in config and "_proj" in name:
        yield from ((name, "F8_E4M3", shape), (f"{name}_scale_inv", "F32", tiles))
    else:
        yield name, "BF16", shape
