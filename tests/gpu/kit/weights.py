"""Writes checkpoints with random weights, which Izar, vLLM and transformers all load, and keeps them for later runs.

Tensors are cut at random offsets from a few pools of random numbers, so writing costs no more than a copy.
"""

import fcntl
import functools
import json
import random
import shutil
import struct
import threading
from pathlib import Path

import numpy

from kit import golden, workloads
from kit.processes import Failure, in_parallel
from kit.shapes import WEIGHT_DEVIATION, Model, Tensor

# Large enough that no two rows of a matrix are likely to be equal.
POOL_NUMBERS = 1 << 24
WRITERS = 6
SPARE_BYTES = 1 << 30
# The standard deviation of a uniform 4-bit code.
CODE_DEVIATION = 4.61
POOL_LOCK = threading.Lock()


class WeightStore:
    """Puts each shape into the first of some folders that has room for it."""

    def __init__(self, roots: list[Path], models: list[Model]) -> None:
        self.roots = roots
        self.places: dict[str, Path] = {}
        if not models:
            return
        for root in roots:
            root.mkdir(parents=True, exist_ok=True)
        free_bytes = {root: shutil.disk_usage(root).free - SPARE_BYTES for root in roots}
        for shape in dict.fromkeys(model.shape for model in models):
            size = Model(shape, max(model.layers for model in models if model.shape == shape)).weight_bytes()
            for root in sorted(roots, key=lambda root: not (root / shape).exists()):
                missing = size - sum(path.stat().st_size for path in (root / shape).glob("*.safetensors"))
                if missing <= max(free_bytes[root], 0):
                    free_bytes[root] -= max(missing, 0)
                    self.places[shape] = root / shape
                    break

    def folder(self, model: Model) -> Path:
        """Returns the model's checkpoint, after writing what it lacks."""
        if model.shape not in self.places:
            roots = " or ".join(map(str, self.roots))
            raise Failure(f"{model.weight_bytes() / 1e9:.0f} GB of weights do not fit in {roots}; see --weights")
        shared = self.places[model.shape]
        folder = shared / str(model)
        folder.mkdir(parents=True, exist_ok=True)
        with (shared / f"{model}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (folder / "config.json").exists():
                write_checkpoint(model, shared, folder)
        return folder


def write_checkpoint(model: Model, shared: Path, folder: Path) -> None:
    shards = model.shards()
    in_parallel(lambda name: write_shard(shared / name, shards[name]), shards, WRITERS)
    for name in shards:
        (folder / name).unlink(missing_ok=True)
        (folder / name).hardlink_to(shared / name)
    files = {tensor.name: name for name, tensors in shards.items() for tensor in tensors}
    index = {"metadata": {"total_size": model.weight_bytes()}, "weight_map": files}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    golden.write_tokenizer(folder, model.vocabulary)
    # This file comes last, and marks the checkpoint as complete.
    (folder / "config.json").write_text(json.dumps(model.config))


def write_adapter(model: Model, folder: Path) -> None:
    """Writes a LoRA adapter for the attention of a model in bf16, in PEFT's format."""
    rank, layers = workloads.ADAPTER_RANK, workloads.ADAPTED_LAYERS
    tensors = []
    for weight in (tensor for index in range(model.layers) for tensor in model.layer(index)):
        stem = weight.name.removesuffix(".weight")
        if stem.endswith(layers):
            outputs, inputs = weight.shape
            for part, shape in (("A", (rank, inputs)), ("B", (outputs, rank))):
                tensors.append(Tensor(f"base_model.model.{stem}.lora_{part}.weight", shape, "normal", WEIGHT_DEVIATION))
    folder.mkdir()
    write_shard(folder / "adapter_model.safetensors", tensors, seed=folder.name)
    config = {"peft_type": "LORA", "r": rank, "lora_alpha": rank, "target_modules": layers}
    (folder / "adapter_config.json").write_text(json.dumps(config))


def write_shard(path: Path, tensors: list[Tensor], seed: str = "") -> None:
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if path.exists():
            return
        offsets = random.Random(path.name + seed)
        with path.with_suffix(".partial").open("wb") as file:
            file.write(header(tensors))
            for tensor in tensors:
                with POOL_LOCK:
                    source = pool(tensor.filling, tensor.deviation)
                left = tensor.size_bytes
                while left:
                    start = 4 * offsets.randrange(len(source) // 8)
                    left -= file.write(source[start : start + left])
        path.with_suffix(".partial").rename(path)


def header(tensors: list[Tensor]) -> bytes:
    entries: dict[str, object] = {"__metadata__": {"format": "pt"}}
    offset = 0
    for tensor in tensors:
        span = [offset, offset + tensor.size_bytes]
        entries[tensor.name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": span}
        offset += tensor.size_bytes
    text = json.dumps(entries).encode()
    text += b" " * (-len(text) % 64 + 56)
    return struct.pack("<Q", len(text)) + text


@functools.cache
def pool(filling: str, deviation: float) -> memoryview:
    generator = numpy.random.default_rng(list(f"{filling} {deviation}".encode()))
    if filling == "codes":
        return memoryview(generator.bytes(4 * POOL_NUMBERS))
    if filling == "zeros":
        # Each half of a byte is 7 or 8, so the weights have a mean of zero.
        return memoryview(generator.choice(numpy.array([0x77, 0x78, 0x87, 0x88], "u1"), POOL_NUMBERS // 16).tobytes())
    if filling == "scales":
        scales = generator.uniform(0.75, 1.25, POOL_NUMBERS // 16) * deviation / CODE_DEVIATION
        return memoryview(scales.astype("<f2").tobytes())
    if filling == "ones" or not deviation:
        values = numpy.full(1 << 16, filling == "ones", numpy.float32)
    else:
        values = generator.standard_normal(POOL_NUMBERS, numpy.float32) * numpy.float32(deviation)
    # A bf16 is the upper half of an f32.
    return memoryview(values.view("<u2")[1::2].tobytes())
