#!/usr/bin/env python3
"""Writes tests/golden/image_sizes.json: the sizes to which the references scale images, with published settings.

    pip install torch torchvision transformers pillow 'mlx[cpu]' mlx-vlm==0.8.6
    tests/golden/image_sizes.py

A row has an image's size, Qwen's tokens, the pixels of DeepSeek-V4.1 and the tiles of DeepSeek-OCR-2. Widths
come first.
"""

import json
import pathlib
import random
from importlib import import_module

qwen = import_module("transformers.models.qwen2_vl.image_processing_qwen2_vl")
ocr2 = import_module("transformers.models.deepseek_ocr2.image_processing_deepseek_ocr2")
v41 = import_module("mlx_vlm.models.deepseek_v41.processing_deepseek_v41")

# Izar's limit replaces the checkpoint's.
QWEN_PIXELS = 65536, 4096 * 32 * 32
SHAPES = [(1, 1), (1, 65535), (65535, 1), (200, 1), (336, 304), (800, 800), (1100, 1100), (1654, 2339), (4032, 3024)]


def row(width: int, height: int) -> list[object]:
    tokens = None
    if max(width, height) <= 200 * min(width, height):
        tokens = [side // 32 for side in qwen.smart_resize(height, width, 32, *QWEN_PIXELS)][::-1]
    pixels = v41.plan_image_grid(width, height, v41.ModelConfig())[:1:-1]
    return [(width, height), tokens, pixels, ocr2.get_optimal_tiled_canvas((height, width), (768, 768), 2, 6)]


if __name__ == "__main__":
    random.seed(1)
    drawn = [(int(2 ** random.uniform(3, 14)), int(2 ** random.uniform(3, 14))) for _ in range(200)]
    rows = [row(*shape) for shape in SHAPES + drawn]
    pathlib.Path(__file__).with_suffix(".json").write_text(json.dumps(rows, separators=(",", ":")))
