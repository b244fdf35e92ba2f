"""The shapes of published models: their configurations, and the tensors of each layer."""

import math
from dataclasses import dataclass
from typing import Any

Config = dict[str, Any]

HEAD_DIM = 128
AWQ_GROUP = 128
WEIGHT_DEVIATION = 0.02
# The residual stream stays close to the token's embedding, so tokens spread over the experts as in a trained model.
EMBEDDING_DEVIATION = 2.0
MOE_OUTPUT_DEVIATION = 0.005

COMMON: Config = {
    "torch_dtype": "bfloat16",
    "hidden_act": "silu",
    "rms_norm_eps": 1e-6,
    "rope_theta": 10000.0,
    "tie_word_embeddings": False,
    "bos_token_id": 0,
    "eos_token_id": 1,
}
AWQ: Config = {
    "quantization_config": {
        "quant_method": "awq",
        "version": "gemm",
        "bits": 4,
        "group_size": AWQ_GROUP,
        "zero_point": True,
    }
}


def qwen2(hidden: int, intermediate: int, layers: int, heads: int, kv_heads: int, vocabulary: int = 152064) -> Config:
    return COMMON | {
        "architectures": ["Qwen2ForCausalLM"],
        "model_type": "qwen2",
        "vocab_size": vocabulary,
        "hidden_size": hidden,
        "intermediate_size": intermediate,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "max_position_embeddings": 131072,
    }


