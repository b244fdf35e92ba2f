"""Prompts, and the two forms in which they are sent.

A prompt is a byte string with one byte for each token, so joining and keeping long prompts costs almost nothing.
Token N is the word wN.
"""

import random
from collections.abc import Sequence

VOCABULARY_SIZE = 1000
WORDS = [f"w{token}" for token in range(VOCABULARY_SIZE)]
TOKEN_OF_WORD = {word: token for token, word in enumerate(WORDS)}

# Tokens 0 and 1 mean the end of a text and an unknown word.
FIRST_TOKEN = 2
WORD_OF_BYTE = WORDS[FIRST_TOKEN : FIRST_TOKEN + 256]
DIGITS_OF_BYTE = [word.removeprefix("w") for word in WORD_OF_BYTE]
FINGERPRINT_TOKENS = 16


def passage(name: str, tokens: int) -> bytes:
    """Random tokens. The same name gives the same passage."""
    return random.Random(name).randbytes(tokens)


def token_ids(prompt: bytes) -> list[int]:
    return [FIRST_TOKEN + byte for byte in prompt]


def json_ids(prompt: bytes) -> str:
    return "[" + ",".join([DIGITS_OF_BYTE[byte] for byte in prompt]) + "]"


def json_text(prompt: bytes) -> str:
    return '"' + " ".join([WORD_OF_BYTE[byte] for byte in prompt]) + '"'


def fingerprint(length: int, tokens: Sequence[int]) -> str:
    """Matches a client's request with an engine's record of it. `tokens` needs to hold only the prompt's end."""
    return f"{length} {list(tokens[-FINGERPRINT_TOKENS:])}"
