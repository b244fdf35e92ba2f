"""HTTP/1.1 as uvicorn speaks it: keep-alive, and server-sent events in chunks."""

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus
from typing import cast

encode = json.JSONEncoder(separators=(",", ":")).encode


@dataclass
class Request:
    method: str
    path: str
    headers: dict[str, str]
    body: bytes


class Connection(asyncio.Protocol):
    """Hands each request to `handle`, which calls either `reply`, or `begin`, `event` and `end`."""

    def __init__(self, handle: Callable[[Request, "Connection"], None], idle_seconds: float) -> None:
        self.handle = handle
        self.idle_seconds = idle_seconds
        self.idle: asyncio.TimerHandle | None = None
        self.received = b""
        self.keep_alive = True
        self.on_abort: Callable[[], None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if self.on_abort:
            self.on_abort()

    def data_received(self, data: bytes) -> None:
        if self.idle:
            self.idle.cancel()
        self.received += data
        head, complete, rest = self.received.partition(b"\r\n\r\n")
        if not complete:
            return
        first, *lines = head.decode("latin-1").split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        words, length = first.split(" "), headers.get("content-length", "0")
        if words[2:] != ["HTTP/1.1"] or "host" not in headers or "transfer-encoding" in headers or not length.isdigit():
            self.keep_alive = False
            self.reply(400, {"detail": "expected HTTP/1.1 with a Host, and a Content-Length for any body"})
        elif len(rest) >= int(length):
            self.received = rest[int(length) :]
            self.keep_alive = headers.get("connection", "").lower() != "close"
            self.handle(Request(words[0], words[1], headers, rest[: int(length)]), self)

    def reply(self, status: int, value: object = None) -> None:
        body, kind = ("", "") if value is None else (encode(value), "content-type: application/json\r\n")
        self._respond(status, f"content-length: {len(body)}\r\n{kind}\r\n{body}")
        self._rest()

    def reply_text(self, body: str) -> None:
        self._respond(200, f"content-length: {len(body)}\r\ncontent-type: text/plain\r\n\r\n{body}")
        self._rest()

    def begin(self) -> None:
        self._respond(200, "content-type: text/event-stream; charset=utf-8\r\ntransfer-encoding: chunked\r\n\r\n")

    def event(self, data: str) -> None:
        self.transport.write(f"{len(data) + 8:x}\r\ndata: {data}\n\n\r\n".encode())

    def end(self) -> None:
        self.on_abort = None
        self.event("[DONE]")
        self.transport.write(b"0\r\n\r\n")
        self._rest()

    def _respond(self, status: int, rest: str) -> None:
        line = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"
        self.transport.write(f"{line}\r\ndate: {formatdate(usegmt=True)}\r\nserver: uvicorn\r\n{rest}".encode())

    def _rest(self) -> None:
        delay = self.idle_seconds if self.keep_alive else 0
        self.idle = asyncio.get_running_loop().call_later(delay, self.transport.close)
