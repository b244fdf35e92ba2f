#!/usr/bin/env python3
"""Writes the checkpoints of Qwen with vision: random weights, and what transformers computes with them.

    pip install torch torchvision transformers pillow
    tests/golden/qwen3_vl.py [FOLDER]

As in the published Qwen3-VL, the stacked experts are transposed.
"""

import json
import pathlib
import sys
from importlib import import_module
from typing import Any

import pictures
import qwen3_5

torch, transformers = import_module("torch"), import_module("transformers")
tokenizers, safetensors = import_module("tokenizers"), import_module("safetensors.torch")

GOLDEN = pathlib.Path(__file__).resolve().parent
MARKERS = ["<|vision_start|>", "<|vision_end|>", "<|image_pad|>", "<|video_pad|>"]
PIXELS = {"shortest_edge": 600, "longest_edge": 6000}
VISION = {
    "depth": 3,
    "hidden_size": 24,
    "intermediate_size": 40,
    "num_heads": 2,
    "patch_size": 4,
    "num_position_embeddings": 36,
    "out_hidden_size": 32,
}
TEXT = qwen3_5.COMMON | {"hidden_size": 32, "intermediate_size": 64}
ROPE = {"rope_type": "default", "rope_theta": 100.0, "mrope_interleaved": True}
DENSE = TEXT | {"rope_parameters": ROPE | {"mrope_section": [7, 3, 2]}}
MOE = DENSE | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 24}
RECURRENT = TEXT | {
    "layer_types": ["linear_attention", "full_attention", "linear_attention"],
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
    "rope_parameters": ROPE | {"partial_rotary_factor": 0.5, "mrope_section": [2, 2, 2]},
}
TEMPLATE = (
    "{% for m in messages %}<|{{ m.role }}|>{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content %}{% if part.type == 'image' %}<|vision_start|><|image_pad|><|vision_end|>"
    "{% else %}{{ part.text }}{% endif %}{% endfor %}{% endif %}{% endfor %}<|assistant|>"
)
# Too large, too small, and a side that is rounded to an even number of tokens.
MESSAGES: list[pictures.Parts] = [
    [(150, 90), "What is this?"],
    ["Compare ", (9, 30), " with\n", (60, 36), ", please."],
]


def make_processor() -> Any:
    tokenizer = tokenizers.Tokenizer.from_file(str(GOLDEN / "qwen3" / "tokenizer.json"))
    tokenizer.add_special_tokens(MARKERS)
    half = [0.5] * 3
    return transformers.Qwen3VLProcessor(
        transformers.Qwen2VLImageProcessor(size=PIXELS, patch_size=4, image_mean=half, image_std=half),
        transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<|eos|>"),
        transformers.Qwen3VLVideoProcessor(),
        chat_template=TEMPLATE,
    )


def write(folder: pathlib.Path, kind: str, text: dict[str, Any], stacked: list[int]) -> None:
    torch.manual_seed(1)
    processor = make_processor()
    start, end, image, video = processor.tokenizer.convert_tokens_to_ids(MARKERS)
    config = transformers.AutoConfig.for_model(
        kind,
        text_config=text,
        vision_config=VISION | {"deepstack_visual_indexes": stacked},
        vision_start_token_id=start,
        vision_end_token_id=end,
        image_token_id=image,
        video_token_id=video,
        tie_word_embeddings=False,
    )
    model = transformers.AutoModelForImageTextToText.from_config(
        config, attn_implementation="eager", experts_implementation="eager"
    ).eval()
    pictures.randomize(model)
    processor.save_pretrained(folder)
    pictures.write_cases(folder, model, processor, MESSAGES)
    model.bfloat16().save_pretrained(folder, save_original_format=False)

    file = folder / "model.safetensors"
    weights = safetensors.load_file(file)
    weights |= {name: stack.transpose(1, 2).contiguous() for name, stack in weights.items() if ".experts." in name}
    safetensors.save_file(weights, file)
    (folder / "generation_config.json").unlink()
    # The published checkpoints have the older of the two files.
    settings = json.loads((folder / "processor_config.json").read_text())["image_processor"]
    (folder / "processor_config.json").unlink()
    (folder / "preprocessor_config.json").write_text(json.dumps(settings, indent=2))


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    target = pathlib.Path(sys.argv[1]) if sys.argv[1:] else GOLDEN
    write(target / "qwen3-vl", "qwen3_vl", DENSE, [0, 1])
    write(target / "qwen3-vl-moe", "qwen3_vl_moe", MOE, [1])
    write(target / "qwen3.5-vision", "qwen3_5", RECURRENT, [])
