"""Measures speculative decoding against plain decoding, in alternating runs of one cluster.

    cargo build --release && python3 tests/bench/drafts.py MODEL_FOLDER DRAFT_FOLDER

The folders are those of HuggingFaceTB/SmolLM2-1.7B-Instruct and SmolLM2-135M-Instruct, or of any pair with one
tokenizer. Three deployments in int8 get the same requests, and must give the same answers. Times run from the first
token to the last, so they include a draft model's reading of the prompt.
"""

import argparse
import json
import os
import signal
import subprocess
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

IZAR = Path(os.environ.get("IZAR", Path(__file__).resolve().parents[2] / "target/release/izar"))

CHAT = [
    "Explain in simple words how a bank decides whether to give somebody a loan.",
    "Write a Python function that returns the n largest numbers of a list, and explain it.",
    "What should a patient know before an operation under general anaesthesia?",
    "Write a polite email that asks a colleague to send the quarterly report by Friday.",
    "A train covers 180 km in 2 hours and then 150 km in 3 hours. What is its average speed? Show the steps.",
    "Give me five ideas for a rainy weekend with two small children.",
]

NOTICE = (
    "The branch on Harbour Street will be closed from 3 March to 17 March while its vault is rebuilt. During that time,"
    " customers can use the branch at the central station, which opens an hour earlier than usual. Safe deposit boxes"
    " will be moved under guard, and their owners will receive a letter with the new location and a temporary code."
)
CODE = """def monthly_payment(amount, rate, years):
    months = years * 12
    if rate == 0:
        return amount / months
    monthly = rate / 12
    factor = (1 + monthly) ** months
    return round(amount * monthly * factor / (factor - 1), 2)
"""
RECORD = {"name": "Maria Keller", "born": "1961-04-12", "ward": "cardiology", "room": 214, "allergies": ["penicillin"]}
QUOTING = [
    f"Repeat this notice word for word, but replace March with April:\n\n{NOTICE}",
    f"Rename `amount` to `principal` in this function. Reply with the code only.\n\n```python\n{CODE}```",
    f"Change the room to 305 in this record. Reply with the JSON only.\n\n{json.dumps(RECORD, indent=2)}",
]


@dataclass
class Answer:
    text: str
    first: float
    last: float
    usage: dict[str, Any]


@dataclass
class Total:
    tokens: int = 0
    seconds: float = 0
    accepted: int = 0
    rejected: int = 0

    def add(self, answers: list[Answer]) -> None:
        self.seconds += max(one.last for one in answers) - min(one.first for one in answers)
        for one in answers:
            details = one.usage["completion_tokens_details"]
            self.tokens += one.usage["completion_tokens"] - 1
            self.accepted += details.get("accepted_prediction_tokens", 0)
            self.rejected += details.get("rejected_prediction_tokens", 0)


def ask(ready: dict[str, Any], model: str, prompt: str, **fields: Any) -> Answer:
    body = {"model": model, "messages": [{"role": "user", "content": prompt}], "top_p": 1, "top_k": 0, **fields}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    headers = {"Authorization": f"Bearer {ready['key']}", "Content-Type": "application/json"}
    url = f"{ready['plaintext_endpoint']}/v1/chat/completions"
    text, times = "", []
    with urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)) as lines:
        for chunk in (json.loads(line[6:]) for line in lines if line.startswith(b"data: {")):
            if content := "".join(choice["delta"].get("content") or "" for choice in chunk["choices"]):
                text += content
                times.append(time.monotonic())
    return Answer(text, times[0], times[-1], chunk["usage"])


def compare(ready: dict[str, Any], name: str, drafts: list[str], rounds: list[list[dict[str, Any]]]) -> None:
    """The requests of a round run at once, on each deployment in turn."""
    totals = {model: Total() for model in ["plain", *drafts]}
    for number, requests in enumerate(rounds):
        texts = set()
        for model in list(totals)[:: -1 if number % 2 else 1]:
            with ThreadPoolExecutor(len(requests)) as pool:
                asked = [pool.submit(ask, ready, model, **request) for request in requests]
            answers = [one.result() for one in asked]
            totals[model].add(answers)
            texts.add(tuple(one.text for one in answers))
        assert len(texts) == 1, f"{name}: the answers differ: {texts}"
    plain = totals["plain"].tokens / totals["plain"].seconds
    for model in drafts:
        total = totals[model]
        rate = total.tokens / total.seconds
        print(
            f"{name:<24} {model:<6} {rate / plain:5.2f} x  ({rate:.1f} against {plain:.1f} tokens/s;"
            f" {total.accepted} of {total.accepted + total.rejected} proposals accepted, {total.tokens} tokens)",
            flush=True,
        )


def measure(ready: dict[str, Any], options: argparse.Namespace) -> None:
    def izar(*words: str) -> None:
        [socket] = [process["admin_socket"] for process in ready["processes"] if process["role"] == "controller"]
        subprocess.run([IZAR, "--socket", socket, *words], check=True, stdout=subprocess.DEVNULL)

    izar("models", "import", options.model, "--name", "large")
    izar("models", "import", options.draft, "--name", "small")
    for name, draft in (("plain", "none"), ("ngram", "ngram"), ("model", "small")):
        izar(*f"models deploy large --name {name} --draft {draft} --quant int8 --max-context 2048 --wait".split())
        ask(ready, name, "Count to ten.", temperature=0, max_tokens=8)

    def one_by_one(prompts: list[str], temperature: float) -> list[list[dict[str, Any]]]:
        fields = {"temperature": temperature, "max_tokens": options.tokens}
        return [[{"prompt": prompt, "seed": seed, **fields}] for seed, prompt in enumerate(prompts)]

    if "chat" in options.parts:
        for temperature in (0, 0.7):
            compare(ready, f"chat, temperature {temperature}", ["model"], one_by_one(CHAT, temperature))
    if "quoting" in options.parts:
        compare(ready, "quoting", ["ngram"], one_by_one(QUOTING, 0))
    if "load" in options.parts:
        # The prompts are cached, so that all streams begin together. Seeds make their answers differ.
        for model in ("plain", "ngram", "model"):
            for prompt in CHAT:
                ask(ready, model, prompt, temperature=0, max_tokens=1)
        for streams in options.streams:
            fields = {"temperature": 0.7, "max_tokens": options.tokens // 2}
            requests = [
                {"prompt": CHAT[seed % len(CHAT)], "seed": seed, **fields} for seed in range(options.rounds * streams)
            ]
            rounds = [requests[first :: options.rounds] for first in range(options.rounds)]
            compare(ready, f"{streams} streams", ["ngram", "model"], rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("draft")
    parts = ["chat", "quoting", "load"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--streams", nargs="+", type=int, default=[1, 2, 4, 8, 16, 32])
    parser.add_argument("--tokens", type=int, default=96, help="the most of an answer; half as many under load")
    parser.add_argument("--rounds", type=int, default=6, help="for each load")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="izar-drafts-") as folder:
        file = Path(folder) / "ready.json"
        line = f"dev --model echo --controllers 1 --agents 1 --api-port 0 --dir {folder}/cluster --ready-file {file}"
        with subprocess.Popen([IZAR, *line.split()], stdout=subprocess.DEVNULL) as dev:
            try:
                while not file.exists():
                    assert dev.poll() is None, "the cluster did not start"
                    time.sleep(0.05)
                measure(json.loads(file.read_text()), options)
            finally:
                dev.send_signal(signal.SIGINT)


if __name__ == "__main__":
    main()
