"""Serves a simulated engine through the part of vLLM's HTTP API that routers use. It has no metrics."""

import asyncio
import contextlib
import json
import time
from dataclasses import dataclass

from .engine import Engine, Job
from .prompts import TOKEN_OF_WORD, WORDS, fingerprint
from .wire import read_body, read_head

MODEL = "model"
MAX_CONTEXT_TOKENS = 131_072
# Every answer repeats this token.
ANSWER_TOKEN = 5

MODEL_CARD = {"id": MODEL, "object": "model", "owned_by": "vllm", "max_model_len": MAX_CONTEXT_TOKENS}
PAGES: dict[str, object] = {
    "/health": {},
    "/version": {"version": "0.36.0"},
    "/v1/models": {"object": "list", "data": [MODEL_CARD]},
}


@dataclass(frozen=True)
class EngineRecord:
    """What an engine knows about a request that it answered."""

    fingerprint: str
    replica: int
    cached_tokens: int
    first_token_s: float


@dataclass
class Server:
    replica: int
    engine: Engine
    records: list[EngineRecord]

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answers one request. A client may leave at any time."""
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            head = await read_head(reader)
            arrived = time.monotonic()
            body = b"".join([part async for part in read_body(reader, head)])
            if head.subject == "/v1/completions":
                await self.complete(parse_job(body, arrived), writer)
            else:
                status = "200 OK" if head.subject in PAGES else "404 Not Found"
                write_head(writer, status, "application/json")
                writer.write(json.dumps(PAGES.get(head.subject, {})).encode())
            await writer.drain()

    async def complete(self, job: Job, writer: asyncio.StreamWriter) -> None:
        write_head(writer, "200 OK", "text/event-stream")
        async with contextlib.aclosing(self.engine.generate(job)) as positions:
            async for position in positions:
                choice = {
                    "index": 0,
                    "text": f" {WORDS[ANSWER_TOKEN]}",
                    "token_ids": [ANSWER_TOKEN],
                    "finish_reason": "length" if position + 1 == job.output_tokens else None,
                }
                write_event(writer, {"choices": [choice]})
                await writer.drain()

        usage = {
            "prompt_tokens": len(job.tokens),
            "completion_tokens": job.output_tokens,
            "prompt_tokens_details": {"cached_tokens": job.cached_tokens},
        }
        write_event(writer, {"choices": [], "usage": usage})
        writer.write(b"data: [DONE]\n\n")
        name = fingerprint(len(job.tokens), job.tokens)
        self.records.append(EngineRecord(name, self.replica, job.cached_tokens, job.first_token_s))


def parse_job(body: bytes, arrived: float) -> Job:
    request = json.loads(body)
    prompt = request["prompt"]
    if isinstance(prompt, str):
        prompt = [TOKEN_OF_WORD[word] for word in prompt.split()]
    return Job(prompt, request["max_tokens"], arrived)


def write_head(writer: asyncio.StreamWriter, status: str, content_type: str) -> None:
    writer.write(f"HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nConnection: close\r\n\r\n".encode())


def write_event(writer: asyncio.StreamWriter, event: object) -> None:
    writer.write(f"data: {json.dumps(event)}\n\n".encode())
