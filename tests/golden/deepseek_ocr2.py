#!/usr/bin/env python3
"""Writes tests/golden/deepseek-ocr2: random weights, and what transformers computes with them.

    pip install torch torchvision transformers pillow
    tests/golden/deepseek_ocr2.py [FOLDER]

The tensors have the vendor's names, and names.json lists those of transformers. Like the vendor's checkpoint,
this one has no chat template.
"""

import json
import pathlib
import sys
from importlib import import_module
from typing import Any

import pictures

torch, transformers = import_module("torch"), import_module("transformers")
tokenizers = import_module("tokenizers")

GOLDEN = pathlib.Path(__file__).resolve().parent
# transformers fixes the number of queries, and thus that of patches.
PATCH = 2
OVERVIEW, TILE = 64 * PATCH, 48 * PATCH
SAM = {
    "hidden_size": 16,
    "mlp_dim": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "global_attn_indexes": [1],
    "image_size": OVERVIEW,
    "patch_size": PATCH,
    "output_channels": 8,
    "downsample_channels": [12, 32],
}
ENCODER = {
    "hidden_size": 32,
    "intermediate_size": 40,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e6},
}
TEXT = {
    "vocab_size": 512,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": 4096,
    "mlp_layer_types": ["dense", "sparse"],
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "bos_token_id": 0,
    "eos_token_id": 1,
}
# The vendor's prompt: the images, each on a line, and then the task.
TEMPLATE = (
    "<|bos|>{% for part in messages[0].content if part.type == 'image' %}<image>\n{% endfor %}"
    "{% for part in messages[0].content if part.type == 'text' %}{{ part.text }}{% endfor %}"
)
# Two tiles and an overview, and an overview alone.
MESSAGES: list[pictures.Parts] = [["Free OCR.", (170, 91), (33, 70)]]


def make_processor() -> Any:
    tokenizer = tokenizers.Tokenizer.from_file(str(GOLDEN / "llama" / "tokenizer.json"))
    tokenizer.add_special_tokens(["<image>", "<|grounding|>", "<td>"])
    return transformers.DeepseekOcr2Processor(
        transformers.DeepseekOcr2ImageProcessor(size={"height": OVERVIEW, "width": OVERVIEW}, tile_size=TILE),
        transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<|bos|>", eos_token="<|eos|>"),
        chat_template=TEMPLATE,
        patch_size=PATCH,
    )


def write(folder: pathlib.Path) -> None:
    torch.manual_seed(1)
    processor = make_processor()
    config = transformers.DeepseekOcr2Config(
        vision_config={"sam_config": SAM, "encoder_config": ENCODER},
        text_config=TEXT,
        image_token_id=processor.image_token_id,
    )
    model = transformers.AutoModelForImageTextToText.from_config(
        config, attn_implementation="eager", experts_implementation="eager"
    ).eval()
    pictures.randomize(model)
    processor.save_pretrained(folder)
    pictures.write_cases(folder, model, processor, MESSAGES)
    model.bfloat16().save_pretrained(folder)
    (folder / "names.json").write_text(json.dumps([name for name in model.state_dict() if ".experts." not in name]))
    for name in ("chat_template.jinja", "generation_config.json"):
        (folder / name).unlink()


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    write((pathlib.Path(sys.argv[1]) if sys.argv[1:] else GOLDEN) / "deepseek-ocr2")
