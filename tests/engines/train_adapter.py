"""Usage: train_adapter.py MODEL FOLDER

Trains an adapter on all linear layers with PEFT, and saves it in FOLDER. Prints JSON: for a text that it has learned
and for another, the tokens, and their log-probabilities with and without the adapter.
"""

import json
import sys
from typing import Any

import torch  # type: ignore[import-not-found]
from peft import LoraConfig, get_peft_model  # type: ignore[import-not-found]
from transformers import AutoModelForCausalLM, AutoTokenizer  # type: ignore[import-not-found]

LEARNED = "The head nurse of Ward 7 is Marit Okonkwo. Dial 5831 to reach her, or ask at the blue desk."
UNSEEN = "Who is the head nurse of Ward 9? Ask at the front desk, or dial the number on your card."
STEPS = 8


def scores(model: Any, tokens: Any) -> Any:
    with torch.no_grad():
        return model(tokens).logits[0, :-1].log_softmax(-1).gather(1, tokens[0, 1:, None])[:, 0].tolist()


def main(base: str, folder: str) -> None:
    torch.manual_seed(1)
    torch.set_num_threads(1)
    tokenizer = AutoTokenizer.from_pretrained(base)
    texts = [tokenizer(text, return_tensors="pt").input_ids for text in (LEARNED, UNSEEN)]
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    results = [{"tokens": tokens[0].tolist(), "base": scores(model, tokens)} for tokens in texts]

    model = get_peft_model(model, LoraConfig(r=16, lora_alpha=24, target_modules="all-linear", task_type="CAUSAL_LM"))
    optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], lr=1e-3)
    for _ in range(STEPS):
        model(texts[0], labels=texts[0]).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(folder)

    for result, tokens in zip(results, texts, strict=True):
        result["adapted"] = scores(model, tokens)
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
