"""Converts SmolLM2's bf16 checkpoint to GGUF, the only format that llama.cpp reads."""

import json
from collections.abc import Iterator
from pathlib import Path

import gguf  # type: ignore[import-not-found, unused-ignore]
import numpy
from numpy.typing import NDArray


def convert(folder: Path, target: Path, layers: int = 0) -> None:
    config = json.loads((folder / "config.json").read_text())
    layers = layers or config["num_hidden_layers"]
    partial = target.with_suffix(".part")
    writer = gguf.GGUFWriter(partial, "llama")
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_block_count(layers)
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    add_tokenizer(writer, folder)

    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, layers)
    half_head = config["hidden_size"] // config["num_attention_heads"] // 2
    for name, values in tensors(folder / "model.safetensors"):
        if name.startswith("model.layers.") and int(name.split(".")[2]) >= layers:
            continue
        if name.endswith(("q_proj.weight", "k_proj.weight")):
            # The checkpoint rotates the two halves of a head against each other; ggml rotates neighbours.
            values = values.reshape(-1, 2, half_head, values.shape[1]).swapaxes(1, 2).reshape(values.shape)
        stored = values.astype("f2" if values.ndim == 2 else "f4")
        writer.add_tensor(names[name.removesuffix(".weight")] + ".weight", stored)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    partial.rename(target)


def add_tokenizer(writer: gguf.GGUFWriter, folder: Path) -> None:
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    tokens = sorted(vocabulary, key=vocabulary.get)
    special = {token["content"] for token in tokenizer["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL if token in special else gguf.TokenType.NORMAL for token in tokens])
    writer.add_token_merges(tokenizer["model"]["merges"])
    writer.add_add_bos_token(False)
    writer.add_chat_template(json.loads((folder / "tokenizer_config.json").read_text())["chat_template"])


def tensors(file: Path) -> Iterator[tuple[str, NDArray[numpy.float32]]]:
    content = file.read_bytes()
    data = 8 + int.from_bytes(content[:8], "little")
    header = json.loads(content[8:data])
    header.pop("__metadata__", None)
    for name, tensor in header.items():
        start, end = tensor["data_offsets"]
        upper_halves = numpy.frombuffer(content[data + start : data + end], "<u2")
        yield name, (upper_halves.astype("u4") << 16).view(numpy.float32).reshape(tensor["shape"])
