"""The blocking and the asynchronous client. They have the same methods."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from typing import Any, Generic, TypeVar
from urllib.parse import quote
from urllib.request import getproxies

import httpx

from .protocol import Answer, APIError, Call, Settings, read

# An answer, or something to await for one.
Result = TypeVar("Result")
CUT_OFF = "the stream ended before the answer was complete"
# A server that loses power closes no connection. With these options, it counts as gone after 3 to 4 s of silence from its kernel.
TCP_OPTIONS = {"TCP_KEEPIDLE": 1, "TCP_KEEPALIVE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 3000}
SOCKET_OPTIONS = [
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    *((socket.IPPROTO_TCP, getattr(socket, name), value) for name, value in TCP_OPTIONS.items() if hasattr(socket, name)),
]


class Base(Generic[Result]):
    def __init__(
        self,
        access_key: str | None = None,
        secret_key: str | None = None,
        endpoint: str | Sequence[str] | None = None,
        *,
        ca: str | os.PathLike[str] | None = None,
        timeout: float = 600,
        max_retries: int = 4,
    ) -> None:
        """Missing arguments come from IZAR_ACCESS_KEY, IZAR_SECRET_KEY, IZAR_ENDPOINT and SSL_CERT_FILE.

        `endpoint` is `https://host:port`, or several of them, as a list or separated by commas. `timeout` is the
        longest silence of a controller, in seconds.
        """
        endpoint = endpoint or environment("endpoint")
        endpoints = endpoint.split(",") if isinstance(endpoint, str) else endpoint
        self._settings = Settings(
            access_key or environment("access_key"),
            secret_key or environment("secret_key"),
            [url.strip().rstrip("/").removesuffix("/api/v1").removesuffix("/v1") for url in endpoints],
            max_retries,
        )
        self._options: dict[str, Any] = {
            "verify": ssl.create_default_context(cafile=ca),
            "timeout": httpx.Timeout(timeout, connect=min(timeout, 3)),
        }
        self._http: Any = self._connect()
        self.chat, self.contexts = Chat(self), Contexts(self)

    def embeddings(self, *, model: str, input: str | Sequence[str], **options: Any) -> Result:
        """Turns texts into vectors."""
        return self._call("POST", "embeddings", {"model_id": model, "input": input, **options})

    def models(self) -> Result:
        """Lists the models that this key may use."""
        return self._call("GET", "models", {})

    def usage(self, first_day: str | None = None, last_day: str | None = None) -> Result:
        """Lists the project's usage. Days are written as 2026-12-24."""
        return self._call("GET", "usage", {"from": first_day, "to": last_day})

    def _open(self, client: Any, transport: Any) -> Any:
        """Creates an httpx client. With a proxy in the environment, httpx chooses the transports."""
        direct = transport(verify=self._options["verify"], socket_options=SOCKET_OPTIONS)
        return client(mounts={} if getproxies() else {"all://": direct}, **self._options)

    def _connect(self) -> httpx.Client | httpx.AsyncClient:
        raise NotImplementedError

    def _call(self, method: str, route: str, fields: dict[str, Any]) -> Result:
        raise NotImplementedError


class Client(Base[Answer]):
    """A client whose calls block. Threads can share it."""

    def close(self) -> None:
        self._http.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _connect(self) -> httpx.Client:
        return self._open(httpx.Client, httpx.HTTPTransport)

    def _call(self, method: str, route: str, fields: dict[str, Any]) -> Answer:
        call = Call(self._settings, method, route, fields)
        while True:
            try:
                response = self._http.request(**call.attempt())
                return read(response, response.content)
            except (APIError, httpx.TransportError) as error:
                time.sleep(call.pause_after(error))


class AsyncClient(Base[Coroutine[Any, Any, Answer]]):
    """A client for asyncio."""

    async def close(self) -> None:
        await self._http.aclose()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _connect(self) -> httpx.AsyncClient:
        return self._open(httpx.AsyncClient, httpx.AsyncHTTPTransport)

    async def _call(self, method: str, route: str, fields: dict[str, Any]) -> Answer:
        call = Call(self._settings, method, route, fields)
        while True:
            try:
                response = await self._http.request(**call.attempt())
                return read(response, response.content)
            except (APIError, httpx.TransportError) as error:
                await asyncio.sleep(call.pause_after(error))


class Chat(Generic[Result]):
    """`options` are the other fields of a request, such as `messages`, `context_id` and `max_tokens`.

    Each of `images` is bytes, a `pathlib.Path`, a data URL, or the id of an uploaded file.
    """

    def __init__(self, client: Base[Result]) -> None:
        self._client = client

    def complete(self, *, model: str, prompt: str | None = None, **options: Any) -> Result:
        """Returns a whole answer."""
        if options.get("stream"):
            raise ValueError("for a stream, call stream_complete")
        return self._client._call("POST", "chat/complete", {"model_id": model, "prompt": prompt, **options})

    def stream_complete(self, *, model: str, prompt: str | None = None, **options: Any) -> Stream:
        """Returns the pieces of an answer, each exactly once."""
        fields = {"model_id": model, "prompt": prompt, **options, "stream": True}
        return Stream(self._client, Call(self._client._settings, "POST", "chat/complete", fields))


class Contexts(Generic[Result]):
    """The project's stored conversations."""

    def __init__(self, client: Base[Result]) -> None:
        self._client = client

    def list(self, after: str | None = None) -> Result:
        return self._client._call("GET", "contexts", {"after": after})

    def get(self, context_id: str, image: int | None = None) -> Result:
        """Returns its messages, or the image with this number."""
        return self._client._call("GET", f"contexts/{quote(context_id, safe='')}", {"image": image})

    def delete(self, context_id: str) -> Result:
        return self._client._call("DELETE", f"contexts/{quote(context_id, safe='')}", {})


class Stream:
    """A streamed answer. Both `for` and `async for` work, whichever client it came from."""

    def __init__(self, client: Base[Any], call: Call) -> None:
        self._client, self._call = client, call

    def __iter__(self) -> Iterator[Answer]:
        call, http = self._call, self._client._http
        with ExitStack() as stack:
            if not isinstance(http, httpx.Client):
                http = stack.enter_context(self._client._open(httpx.Client, httpx.HTTPTransport))
            while not call.finished:
                try:
                    with http.stream(**call.attempt()) as response:
                        if response.status_code != 200:
                            read(response, response.read())
                        for received in response.iter_bytes():
                            yield from call.events(response, received)
                    raise APIError(None, CUT_OFF)
                except (APIError, httpx.TransportError) as error:
                    if not call.finished:
                        time.sleep(call.pause_after(error))

    async def __aiter__(self) -> AsyncIterator[Answer]:
        call, http = self._call, self._client._http
        async with AsyncExitStack() as stack:
            if not isinstance(http, httpx.AsyncClient):
                http = await stack.enter_async_context(self._client._open(httpx.AsyncClient, httpx.AsyncHTTPTransport))
            while not call.finished:
                try:
                    async with http.stream(**call.attempt()) as response:
                        if response.status_code != 200:
                            read(response, await response.aread())
                        async for received in response.aiter_bytes():
                            for chunk in call.events(response, received):
                                yield chunk
                    raise APIError(None, CUT_OFF)
                except (APIError, httpx.TransportError) as error:
                    if not call.finished:
                        await asyncio.sleep(call.pause_after(error))


def environment(argument: str) -> str:
    variable = f"IZAR_{argument.upper()}"
    if not os.environ.get(variable):
        raise ValueError(f"pass {argument}, or set {variable}")
    return os.environ[variable]
