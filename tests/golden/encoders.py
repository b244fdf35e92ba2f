"""Writes small random embedders and rerankers, in the forms in which they are published, and what
sentence-transformers makes of some texts.

    pip install torch transformers==5.27.1 sentence-transformers==6.3.0 && python3 tests/golden/encoders.py
"""

# mypy: disable-error-code="import-not-found"

import json
import shutil
from pathlib import Path
from typing import Any

import sentence_transformers
import tokenizers
import torch
import transformers

HERE = Path(__file__).resolve().parent
LONG = "the night nurse notes the dose of each patient "
TEXTS = ["a", "患者的 CT 结果", "The <pad> Café", LONG * 2]
PAIRS = [("患者", "患者的 CT 结果"), ("the dose?", " the nurse\n"), ("a </s> nurse", "notes"), ("the dose", LONG * 2)]
PAIR_TEMPLATE = (
    "{% for message in messages %}<|user|>{{ message.role }}: {{ message.content }}\n{% endfor %}"
    "<|assistant|>Does the document answer the query?"
)
EXACT = {"dtype": torch.float32, "use_kernels": False}
SIZES = {"hidden_size": 40, "intermediate_size": 52, "num_hidden_layers": 2}


def write(path: Path, value: object) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(value, ensure_ascii=False) + "\n")


def save(name: str, model: Any, tokenizer: Any, modules: dict[str, dict[str, object]]) -> Path:
    folder = HERE / name
    shutil.rmtree(folder, ignore_errors=True)
    for key, parameter in model.named_parameters():
        parameter.normal_(1.0 if key.lower().endswith("norm.weight") else 0.0, 0.2)
    model.half().save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    write(folder / "tokenizer.json", json.loads((folder / "tokenizer.json").read_text()))
    listed = [{"idx": 0, "name": "0", "path": "", "type": "sentence_transformers.models.Transformer"}]
    for at, (kind, config) in enumerate(modules.items(), 1):
        package = "cross_encoder.modules.logit_score" if kind == "LogitScore" else "models"
        full_name = f"sentence_transformers.{package}.{kind}"
        listed.append({"idx": at, "name": str(at), "path": f"{at}_{kind}", "type": full_name})
        if config:
            write(folder / f"{at}_{kind}/config.json", config)
        write(folder / "modules.json", listed)
    return folder


def embed(folder: Path, texts: list[str]) -> None:
    model = sentence_transformers.SentenceTransformer(str(folder), model_kwargs=dict(EXACT))
    cases = [{"text": text, "result": model.encode(text).tolist()} for text in texts]
    cases[1]["as_query"] = model.encode_query(texts[1], truncate_dim=12, normalize_embeddings=True).tolist()
    write(folder / "reference.json", cases)


def rank(folder: Path) -> None:
    model = sentence_transformers.CrossEncoder(str(folder), model_kwargs=dict(EXACT))
    logits = model.predict(PAIRS, activation_fn=torch.nn.Identity(), batch_size=1).tolist()
    cases = [{"query": query, "text": text, "result": [x]} for (query, text), x in zip(PAIRS, logits, strict=True)]
    write(folder / "reference.json", cases)


def xlm_roberta() -> None:
    pieces = sorted({*"".join(TEXTS).lower().replace(" ", "▁"), *("▁" + word for word in LONG.split()[::2])})
    vocabulary = [(piece, -1.0) for piece in ["<s>", "<pad>", "</s>", "<unk>", *pieces, "<mask>"]]
    tokenizer = transformers.XLMRobertaTokenizer(vocab=vocabulary, model_max_length=40)
    config = transformers.XLMRobertaConfig(
        **SIZES, vocab_size=len(vocabulary), num_attention_heads=4, max_position_embeddings=42, type_vocab_size=1,
        layer_norm_eps=1e-5, num_labels=1, output_past=True,
    )
    model = transformers.XLMRobertaModel(config)
    pooling: dict[str, object] = {"embedding_dimension": 40, "pooling_mode": "cls"}
    folder = save("xlm-roberta", model, tokenizer, {"Pooling": pooling, "Normalize": {}})
    write(folder / "sentence_bert_config.json", {"max_seq_length": 40, "do_lower_case": True})
    # Checkpoints that came from TensorFlow have transposed matrices, and those of DeepSpeed share storages.
    weights = model.state_dict()
    for name, tensor in weights.items():
        weights[name] = tensor.t().contiguous().t() if "dense" in name else torch.cat([tensor[:1], tensor])[1:]
    torch.save(weights, folder / "pytorch_model.bin")
    (folder / "model.safetensors").unlink()
    embed(folder, TEXTS)
    rank(save("xlm-roberta-cross", transformers.XLMRobertaForSequenceClassification(config), tokenizer, {}))


def qwen3() -> None:
    config = transformers.Qwen3Config(
        **SIZES, vocab_size=467, num_attention_heads=3, num_key_value_heads=1, head_dim=12, num_labels=1,
        max_position_embeddings=640, tie_word_embeddings=True,
    )
    tokenizer = transformers.AutoTokenizer.from_pretrained(HERE / "qwen3", pad_token="<|eos|>")
    tokenizer.chat_template = PAIR_TEMPLATE
    score: dict[str, object] = {"true_token_id": 77, "false_token_id": 300}
    folder = save("qwen3-reranker", transformers.Qwen3ForCausalLM(config), tokenizer, {"LogitScore": score})
    call = {"method": "forward", "method_output_name": "logits"}
    options = {"transformer_task": "text-generation", "module_output_name": "causal_logits"}
    modalities = {"text": call, "message": {**call, "format": "flat"}}
    write(folder / "sentence_bert_config.json", {**options, "modality_config": modalities})
    prompts = {"model_type": "CrossEncoder", "prompts": {"query": "Find it"}, "default_prompt_name": "query"}
    write(folder / "config_sentence_transformers.json", prompts)
    rank(folder)

    tokenizer.chat_template = None
    ending = tokenizers.processors.TemplateProcessing(single="$A <|eos|>", special_tokens=[("<|eos|>", 1)])
    tokenizer.backend_tokenizer.post_processor = ending
    pooling: dict[str, object] = {"embedding_dimension": 40, "pooling_mode": "lasttoken"}
    folder = save("qwen3-embedding", transformers.Qwen3Model(config), tokenizer, {"Pooling": pooling, "Normalize": {}})
    write(folder / "config_sentence_transformers.json", {"prompts": {"query": "Find it\nQuery:", "document": ""}})
    # The last text is cut to the context, which is longer than a chunk.
    embed(folder, [*TEXTS, LONG * 40])


if __name__ == "__main__":
    torch.manual_seed(1)
    torch.set_grad_enabled(False)
    xlm_roberta()
    qwen3()
