#!/usr/bin/env python3
"""Writes tests/golden/deepseek-v4.1-vision: the first layers of deepseek-v4.1 with random vision layers.

    pip install torch transformers pillow 'mlx[cpu]' mlx-vlm==0.8.6 deepseek-recipe==0.2.0
    tests/golden/deepseek_v41_vision.py [FOLDER]

transformers lacks this family. The prompts come from the vendor's encoder, and the logits from mlx-vlm.
"""

import json
import pathlib
import shutil
import sys
from importlib import import_module, metadata
from typing import Any

import pictures

mx, nested = import_module("mlx.core"), import_module("mlx.utils")
family, recipe = import_module("mlx_vlm.models.deepseek_v41"), import_module("deepseek_recipe")
processing = import_module("mlx_vlm.models.deepseek_v41.processing_deepseek_v41")
tokenizers = import_module("tokenizers")

GOLDEN = pathlib.Path(__file__).resolve().parent
BASE = GOLDEN / "deepseek-v4.1"
LAYERS, MARKER, MARKER_ID = 3, "<｜deepseek_image｜>", 3  # noqa: RUF001
TEXT = {
    "num_hidden_layers": LAYERS,
    "compress_ratios": [0, 2, 2],
    "kv_source_layer_ids": [1],
    "index_source_layer_ids": [1],
    "candidate_source_layer_id": -1,
    "engram_layer_ids": [1],
    "engram_num_embeddings": [240],
}
VISION = {
    "model_type": "deepseek_v41_vision",
    "num_hidden_layers": 2,
    "hidden_size": 24,
    "num_attention_heads": 2,
    "intermediate_size": 40,
    "patch_size": 4,
    "rope_theta": 100,
    "downsample_ratio": 3,
    "max_image_tokens": 40,
    "min_pixels": 600,
    "max_wh_ratio": None,
}
# Too large, too small, and patches that do not fill their last tokens.
MESSAGES: list[pictures.Parts] = [
    [(150, 90), "What is this?"],
    ["Compare", (9, 30), "with", (53, 37), "please."],
]


def case(model: Any, tokenizer: Any, parts: pictures.Parts) -> dict[str, Any]:
    image = {"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}
    content = [{"type": "text", "text": part} if isinstance(part, str) else image for part in parts]
    request = {"model": "DeepSeek-V4.1-Flash", "messages": [{"role": "user", "content": content}]}
    chat = recipe.ChatCompletionRequest(request).convert(recipe.ConversionOptions()).conversation
    text = recipe.DeepseekV41Encoding().render_conversation(chat).prompt
    tokens = tokenizer.encode(text.replace("<｜image｜>", MARKER)).ids  # noqa: RUF001
    drawn = [pictures.draw(*part) for part in parts if not isinstance(part, str)]
    prompt, _, images = processing.prepare_vl_inputs(tokens, drawn, model.config)

    rows: list[Any] = []
    greedy: list[int] = []
    for _ in range(pictures.ANSWER_LENGTH):
        rows.append(model(mx.array([prompt + greedy]), [images]).logits[0, -1])
        greedy.append(int(rows[-1].argmax()))
    assert MARKER_ID not in greedy, "the reference would take it for an image"
    last = [round(logit, 6) for logit in rows[0].tolist()]
    return {"parts": parts, "prompt": prompt, "last_logits": last, "greedy": greedy}


def make_weights(model: Any) -> dict[str, Any]:
    weights = {
        name: weight
        for name, weight in mx.load(str(BASE / "model.safetensors")).items()
        if not name.startswith("layers.") or int(name.split(".")[1]) < LAYERS
    }
    for name, weight in nested.tree_flatten(model.parameters()):
        if not name.startswith("language_model."):
            noise = mx.random.normal(weight.shape)
            weights[name] = noise / weight.shape[1] ** 0.5 if weight.ndim > 1 else 0.3 * noise + ("norm" in name)
    return {name: weight.astype(mx.bfloat16) for name, weight in weights.items()}


def write(folder: pathlib.Path) -> None:
    mx.random.seed(1)
    folder.mkdir(exist_ok=True)
    config = json.loads((BASE / "config.json").read_text())
    config["text_config"] |= TEXT
    config |= {"image_token_id": MARKER_ID, "vision_config": VISION}
    (folder / "config.json").write_text(json.dumps(config, indent=2))
    (folder / "tokenizer.json").write_text((BASE / "tokenizer.json").read_text().replace("<|assistant|>", MARKER))
    shutil.copy(BASE / "tokenizer_config.json", folder)

    model = family.Model(family.ModelConfig.from_dict(config))
    weights = make_weights(model)
    mx.save_safetensors(str(folder / "model.safetensors"), weights)
    floats = {name: weight.astype(mx.float32) for name, weight in weights.items()}
    model.load_weights(list(model.sanitize(floats).items()))
    model.model_path = folder

    tokenizer = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    golden = {
        "reference": f"mlx-vlm {metadata.version('mlx-vlm')}, mlx {metadata.version('mlx')}, CPU, float32",
        "marker": MARKER_ID,
        "cases": [case(model, tokenizer, parts) for parts in MESSAGES],
    }
    (folder / "images.json").write_text(json.dumps(golden))


if __name__ == "__main__":
    # Izar does not round activations to the FP8 and FP4 of training.
    vars(import_module("mlx_vlm.models.deepseek_v41.fakequant"))["DISABLE"] = True
    write((pathlib.Path(sys.argv[1]) if sys.argv[1:] else GOLDEN) / "deepseek-v4.1-vision")
