#!/usr/bin/env python3
"""Adds random draft layers to golden checkpoints, and writes the logits that `references.py` computes with them.

    pip install torch transformers==5.27.1 'mlx[cpu]==0.32.4' mlx-lm==0.32.2 mlx-vlm==0.7.10
    tests/golden/drafts/make.py [NAME...]

Each folder links to the files of its checkpoint. A draft layer has the numbers of one of that checkpoint's
layers in another order, and thus the same quantization.
"""

import json
import pathlib
import shutil
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

import references

torch, safetensors = import_module("torch"), import_module("safetensors.torch")

Tensors = dict[str, Any]

DRAFTS = pathlib.Path(__file__).resolve().parent
# Rounds that begin before, at and after the end of a block, and beyond windows and `index_topk`.
LENGTHS, DEPTH = (1, 14, 16, 32, 45, 75), 5
# Only one of this many logits is stored.
STRIDE = 16
FP4 = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0]
DSPARK = {"dspark_block_size": DEPTH, "dspark_noise_token_id": 3, "dspark_markov_rank": 8}


def shuffled(base: Tensors, old: str, new: str) -> Tensors:
    """The tensors whose names begin with `old`, under other names."""

    def shuffle(tensor: Any) -> Any:
        # For smaller files.
        tensor = tensor.bfloat16() if tensor.dtype == torch.float32 and tensor.numel() > 100 else tensor
        return tensor.flatten()[torch.randperm(tensor.numel())].reshape(tensor.shape)

    return {new + name.removeprefix(old): shuffle(base[name]) for name in sorted(base) if name.startswith(old)}


