#!/usr/bin/env python3
"""Measures questions about an image with SmolVLM-256M, against transformers and llama.cpp.

    pip install torch torchvision transformers pillow openai
    tests/bench/images.py --agree       # in f32: are the prompt's length and the answer those of transformers?
    tests/bench/images.py --gguf MODEL.gguf MMPROJ.gguf

llama.cpp's convert_hf_to_gguf.py writes those two files, the second with --mmproj. All sides start from a PNG, in
alternating runs. Each round has a new picture with grain, so that no cache helps and no two tiles are the same.
"""

import argparse
import base64
import contextlib
import io
import itertools
import json
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

from tenants import until

torch, transformers, openai = import_module("torch"), import_module("transformers"), import_module("openai")
pillow, drawing = import_module("PIL.Image"), import_module("PIL.ImageDraw")

HERE = Path(__file__).resolve().parent
MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
QUESTION = "What does the text say?"


def picture(width: int, height: int) -> str:
    """A grey page with a line of text, as a data URL."""
    grain = random.randbytes(width * height).translate(bytes(240 + byte // 16 for byte in range(256)))
    page = pillow.frombytes("L", (width, height), grain).convert("RGB")
    words = f"Invoice {random.randrange(1000, 10000)}"
    drawing.Draw(page).text((width / 2, height / 2), words, "black", font_size=width // 10, anchor="mm")
    page.save(file := io.BytesIO(), "PNG")
    return "data:image/png;base64," + base64.b64encode(file.getvalue()).decode()


def chat(url: str, question: str = QUESTION) -> list[dict[str, Any]]:
    parts = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": question}]
    return [{"role": "user", "content": parts}]


def seconds(work: Callable[..., object], *arguments: object) -> float:
    begun = time.perf_counter()
    work(*arguments)
    return time.perf_counter() - begun


class Transformers:
    def __init__(self, folder: str) -> None:
        self.processor = transformers.AutoProcessor.from_pretrained(folder)
        self.model = transformers.AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32)

    def ask(self, url: str, tokens: int = 1) -> tuple[int, str]:
        """The length of the prompt, and the answer."""
        image = pillow.open(io.BytesIO(base64.b64decode(url.split(",")[1])))
        parts = [{"type": "image"}, {"type": "text", "text": QUESTION}]
        text = self.processor.apply_chat_template([{"role": "user", "content": parts}], add_generation_prompt=True)
        inputs = self.processor(text=text, images=[image], return_tensors="pt")
        length = inputs["input_ids"].shape[1]
        answer = self.model.generate(**inputs, do_sample=False, max_new_tokens=tokens)[0, length:]
        return length, self.processor.decode(answer, skip_special_tokens=True)


class Izar:
    def __init__(self, ready: dict[str, Any]) -> None:
        address = ready["plaintext_endpoint"].split("/")[2]
        self.client = openai.OpenAI(base_url=f"http://{address}/v1", api_key=ready["key"], max_retries=0)
        self.options = {"model": ready["model"], "temperature": 0}

    def ask(self, messages: list[dict[str, Any]], tokens: int = 1) -> tuple[int, str]:
        answer = self.client.chat.completions.create(messages=messages, max_tokens=tokens, **self.options)
        return answer.usage.prompt_tokens, answer.choices[0].message.content

    def pauses(self, messages: list[dict[str, Any]]) -> list[float]:
        """The times between the tokens of other streams while `messages` are answered, the longest last."""
        # Short ones, because steps grow with their context.
        other = {"prompt": "1, 2, 3,", "max_tokens": 200, "logprobs": 0, "extra_body": {"ignore_eos": True}}
        asking = threading.Thread(target=self.ask, args=[messages])
        pauses: list[float] = []
        while not pauses or asking.is_alive():
            times = []
            with self.client.completions.create(stream=True, **other, **self.options) as stream:
                for _ in stream:
                    times.append(time.perf_counter())
                    if not pauses and len(times) == 10:
                        asking.start()
            pauses += (after - before for before, after in itertools.pairwise(times))
        return sorted(pauses)


@contextlib.contextmanager
def started(program: Path, folder: str, quant: str) -> Iterator[Izar]:
    with tempfile.TemporaryDirectory(prefix="izar-images-") as name:
        ready = Path(name) / "cluster/ready.json"
        words = f"dev --api-port 0 --embeddings false --quant {quant}".split()
        command = [str(program), *words, "--model", folder, "--dir", str(ready.parent)]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as dev:
            try:
                until("izar dev", lambda: ready.exists() or dev.poll() is not None)
                yield Izar(json.loads(ready.read_text()))
            finally:
                dev.send_signal(signal.SIGINT)


def llama_cpp(files: list[str], url: str) -> float:
    command = [sys.executable, str(HERE / "images_llamacpp.py"), *files]
    return float(subprocess.check_output(command, input=json.dumps(chat(url)).encode()))


def measure(izar: Izar, reference: Transformers, options: argparse.Namespace) -> dict[str, float]:
    url = picture(*options.size)
    row = {"transformers": seconds(reference.ask, url)}
    if options.gguf:
        row["llama.cpp"] = llama_cpp(options.gguf, url)
    row["first question"] = seconds(izar.ask, chat(url))
    row["second question"] = seconds(izar.ask, chat(url, "Which number is there?"))
    digits = "".join(random.choices("0123456789", k=izar.ask(chat(url))[0]))
    for name, messages in (("text", [{"role": "user", "content": digits}]), ("image", chat(picture(*options.size)))):
        pauses = izar.pauses(messages)
        row[f"p99 pause beside {name}"], row[f"longest pause beside {name}"] = (
            pauses[len(pauses) * 99 // 100],
            pauses[-1],
        )
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--izar", type=Path, default=HERE.parents[1] / "target/release/izar", help="the program")
    parser.add_argument("--model", help=f"a folder [default: {MODEL}]")
    parser.add_argument("--gguf", nargs=2, metavar=("MODEL", "MMPROJ"), help="without these, llama.cpp is left out")
    parser.add_argument("--quant", default="int8")
    parser.add_argument("--size", nargs=2, type=int, default=[1024, 768], metavar=("WIDTH", "HEIGHT"))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--agree", action="store_true", help="compare an answer instead of times")
    options = parser.parse_args()
    folder = options.model or import_module("huggingface_hub").snapshot_download(MODEL, ignore_patterns="onnx/*")
    reference = Transformers(folder)

    with started(options.izar, folder, "f32" if options.agree else options.quant) as izar:
        if options.agree:
            url = picture(*options.size)
            ours, theirs = izar.ask(chat(url), 32), reference.ask(url, 32)
            print(f"Izar: {ours}\ntransformers: {theirs}")
            sys.exit(ours != theirs)
        rounds = [measure(izar, reference, options) for _ in range(options.rounds)]

    row = {name: statistics.median(one[name] for one in rounds) for name in rounds[0]}
    for name, value in row.items():
        print(f"{value:8.3f} s  {name}")
    faster = min(row["transformers"], row.get("llama.cpp", row["transformers"]))
    print(f"{row['first question'] / faster:8.3f} x  first question / the faster of the others")
    print(f"{row['second question'] / row['first question']:8.3f} x  second / first question")
    for pause in ("p99 pause", "longest pause"):
        ratio = row[f"{pause} beside image"] / row[f"{pause} beside text"]
        print(f"{ratio:8.3f} x  {pause}, beside an image / beside as many tokens of text")


if __name__ == "__main__":
    main()
