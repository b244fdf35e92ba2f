"""Compares the speed of Izar and llama.cpp on random weights in the shape of Qwen3.5-2B; medians of alternating runs.

    cargo build --release && python3 tests/bench/qwen3_5.py

Both read the same file (1.2 GB, kept in the cache folder), which has the formats of a published Q4_0. As in
llama.py, only Izar's times include sampling, and llama.cpp counts with flash attention on or off, whichever is
faster. Unlike there, each round begins anew, because a recurrent state cannot go back.
"""

import argparse
import pathlib
from importlib import import_module
from typing import Any

llama, llamacpp = import_module("llama"), import_module("llamacpp")

HIDDEN, LAYERS, INTERMEDIATE, VOCABULARY = 2048, 24, 6144, 248320
SIZES = {
    "context_length": 262144,
    "embedding_length": HIDDEN,
    "block_count": LAYERS,
    "feed_forward_length": INTERMEDIATE,
    "full_attention_interval": 4,
    "attention.head_count": 8,
    "attention.head_count_kv": 2,
    "attention.key_length": 256,
    "attention.value_length": 256,
    "rope.dimension_count": 64,
    "ssm.conv_kernel": 4,
    "ssm.state_size": 128,
    "ssm.group_count": 16,
    "ssm.time_step_rank": 16,
    "ssm.inner_size": 2048,
}
# The rows of each matrix. All but ffn_down have HIDDEN columns.
MLP = {"ffn_gate": INTERMEDIATE, "ffn_up": INTERMEDIATE, "ffn_down": HIDDEN}
FULL = {"attn_q": 4096, "attn_k": 512, "attn_v": 512, "attn_output": HIDDEN}
RECURRENT = {"attn_qkv": 6144, "attn_gate": 2048, "ssm_alpha": 16, "ssm_beta": 16, "ssm_out": HIDDEN}


def write(path: pathlib.Path) -> None:
    import numpy

    gguf = import_module("gguf")
    make_gguf = import_module("make_gguf")
    random = numpy.random.default_rng(1)
    writer = gguf.GGUFWriter(path, "qwen35")
    for key, size in SIZES.items():
        writer.add_uint32(f"qwen35.{key}", size)
    writer.add_rope_dimension_sections([11, 11, 10, 0])
    writer.add_rope_freq_base(1e7)
    writer.add_layer_norm_rms_eps(1e-6)
    make_gguf.tokenizer(writer, gguf, VOCABULARY)

    # A block of Q6_K has 256 weights, and ends with its scale.
    table = random.integers(0, 256, (VOCABULARY, HIDDEN // 256, 210), dtype=numpy.uint8)
    table[..., -2:] = numpy.array([1e-4], numpy.float16).view(numpy.uint8)
    writer.add_tensor("token_embd.weight", table.reshape(VOCABULARY, -1), raw_dtype=gguf.GGMLQuantizationType.Q6_K)
    writer.add_tensor("output_norm.weight", numpy.ones(HIDDEN, numpy.float32))
    for layer in range(LAYERS):
        is_full = layer % 4 == 3
        for name, rows in (MLP | (FULL if is_full else RECURRENT)).items():
            blocks = make_gguf.matrix(random, rows, INTERMEDIATE if name == "ffn_down" else HIDDEN, "Q4_0")
            writer.add_tensor(f"blk.{layer}.{name}.weight", blocks, raw_dtype=gguf.GGMLQuantizationType.Q4_0)
        norms = {"attn": HIDDEN, "post_attention": HIDDEN} | (
            {"attn_q": 256, "attn_k": 256} if is_full else {"ssm": 128}
        )
        floats: dict[str, Any] = {f"{name}_norm.weight": random.normal(0, 1, width) for name, width in norms.items()}
        if not is_full:
            floats |= {
                "ssm_conv1d.weight": random.normal(0, 0.5, (6144, 4)),
                "ssm_a": -random.random(16),
                "ssm_dt.bias": random.normal(-2, 1, 16),
            }
        for name, values in floats.items():
            writer.add_tensor(f"blk.{layer}.{name}", values.astype(numpy.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def their_round(theirs: Any, options: argparse.Namespace, flash: bool) -> dict[str, float]:
    figures = {}
    for streams in options.batch:
        context, drawn = theirs.begin(streams, (flash, False))
        figures[f"decode {streams}"] = theirs.decode(context, drawn, options.tokens)[0]
        if streams == options.batch[0]:
            context.forget()
            rows = [(token, at, 0, at == options.prompt - 1) for at, token in enumerate(theirs.prompt())]
            figures["prefill"] = options.prompt / context.decode(rows)
        context.close()
    return figures


def main() -> None:
    llamacpp.enter()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--izar", default=llama.ROOT / "target/release/izar", help="the program")
    parser.add_argument("--batch", type=int, nargs="+", default=[1], help="numbers of streams")
    parser.add_argument("--prompt", type=int, default=128, help="tokens of a prompt")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--threads", type=int, default=2)
    parser.set_defaults(tokens=24, izar_arguments="")
    options = parser.parse_args()

    path = llamacpp.cache() / "bench" / "qwen3.5-2b-shape.Q4_0.gguf"
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        write(path.with_suffix(".part"))
        path.with_suffix(".part").rename(path)
    theirs = llama.Llama(path, options, {})
    rounds = [
        [
            llama.izar(options.izar, path, "int4", options)[0],
            *(their_round(theirs, options, flash) for flash in (True, False)),
        ]
        for _ in range(options.rounds)
    ]
    ours, *variants = map(llama.medians, zip(*rounds, strict=True))
    print(f"tokens/s with {options.threads} threads, {llamacpp.instruction_sets()}")
    for name in variants[0]:
        best = max(variant[name] for variant in variants)
        print(f"{name:10} izar {ours[name]:6.1f}   llama.cpp {best:6.1f}   {ours[name] / best:.2f} x")


if __name__ == "__main__":
    main()
