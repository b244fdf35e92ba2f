"""Writes small random checkpoints of GLM-5 and Kimi K2.5, and what transformers computes with them.

pip install torch transformers==5.27.1 && python3 tests/golden/glm_kimi.py
"""

# mypy: disable-error-code="import-not-found"

import json
import shutil
from typing import Any

import torch
import transformers
from qwen3_5 import GOLDEN, PROMPT_LENGTHS, case

COMMON = {
    "vocab_size": 480,
    "hidden_size": 64,
    "intermediate_size": 96,
    "moe_intermediate_size": 32,
    "num_attention_heads": 3,
    "num_key_value_heads": 3,
    "q_lora_rank": 32,
    "kv_lora_rank": 32,
    "qk_nope_head_dim": 28,
    "qk_rope_head_dim": 8,
    "v_head_dim": 32,
    "n_routed_experts": 5,
    "num_experts_per_tok": 2,
    "n_group": 1,
    "topk_group": 1,
    "first_k_dense_replace": 1,
    "max_position_embeddings": 4096,
    "rms_norm_eps": 1e-5,
    "eos_token_id": 1,
}
# With few index heads, many scores are exactly zero, and transformers breaks such ties in no defined way.
GLM = {
    "num_hidden_layers": 3,
    "mlp_layer_types": ["dense", "sparse", "dense"],
    "indexer_types": ["full", "full", "shared"],
    "index_n_heads": 16,
    "index_head_dim": 16,
    "index_topk": 11,
}
YARN = {
    "rope_type": "yarn",
    "factor": 64.0,
    "original_max_position_embeddings": 64,
    "mscale": 1.0,
    "mscale_all_dim": 1.0,
}
KIMI = {"num_hidden_layers": 2, "routed_scaling_factor": 2.827, "rope_parameters": YARN | {"rope_theta": 5e4}}
VISION = {
    "patch_size": 2,
    "pos_emb_height": 2,
    "pos_emb_width": 2,
    "num_attention_heads": 1,
    "num_hidden_layers": 1,
    "hidden_size": 8,
    "intermediate_size": 8,
}


def write(name: str, kind: Any, config: Any) -> None:
    torch.manual_seed(1)
    model = kind.from_config(config, attn_implementation="eager", experts_implementation="eager").eval()
    for key, weight in model.state_dict().items():
        spread = weight.shape[-1] ** -0.5 if weight.dim() > 1 and "embed_tokens" not in key else 0.3
        weight.copy_((spread * torch.randn_like(weight) + key.endswith("norm.weight")).bfloat16())
    cases = [case(model, length) for length in PROMPT_LENGTHS]
    folder = GOLDEN / name
    model.bfloat16().save_pretrained(folder)
    (folder / "golden.json").write_text(
        json.dumps({"reference": f"transformers {transformers.__version__}", "cases": cases})
    )
    for file in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        shutil.copy(GOLDEN / "qwen3" / file, folder)


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    write("glm-5", transformers.AutoModelForCausalLM, transformers.GlmMoeDsaConfig(**COMMON, **GLM))
    kimi = transformers.Kimi_K25Config(
        text_config=COMMON | KIMI, vision_config=VISION, projection_hidden_size=8, tie_word_embeddings=False
    )
    write("kimi-k2.5", transformers.AutoModelForImageTextToText, kimi)
