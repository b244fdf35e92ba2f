"""Random LoRA adapters in PEFT's format, and the models that they make when they are merged."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
from trained import Array, Checkpoint


def write_adapter(base: Path, folder: Path, seed: int, rank: int = 4, layers: str = "_proj") -> Path:
    """Adapts the linear layers whose names contain `layers`. The merged model is in the subfolder `merged`."""
    random = np.random.default_rng(seed)
    weights = Checkpoint.read(base).tensors
    matrices: dict[str, Array] = {}
    for name, weight in weights.items():
        if layers in name and name.endswith("_proj.weight"):
            outputs, inputs = weight.shape
            a, b = (random.normal(0, 0.2 / rank**0.25, shape) for shape in ((rank, inputs), (outputs, rank)))
            layer = f"base_model.model.{name.removesuffix('.weight')}"
            matrices |= {f"{layer}.lora_A.weight": a, f"{layer}.lora_B.weight": b}
            weights[name] = weight + b @ a
    shutil.copytree(base, folder / "merged")
    write_tensors(folder / "merged/model.safetensors", weights)
    write_tensors(folder / "adapter_model.safetensors", matrices)
    (folder / "adapter_config.json").write_text(json.dumps({"peft_type": "LORA", "r": rank, "lora_alpha": rank}))
    return folder


def scores(client: Any, model: str, prompt: str | list[int]) -> Array:
    """The log-probabilities of a prompt's tokens after the first."""
    answer = client.completions.create(model=model, prompt=prompt, max_tokens=0, echo=True, logprobs=0)
    return np.array(answer.choices[0].logprobs.token_logprobs[1:])


def write_tensors(path: Path, tensors: dict[str, Array]) -> None:
    header, end = {}, 0
    for name, tensor in tensors.items():
        header[name] = {"dtype": "F32", "shape": tensor.shape, "data_offsets": [end, end + 4 * tensor.size]}
        end += 4 * tensor.size
    text = json.dumps(header).encode()
    data = b"".join(tensor.astype("<f4").tobytes() for tensor in tensors.values())
    path.write_bytes(len(text).to_bytes(8, "little") + text + data)
