# mypy: disable-error-code="import-not-found"
"""Computes a text's log-probabilities with transformers in f32. Arguments: a checkpoint, the tokens, the result.

Only one layer is in memory at a time, so it fits beside the engines. AWQ's weights are dequantized here, exactly.
"""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from transformers import AutoConfig, AutoModelForCausalLM

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
# Where AWQ keeps each of eight neighbouring outputs in an int32.
AWQ_SHIFTS = (0, 16, 4, 20, 8, 24, 12, 28)


class Checkpoint:
    def __init__(self, folder: Path) -> None:
        files = json.loads((folder / "model.safetensors.index.json").read_text())["weight_map"]
        opened = {file: safe_open(folder / file, "pt") for file in set(files.values())}
        self.files = {name: opened[file] for name, file in files.items()}

    def stored(self, name: str) -> Any:
        return self.files[name].get_tensor(name).to(DEVICE)

    def tensor(self, name: str) -> Any:
        """Returns a tensor in f32. A matrix is `[outputs, inputs]`."""
        if name in self.files:
            return self.stored(name).float()
        stem = name.removesuffix(".weight")
        scales = self.stored(f"{stem}.scales").float()
        groups, outputs = scales.shape
        codes = unpack(self.stored(f"{stem}.qweight")).view(groups, -1, outputs)
        zeros = unpack(self.stored(f"{stem}.qzeros"))
        return ((codes - zeros[:, None]) * scales[:, None]).view(-1, outputs).T

    def fill(self, prefix: str, module: Any) -> None:
        module.to_empty(device=DEVICE)
        for name, target in module.state_dict().items():
            stem, _, kind = f"{prefix}.{name}".rpartition(".")
            if not stem.endswith(".experts"):
                target.copy_(self.tensor(f"{stem}.{kind}"))
                continue
            # transformers stacks the experts, and joins their gate and up matrices.
            parts = ("gate_proj", "up_proj") if kind == "gate_up_proj" else (kind,)
            for expert, matrix in enumerate(target):
                matrix.copy_(torch.cat([self.tensor(f"{stem}.{expert}.{part}.weight") for part in parts]))


def unpack(words: Any) -> Any:
    """Turns `[rows, outputs / 8]` into `[rows, outputs]`."""
    shifts = torch.tensor(AWQ_SHIFTS, dtype=torch.int32, device=DEVICE)
    return ((words[:, :, None] >> shifts) & 15).flatten(1)


def load_on_demand(checkpoint: Checkpoint, prefix: str, module: Any) -> None:
    def release(*_: object) -> None:
        module.to_empty(device="meta")

    module.register_forward_pre_hook(lambda *_: checkpoint.fill(prefix, module))
    module.register_forward_hook(release)


def main(folder: Path, tokens_file: Path, result: Path) -> None:
    torch.set_grad_enabled(False)
    torch.set_float32_matmul_precision("highest")
    config = AutoConfig.from_pretrained(folder)
    if hasattr(config, "quantization_config"):
        del config.quantization_config
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(
            config, dtype=torch.float32, attn_implementation="eager", experts_implementation="eager"
        ).eval()
    model.model.rotary_emb = type(model.model.rotary_emb)(config).to(DEVICE)

    checkpoint = Checkpoint(folder)
    layers = [f"model.layers.{index}" for index in range(config.num_hidden_layers)]
    for prefix in ("model.embed_tokens", *layers, "model.norm", "lm_head"):
        load_on_demand(checkpoint, prefix, model.get_submodule(prefix))

    tokens = torch.tensor(json.loads(tokens_file.read_text()), device=DEVICE)
    logits = model(tokens[None], use_cache=False).logits[0, :-1]
    result.write_text(json.dumps(logits.log_softmax(-1).gather(1, tokens[1:, None])[:, 0].tolist()))


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
