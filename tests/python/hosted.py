"""A stand-in for DeepSeek's API. Its own `deepseek-recipe` validates the requests; the events follow its manual."""

import http.server
import json
import socket
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from services import Server

SECRET = "sk-0f3a9c1d7b2e48a6b5c4d3e2f1a09876"
# The API's names, and those that the validator has for them.
MODELS = {"deepseek-flash": "DeepSeek-V4.1-Flash", "deepseek-v4-pro": "DeepSeek-V4-Pro"}
KEEP_ALIVE = b": keep-alive\n\n"
USAGE = {"prompt_tokens": 11, "completion_tokens": 7, "prompt_cache_hit_tokens": 3}
USAGE_DETAILS = {"completion_tokens_details": {"reasoning_tokens": 2}}

Json = dict[str, Any]
# A status with a message, or with a whole body.
Refusal = tuple[int, str | Json]
Script = Refusal | list[bytes] | Iterator[bytes] | Callable[[Json], Iterable[bytes] | Refusal]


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


def completion(message: Json, finish: str = "stop") -> list[bytes]:
    """An answer without a stream, with the fields of llama-server's."""
    choice = {"finish_reason": finish, "index": 0, "message": {"role": "assistant", "content": None, **message}}
    return [json.dumps({"choices": [choice], "object": "chat.completion", "usage": USAGE}).encode()]


class Provider(Server):
    """Answers as DeepSeek would, unless `script` has a status with a message, or has or makes a stream's pieces."""

    request_queue_size = 64

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self.reset()
        super().__init__(tls)

    def reset(self) -> None:
        self.script: Script | None = None
        self.headers: dict[str, str] = {}
        self.connections = 0
        self.requests: list[tuple[dict[str, str], Json]] = []
        self.closed = threading.Event()

    def settings(self, name: str) -> str:
        """A controller's settings for it, if it has no TLS."""
        url = f"http://127.0.0.1:{self.port}"
        return f'\n[providers.{name}]\nurl = "{url}"\nflavor = "deepseek"\nmodels = ["deepseek-flash"]\n'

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
        script: Script | Iterable[bytes] = self.server.script or self.refusal(body) or answer(body)
        if callable(script):
            script = script(body)
        if isinstance(script, tuple):
            error = json.dumps({"error": {"message": script[1]}} if isinstance(script[1], str) else script[1]).encode()
            self.send_response_only(script[0])
            self.send_header("Location", f"https://localhost:{self.server.port}/chat/completions")
            self.send_header("Content-Length", str(len(error)))
            script = [error]
        else:
            self.send_response_only(200)
        for header in self.server.headers.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.writelines(script)

    def refusal(self, body: Json) -> Refusal | None:
        if self.path != "/chat/completions":
            return 404, "no such path"
        if self.headers["Authorization"] != f"Bearer {SECRET}":
            return 401, "wrong key"
        return validate(body)


def validate(body: Json) -> Refusal | None:
    """What DeepSeek has against a request."""
    # Suites that only script their answers do not have this package.
    import deepseek_recipe as recipe

    options = recipe.ConversionOptions(reasoning_content_behavior=recipe.ReasoningContentBehavior.Reject)
    try:
        recipe.ChatCompletionRequest(body | {"model": MODELS.get(body["model"], body["model"])}).convert(options)
    except recipe.ConversionError as error:
        return error.status_code, json.loads(error.body)
    except ValueError as error:
        return 400, str(error)
    return None


def thinks(body: Json) -> bool:
    return body.get("thinking") != {"type": "disabled"}


def answer(body: Json) -> Iterator[bytes]:
    yield from [KEEP_ALIVE, b"\n", event({"role": "assistant", "content": ""})]
    if thinks(body):
        yield from (event({"content": None, "reasoning_content": one}) for one in "想一想")
    if "tools" not in body or body["messages"][-1]["role"] == "tool":
        yield from says('{"city": "北京"}' if "response_format" in body else "晴，21 度", USAGE | USAGE_DETAILS)
        return
    function = {"name": body["tools"][0]["function"]["name"], "arguments": ""}
    yield event({"tool_calls": [{"index": 0, "id": "call_00_a", "type": "function", "function": function}]})
    for one in '{"city": "北京"}':
        yield event({"tool_calls": [{"index": 0, "function": {"arguments": one}}]})
    yield from [event({"content": ""}, "tool_calls", USAGE), b"data: [DONE]\n\n"]
