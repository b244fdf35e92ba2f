#!/usr/bin/env python3
"""Measures what short questions and a long prompt cost each other on one worker. It needs an idle machine.

Each round times the first token of a long prompt alone, and then beside clients that ask one short question after
another. A question's time is that of its whole answer. All prompts are random tokens, so none is in the prefix cache.
"""

import argparse
import json
import ssl
import statistics
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from random import randrange

import servers_start as start

QUESTION_TOKENS = 32
ANSWER_TOKENS = 16
# Far above the time of a long prompt on two cores, so that only a hang reaches it.
TIMEOUT_SECONDS = 1800


@dataclass
class Round:
    alone_s: float
    beside_s: float
    questions_s: list[float]

    @property
    def ratio(self) -> float:
        return self.beside_s / self.alone_s


def main() -> None:
    options = arguments()
    with (
        tempfile.TemporaryDirectory(prefix="izar-") as folder,
        start.izar(options.izar, options.model, Path(folder)) as izar,
    ):
        izar.run("models", "undeploy", "echo")
        # A worker's first answer is slower than the later ones.
        time_answer(izar, QUESTION_TOKENS, ANSWER_TOKENS)

        print(f"{start.hardware()}; {options.tokens:,} tokens, {options.clients} clients\n")
        print("| first token alone, s | beside questions, s | ratio | questions |\n| --- | --- | --- | --- |")
        rounds = []
        for _ in range(options.rounds):
            one = measure(izar, options.tokens, options.clients)
            print(f"| {one.alone_s:.1f} | {one.beside_s:.1f} | {one.ratio:.2f} | {len(one.questions_s)} |", flush=True)
            rounds.append(one)

    questions_s = [seconds for one in rounds for seconds in one.questions_s]
    print(f"\nmedian ratio: {statistics.median(one.ratio for one in rounds):.2f}")
    print(f"short questions: median {statistics.median(questions_s):.2f} s, slowest {max(questions_s):.2f} s")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--izar", type=Path, default=start.ROOT / "target/release/izar")
    parser.add_argument("--model", type=Path, default=start.SMOLLM2, help="a model's folder or GGUF file")
    parser.add_argument("--tokens", type=int, default=8000, help="of the long prompt")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--clients", type=int, default=4, help="that ask short questions")
    options = parser.parse_args()
    if min(options.tokens, options.rounds, options.clients) <= 0:
        parser.error("all numbers must be positive")
    if not options.izar.exists():
        parser.error(f"{options.izar} is missing; build it, or give --izar")
    if not options.model.exists():
        parser.error(f"{options.model} is missing; `izar dev` fetches the default model")
    return options


def measure(izar: start.Izar, tokens: int, clients: int) -> Round:
    stopped = threading.Event()

    def keep_asking() -> list[float]:
        times = [time_answer(izar, QUESTION_TOKENS, ANSWER_TOKENS)]
        while not stopped.is_set():
            times.append(time_answer(izar, QUESTION_TOKENS, ANSWER_TOKENS))
        return times

    alone_s = time_answer(izar, tokens, 1)
    with ThreadPoolExecutor(clients) as pool:
        try:
            askers = [pool.submit(keep_asking) for _ in range(clients)]
            beside_s = time_answer(izar, tokens, 1)
        finally:
            stopped.set()
    # Questions that were still open count too: they may have waited for the whole prompt.
    return Round(alone_s, beside_s, [seconds for asker in askers for seconds in asker.result()])


def time_answer(izar: start.Izar, prompt_tokens: int, answer_tokens: int) -> float:
    """The seconds until a new prompt has its whole answer."""
    prompt = [randrange(20, 256) for _ in range(prompt_tokens)]
    # A greedy answer to random tokens tends to repeat itself, and drafts would make it cheaper than a real one.
    body = {"model": start.MODEL, "prompt": prompt, "max_tokens": answer_tokens, "temperature": 1, "ignore_eos": True}
    headers = {"Authorization": f"Bearer {izar.key}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{izar.url}/v1/completions", json.dumps(body).encode(), headers)
    context = ssl.create_default_context(cafile=izar.ca)

    began = time.perf_counter()
    try:
        with urllib.request.urlopen(request, context=context, timeout=TIMEOUT_SECONDS) as response:
            answer = json.load(response)
    except urllib.error.HTTPError as error:
        sys.exit(f"a prompt of {prompt_tokens} tokens got status {error.code}: {error.read().decode()}")
    seconds = time.perf_counter() - began

    if "error" in answer:
        sys.exit(f"a prompt of {prompt_tokens} tokens failed: {answer['error']}")
    # Random prompts share their first token or two by chance.
    if (cached := answer["usage"]["prompt_tokens_details"]["cached_tokens"]) > 2:
        sys.exit(f"{cached} of a prompt's {prompt_tokens} tokens came from the prefix cache")
    return seconds


if __name__ == "__main__":
    main()
