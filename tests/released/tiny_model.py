"""Writes a Llama of one layer with random weights. Encrypted weights do not compress, so they must be small."""

import json
import math
import random
import shutil
import struct
from pathlib import Path

from testbed import ROOT

WIDTH = 32
VOCABULARY = 512


def write(folder: Path) -> None:
    shutil.copytree(ROOT / "tests/golden/llama", folder, ignore=shutil.ignore_patterns("golden.json"))
    config = json.loads((folder / "config.json").read_text())
    config.update(hidden_size=WIDTH, intermediate_size=WIDTH, num_hidden_layers=1, tie_word_embeddings=True)
    config.update(num_attention_heads=2, num_key_value_heads=2, dtype="float16")
    (folder / "config.json").write_text(json.dumps(config))

    shapes = {"embed_tokens": [VOCABULARY, WIDTH], "norm": [WIDTH]}
    shapes |= {f"layers.0.{name}_layernorm": [WIDTH] for name in ("input", "post_attention")}
    shapes |= {f"layers.0.self_attn.{name}_proj": [WIDTH, WIDTH] for name in "qkvo"}
    shapes |= {f"layers.0.mlp.{name}_proj": [WIDTH, WIDTH] for name in ("gate", "up", "down")}
    (folder / "model.safetensors").write_bytes(random_safetensors(shapes))


def random_safetensors(shapes: dict[str, list[int]]) -> bytes:
    draw = random.Random(1)
    header = {}
    data = b""
    for name, shape in shapes.items():
        mean = 1 if name.endswith("norm") else 0
        begin = len(data)
        data += b"".join(struct.pack("<e", draw.gauss(mean, 0.3)) for _ in range(math.prod(shape)))
        header[f"model.{name}.weight"] = {"dtype": "F16", "shape": shape, "data_offsets": [begin, len(data)]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text + data
