#!/usr/bin/env python3
"""Writes the Qwen3.5 checkpoints in tests/golden: random weights, and what transformers computes with them.

    pip install torch transformers
    tests/golden/qwen3_5.py [FOLDER]

They are laid out like the published ones, beside vision layers and with stacked experts. ggml/convert.py
makes a GGUF twin.
"""

import json
import pathlib
import shutil
import sys
from importlib import import_module
from typing import Any

torch, transformers = import_module("torch"), import_module("transformers")

GOLDEN = pathlib.Path(__file__).resolve().parent
PROMPT_LENGTHS, ANSWER_LENGTH = (1, 7, 33, 75), 24
VISION = {
    "depth": 1,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_heads": 2,
    "patch_size": 2,
    "num_position_embeddings": 4,
    "out_hidden_size": 64,
}
ROPE = {"rope_theta": 5000.0, "partial_rotary_factor": 0.25, "mrope_section": [1, 1, 1], "mrope_interleaved": True}
COMMON = {
    "vocab_size": 512,
    "hidden_size": 64,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 24,
    "max_position_embeddings": 4096,
    "eos_token_id": 1,
}
DENSE = {
    "intermediate_size": 96,
    "layer_types": ["linear_attention", "linear_attention", "full_attention"],
    "linear_num_key_heads": 4,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 20,
    "linear_value_head_dim": 42,
    "linear_conv_kernel_dim": 3,
    "tie_word_embeddings": True,
    "rope_parameters": ROPE | {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 1024},
}
MOE = {
    "num_experts": 5,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 96,
    "layer_types": ["linear_attention", "full_attention", "linear_attention"],
    "full_attention_interval": 2,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 6,
    "linear_key_head_dim": 36,
    "linear_value_head_dim": 36,
    "tie_word_embeddings": False,
    "rope_parameters": ROPE | {"rope_type": "default"},
}


def randomize(model: Any) -> None:
    """Moves every weight away from its default, to a number that bf16 holds."""
    for name, weight in model.named_parameters():
        noise = torch.randn_like(weight)
        if name.endswith("A_log"):
            # From heads that remember a whole prompt to heads that forget within a few tokens.
            noise = torch.linspace(-5, 0, len(weight)) + 0.3 * noise
        elif name.endswith("norm.weight"):
            noise = 0.3 * noise + ("linear_attn" in name)
        elif weight.dim() > 1:
            noise /= weight.shape[-1] ** 0.5
        weight.copy_(noise.bfloat16())


def case(model: Any, length: int) -> dict[str, Any]:
    def logits(tokens: list[int]) -> Any:
        return model(input_ids=torch.tensor([tokens]), use_cache=False).logits[0]

    prompt = torch.randint(4, 461, [length]).tolist()
    rows = logits(prompt)
    greedy: list[int] = []
    for _ in range(ANSWER_LENGTH):
        greedy.append(int(logits(prompt + greedy)[-1].argmax()))
    last = [round(logit, 6) for logit in rows[-1].tolist()]
    return {"prompt": prompt, "last_logits": last, "argmax_per_position": rows.argmax(-1).tolist(), "greedy": greedy}


def write(folder: pathlib.Path, kind: str, text: dict[str, Any]) -> None:
    torch.manual_seed(1)
    config = transformers.AutoConfig.for_model(
        kind, text_config=COMMON | text, vision_config=VISION, tie_word_embeddings=text["tie_word_embeddings"]
    )
    model = transformers.AutoModelForImageTextToText.from_config(
        config, attn_implementation="eager", experts_implementation="eager"
    ).eval()
    randomize(model)
    reference = f"transformers {transformers.__version__}, torch {torch.__version__}, float32, eager"
    golden = {"reference": reference, "cases": [case(model, length) for length in PROMPT_LENGTHS]}
    model.bfloat16().save_pretrained(folder, save_original_format=False)
    (folder / "golden.json").write_text(json.dumps(golden))
    # The smaller published models have none.
    (folder / "generation_config.json").unlink()
    for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        shutil.copy(GOLDEN / "qwen3" / name, folder)


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    target = pathlib.Path(sys.argv[1]) if sys.argv[1:] else GOLDEN
    write(target / "qwen3.5", "qwen3_5", DENSE)
    write(target / "qwen3.5-moe", "qwen3_5_moe", MOE)
