# mypy: disable-error-code="import-not-found"
"""Writes the small quantized checkpoints of this folder, with the logits of transformers for them.

    pip install torch transformers accelerate compressed-tensors==0.17.0 gguf==0.19.0
    pip install --no-deps autoawq==0.2.9 auto-gptq==0.7.1
    python3 tests/golden/quantized/make.py PATH/libggml-base.so

Each format's own code packs random weights and unpacks them again, and transformers computes with the result in f32.
Only DeepSeek-R1's INT8 has no package; compressed-tensors rounds it here.
"""

import ctypes
import importlib
import importlib.util
import json
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import gguf
import numpy
import torch
from compressed_tensors.compressors import BaseCompressor
from compressed_tensors.quantization import QuantizationArgs, QuantizationConfig, QuantizationScheme
from compressed_tensors.quantization.utils import calculate_qparams
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

HERE = Path(__file__).parent
Tensors = dict[str, Any]
# Turns a matrix into its stored tensors, and the weights that they stand for.
Packer = Callable[[Any], tuple[Tensors, Any]]

COMMON = {"vocab_size": 70, "hidden_size": 64, "num_hidden_layers": 1, "max_position_embeddings": 64}
COMMON |= {"num_attention_heads": 4, "num_key_value_heads": 2, "intermediate_size": 192}
QWEN: dict[str, Any] = {"model_type": "qwen2"}
MIXTURE: dict[str, Any] = {"model_type": "qwen3_moe", "num_experts": 3}
MIXTURE |= {"num_experts_per_tok": 2, "moe_intermediate_size": 64}
DEEPSEEK = {"model_type": "deepseek_v3", "first_k_dense_replace": 0, "num_key_value_heads": 4, "q_lora_rank": 40}
DEEPSEEK |= {"kv_lora_rank": 16, "qk_nope_head_dim": 16, "qk_rope_head_dim": 8, "v_head_dim": 16, "n_group": 1}
DEEPSEEK |= {"topk_group": 1, "n_routed_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
GGML_TYPES = {"embed_tokens": "Q4_K", "lm_head": "Q6_K", "q_proj": "Q4_K", "k_proj": "Q4_K", "v_proj": "Q6_K"}
GGML_TYPES |= {"o_proj": "Q5_K", "gate_proj": "Q3_K", "up_proj": "Q2_K", "down_proj": "Q5_0"}


def main() -> None:
    folder("awq", QWEN, {"quant_method": "awq", "bits": 4, "group_size": 64, "version": "GEMM"}, awq)
    for name, shape, bits, group, is_ordered in [
        ("gptq-act-order", QWEN | {"hidden_size": 128, "intermediate_size": 160}, 4, 64, True),
        ("gptq-act-order-experts", MIXTURE, 4, 32, True),
        ("gptq-int8", QWEN, 8, -1, False),
    ]:
        declared = {"quant_method": "gptq", "bits": bits, "group_size": group, "desc_act": is_ordered, "sym": False}
        folder(name, shape, declared, partial(gptq, bits, group, is_ordered))

    nibbles = partial(compressed, "pack-quantized", num_bits=4, group_size=32)
    folder("w4a16-experts", DEEPSEEK, *nibbles(ignore=("self_attn", "shared_experts")))
    folder("w4a16-act-order", QWEN | {"tie_word_embeddings": True}, *nibbles(symmetric=False, actorder="group"))
    folder("w8a8", QWEN | {"intermediate_size": 75}, *compressed("int-quantized", strategy="channel"))
    folder("fp8-channel", MIXTURE, *compressed("float-quantized", type="float", strategy="channel"))
    fp8 = compressed("float-quantized", ignore=("k_proj",), type="float", strategy="tensor")
    folder("fp8-tensor", QWEN | {"intermediate_size": 75}, *fp8)

    int8 = partial(compressed, "int-quantized", scale_type=torch.float32)
    folder("r1-channel-int8", DEEPSEEK, {}, int8(strategy="channel")[1])
    tiles = int8(strategy="block", block_structure=[32, 32])[1]
    folder("r1-block-int8", DEEPSEEK, {"quant_method": "blockwise_int8", "weight_block_size": [32, 32]}, tiles)
    k_quants(ctypes.CDLL(sys.argv[1]))


def module(name: str) -> Any:
    """Imports a module without running its package's first file, which needs an older transformers."""
    package = name.split(".")[0]
    spec = importlib.util.find_spec(package)
    assert spec, f"install {package}"
    sys.modules.setdefault(package, importlib.util.module_from_spec(spec))
    return importlib.import_module(name)


def linear(weight: Any) -> Any:
    layer = torch.nn.Linear(weight.shape[1], weight.shape[0], bias=False)
    layer.weight.data = weight.clone()
    return layer


def awq(weight: Any) -> tuple[Tensors, Any]:
    low, high = weight.unflatten(1, (-1, 64)).aminmax(dim=2)
    # One step is left for the rounding of the zero point, because the packer does not clamp.
    scales = (high - low).T / 14
    zeros = (-low.T / scales).ceil()
    packed = module("awq.modules.linear.gemm").WQLinear_GEMM.from_linear(linear(weight), 4, 64, False, scales, zeros)
    unpack = module("awq.utils.packing_utils").dequantize_gemm
    return packed.state_dict(), unpack(packed.qweight, packed.qzeros, packed.scales.float(), 4, 64).T


def gptq(bits: int, group: int, is_ordered: bool, weight: Any) -> tuple[Tensors, Any]:
    outputs, inputs = weight.shape
    layer = linear(weight)
    solver = module("auto_gptq.quantization.gptq").GPTQ(layer)
    solver.quantizer.configure(bits, perchannel=True, sym=False)
    # Projections of one input see the same activations, and so get the same order.
    solver.add_batch(torch.randn(1024, inputs, generator=torch.Generator().manual_seed(inputs)), None)
    with mock.patch("torch.cuda.synchronize"):
        solution = solver.fasterquant(group_size=group, actorder=is_ordered)
    packed = module("auto_gptq.nn_modules.qlinear.qlinear_cuda").QuantLinear(bits, group, inputs, outputs, False)
    packed.pack(layer.half(), *solution)
    return packed.state_dict(), packed.float()(torch.eye(inputs)).T


def compressed(
    form: str, ignore: tuple[str, ...] = (), scale_type: Any = torch.bfloat16, **arguments: Any
) -> tuple[dict[str, Any], Packer]:
    rule = QuantizationArgs(**arguments)
    scheme = QuantizationScheme(targets=["Linear"], weights=rule)
    compressor = BaseCompressor.get_value_from_registry(form)

    def pack(weight: Any) -> tuple[Tensors, Any]:
        outputs, inputs = weight.shape
        tile = rule.block_structure or [outputs if rule.strategy == "tensor" else 1, rule.group_size or inputs]
        largest = partial(torch.nn.functional.max_pool2d, kernel_size=tile, ceil_mode=True)
        scale, zero = calculate_qparams(-largest(-weight[None])[0], largest(weight[None])[0], rule)
        if rule.strategy == "tensor":
            scale, zero = scale[0], zero[0]
        state = {"weight": weight, "weight_scale": scale.to(scale_type).float(), "weight_zero_point": zero}
        if rule.actorder:
            state["weight_g_idx"] = (torch.randperm(inputs) // rule.group_size).int()
        stored = compressor.compress(state, scheme)
        if rule.block_structure:
            scales = scale.repeat_interleave(tile[0], 0).repeat_interleave(tile[1], 1)[:outputs, :inputs]
            return {"weight": stored["weight"], "weight_scale_inv": scale}, stored["weight"] * scales
        return stored | {"weight_scale": scale.to(scale_type)}, compressor.decompress(stored, scheme)["weight"]

    patterns = [f"re:.*{name}.*" for name in ("lm_head", *ignore)]
    config = QuantizationConfig(
        config_groups={"group_0": scheme}, format=form, ignore=patterns, quantization_status="compressed"
    )
    return config.model_dump(mode="json"), pack


def random_model(shape: dict[str, Any]) -> tuple[dict[str, Any], Tensors]:
    """The configuration and the tensors of a model, with the names that published checkpoints have."""
    torch.manual_seed(1)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**COMMON | shape))
    for name, tensor in model.state_dict().items():
        tensor.normal_(1 if "norm" in name else 0, tensor.shape[-1] ** -0.5)
    with tempfile.TemporaryDirectory() as path:
        model.bfloat16().save_pretrained(path)
        return json.loads(Path(path, "config.json").read_text()), load_file(f"{path}/model.safetensors")


