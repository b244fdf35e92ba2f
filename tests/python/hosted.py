"""A stand-in for DeepSeek's API, after its documentation: its errors, its keep-alive lines and its events."""

import http.server
import json
import socket
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from services import Server

SECRET = "sk-0f3a9c1d7b2e48a6b5c4d3e2f1a09876"
KEEP_ALIVE = b": keep-alive\n\n"
USAGE = {"prompt_tokens": 11, "completion_tokens": 7, "prompt_cache_hit_tokens": 3}
USAGE_DETAILS = {"completion_tokens_details": {"reasoning_tokens": 2}}

Json = dict[str, Any]
Script = tuple[int, str] | list[bytes] | Iterator[bytes] | Callable[[Json], Iterable[bytes]]


def event(delta: Json, finish: str | None = None, usage: Json | None = None) -> bytes:
    choice = {"index": 0, "delta": delta, "logprobs": None, "finish_reason": finish}
    chunk = {"id": "1f633d8b", "object": "chat.completion.chunk", "choices": [choice], "usage": usage}
    return f"data: {json.dumps(chunk, ensure_ascii=False)}\n\n".encode()


def says(text: str, usage: Json | None = USAGE) -> list[bytes]:
    """An answer with one event for each character."""
    return [*(event({"content": one}) for one in text), event({"content": ""}, "stop", usage), b"data: [DONE]\n\n"]


def calls(name: str, arguments: Iterable[str]) -> list[bytes]:
    """A tool call with one event for each piece of its arguments."""
    functions = [{"name": name}, *({"arguments": piece} for piece in arguments)]
    pieces = [event({"tool_calls": [{"index": 0, "function": function}]}) for function in functions]
    return [*pieces, event({}, "tool_calls", USAGE), b"data: [DONE]\n\n"]


class Provider(Server):
    """Answers as DeepSeek would, unless `script` has a status with a message, or has or makes a stream's pieces."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self.reset()
        super().__init__(tls)

    def reset(self) -> None:
        self.script: Script | None = None
        self.connections = 0
        self.requests: list[tuple[dict[str, str], Json]] = []
        self.closed = threading.Event()

    def settings(self, name: str) -> str:
        """A controller's settings for it, if it has no TLS."""
        url = f"http://127.0.0.1:{self.port}"
        return f'\n[providers.{name}]\nurl = "{url}"\nflavor = "deepseek"\nmodels = ["deepseek-chat"]\n'

    def talk(self, connection: socket.socket) -> None:
        self.connections += 1
        closed = self.closed
        try:
            with self.secure(connection) as secured:
                Handler(secured, ("", 0), self)
        finally:
            closed.set()

    def stall(self) -> Iterator[bytes]:
        """Keep-alives until the caller hangs up."""
        closed = self.closed
        while not closed.wait(0.05):
            yield KEEP_ALIVE


class Handler(http.server.BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(({name.lower(): value for name, value in self.headers.items()}, body))
        script = self.server.script or self.refusal(body) or answer(body)
        if callable(script):
            script = list(script(body))
        if isinstance(script, tuple):
            error = json.dumps({"error": {"message": script[1], "param": None}}).encode()
            self.send_response_only(script[0])
            self.send_header("Location", f"https://localhost:{self.server.port}/chat/completions")
            self.send_header("Content-Length", str(len(error)))
            script = [error]
        else:
            self.send_response_only(200)
        self.end_headers()
        self.wfile.writelines(script)

    def refusal(self, body: Json) -> tuple[int, str] | None:
        calling = [one for one in body["messages"] if "tool_calls" in one]
        ids = {call["id"] for one in calling for call in one["tool_calls"]}
        results = {one["tool_call_id"] for one in body["messages"] if one["role"] == "tool"}
        checks = [
            (self.path == "/chat/completions", 404, "no such path"),
            (self.headers["Authorization"] == f"Bearer {SECRET}", 401, "wrong key"),
            (body["model"] == "deepseek-chat", 400, "no such model"),
            (ids == results, 400, "tool_calls need their results"),
            (not thinks(body) or all("reasoning_content" in one for one in calling), 400, "no reasoning_content"),
            (body.get("response_format", {}).get("type") != "json_schema", 400, "no such response_format"),
        ]
        return next(((status, message) for holds, status, message in checks if not holds), None)


def thinks(body: Json) -> bool:
    return body.get("thinking") == {"type": "enabled"}


def answer(body: Json) -> Iterator[bytes]:
    yield from [KEEP_ALIVE, b"\n", event({"role": "assistant", "content": ""})]
    if thinks(body):
        yield from (event({"content": None, "reasoning_content": one}) for one in "想一想")
    if "tools" not in body or body["messages"][-1]["role"] == "tool":
        yield from says("晴，21 度", USAGE | USAGE_DETAILS)
        return
    function = {"name": body["tools"][0]["function"]["name"], "arguments": ""}
    yield event({"tool_calls": [{"index": 0, "id": "call_00_a", "type": "function", "function": function}]})
    for one in '{"city": "北京"}':
        yield event({"tool_calls": [{"index": 0, "function": {"arguments": one}}]})
    yield from [event({"content": ""}, "tool_calls", USAGE), b"data: [DONE]\n\n"]
