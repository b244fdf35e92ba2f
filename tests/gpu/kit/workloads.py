"""What the step `features` asks of Izar and of its peers, and how a peer's process takes its turn."""

import json
import random
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Job = dict[str, Any]
# Does some work once, and returns how many tokens, texts or images that were.
Work = Callable[[], int]

TEXT_FEATURES = ("greedy", "top-p", "schema", "logprobs", "adapters", "alone")
TOP_P = 0.9
TOP_LOGPROBS = 5
# Sixteen such adapters fit into a worker's budget.
ADAPTER_RANK = 8
ADAPTED_LAYERS = ("q_proj", "k_proj", "v_proj", "o_proj")
RECORD = {
    "type": "object",
    "properties": {"name": {"type": "string"}, "age": {"type": "integer"}},
    "required": ["name", "age"],
    "additionalProperties": False,
}
# No answer is long enough to complete it.
SCHEMA = {
    "type": "object",
    "properties": {"people": {"type": "array", "items": RECORD, "minItems": 32}},
    "required": ["people"],
    "additionalProperties": False,
}
# Each of these is one token of the encoders.
WORDS = ("the", "cat", "dog", "sat", "on", "mat", "and", "it", "is", "text", "hello", "world")
QUERY = "the cat"


@dataclass(frozen=True)
class Sizes:
    # Each stream has an adapter of its own.
    streams: int = 16
    prompt_tokens: int = 32
    answer_tokens: int = 256
    texts: int = 128
    words: int = 250
    image_pixels: int = 1024
    transcript_tokens: int = 124

    @staticmethod
    def of(is_tiny: bool) -> "Sizes":
        return Sizes(2, 2, 4, 2, 4, 32, 4) if is_tiny else Sizes()

    def new_prompts(self, feature: str) -> list[list[int]]:
        """No prefix cache has these. The answer that drafts speed up is always the same."""
        if feature in ("alone", "drafts"):
            return [[10 + position % 8 for position in range(self.prompt_tokens)]]
        return [random.choices(range(10, 400), k=self.prompt_tokens) for _ in range(self.streams)]

    def new_texts(self) -> list[str]:
        return [" ".join(random.choices(WORDS, k=self.words)) for _ in range(self.texts)]


def rate(work: Work) -> float:
    begun = time.perf_counter()
    return work() / (time.perf_counter() - begun)


def serve(load: Callable[[Job], Callable[[str], Work]]) -> None:
    """Warms up each feature of the job in the arguments, and times it when its file `.turn` appears.

    It answers with the files `.ready` and `.rate`, or `.error`.
    """
    job = json.loads(Path(sys.argv[1]).read_text())
    prepare = load(job)

    def answer(feature: str, kind: str, action: Callable[[Work], object]) -> bool:
        try:
            text = str(action(prepare(feature)))
        except Exception as error:
            traceback.print_exc()
            kind, text = "error", repr(error)
        partial = Path(f"{job['prefix']}{feature}.partial")
        partial.write_text(text)
        partial.rename(partial.with_suffix(f".{kind}"))
        return kind != "error"

    waiting = [feature for feature in job["features"] if answer(feature, "ready", rate)]
    while waiting:
        time.sleep(0.02)
        for feature in [one for one in waiting if Path(f"{job['prefix']}{one}.turn").exists()]:
            waiting.remove(feature)
            answer(feature, "rate", rate)
