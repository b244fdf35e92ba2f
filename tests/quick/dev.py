"""Runs `izar dev` for one class of tests, and calls it with nothing but the standard library."""

import json
import os
import shlex
import signal
import ssl
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any, TypeVar

sys.path.append(str(Path(__file__).resolve().parents[1] / "python"))

import echo_holds  # type: ignore[import-not-found]
from waiting import HANG_LIMIT_S, poll  # type: ignore[import-not-found]

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[2]
IZAR = os.environ.get("IZAR", str(ROOT / "target/debug/izar"))
CHAT = "POST /v1/chat/completions"


class Refused(Exception):
    """A command failed, or a request did. For a request, the message begins with the status."""


@dataclass
class Client:
    """Calls one controller with one key. A route is like `GET /v1/models`."""

    address: str
    ca: str
    key: str

    def say(self, prompt: str = "hello", **fields: Any) -> str:
        content: str = self.call(CHAT, chat(prompt, **fields))["choices"][0]["message"]["content"]
        return content

    def call(self, route: str, body: Any = None) -> Any:
        with self.open(route, body) as response:
            return json.load(response)

    def stream(self, body: dict[str, Any], after: str | None = None) -> Iterator[Any]:
        """Yields the events of a chat, or those after an event id. Raises if the stream is cut short."""
        with self.open(CHAT, body | {"stream": True}, {"Last-Event-ID": after} if after else None) as response:
            for line in response:
                if line.strip() == b"data: [DONE]":
                    return
                if line.startswith(b"data: "):
                    event = json.loads(line.removeprefix(b"data: "))
                    assert "error" not in event, event
                    yield event
        raise ConnectionError("the stream ended without [DONE]")

    def open(self, route: str, body: Any, headers: dict[str, str] | None = None) -> HTTPResponse:
        trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        trust.load_verify_locations(self.ca)
        connection = HTTPSConnection(self.address, context=trust, timeout=HANG_LIMIT_S)
        usual = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/json", "Connection": "close"}
        method, path = route.split()
        connection.request(method, path, None if body is None else json.dumps(body), usual | (headers or {}))
        response = connection.getresponse()
        if response.status != 200:
            raise Refused(f"{response.status} {response.read().decode()}")
        return response


class Dev(unittest.TestCase):
    """A cluster that serves the echo model, whose answer depends on every byte of the prompt."""

    OPTIONS = ""
    # The controller that gets commands and requests, unless another is named.
    NODE = "c1"
    maxDiff = None
    folder: Path
    process: subprocess.Popen[bytes]

    @classmethod
    def setUpClass(cls) -> None:
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="izar-quick-")))
        cls.start("--api-port 0")

    @classmethod
    def start(cls, options: str = "") -> None:
        ready, log = cls.folder / "ready.json", cls.folder / "dev.log"
        ready.unlink(missing_ok=True)
        words = f"dev --model echo --dir cluster --ready-file ready.json {cls.OPTIONS} {options}"
        with log.open("wb") as output:
            cls.process = cls.spawn(words, stdout=output, stderr=output)
        cls.addClassCleanup(cls.stop)
        until(lambda: ready.exists() or cls.process.poll() is not None)
        assert ready.exists(), f"izar dev ended:\n{log.read_text()}"

    @classmethod
    def stop(cls) -> None:
        cls.process.send_signal(signal.SIGINT)
        try:
            cls.process.wait(HANG_LIMIT_S)
        finally:
            cls.process.kill()

    @classmethod
    def spawn(cls, words: str, **streams: Any) -> subprocess.Popen[bytes]:
        # The user's own `izar dev` may be running, and their IZAR_* variables may name a real cluster.
        environment = {"PATH": os.environ["PATH"], "HOME": str(cls.folder), "XDG_RUNTIME_DIR": str(cls.folder)}
        environment |= echo_holds.environment(cls.folder)
        line = [IZAR, *shlex.split(words)]
        return subprocess.Popen(line, cwd=cls.folder, env=environment, stdin=subprocess.DEVNULL, **streams)

    def izar(self, words: str, node: str = "") -> Any:
        """Runs a command in the test's folder, and returns its JSON."""
        line = f"--json --socket cluster/{node or self.NODE}/admin.sock {words}"
        with self.spawn(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as command:
            try:
                output, errors = command.communicate(timeout=HANG_LIMIT_S)
            finally:
                command.kill()
        if command.returncode != 0:
            raise Refused(f"izar {words}: {(output + errors).decode()}")
        return json.loads(output)

    def hold(self, tokens: int) -> AbstractContextManager[object]:
        """During a block, the echo model's answers stop after this many tokens."""
        held: AbstractContextManager[object] = echo_holds.hold(self.folder, tokens)
        return held

    def client(self, key: str = "", node: str = "") -> Client:
        address = self.processes("controller")[node or self.NODE]["endpoint"].removeprefix("https://")
        return Client(address, self.ready()["ca"], key or self.ready()["key"])

    def new_project(self, name: str) -> Client:
        self.izar(f"tenants set {name}")
        self.izar(f"projects set {name} --tenant {name}")
        return self.client(self.izar(f"keys create --project {name}")["key"])

    def processes(self, role: str) -> dict[str, Any]:
        return {process["id"]: process for process in self.ready()["processes"] if process["role"] == role}

    def ready(self) -> Any:
        return json.loads((self.folder / "ready.json").read_bytes())

    def deployment(self, name: str) -> Any:
        return next(one for one in self.izar("models list")["deployments"] if one["name"] == name)


def chat(prompt: str = "hello", **fields: Any) -> dict[str, Any]:
    return {"model": "echo", "messages": [{"role": "user", "content": prompt}], "max_tokens": 12, **fields}


def text(events: Iterable[Any]) -> str:
    return "".join(choice["delta"].get("content") or "" for event in events for choice in event["choices"])


def until(condition: Callable[[], T | None]) -> T:
    """Waits until `condition` returns something true. A failed request or command counts as false."""
    result: T = poll(condition, tolerated=(Refused, OSError, HTTPException))
    return result
