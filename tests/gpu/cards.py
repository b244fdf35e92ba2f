"""What the tests of the kernels share: models with random weights, the engine's benchmark, and a simulated card."""

import json
import os
import pathlib
import struct
import subprocess

import numpy

ROOT = pathlib.Path(__file__).resolve().parents[2]
WORK = ROOT / "target/gpu"
GOLDEN = ROOT / "tests/golden"
PROGRAMS = pathlib.Path(os.environ.get("IZAR_PROGRAMS", ROOT / "target/debug"))
NVIDIA = WORK / "cuda-12.9/nvidia"
# The name and architecture of the cards that `simulate --gpu` has chosen.
GPU = os.environ.get("FAKE_GPU", "A100:80")
KERNEL_SOURCES = ROOT / "agent/kernels/src/cuda/tensor_cores/source"


def llama_7b(layers, dtype):
    """Returns the folder of a model in the shape of Llama 2 7B, with random weights in F16 or BF16."""
    return random_llama(WORK / f"7b-{layers}-{dtype}", layers, dtype, hidden=4096, inner=11008, vocabulary=32000)


def small_llama(layers):
    """Unlike the golden models, it has heads of the usual width, and enough inputs for K splits."""
    return random_llama(WORK / f"small-{layers}", layers, "BF16", hidden=128, inner=1024, vocabulary=128)


def random_llama(folder, layers, dtype, hidden, inner, vocabulary):
    """Writes a model with heads of 128, unless it exists. Returns its folder."""
    if (folder / "config.json").exists():
        return folder
    heads = hidden // 128
    shapes = {"model.embed_tokens": (vocabulary, hidden), "model.norm": (hidden,), "lm_head": (vocabulary, hidden)}
    for layer in range(layers):
        own = {f"self_attn.{name}_proj": (hidden, hidden) for name in "qkvo"}
        own |= {"mlp.gate_proj": (inner, hidden), "mlp.up_proj": (inner, hidden), "mlp.down_proj": (hidden, inner)}
        own |= {"input_layernorm": (hidden,), "post_attention_layernorm": (hidden,)}
        shapes |= {f"model.layers.{layer}.{name}": shape for name, shape in own.items()}
    header, end = {"__metadata__": {"format": "pt"}}, 0
    for name, shape in shapes.items():
        start, end = end, end + 2 * int(numpy.prod(shape))
        header[f"{name}.weight"] = {"dtype": dtype, "shape": shape, "data_offsets": [start, end]}
    folder.mkdir(parents=True, exist_ok=True)
    random, text = numpy.random.default_rng(1), json.dumps(header).encode()
    with open(folder / "model.safetensors", "wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        for shape in shapes.values():
            values = (random.random(shape, numpy.float32) - 0.5) * 0.04 if len(shape) == 2 else numpy.ones(shape, numpy.float32)
            file.write((values.astype("<f2") if dtype == "F16" else (values.view("<u4") >> 16).astype("<u2")).tobytes())
    config = {
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": hidden, "intermediate_size": inner,
        "num_hidden_layers": layers, "num_attention_heads": heads, "num_key_value_heads": heads, "vocab_size": vocabulary,
        "max_position_embeddings": 8192, "rms_norm_eps": 1e-5, "rope_theta": 10000.0, "hidden_act": "silu",
        "tie_word_embeddings": False, "eos_token_id": 2, "torch_dtype": "float16" if dtype == "F16" else "bfloat16",
    }
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def bench(model, options, environment=None, rounds=1):
    """Runs `izar-agent bench engine`. Returns its report, or raises `Refused` with what it said."""
    line = [PROGRAMS / "izar-agent", "bench", "engine", "--json", "--rounds", str(rounds), "--model", model, *options.split()]
    done = subprocess.run(line, env=environment, capture_output=True, text=True, timeout=1800)
    if done.returncode:
        raise Refused(done.stderr[-4000:])
    return json.loads(done.stdout)


class Refused(Exception):
    pass


class Simulated:
    """A server with simulated cards of its own. The tests run under `simulate`, which installs the rest."""

    def __init__(self, folder, cards=f"{GPU}:81920", version=12090, nccl=True, **more):
        self.folder = pathlib.Path(folder)
        (self.folder / "libcuda.so").symlink_to(WORK / "lib/libcuda.so")
        if nccl:
            (self.folder / "libnccl.so").symlink_to("libcuda.so")
        self.environment = os.environ | {
            "LD_LIBRARY_PATH": f"{self.folder}:{NVIDIA}/cuda_nvrtc/lib",
            "FAKE_CARDS": cards, "FAKE_VERSION": str(version), "FAKE_FOLDER": str(self.folder), **more,
        }

    def bench(self, model, options, rounds=1):
        return bench(model, f"--device cuda:0 {options}", self.environment, rounds)

    def calls(self, card=0):
        """The calls that a card has had, each a list of words."""
        (self.folder / "calls").touch()
        lines = [line.split() for line in (self.folder / "calls").read_text().splitlines()]
        return [words[1:] for words in lines if words[0] == str(card)]

    def peak_bytes(self):
        return max((int(words[1]) for words in self.calls() if words[0] == "used"), default=0)
