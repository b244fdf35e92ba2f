"""SmolVLM reads drawn words through the `openai` and `anthropic` packages. `tests/clients/run smolvlm`.

    pip install torch torchvision transformers pillow==13.0.0
    python tests/clients/smolvlm.py --record

writes smolvlm.json: the prompt tokens and greedy answers of transformers in f32, which Izar must repeat.
"""

import base64
import hashlib
import io
import json
import os
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
REFERENCE = Path(__file__).with_suffix(".json")
QUESTION = "What does the text say?"
ANSWER_TOKENS = 24
SIGN, PHOTO = "Invoice total 4821", "Patient name Maria"
EXIF_ORIENTATION = 0x0112


def draw(words: str, is_photo: bool) -> bytes:
    """A PNG, or a phone's JPEG, whose pixels lie on their side."""
    image, drawing, fonts = (import_module(f"PIL.{name}") for name in ("Image", "ImageDraw", "ImageFont"))
    width, height = (4032, 1816) if is_photo else (800, 200)
    picture = image.new("RGB", (width, height), "ivory" if is_photo else "white")
    font = fonts.load_default(width // 12)
    drawing.Draw(picture).text((width / 2, height / 2), words, "black", font, anchor="mm")

    file = io.BytesIO()
    if is_photo:
        exif = image.Exif()
        exif[EXIF_ORIENTATION] = 6
        picture.rotate(90, expand=True).save(file, "JPEG", quality=92, exif=exif)
    else:
        picture.save(file, "PNG")
    return file.getvalue()


def describe(tokens: list[int]) -> dict[str, Any]:
    return {"prompt_tokens": len(tokens), "prompt_sha256": hashlib.sha256(json.dumps(tokens).encode()).hexdigest()}


def record() -> None:
    torch, transformers = import_module("torch"), import_module("transformers")
    processor = transformers.AutoProcessor.from_pretrained(MODEL)
    model = transformers.AutoModelForImageTextToText.from_pretrained(MODEL, dtype=torch.float32)
    parts = [{"type": "image"}, {"type": "text", "text": QUESTION}]
    text = processor.apply_chat_template([{"role": "user", "content": parts}], add_generation_prompt=True)

    cases: dict[str, Any] = {"reference": f"transformers {transformers.__version__}, float32"}
    for words in (SIGN, PHOTO):
        file = import_module("PIL.Image").open(io.BytesIO(draw(words, words == PHOTO)))
        inputs = processor(text=text, images=[transformers.image_utils.load_image(file)], return_tensors="pt")
        prompt = inputs["input_ids"][0].tolist()
        answer = model.generate(**inputs, do_sample=False, max_new_tokens=ANSWER_TOKENS)[0, len(prompt) :]
        cases[words] = describe(prompt) | {"answer": processor.decode(answer, skip_special_tokens=True)}
    REFERENCE.write_text(json.dumps(cases, indent=2) + "\n")


def compare() -> None:
    test = import_module("report").test
    url, key, model = (os.environ[f"IZAR_{name}"] for name in ("URL", "KEY", "MODEL"))
    openai = import_module("openai").OpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0)
    anthropic = import_module("anthropic").Anthropic(base_url=url, api_key=key, max_retries=0, timeout=600)
    reference = json.loads(REFERENCE.read_text())
    data = {words: base64.b64encode(draw(words, words == PHOTO)).decode() for words in (SIGN, PHOTO)}
    question = {"type": "text", "text": QUESTION}

    def chat(words: str) -> dict[str, Any]:
        image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data[words]}"}}
        return {"model": model, "messages": [{"role": "user", "content": [image, question]}]}

    def check(words: str, answer: str, prompt_tokens: int) -> None:
        tokens = openai.post(f"{url}/tokenize", body=chat(words), cast_to=object)["tokens"]
        found = describe(tokens) | {"answer": answer}
        assert found == reference[words] and prompt_tokens == len(tokens), found
        assert words.split()[-1].lower() in answer.lower(), answer

    def openai_reads_a_png() -> None:
        answer = openai.chat.completions.create(**chat(SIGN), temperature=0, max_tokens=ANSWER_TOKENS)
        check(SIGN, answer.choices[0].message.content, answer.usage.prompt_tokens)

    def anthropic_reads_a_rotated_jpeg() -> None:
        image = {"type": "image", "source": {"type": "base64", "media_type": "image/jpeg", "data": data[PHOTO]}}
        messages = [{"role": "user", "content": [image, question]}]
        answer = anthropic.messages.create(
            model=model, messages=messages, max_tokens=ANSWER_TOKENS, extra_body={"temperature": 0}
        )
        check(PHOTO, answer.content[0].text, answer.usage.input_tokens + (answer.usage.cache_read_input_tokens or 0))

    test(openai_reads_a_png)
    test(anthropic_reads_a_rotated_jpeg)


if __name__ == "__main__":
    record() if sys.argv[1:] == ["--record"] else compare()
