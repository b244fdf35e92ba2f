"""Counts how often a conversation finds its earlier turns cached, with a real model on Izar's own engine.

    python3 -m tests.bench.routing.conversations [--izar PROGRAM] [--model FOLDER]

The model is SmolLM2-135M-Instruct, which `izar dev` downloads. Two replicas have caches that together hold all
conversations, with 30 % to spare; neither could hold them alone. All conversations begin with the same instructions.
Each waits until all others have had their turn, so a turn that goes to the wrong replica also evicts others.
"""

import argparse
import contextlib
import json
import math
import random
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.bench.growth import cluster as dev
from tests.bench.servers_start import ROOT, SMOLLM2

from .client import ANSWER_TIMEOUT_S, Target
from .engine import BLOCK_TOKENS
from .izar_site import targets, wait_for_replicas
from .server import MODEL
from .wire import LOOPBACK

REPLICAS = 2
TURNS = 3
SPARE_CACHE = 0.3

# Each word is one token.
WORDS = "time year people way day man thing woman life child world school state family student group country".split()
INSTRUCTION_TOKENS = 768
FIRST_QUESTION_TOKENS = 320
LATER_QUESTION_TOKENS = 48
ANSWER_TOKENS = 8
# What the chat template adds to a question and its answer.
TEMPLATE_TOKENS = 11
OWN_TOKENS = FIRST_QUESTION_TOKENS + (TURNS - 1) * LATER_QUESTION_TOKENS + TURNS * (ANSWER_TOKENS + TEMPLATE_TOKENS)


@dataclass(frozen=True)
class Turn:
    prompt_tokens: int
    cached_tokens: int


@dataclass
class Conversation:
    messages: list[dict[str, str]]
    turns: list[Turn] = field(default_factory=list)


def main() -> None:
    options = parse_options()
    cache_mib = replica_cache_mib(options.model, options.conversations)
    with dev.started(options.izar, f"--controllers {options.controllers} --agents {REPLICAS}") as cluster:
        cluster.admin(f"models import {options.model.resolve()} --name {MODEL}")
        context = INSTRUCTION_TOKENS + OWN_TOKENS + 2 * BLOCK_TOKENS
        settings = f"--replicas {REPLICAS} --apart --threads 1 --max-context {context} --cache-mib {cache_mib}"
        cluster.admin(f"models deploy {MODEL} {settings} --wait")
        wait_for_replicas(cluster, REPLICAS, options.controllers)

        began = time.monotonic()
        conversations = converse(targets(cluster, options.controllers), options)
        seconds = time.monotonic() - began
    print(f"{len(conversations)} conversations on {REPLICAS} replicas with --cache-mib {cache_mib}, in {seconds:.0f} s")
    print_shares(conversations)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--izar", type=Path, default=ROOT / "target/release/izar", metavar="PROGRAM")
    add("--model", type=Path, default=SMOLLM2, metavar="FOLDER", help="default: that of `izar dev`")
    add("--conversations", type=int, default=32, metavar="N")
    add("--concurrent", type=int, default=4, metavar="N", help="requests at a time; default: 4")
    add("--controllers", type=int, default=3, choices=[1, 3], help="requests go to them in turn; default: 3")
    add("--seed", type=int, default=0)
    options = parser.parse_args()

    if not options.izar.is_file():
        parser.error(f"{options.izar} does not exist; build it, or name another with --izar")
    if not (options.model / "config.json").is_file():
        parser.error(f"{options.model} has no model; run `izar dev` once to download it, or name another with --model")
    if options.conversations < 1 or options.concurrent < 1:
        parser.error("--conversations and --concurrent must be at least 1")
    return options


def replica_cache_mib(model: Path, conversations: int) -> int:
    """Each replica needs the instructions once, and its share of the conversations."""
    config = json.loads((model / "config.json").read_text())
    head_size = config["hidden_size"] // config["num_attention_heads"]
    # A key and a value, in f16.
    token_bytes = 2 * 2 * config["num_hidden_layers"] * config["num_key_value_heads"] * head_size
    tokens = INSTRUCTION_TOKENS + math.ceil(conversations / REPLICAS) * OWN_TOKENS
    return int(math.ceil((1 + SPARE_CACHE) * tokens * token_bytes / 2**20))


def converse(controllers: list[Target], options: argparse.Namespace) -> list[Conversation]:
    draw = random.Random(options.seed)

    def message(role: str, tokens: int) -> dict[str, str]:
        return {"role": role, "content": " ".join(draw.choices(WORDS, k=tokens))}

    instructions = message("system", INSTRUCTION_TOKENS)
    conversations = [Conversation([instructions]) for _ in range(options.conversations)]
    with ThreadPoolExecutor(options.concurrent) as pool:
        for turn in range(TURNS):
            # In a fixed order, a router that only alternates would find every cache.
            draw.shuffle(conversations)
            answers = []
            for number, conversation in enumerate(conversations):
                conversation.messages.append(message("user", LATER_QUESTION_TOKENS if turn else FIRST_QUESTION_TOKENS))
                answers.append(pool.submit(take_turn, controllers[number % len(controllers)], conversation))
            for answer in answers:
                answer.result()
    return conversations


def take_turn(controller: Target, conversation: Conversation) -> None:
    request = {"model": MODEL, "messages": conversation.messages, "max_tokens": ANSWER_TOKENS, "temperature": 0}
    answer = post_chat(controller, request)
    conversation.messages.append({"role": "assistant", "content": answer["choices"][0]["message"]["content"]})
    usage = answer["usage"]
    conversation.turns.append(Turn(usage["prompt_tokens"], usage["prompt_tokens_details"]["cached_tokens"]))


def post_chat(controller: Target, request: dict[str, object]) -> Any:
    headers = {"Authorization": f"Bearer {controller.key}", "Content-Type": "application/json"}
    with contextlib.closing(HTTPConnection(LOOPBACK, controller.port, timeout=ANSWER_TIMEOUT_S)) as connection:
        connection.request("POST", "/v1/chat/completions", json.dumps(request), headers)
        response = connection.getresponse()
        if response.status != 200:
            raise RuntimeError(f"a turn failed with status {response.status}: {response.read().decode()}")
        return json.load(response)


def print_shares(conversations: list[Conversation]) -> None:
    pairs = [pair for one in conversations for pair in zip(one.turns, one.turns[1:], strict=False)]
    # The cache holds only whole blocks.
    found = sum(later.cached_tokens >= earlier.prompt_tokens - BLOCK_TOKENS for earlier, later in pairs)
    print_share("later turns that found their earlier turns cached", found, len(pairs))

    # The instructions are left out, because every replica soon has them.
    found_tokens = 0
    earlier_tokens = 0
    for earlier, later in pairs:
        reused_tokens = min(later.cached_tokens, earlier.prompt_tokens)
        found_tokens += max(reused_tokens - INSTRUCTION_TOKENS, 0)
        earlier_tokens += earlier.prompt_tokens - INSTRUCTION_TOKENS
    print_share("tokens of earlier turns that were cached", found_tokens, earlier_tokens)

    turns = [turn for one in conversations for turn in one.turns]
    cached_tokens = sum(turn.cached_tokens for turn in turns)
    print_share("all prompt tokens that were cached", cached_tokens, sum(turn.prompt_tokens for turn in turns))


def print_share(what: str, part: int, whole: int) -> None:
    print(f"{what}: {100 * part / whole:.1f} % ({part} of {whole})")


if __name__ == "__main__":
    main()
