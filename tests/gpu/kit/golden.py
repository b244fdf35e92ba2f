"""The small checkpoints of `tests/golden` that the kit carries."""

import json
import os
from pathlib import Path

FOLDER = Path(os.environ.get("IZAR_GOLDEN") or Path(__file__).resolve().parents[2] / "golden")


def checkpoints() -> dict[str, Path]:
    """Returns each chat model and each quantized format by its name, as a folder or a GGUF file."""
    found = {}
    for folder in sorted(FOLDER.iterdir()):
        if (folder / "golden.json").exists() or (folder / "images.json").exists():
            found[folder.name] = folder
    found |= {path.parent.name: path.parent for path in sorted(FOLDER.glob("quantized/*/config.json"))}
    found |= {path.parent.name: path for path in sorted(FOLDER.glob("quantized/*/model.gguf"))}
    found |= {f"{path.stem}-gguf": path for path in sorted(FOLDER.glob("ggml/*.gguf"))}
    return found


def limits(checkpoint: Path) -> tuple[int, int]:
    """Returns how many tokens a checkpoint knows, and its context. For a GGUF file, these are lower bounds."""
    if checkpoint.is_file():
        return (70, 64) if checkpoint.name == "model.gguf" else (400, 256)
    config = json.loads((checkpoint / "config.json").read_text())
    config = config.get("text_config", config)
    # The highest ids stand for images and tools.
    return min(config["vocab_size"], 400), config["max_position_embeddings"]


def write_tokenizer(folder: Path, vocabulary: int) -> None:
    """Gives a checkpoint a chat template, and a tokenizer that has a distinct text for each of its tokens."""
    source = FOLDER / "qwen2"
    tokenizer = json.loads((source / "tokenizer.json").read_text())
    texts = {token: text for text, token in tokenizer["model"]["vocab"].items()}
    texts |= {added["id"]: added["content"] for added in tokenizer["added_tokens"]}
    tokenizer["model"]["vocab"] = {texts.get(token, f"Ġt{token}"): token for token in range(vocabulary)}
    tokenizer["model"]["merges"] = []
    tokenizer["added_tokens"] = [added for added in tokenizer["added_tokens"] if added["id"] < vocabulary]
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    for name in ("tokenizer_config.json", "chat_template.jinja"):
        (folder / name).write_bytes((source / name).read_bytes())
