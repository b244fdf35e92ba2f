# mypy: disable-error-code="import-not-found"
"""transformers' side of the step `features`, in bf16. It also writes each model, with random weights, for Izar.

The shapes are those of BERT-large, Qwen3-VL-2B and Whisper large-v3-turbo. Images and sound arrive as tensors, so only
Izar's times include their decoding.
"""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers

from kit import golden, workloads
from kit.workloads import Job, Sizes, Work

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
BERT_LARGE = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 24, "num_attention_heads": 16}
QWEN_TEXT = {"hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 28, "head_dim": 128}
QWEN_HEADS = {"num_attention_heads": 16, "num_key_value_heads": 8}
QWEN_VISION = {"depth": 24, "hidden_size": 1024, "intermediate_size": 4096, "num_heads": 16, "out_hidden_size": 2048}
QWEN_PATCHES = {"patch_size": 16, "num_position_embeddings": 2304, "deepstack_visual_indexes": [5, 11, 17]}
# Whisper's vocabulary ends with its control tokens, and then these timestamps.
TIMESTAMPS = 1501
# The start, the language and the task.
WHISPER_PROMPT_TOKENS = 3


def load(job: Job) -> Callable[[str], Work]:
    torch.set_grad_enabled(False)
    [feature] = job["features"]
    make = {"embeddings": encoder, "reranking": encoder, "images": vision, "speech": whisper}[feature]
    partial = Path(job["checkpoint"] + ".partial")
    partial.mkdir()
    work = make(feature, partial, job["is_tiny"])
    partial.rename(job["checkpoint"])
    return lambda _: work


def create(kind: Any, config: dict[str, Any], folder: Path) -> Any:
    with torch.device(DEVICE):
        model = kind._from_config(kind.config_class(**config), dtype=torch.bfloat16).eval()
    model.save_pretrained(folder, max_shard_size="500MB")
    return model


def copy_golden(name: str, folder: Path) -> dict[str, Any]:
    """Copies all but the weights of a golden checkpoint, and returns its configuration."""
    shutil.copytree(golden.FOLDER / name, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.safetensors"))
    return dict(json.loads((folder / "config.json").read_text()))


def update(file: Path, **fields: object) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | fields))


def encoder(feature: str, folder: Path, is_tiny: bool) -> Work:
    reranks = feature == "reranking"
    config = copy_golden("bert-cross" if reranks else "bert", folder)
    if not is_tiny:
        config |= BERT_LARGE | {"max_position_embeddings": 512}
        update(folder / "tokenizer_config.json", model_max_length=512)
        if not reranks:
            update(folder / "sentence_bert_config.json", max_seq_length=512)
            update(folder / "1_Pooling/config.json", word_embedding_dimension=config["hidden_size"])
    model = create(transformers.BertForSequenceClassification if reranks else transformers.BertModel, config, folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    texts = Sizes.of(is_tiny).new_texts()

    def encode() -> int:
        columns = ([workloads.QUERY] * len(texts), texts) if reranks else (texts,)
        output = model(**tokenizer(*columns, return_tensors="pt").to(DEVICE))[0]
        return len((output if reranks else output.mean(1)).tolist())

    return encode


def vision(_: str, folder: Path, is_tiny: bool) -> Work:
    config = copy_golden("qwen3-vl", folder)
    side = Sizes.of(is_tiny).image_pixels
    if not is_tiny:
        config["text_config"] |= QWEN_TEXT | QWEN_HEADS
        config["text_config"]["rope_parameters"]["mrope_section"] = [24, 20, 20]
        config["vision_config"] |= QWEN_VISION | QWEN_PATCHES
    patch = config["vision_config"]["patch_size"]
    update(folder / "preprocessor_config.json", patch_size=patch, size={"shortest_edge": 600, "longest_edge": side**2})
    model = create(transformers.Qwen3VLForConditionalGeneration, config, folder)

    # A token stands for four patches, each of two frames in three colours.
    grid = side // patch
    image = [config["image_token_id"]] * (grid**2 // 4)
    tokens = torch.tensor([[2, config["vision_start_token_id"], *image, config["vision_end_token_id"], 3]])
    inputs = {
        "input_ids": tokens,
        "mm_token_type_ids": (tokens == config["image_token_id"]).int(),
        "pixel_values": torch.randn(grid**2, 6 * patch**2, dtype=torch.bfloat16),
        "image_grid_thw": torch.tensor([[1, grid, grid]]),
    }

    def first_token() -> int:
        logits = model(**{name: tensor.to(DEVICE) for name, tensor in inputs.items()}, logits_to_keep=1).logits
        return len(logits.argmax(-1).tolist())

    return first_token


def whisper(_: str, folder: Path, is_tiny: bool) -> Work:
    vocabulary, width, heads, layers = (2000, 32, 1, (1, 1)) if is_tiny else (51866, 1280, 20, (32, 4))
    length = Sizes.of(is_tiny).transcript_tokens
    first_timestamp = vocabulary - TIMESTAMPS
    end, start, english, transcribe = range(first_timestamp - 8, first_timestamp - 4)
    config: dict[str, Any] = {"vocab_size": vocabulary, "d_model": width, "num_mel_bins": 128}
    config |= {"max_target_positions": WHISPER_PROMPT_TOKENS + length, "decoder_start_token_id": start}
    config |= {"bos_token_id": end, "eos_token_id": end, "pad_token_id": end, "begin_suppress_tokens": None}
    for side, count in zip(("encoder", "decoder"), layers, strict=True):
        config |= {f"{side}_layers": count, f"{side}_attention_heads": heads, f"{side}_ffn_dim": 4 * width}
    model = create(transformers.WhisperForConditionalGeneration, config, folder)

    golden.write_tokenizer(folder, vocabulary)
    (folder / "chat_template.jinja").unlink()
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": f"Ġt{end}"}))
    update(
        folder / "generation_config.json",
        lang_to_id={"<|en|>": english},
        task_to_id={"transcribe": transcribe},
        no_timestamps_token_id=first_timestamp - 1,
        # Without an end and later timestamps, random weights fill the context in a single pass.
        suppress_tokens=[end, *range(first_timestamp + 1, vocabulary)],
    )
    spectrogram = torch.randn(1, 128, 3000, dtype=torch.bfloat16)

    def transcribe_once() -> int:
        encoded = model.model.encoder(spectrogram.to(DEVICE))
        tokens, cache = [start, english, transcribe], None
        for _ in range(length):
            inputs = torch.tensor([tokens], device=DEVICE)
            output = model(encoder_outputs=encoded, decoder_input_ids=inputs, past_key_values=cache, use_cache=True)
            tokens, cache = [output.logits[0, -1].argmax().item()], output.past_key_values
        return 1

    return transcribe_once


if __name__ == "__main__":
    workloads.serve(load)
