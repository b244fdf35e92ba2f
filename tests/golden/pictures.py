"""What the scripts for checkpoints with vision share: pictures, and a reference's answers about them.

The tests draw the same pictures, so no image file is kept.
"""

import json
import pathlib
from importlib import import_module
from typing import Any

torch, transformers, pillow = import_module("torch"), import_module("transformers"), import_module("PIL.Image")

ANSWER_LENGTH = 16
# The parts of a user's message: a text, or the width and height of a picture.
Parts = list[str | tuple[int, int]]


def draw(width: int, height: int) -> Any:
    """Gradients with sharp edges, which differ between the colours and between sizes."""
    y, x, colour = torch.meshgrid(torch.arange(height), torch.arange(width), torch.arange(3), indexing="ij")
    values = (x * (3 + 2 * colour) + y * (7 - colour) + x * y // 5 + width + 40 * colour) % 256
    return pillow.fromarray(values.to(torch.uint8).numpy())


def randomize(model: Any) -> None:
    """Moves every weight away from its default, to a number that bf16 holds."""
    for name, weight in model.named_parameters():
        noise = torch.randn_like(weight)
        if weight.dim() > 1:
            noise /= (weight[0].numel() if name.endswith(".weight") else weight.shape[-1]) ** 0.5
        else:
            noise = 0.3 * noise + (weight if name.endswith("weight") else 0)
        weight.copy_(noise.bfloat16())


def case(model: Any, processor: Any, parts: Parts) -> dict[str, Any]:
    content = [{"type": "text", "text": part} if isinstance(part, str) else {"type": "image"} for part in parts]
    text = processor.apply_chat_template([{"role": "user", "content": content}], add_generation_prompt=True)
    pictures = [draw(*part) for part in parts if not isinstance(part, str)]
    inputs = processor(text=text, images=pictures, add_special_tokens=False, return_tensors="pt")
    prompt = inputs["input_ids"][0].tolist()
    answer = model.generate(
        **inputs,
        do_sample=False,
        max_new_tokens=ANSWER_LENGTH,
        eos_token_id=None,
        output_logits=True,
        return_dict_in_generate=True,
    )
    return {
        "parts": parts,
        "prompt": prompt,
        "last_logits": [round(logit, 6) for logit in answer.logits[0][0].tolist()],
        "greedy": answer.sequences[0, len(prompt) :].tolist(),
    }


def write_cases(folder: pathlib.Path, model: Any, processor: Any, messages: list[Parts]) -> None:
    """Writes images.json. In its prompts, `marker` stands for each placeholder."""
    golden = {
        "reference": f"transformers {transformers.__version__}, torch {torch.__version__}, float32, eager",
        "marker": model.config.image_token_id,
        "cases": [case(model, processor, parts) for parts in messages],
    }
    (folder / "images.json").write_text(json.dumps(golden))
