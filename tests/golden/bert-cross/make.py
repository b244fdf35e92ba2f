"""Writes a small random cross-encoder with the shape and vocabulary of ../bert, and what transformers makes of pairs.

Run in this folder, in an environment with transformers 5.27.1: python make.py
"""

import json
import pathlib

import torch
import transformers

HERE = pathlib.Path(__file__).resolve().parent
LONG = "it is a long text that has more than a cat and a dog"
# The query, the document, and the most tokens of both together.
PAIRS = [
    ("the cat", "sat on the mat", 40),
    ("the cat sat", "on the mat", 40),
    ("a", "a dog [SEP] a cat", 40),
    ("the cat", LONG, 10),
    (LONG, "the cat", 10),
    (LONG, LONG, 10),
    (LONG + " sat", LONG, 10),
    (LONG, LONG + " sat", 11),
]

torch.manual_seed(18)
config = transformers.BertConfig.from_pretrained(HERE.parent / "bert", num_labels=1)
model = transformers.BertForSequenceClassification(config).eval().requires_grad_(False)
for name, parameter in model.named_parameters():
    parameter.normal_(1.0 if name.endswith("LayerNorm.weight") else 0.0, 0.2)
model.save_pretrained(HERE)
vocabulary = json.loads((HERE.parent / "bert/tokenizer.json").read_text())["model"]["vocab"]
tokenizer = transformers.BertTokenizer(vocab=vocabulary, model_max_length=40)
tokenizer.save_pretrained(HERE)

cases = []
for query, document, most in PAIRS:
    inputs = tokenizer(query, document, truncation="longest_first", max_length=most, return_tensors="pt")
    tokens, logit = inputs["input_ids"][0].tolist(), model(**inputs).logits.item()
    cases.append(json.dumps({"query": query, "document": document, "most": most, "tokens": tokens, "logit": logit}))
(HERE / "scores.json").write_text("[\n" + ",\n".join(cases) + "\n]\n")
