"""Writes a SmolVLM that answers the same about every image: the decoder of `scripted`, behind the golden encoder."""

import json
import shutil
import struct
from itertools import pairwise
from pathlib import Path
from typing import Any

import scripted

GOLDEN = scripted.GOLDEN.with_name("idefics3")
CUE = "<|cue|>"
TEMPLATE = "{% for m in messages %}{% for p in m.content %}{{ p.text or '<image>' }}{% endfor %}{% endfor %}" + CUE


def write(folder: Path, answer: list[str]) -> None:
    """`answer` has the model's tokens. If the last one has occurred before, it never ends."""
    successors = {token: [following] for token, following in pairwise([CUE, *answer])}
    folder.mkdir()
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    for name in ("tokenizer_config.json", "processor_config.json", "generation_config.json"):
        shutil.copy(GOLDEN / name, folder)

    tokenizer = json.loads((GOLDEN / "tokenizer.json").read_text())
    added = tokenizer["added_tokens"]
    ids: dict[str, int] = tokenizer["model"]["vocab"] | {token["content"]: token["id"] for token in added}
    for token in [CUE, *answer]:
        if token not in ids:
            ids[token] = len(ids)
            added.append({**added[0], "id": ids[token], "content": token, "special": token == CUE})
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))

    config = json.loads((GOLDEN / "config.json").read_text())
    decoder = config["text_config"]
    decoder.update(intermediate_size=scripted.HEAD, num_hidden_layers=1, vocab_size=len(ids))
    decoder.update(num_attention_heads=1, num_key_value_heads=1, head_dim=scripted.HEAD, max_position_embeddings=512)
    (folder / "config.json").write_text(json.dumps(config))

    golden = tensors((GOLDEN / "model.safetensors").read_bytes())
    joined = {name: tensor for name, tensor in golden.items() if "text_model" not in name}
    for name, tensor in tensors(scripted.safetensors(scripted.weights(ids, successors))).items():
        joined[name.replace("model.", "model.text_model.")] = tensor
    (folder / "model.safetensors").write_bytes(safetensors(joined))


def tensors(file: bytes) -> dict[str, tuple[Any, bytes]]:
    start = 8 + struct.unpack_from("<Q", file)[0]
    header = json.loads(file[8:start])
    header.pop("__metadata__", None)
    return {name: (entry, file[start:][slice(*entry["data_offsets"])]) for name, entry in header.items()}


def safetensors(joined: dict[str, tuple[Any, bytes]]) -> bytes:
    header, data = {}, b""
    for name, (entry, values) in joined.items():
        header[name] = entry | {"data_offsets": [len(data), len(data) + len(values)]}
        data += values
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text + data
