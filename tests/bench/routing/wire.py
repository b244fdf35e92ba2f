"""Reads HTTP/1.1 messages, for the client and the engines. A full HTTP library would cost more than a router does."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

LOOPBACK = "127.0.0.1"
READ_BYTES = 1 << 16


@dataclass(frozen=True)
class Head:
    # The second word of the first line: a request's path, or a response's status.
    subject: str
    headers: dict[str, str]
    is_response: bool


async def read_head(reader: asyncio.StreamReader) -> Head:
    text = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    first, *lines = text.rstrip().split("\r\n")
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    return Head(first.split()[1], headers, first.startswith("HTTP/"))


async def read_body(reader: asyncio.StreamReader, head: Head) -> AsyncIterator[bytes]:
    """Yields the parts of a body as they arrive."""
    if head.headers.get("transfer-encoding") == "chunked":
        while size := int(await reader.readuntil(b"\r\n"), 16):
            yield (await reader.readexactly(size + 2))[:size]
        await reader.readline()
    elif "content-length" in head.headers:
        yield await reader.readexactly(int(head.headers["content-length"]))
    elif head.is_response:
        while part := await reader.read(READ_BYTES):
            yield part
