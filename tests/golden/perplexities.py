#!/usr/bin/env python3
"""Prints a published model's perplexity on each file, as transformers computes it in f32.

    pip install torch transformers
    tests/golden/perplexities.py MODEL FILE...

MODEL is a folder, or a name on the hub. tests/python/test_precision.py has the results for Granite.
"""

import math
import sys
from importlib import import_module
from pathlib import Path

torch, transformers = import_module("torch"), import_module("transformers")


def main(name: str, *files: str) -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    for file in files:
        tokens = torch.tensor(tokenizer.encode(Path(file).read_text()))
        with torch.no_grad():
            logits = model(tokens[None]).logits[0]
        surprise = torch.nn.functional.cross_entropy(logits[:-1], tokens[1:])
        print(f"{file}: {math.exp(surprise):.4f} over {len(tokens)} tokens")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
