"""Sends one streamed completion, and measures it as a user would see it."""

import asyncio
import contextlib
import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from .prompts import FINGERPRINT_TOKENS, WORDS, fingerprint, token_ids
from .server import ANSWER_TOKEN, MODEL
from .wire import LOOPBACK, read_body, read_head

TOKEN_EVENT = re.compile(rf'"text": ?" ?{WORDS[ANSWER_TOKEN]}'.encode())
# Ends a request that hangs. An overloaded replica may take minutes.
ANSWER_TIMEOUT_S = 1800
ERROR_BYTES = 300


@dataclass(frozen=True)
class Request:
    prompt: bytes
    output_tokens: int
    is_short_question: bool = False


@dataclass(frozen=True)
class Target:
    port: int
    key: str = "none"


class Measurement:
    """Creating one starts the clock, so the request's body must be ready by then."""

    def __init__(self, request: Request) -> None:
        self.prompt_tokens = len(request.prompt)
        self.is_short_question = request.is_short_question
        self.fingerprint = fingerprint(self.prompt_tokens, token_ids(request.prompt[-FINGERPRINT_TOKENS:]))
        self.first_token_s = 0.0
        self.whole_answer_s = 0.0
        self.error: str | None = None
        self.sent = time.monotonic()

    def elapsed_s(self) -> float:
        return time.monotonic() - self.sent


# Sends a request through a router.
Route = Callable[[Request], Awaitable[Measurement]]
Callback = Callable[[], Awaitable[object]]


def render(request: Request, form: Callable[[bytes], str]) -> bytes:
    """The request's body. `form` writes the prompt as JSON."""
    settings = f'"model": "{MODEL}", "stream": true, "max_tokens": {request.output_tokens}'
    return f'{{{settings}, "prompt": {form(request.prompt)}}}'.encode()


async def post(
    target: Target, body: bytes, measurement: Measurement, on_first_token: Callback | None = None
) -> Measurement:
    """Fills in the measurement. A failure becomes its `error`."""
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(LOOPBACK, target.port)
            with contextlib.closing(writer):
                writer.write(request_head(target, len(body)) + body)
                await read_answer(reader, measurement, on_first_token)
    except (OSError, EOFError) as error:
        measurement.error = repr(error)
    return measurement


def request_head(target: Target, body_bytes: int) -> bytes:
    lines = [
        "POST /v1/completions HTTP/1.1",
        f"Host: {LOOPBACK}:{target.port}",
        f"Authorization: Bearer {target.key}",
        "Content-Type: application/json",
        f"Content-Length: {body_bytes}",
        "Connection: close",
    ]
    return "\r\n".join([*lines, "", ""]).encode()


async def read_answer(reader: asyncio.StreamReader, measurement: Measurement, on_first_token: Callback | None) -> None:
    head = await read_head(reader)
    answer = bytearray()
    has_token = False
    async for part in read_body(reader, head):
        answer += part
        if not has_token and TOKEN_EVENT.search(answer):
            has_token = True
            measurement.first_token_s = measurement.elapsed_s()
            if on_first_token:
                await on_first_token()
    measurement.whole_answer_s = measurement.elapsed_s()

    is_whole = has_token and b"[DONE]" in answer and b'"error"' not in answer
    if head.subject != "200" or not is_whole:
        ending = answer[-ERROR_BYTES:].decode(errors="replace").strip()
        measurement.error = f"status {head.subject}: {ending}"
