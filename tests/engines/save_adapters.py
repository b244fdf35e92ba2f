"""Saves random adapters with the real PEFT, in the ways that trainers do, and scores a text with adapters.

save_adapters.py save MODEL FOLDER
save_adapters.py score MODEL TOKENS ADAPTER...
"""

import json
import sys
from pathlib import Path
from typing import Any

import peft  # type: ignore[import-not-found]
import torch  # type: ignore[import-not-found]
import transformers  # type: ignore[import-not-found]

OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "bf16": {},
    "f16-bin": {},
    "some-layers": {"target_modules": ["q_proj", "v_proj"], "layers_to_transform": [0, 2]},
    "rslora": {"use_rslora": True},
    "patterns": {
        "rank_pattern": {"q_proj": 2, "1.mlp.up_proj": 7},
        "alpha_pattern": {"v_proj": 3, "^model.layers.2.mlp.up_proj": 30},
    },
    "mica": {"init_lora_weights": "mica"},
    "pissa": {"init_lora_weights": "pissa"},
    "dora": {"use_dora": True},
    "lora-bias": {"lora_bias": True},
    "head": {"target_modules": ["q_proj", "lm_head"]},
    "embeddings": {"modules_to_save": ["embed_tokens"]},
    "norms": {"modules_to_save": ["input_layernorm"]},
    "tokens": {"trainable_token_indices": [5]},
}


def load(base: str) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)


def save(base: str, folder: Path) -> None:
    torch.manual_seed(1)
    usual = {"task_type": "CAUSAL_LM", "r": 4, "lora_alpha": 12, "target_modules": "all-linear"}
    for name, options in OPTIONS.items():
        model = peft.get_peft_model(load(base), peft.LoraConfig(**usual | options))
        if name == "pissa":
            # The conversion needs the untrained adapter, saved as LLaMA-Factory does it.
            model.peft_config["default"].init_lora_weights = True
            model.save_pretrained(folder / "pissa/pissa_init")
            model.peft_config["default"].init_lora_weights = "pissa"
        for weights in model.parameters():
            if weights.requires_grad:
                weights.data += 0.05 * torch.randn_like(weights)
        model.to({"bf16": torch.bfloat16, "f16-bin": torch.float16}.get(name, torch.float32))
        model.save_pretrained(folder / name, safe_serialization=name != "f16-bin")
        if name == "pissa":
            start = str(folder / "pissa/pissa_init")
            model.save_pretrained(folder / "pissa_converted", path_initial_model_for_weight_conversion=start)
    peft.get_peft_model(load(base), peft.IA3Config()).save_pretrained(folder / "ia3")


def score(base: str, tokens: list[int], adapter: str) -> Any:
    """The five highest log-probabilities of the next token."""
    model = peft.PeftModel.from_pretrained(load(base), adapter)
    return model(torch.tensor([tokens])).logits[0, -1].log_softmax(-1).topk(5).values.tolist()


if __name__ == "__main__":
    if sys.argv[1] == "save":
        save(sys.argv[2], Path(sys.argv[3]))
    else:
        print(json.dumps([score(sys.argv[2], json.loads(sys.argv[3]), adapter) for adapter in sys.argv[4:]]))
