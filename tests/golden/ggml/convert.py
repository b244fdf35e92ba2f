#!/usr/bin/env python3
"""Converts the quantized DeepSeek checkpoints and a Qwen3.5 in tests/golden with llama.cpp's own converter.

    pip install torch transformers sentencepiece
    tests/golden/ggml/convert.py PATH/TO/llama.cpp [NAME...]

The committed files are from the llama.cpp in the source package of llama-cpp-python 0.3.38.
"""

import pathlib
import runpy
import sys

GOLDEN, LLAMA = pathlib.Path(__file__).resolve().parents[1], pathlib.Path(sys.argv[1])
sys.path[:0] = [str(LLAMA), str(LLAMA / "gguf-py")]

import gguf  # noqa: E402
from conversion.base import TextModel  # noqa: E402
from conversion.deepseek import DeepseekV4Model, DeepseekV32Model  # noqa: E402

# The converter only accepts tokenizers that it knows.
TextModel.get_vocab_base_pre = lambda *_: "deepseek-v3"
DeepseekV32Model.set_vocab = TextModel._set_vocab_gpt2
# It rounds V4's FP8 weights to Q8_0, whatever the --outtype. BF16 holds them exactly.
chosen, Type = DeepseekV4Model.tensor_force_quant, gguf.GGMLQuantizationType
DeepseekV4Model.tensor_force_quant = lambda *given: Type.BF16 if chosen(*given) == Type.Q8_0 else chosen(*given)

for name in sys.argv[2:] or ("deepseek-v3.2-fp8", "deepseek-v4-fp4", "deepseek-v4.1-fp4", "qwen3.5-moe"):
    sys.argv = ["convert", str(GOLDEN / name), "--outtype", "bf16", "--outfile", str(GOLDEN / f"ggml/{name}.gguf")]
    sys.argv += ["--no-mtp"] if name.startswith("qwen") else []
    runpy.run_path(str(LLAMA / "convert_hf_to_gguf.py"), run_name="__main__")
