#!/usr/bin/env python3
"""Writes tests/golden/idefics3: random weights, and what transformers computes with them.

    pip install torch torchvision transformers pillow
    tests/golden/idefics3.py [FOLDER]

It is laid out like SmolVLM. Like that model's first template, this one shows only contents that are lists.
"""

import json
import pathlib
import sys
from importlib import import_module
from typing import Any

import pictures
import qwen3_5

torch, transformers = import_module("torch"), import_module("transformers")
tokenizers, vision = import_module("tokenizers"), import_module("torchvision.transforms.v2.functional")

GOLDEN = pathlib.Path(__file__).resolve().parent
# As in SmolVLM-2.2B, patches do not fill a tile, and a head is no multiple of 16.
TILE, PATCH, SCALE, LONGEST_EDGE = 38, 6, 2, 100
VISION = {
    "hidden_size": 48,
    "intermediate_size": 80,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "image_size": TILE,
    "patch_size": PATCH,
}
TEXT = {
    "model_type": "llama",
    "vocab_size": 512,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 4096,
    "bos_token_id": 0,
    "eos_token_id": 1,
}
TEMPLATE = (
    "<|bos|>{% for message in messages %}{{ message.role | capitalize }}:"
    "{% if message.content[0].type != 'image' %} {% endif %}{% for part in message.content %}"
    "{% if part.type == 'text' %}{{ part.text }}{% elif part.type == 'image' %}<image>{% endif %}"
    "{% endfor %}<|eos|>\n{% endfor %}{% if add_generation_prompt %}Assistant:{% endif %}"
)
MESSAGES: list[pictures.Parts] = [
    [(150, 90), "What is this?"],
    ["Compare ", (31, 120), " with\n", (64, 64), "."],
]
SHAPES = [(1, 1), (1, 20000), (3000, 2), (100, 38), (100, 39), (76, 100), (33, 57), (640, 480)]


def make_processor() -> Any:
    tokenizer = tokenizers.Tokenizer.from_file(str(GOLDEN / "llama" / "tokenizer.json"))
    tiles = [f"<row_{row}_col_{column}>" for row in (1, 2, 3) for column in (1, 2, 3)]
    tokenizer.add_special_tokens(["<global-img>", *tiles, "<fake_token_around_image>", "<image>", "<end_of_utterance>"])
    return transformers.Idefics3Processor(
        transformers.Idefics3ImageProcessor(size={"longest_edge": LONGEST_EDGE}, max_image_size={"longest_edge": TILE}),
        transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<|bos|>", eos_token="<|eos|>"),
        image_seq_len=(TILE // PATCH // SCALE) ** 2,
        chat_template=TEMPLATE,
    )


def checksum(pixels: Any) -> int:
    """The sum of all bytes, each times its place from 1."""
    flat = pixels.flatten().long()
    return int((flat * torch.arange(1, len(flat) + 1)).sum())


def tiled(processor: Any, shape: tuple[int, int], splits: bool) -> dict[str, Any]:
    raw = {"do_rescale": False, "do_normalize": False, "return_row_col_info": True, "return_tensors": "pt"}
    made = processor.image_processor([[pictures.draw(*shape)]], do_image_splitting=splits, **raw)
    rows, columns = int(made["rows"][0][0]), int(made["cols"][0][0])
    tiles = made["pixel_values"][0].permute(0, 2, 3, 1)
    grid = tiles[:-1].reshape(rows, columns, TILE, TILE, 3).transpose(1, 2)
    pixels = torch.cat([grid.flatten(), tiles[-1].flatten()])
    return {"shape": shape, "splits": splits, "tiles": len(tiles), "checksum": checksum(pixels)}


def resized(name: str, size: tuple[int, int]) -> dict[str, Any]:
    picture, resample = pictures.draw(91, 57), pictures.pillow.Resampling[name.upper()]
    by_torch = vision.resize(vision.pil_to_tensor(picture), size[::-1], int(resample))
    by_pillow = vision.pil_to_tensor(picture.resize(size, resample))
    sums = [checksum(pixels.permute(1, 2, 0)) for pixels in (by_torch, by_pillow)]
    return {"filter": name, "size": size, "checksums": sums}


def write(folder: pathlib.Path) -> None:
    torch.manual_seed(1)
    processor = make_processor()
    config = transformers.Idefics3Config(
        vision_config=VISION,
        text_config=TEXT,
        scale_factor=SCALE,
        image_token_id=processor.image_token_id,
        pad_token_id=None,
    )
    model = transformers.AutoModelForImageTextToText.from_config(config, attn_implementation="eager").eval()
    for name, weight in model.named_parameters():
        noise = torch.randn_like(weight)
        noise = noise / weight[0].numel() ** 0.5 if weight.dim() > 1 else 0.3 * noise + name.endswith("weight")
        weight.copy_(noise.bfloat16())

    processor.save_pretrained(folder)
    pictures.write_cases(folder, model, processor, MESSAGES)
    cases = [qwen3_5.case(model, length) for length in qwen3_5.PROMPT_LENGTHS]
    (folder / "golden.json").write_text(json.dumps({"cases": cases}))
    scaled = {
        "tiled": [tiled(processor, shape, splits) for shape in SHAPES for splits in (True, False)],
        "resized": [
            resized(name, size) for name in ("bilinear", "bicubic", "lanczos") for size in ((200, 128), (33, 20))
        ],
    }
    (folder / "scaled.json").write_text(json.dumps(scaled))
    model.bfloat16().save_pretrained(folder)


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    write((pathlib.Path(sys.argv[1]) if sys.argv[1:] else GOLDEN) / "idefics3")