def matrix(name: str, rows: int, columns: int, tile: int | None = None) -> Tensors:
    values = torch.randn(rows, columns)
    if tile is None:
        return {f"{name}.weight": (values / columns**0.5).bfloat16()}
    scales = 2.0 ** torch.randint(-4, -2, [-(-rows // tile), -(-columns // tile)])
    return {f"{name}.weight": values.to(torch.float8_e4m3fn), f"{name}.scale": scales.to(torch.float8_e8m0fnu)}


def norms(base: Tensors, like: str, *names: str) -> Tensors:
    return {f"{name}.weight": shuffled(base, like, "")[""] for name in names}


def tile_of(config: dict[str, Any]) -> int | None:
    size: int | None = config.get("quantization_config", {}).get("weight_block_size", [None])[0]
    return size


def v3(base: Tensors, config: dict[str, Any]) -> Tensors:
    config["num_nextn_predict_layers"] = 1
    name, hidden = f"model.layers.{config['num_hidden_layers']}.", config["hidden_size"]
    draft = shuffled(base, "model.layers.1.", name) | matrix(name + "eh_proj", hidden, 2 * hidden)
    if "quantization_config" in config:
        # DeepSeek repeats these two.
        draft[name + "embed_tokens.weight"] = base["model.embed_tokens.weight"].clone()
        draft[name + "shared_head.head.weight"] = base["lm_head.weight"].clone()
    return draft | norms(base, "model.norm.weight", name + "enorm", name + "hnorm", name + "shared_head.norm")


def qwen(base: Tensors, config: dict[str, Any]) -> Tensors:
    text, model = config["text_config"], "model.language_model."
    text |= {"mtp_num_hidden_layers": 1, "mtp_use_dedicated_embeddings": False}
    full = text["layer_types"].index("full_attention")
    return (
        shuffled(base, f"{model}layers.{full}.", "mtp.layers.0.")
        | matrix("mtp.fc", text["hidden_size"], 2 * text["hidden_size"])
        | norms(base, f"{model}norm.weight", "mtp.pre_fc_norm_embedding", "mtp.pre_fc_norm_hidden", "mtp.norm")
    )


def v4_layers(base: Tensors, count: int) -> Tensors:
    """Layers with only a window, whose experts are not hashed, and what follows the last."""
    draft = shuffled(base, "norm.", f"mtp.{count - 1}.norm.") | shuffled(base, "hc_head", f"mtp.{count - 1}.hc_head")
    for index in range(count):
        for layer, part in [(0, "attn"), (0, "hc_"), (2, "ffn")]:
            draft |= shuffled(base, f"layers.{layer}.{part}", f"mtp.{index}.{part}")
    return draft


def v4(base: Tensors, config: dict[str, Any]) -> Tensors:
    draft, hidden = v4_layers(base, 1), config["hidden_size"]
    for name in ("mtp.0.e_proj", "mtp.0.h_proj"):
        draft |= matrix(name, hidden, hidden, tile_of(config))
    return draft | norms(base, "norm.weight", "mtp.0.enorm", "mtp.0.hnorm")


def dspark(base: Tensors, config: dict[str, Any], taps: list[int], markov: list[str]) -> Tensors:
    text = config.get("text_config", config)
    text |= DSPARK | {"dspark_target_layer_ids": taps}
    text["compress_ratios"] = text["compress_ratios"][: text["num_hidden_layers"]] + [0, 0]
    hidden, rank = text["hidden_size"], text["dspark_markov_rank"]
    draft = v4_layers(base, 2) | norms(base, "norm.weight", "mtp.0.main_norm")
    draft |= matrix("mtp.0.main_proj", hidden, len(taps) * hidden, tile_of(config))
    for name in markov:
        draft |= matrix(f"mtp.1.markov_head.{name}", text["vocab_size"], rank)
    return draft | matrix("mtp.1.confidence_head.proj", 1, hidden + rank)


def v4_dspark(base: Tensors, config: dict[str, Any]) -> Tensors:
    return dspark(base, config, [1, 2, 3], ["markov_w1", "markov_w2"])


def v41_dspark(base: Tensors, config: dict[str, Any]) -> Tensors:
    # mlx-lm has no n-gram memory.
    text = {key: value for key, value in config["text_config"].items() if not key.startswith("engram_")}
    config["text_config"] = text | {
        "num_nextn_predict_layers": 2,
        "dspark_n_routed_experts": 4,
        "dspark_num_experts_per_tok": 3,
    }
    draft = dspark(base, config, [3, 5, 6], ["embed", "head"])
    kept = {name: draft[name] for name in draft if not any(f".experts.{index}." in name for index in range(4, 8))}
    return {name: tensor[:4].clone() if ".gate." in name else tensor for name, tensor in kept.items()}


def floats(tensors: Tensors, tile: int | None) -> Tensors:
    """Applies the scales of FP8 and FP4 weights."""
    plain = {}
    for name, tensor in tensors.items():
        if name.endswith((".scale", "_scale_inv")) or ".engram." in name:
            continue
        scales = tensors.get(name.removesuffix("weight") + "scale", tensors.get(name + "_scale_inv"))
        if scales is None:
            plain[name] = tensor.float() if tensor.is_floating_point() else tensor
            continue
        height, width, values = tile, tile, tensor.float()
        if tensor.dtype == torch.int8:
            codes = torch.stack([tensor & 15, tensor >> 4 & 15], -1).flatten(1).long()
            height, width, values = 1, 32, torch.tensor(FP4 + [-value for value in FP4])[codes]
        scales = scales.float().repeat_interleave(height, 0).repeat_interleave(width, 1)
        plain[name] = values * scales[: values.shape[0], : values.shape[1]]
    return plain


def write(name: str, source: str, layers: Callable[[Tensors, dict[str, Any]], Tensors], reference: Any) -> None:
    torch.manual_seed(1)
    folder, golden = DRAFTS / name, DRAFTS.parent / source
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for file in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        (folder / file).symlink_to(f"../../{source}/{file}")
    (folder / "model-00001-of-00002.safetensors").symlink_to(f"../../{source}/model.safetensors")
    config = json.loads((golden / "config.json").read_text())
    base = safetensors.load_file(golden / "model.safetensors")
    draft = layers(base, config)
    safetensors.save_file(draft, folder / "model-00002-of-00002.safetensors")
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")

    model = reference(config, floats(base | draft, tile_of(config)))
    text = torch.randint(4, 461, [LENGTHS[-1]]).tolist()
    rounds = []
    for length in LENGTHS:
        tokens = torch.randint(4, 461, [DEPTH]).tolist()
        logits = [[round(logit, 6) for logit in row[::STRIDE]] for row in model.propose(text[:length], tokens)]
        rounds.append({"length": length, "tokens": tokens, "logits": logits})
    result = {"reference": model.NAME, "stride": STRIDE, "text": text, "rounds": rounds}
    (folder / "draft.json").write_text(json.dumps(result) + "\n")


CHECKPOINTS = {
    "deepseek-v3": ("deepseek-v3", v3, references.Joined),
    "deepseek-v3.2-fp8": ("deepseek-v3.2-fp8", v3, references.Joined),
    "glm-5": ("glm-5", v3, references.Joined),
    "qwen3.5": ("qwen3.5", qwen, references.Joined),
    "qwen3.5-moe": ("qwen3.5-moe", qwen, references.Joined),
    "deepseek-v4-fp4": ("deepseek-v4-fp4", v4, references.V4),
    "deepseek-v4-dspark": ("deepseek-v4", v4_dspark, references.V4DSpark),
    "deepseek-v4.1-dspark": ("deepseek-v4.1-fp4", v41_dspark, references.V41DSpark),
}

if __name__ == "__main__":
    torch.set_grad_enabled(False)
    for chosen in sys.argv[1:] or CHECKPOINTS:
        write(chosen, *CHECKPOINTS[chosen])
