"""A simulated engine that gives every running answer one token in each step, behind vLLM's HTTP API."""

import asyncio
import contextlib
import gc
import json
import multiprocessing
import signal
import time
from collections.abc import AsyncIterator, Iterator
from multiprocessing.connection import Connection

from tests.bench.routing.prompts import WORDS
from tests.bench.routing.server import ANSWER_TOKEN, PAGES, write_head
from tests.bench.routing.wire import LOOPBACK, read_body, read_head

LISTEN_BACKLOG = 4096


async def steps(step_ms: float) -> AsyncIterator[None]:
    """Steps that are late are left out, as in an engine that is slowed down."""
    step_s = step_ms / 1000
    while True:
        await asyncio.sleep(step_s - time.monotonic() % step_s)
        yield


def token_event(finish_reason: str | None) -> bytes:
    choice = {"index": 0, "text": f" {WORDS[ANSWER_TOKEN]}", "token_ids": [ANSWER_TOKEN]}
    chunk = {"id": "cmpl-1", "object": "text_completion", "choices": [choice | {"finish_reason": finish_reason}]}
    return f"data: {json.dumps(chunk)}\n\n".encode()


class Server:
    def __init__(self) -> None:
        self.remaining_tokens: dict[asyncio.StreamWriter, int] = {}

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            head = await read_head(reader)
            body = b"".join([part async for part in read_body(reader, head)])
            if head.subject == "/v1/completions":
                write_head(writer, "200 OK", "text/event-stream")
                self.remaining_tokens[writer] = json.loads(body)["max_tokens"]
                await reader.read()
            else:
                write_head(writer, "200 OK" if head.subject in PAGES else "404 Not Found", "application/json")
                writer.write(json.dumps(PAGES.get(head.subject, {})).encode())
        self.remaining_tokens.pop(writer, None)

    async def run(self, step_ms: float, pipe: Connection) -> None:
        listener = await asyncio.start_server(self.handle, LOOPBACK, 0, backlog=LISTEN_BACKLOG)
        pipe.send(listener.sockets[0].getsockname()[1])
        token = token_event(None)
        last_token = token_event("length") + b"data: [DONE]\n\n"
        async for _ in steps(step_ms):
            for writer, remaining in self.remaining_tokens.items():
                self.remaining_tokens[writer] -= 1
                if remaining > 1:
                    writer.write(token)
                elif remaining == 1:
                    writer.write(last_token)
                    writer.close()


@contextlib.contextmanager
def served(step_ms: float) -> Iterator[str]:
    """Runs the engine in a process of its own, and yields its URL."""
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.Process(target=serve, args=(step_ms, theirs), daemon=True)
    process.start()
    try:
        yield f"http://{LOOPBACK}:{ours.recv()}"
    finally:
        process.kill()
        process.join()


def serve(step_ms: float, pipe: Connection) -> None:
    # The parent handles Ctrl-C. A collection would delay a step.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()
    asyncio.run(Server().run(step_ms, pipe))