V2_LITE: Config = COMMON | {
    "architectures": ["DeepseekV2ForCausalLM"],
    "model_type": "deepseek_v2",
    "vocab_size": 102400,
    "hidden_size": 2048,
    "intermediate_size": 10944,
    "num_hidden_layers": 27,
    "num_attention_heads": 16,
    "num_key_value_heads": 16,
    "attention_bias": False,
    "q_lora_rank": None,
    "kv_lora_rank": 512,
    "qk_nope_head_dim": 128,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
    "first_k_dense_replace": 1,
    "moe_layer_freq": 1,
    "moe_intermediate_size": 1408,
    "n_routed_experts": 64,
    "n_shared_experts": 2,
    "num_experts_per_tok": 6,
    "n_group": 1,
    "topk_group": 1,
    "topk_method": "greedy",
    "scoring_func": "softmax",
    "norm_topk_prob": False,
    "routed_scaling_factor": 1.0,
    "max_position_embeddings": 163840,
    "rope_scaling": {
        "type": "yarn",
        "factor": 40.0,
        "original_max_position_embeddings": 4096,
        "beta_fast": 32.0,
        "beta_slow": 1.0,
        "mscale": 1.0,
        "mscale_all_dim": 1.0,
    },
}
# One GPU's part of R1 on eight: an eighth of the heads, the feed-forward widths and the vocabulary, in 16 layers.
R1_EIGHTH: Config = (V2_LITE | AWQ) | {
    "architectures": ["DeepseekV3ForCausalLM"],
    "model_type": "deepseek_v3",
    "vocab_size": 16192,
    "hidden_size": 7168,
    "intermediate_size": 2304,
    "num_hidden_layers": 16,
    "num_nextn_predict_layers": 0,
    "q_lora_rank": 1536,
    "moe_intermediate_size": 256,
    "n_routed_experts": 256,
    "n_shared_experts": 1,
    "num_experts_per_tok": 8,
    "n_group": 8,
    "topk_group": 4,
    "topk_method": "noaux_tc",
    "scoring_func": "sigmoid",
    "norm_topk_prob": True,
    "routed_scaling_factor": 2.5,
}
TINY_WIDTHS: Config = {"vocab_size": 512, "hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 2}
TINY_LATENT: Config = {"num_attention_heads": 2, "num_key_value_heads": 2, "q_lora_rank": 128, "kv_lora_rank": 128}
TINY_EXPERTS: Config = {"n_routed_experts": 16, "num_experts_per_tok": 2, "moe_intermediate_size": 128}

SHAPES: dict[str, Config] = {
    # DeepSeek-R1-Distill-Qwen-1.5B, -7B and -32B.
    "1.5b": qwen2(1536, 8960, 28, 12, 2, vocabulary=151936),
    "7b": qwen2(3584, 18944, 28, 28, 4),
    "7b-awq": qwen2(3584, 18944, 28, 28, 4) | AWQ,
    "32b-awq": qwen2(5120, 27648, 64, 40, 8) | AWQ,
    "v2-lite": V2_LITE,
    "r1-eighth": R1_EIGHTH,
    # For a simulated GPU.
    "tiny": qwen2(128, 128, 1, 1, 1, vocabulary=512),
    "tiny-r1": R1_EIGHTH | TINY_WIDTHS | TINY_LATENT | TINY_EXPERTS,
}


@dataclass(frozen=True)
class Tensor:
    name: str
    shape: tuple[int, ...]
    # What fills it: `normal`, `ones`, or AWQ's `codes`, `zeros` and `scales`.
    filling: str
    deviation: float = 0.0

    @property
    def dtype(self) -> str:
        return {"codes": "I32", "zeros": "I32", "scales": "F16"}.get(self.filling, "BF16")

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * (4 if self.dtype == "I32" else 2)


@dataclass(frozen=True)
class Model:
    """A shape with some or all of its layers."""

    shape: str
    layers: int

    @staticmethod
    def parse(text: str) -> "Model":
        """Reads SHAPE or SHAPE:LAYERS."""
        shape, _, layers = text.partition(":")
        if shape not in SHAPES or int(layers or 1) < 1:
            raise ValueError(text)
        return Model(shape, int(layers or SHAPES[shape]["num_hidden_layers"]))

    def __str__(self) -> str:
        is_whole = self.layers == SHAPES[self.shape]["num_hidden_layers"]
        return self.shape if is_whole else f"{self.shape}-{self.layers}-layers"

    @property
    def config(self) -> Config:
        return SHAPES[self.shape] | {"num_hidden_layers": self.layers}

    @property
    def vocabulary(self) -> int:
        return int(self.config["vocab_size"])

    @property
    def has_experts(self) -> bool:
        return "n_routed_experts" in self.config

    @property
    def is_quantized(self) -> bool:
        return "quantization_config" in self.config

    def weight_bytes(self) -> int:
        return sum(tensor.size_bytes for shard in self.shards().values() for tensor in shard)

    def cache_bytes(self, tokens: int) -> int:
        """The size of a 16-bit KV cache."""
        config = self.config
        if self.has_experts:
            numbers: int = config["kv_lora_rank"] + config["qk_rope_head_dim"]
        else:
            numbers = 2 * config["num_key_value_heads"] * HEAD_DIM
        return 2 * numbers * self.layers * tokens

    def shards(self) -> dict[str, list[Tensor]]:
        """Returns the tensors of each file. A layer has a file of its own, so shorter models can share it."""
        table = (self.vocabulary, self.config["hidden_size"])
        shards = {
            "embeddings": [Tensor("model.embed_tokens.weight", table, "normal", EMBEDDING_DEVIATION)],
            "head": [norm("model.norm", table[1]), Tensor("lm_head.weight", table, "normal", WEIGHT_DEVIATION)],
        }
        shards |= {f"layer-{index:02}": self.layer(index) for index in range(self.layers)}
        return {f"model-{name}.safetensors": tensors for name, tensors in shards.items()}

    def layer(self, index: int) -> list[Tensor]:
        config = self.config
        prefix, hidden = f"model.layers.{index}", config["hidden_size"]
        tensors = [norm(f"{prefix}.input_layernorm", hidden), norm(f"{prefix}.post_attention_layernorm", hidden)]
        tensors += self.attention(f"{prefix}.self_attn")
        if not self.has_experts or index < config["first_k_dense_replace"]:
            return tensors + self.feed_forward(f"{prefix}.mlp", config["intermediate_size"])

        experts, width = config["n_routed_experts"], config["moe_intermediate_size"]
        tensors.append(Tensor(f"{prefix}.mlp.gate.weight", (experts, hidden), "normal", WEIGHT_DEVIATION))
        if config["topk_method"] == "noaux_tc":
            tensors.append(Tensor(f"{prefix}.mlp.gate.e_score_correction_bias", (experts,), "normal", 0.0))
        tensors += self.feed_forward(f"{prefix}.mlp.shared_experts", width * config["n_shared_experts"])
        for expert in range(experts):
            tensors += self.feed_forward(f"{prefix}.mlp.experts.{expert}", width)
        return tensors

    def attention(self, prefix: str) -> list[Tensor]:
        config = self.config
        hidden, heads = config["hidden_size"], config["num_attention_heads"]
        tensors = self.linear(f"{prefix}.o_proj", heads * HEAD_DIM, hidden)
        if not self.has_experts:
            for part in "qkv":
                outputs = HEAD_DIM * (heads if part == "q" else config["num_key_value_heads"])
                tensors += self.linear(f"{prefix}.{part}_proj", hidden, outputs)
                tensors.append(Tensor(f"{prefix}.{part}_proj.bias", (outputs,), "normal", WEIGHT_DEVIATION))
            return tensors

        query_rank, kv_rank, rotary = config["q_lora_rank"], config["kv_lora_rank"], config["qk_rope_head_dim"]
        if query_rank:
            tensors += self.linear(f"{prefix}.q_a_proj", hidden, query_rank)
            tensors.append(norm(f"{prefix}.q_a_layernorm", query_rank))
            tensors += self.linear(f"{prefix}.q_b_proj", query_rank, heads * (HEAD_DIM + rotary))
        else:
            tensors += self.linear(f"{prefix}.q_proj", hidden, heads * (HEAD_DIM + rotary))
        tensors += self.linear(f"{prefix}.kv_a_proj_with_mqa", hidden, kv_rank + rotary)
        tensors.append(norm(f"{prefix}.kv_a_layernorm", kv_rank))
        return tensors + self.linear(f"{prefix}.kv_b_proj", kv_rank, heads * 2 * HEAD_DIM)

    def feed_forward(self, prefix: str, width: int) -> list[Tensor]:
        hidden = self.config["hidden_size"]
        tensors = self.linear(f"{prefix}.gate_proj", hidden, width) + self.linear(f"{prefix}.up_proj", hidden, width)
        return tensors + self.linear(f"{prefix}.down_proj", width, hidden)

    def linear(self, name: str, inputs: int, outputs: int) -> list[Tensor]:
        adds_to_residual = name.endswith(("o_proj", "down_proj"))
        deviation = MOE_OUTPUT_DEVIATION if adds_to_residual and self.has_experts else WEIGHT_DEVIATION
        if not self.is_quantized:
            return [Tensor(f"{name}.weight", (outputs, inputs), "normal", deviation)]
        return [
            Tensor(f"{name}.qweight", (inputs, outputs // 8), "codes"),
            Tensor(f"{name}.qzeros", (inputs // AWQ_GROUP, outputs // 8), "zeros"),
            Tensor(f"{name}.scales", (inputs // AWQ_GROUP, outputs), "scales", deviation),
        ]


def norm(name: str, width: int) -> Tensor:
    return Tensor(f"{name}.weight", (width,), "ones")
