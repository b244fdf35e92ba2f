"""What goes wrong in a mock whose MOCK_LOG folder has a file named `fault`, even an empty one.

A prompt that begins with one of the tokens below then causes its fault. The file may name one for all prompts.
With `unscored`, vLLM leaves out all log-probabilities.
"""

import os
from enum import IntEnum
from pathlib import Path


class Poison(IntEnum):
    # It exits in the prompt's step, or after a few tokens.
    CRASH = 901
    LATE_CRASH = 902
    # It fails this request, or this and all later ones, as vLLM does once its core has died.
    ERROR = 903
    LASTING_ERROR = 904


LATE_TOKENS = 12
# The fault `long` fails the prompts that have this many tokens, and `errors` fails all.
LONG_PROMPT = 8
# The fault `slow` makes each step take this many times as long.
SLOWDOWN = 30
# The fault `late` makes an idle engine wait this long before its first step.
LATE_SECONDS = 1


def current() -> str | None:
    file = Path(os.environ.get("MOCK_LOG", os.devnull), "fault")
    return file.read_text() if file.exists() else None


def poison(prompt: list[int]) -> Poison | None:
    return Poison(prompt[0]) if prompt[0] in set(Poison) and current() is not None else None


def fails(prompt: list[int]) -> bool:
    fault = current()
    return fault == "errors" or (fault == "long" and len(prompt) >= LONG_PROMPT) or poison(prompt) == Poison.ERROR


def crashes(prompt: list[int], tokens: int) -> bool:
    return poison(prompt) == Poison.CRASH or (poison(prompt) == Poison.LATE_CRASH and tokens >= LATE_TOKENS)