def folder(name: str, shape: dict[str, Any], declared: dict[str, Any], pack: Packer) -> None:
    config, tensors = random_model(shape)
    ignored = [pattern.removeprefix("re:").strip(".*") for pattern in declared.get("ignore", [])]
    stored = dict(tensors)
    for key in sorted(tensors):
        if "_proj" in key and key.endswith(".weight") and not any(word in key for word in ignored):
            parts, tensors[key] = pack(stored.pop(key).float())
            stored |= {key.removesuffix("weight") + part: tensor for part, tensor in parts.items()}
    write_reference(name, config, tensors)
    save(HERE / name, config | ({"quantization_config": declared} if declared else {}), stored)


def k_quants(ggml: ctypes.CDLL) -> None:
    config, tensors = random_model(QWEN | {"hidden_size": 256, "intermediate_size": 96, "num_key_value_heads": 1})
    writer = gguf.GGUFWriter(HERE / "k-quants/model.gguf", "qwen2")
    writer.add_context_length(64)
    writer.add_embedding_length(256)
    writer.add_block_count(1)
    writer.add_feed_forward_length(96)
    writer.add_head_count(4)
    writer.add_head_count_kv(1)
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_token_list([str(token) for token in range(config["vocab_size"])])
    writer.add_token_types([gguf.TokenType.NORMAL] * config["vocab_size"])
    writer.add_eos_token_id(0)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.QWEN2, 1)
    for key in sorted(tensors):
        name = names.get_name(key, (".weight", ".bias"))
        values = tensors[key].float().numpy()
        if values.ndim == 1:
            writer.add_tensor(name, values)
            continue
        kind = gguf.GGMLQuantizationType[GGML_TYPES[key.split(".")[-2]]]
        blocks = numpy.empty(gguf.quant_shape_to_byte_shape(values.shape, kind), "u1")
        ggml.ggml_quantize_chunk(kind, values.ctypes, blocks.ctypes, *map(ctypes.c_int64, (0, *values.shape)), None)
        writer.add_tensor(name, blocks, raw_dtype=kind)
        tensors[key] = torch.from_numpy(gguf.dequantize(blocks, kind))
    write_reference("k-quants", config, tensors)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()


def save(path: Path, config: dict[str, Any], tensors: Tensors) -> None:
    (path / "config.json").write_text(json.dumps(config) + "\n")
    save_file({key: tensor.contiguous() for key, tensor in tensors.items()}, path / "model.safetensors")


def write_reference(name: str, config: dict[str, Any], tensors: Tensors) -> None:
    with tempfile.TemporaryDirectory() as path:
        save(Path(path), config, {key: tensor.float() for key, tensor in tensors.items()})
        model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    cases = []
    for length in (3, 18):
        prompt = torch.randint(config["vocab_size"], (1, length))
        logits = model(prompt).logits[0]
        best = logits.argmax(1).tolist()
        last = [round(logit, 7) for logit in logits[-1].tolist()]
        cases.append({"prompt": prompt[0].tolist(), "last_logits": last, "argmax_per_position": best, "greedy": []})
    (HERE / name).mkdir(exist_ok=True)
    (HERE / name / "golden.json").write_text(json.dumps({"cases": cases}) + "\n")


if __name__ == "__main__":
    main()
