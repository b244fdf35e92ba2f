"""`izar dev`, as an operator and an application see it. All requests use TLS."""

import contextlib
import hashlib
import http.client
import json
import re
import signal
import ssl
import threading
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kit.processes import Deadline, Failure, Process, in_parallel, output_of

Json = dict[str, Any]

STOP_TIMEOUT_S = 5
HASHING_THREADS = 8
BOUNDARY = "izar-kit-boundary"
COMPLETIONS = "/v1/completions"
# How an engine says that it has given up a fast path.
FALL_BACK = re.compile(r".*(?:replace the tensor cores|replace graphs).*")


class Cluster:
    def __init__(self, program: Path, folder: Path, process: Process) -> None:
        self.program = program
        self.folder = folder
        self.process = process
        self.ready: Json = {}
        self.imported: set[str] = set()
        # A controller runs one import at a time.
        self.import_lock = threading.Lock()

    def wait_until_ready(self, deadline: Deadline) -> None:
        ready_file = self.folder / "ready.json"
        deadline.until("izar dev", lambda: ready_file.exists() or self.process.has_ended())
        if self.process.has_ended():
            raise Failure(self.process.describe(self.process.popen.returncode))
        self.ready = json.loads(ready_file.read_text())
        self.tls = ssl.create_default_context(cafile=self.ready["ca"])
        self.socket = next(one["admin_socket"] for one in self.ready["processes"] if one["role"] == "controller")

    def stop(self) -> None:
        """If `izar dev` has to be killed, its daemons notice that and end."""
        self.process.popen.send_signal(signal.SIGINT)
        self.process.wait(Deadline(STOP_TIMEOUT_S))

    def izar(self, deadline: Deadline, *words: str | Path | int) -> Any:
        return json.loads(self.izar_text(deadline, *words, "--json"))

    def izar_text(self, deadline: Deadline, *words: str | Path | int) -> str:
        return output_of(self.program, *words, "--socket", self.socket, timeout_s=deadline.left_s())

    def import_model(self, deadline: Deadline, name: str, path: Path) -> None:
        """Imports a model without copying its weights.

        The controller and the agent would each keep a copy, which takes minutes and fills the disk. Both name their
        files by SHA-256, and accept one that is there already, so they get links. They still verify the content.
        """
        if name in self.imported:
            return
        files = sorted(path.resolve().glob("*.safetensors"))
        by_hash = dict(zip(in_parallel(sha256, files, HASHING_THREADS), files, strict=True))
        with self.import_lock:
            if name not in self.imported:
                self.link_files("c1", by_hash)
                self.izar_text(deadline, "models", "import", path, "--name", name)
                # Not sooner, because an agent deletes the files that belong to no model.
                self.link_files("a1", by_hash)
                self.imported.add(name)

    def link_files(self, node: str, by_hash: dict[str, Path]) -> None:
        for digest, file in by_hash.items():
            with contextlib.suppress(FileExistsError):
                (self.folder / node / "data/blobs" / digest).symlink_to(file)

    def import_adapter(self, deadline: Deadline, deployment: str, folder: Path) -> str:
        """Returns the adapter's name."""
        access = ("--ready-file", self.folder / "ready.json")
        return str(self.izar(deadline, "tune", "import", folder, "--model", deployment, *access)["id"])

    @contextlib.contextmanager
    def deployed(self, deadline: Deadline, model: str, name: str, *options: str | int) -> Iterator[None]:
        """Serves an imported model as `name`, without drafts. A worker that uses slower kernels is a failure."""
        try:
            self.deploy(deadline, model, name, "--draft=none", *options)
            yield
            self.refuse_fall_back(deadline, name)
        finally:
            with contextlib.suppress(Failure):
                self.izar_text(Deadline(STOP_TIMEOUT_S), "models", "undeploy", name, "--yes")

    def deploy(self, deadline: Deadline, model: str, name: str, *options: str | int) -> None:
        try:
            self.izar_text(deadline, "models", "deploy", model, "--name", name, "--wait", *options)
        except Failure as error:
            details = [f"{one['state']}: {one['detail']}" for one in self.workers(Deadline(STOP_TIMEOUT_S), name)]
            raise Failure("\n".join([*details, str(error)])) from None

    def refuse_fall_back(self, deadline: Deadline, name: str) -> None:
        for worker in self.workers(deadline, name):
            if worker["state"] == "ready" and FALL_BACK.search(worker["detail"]):
                raise Failure(f"the worker fell back: {worker['detail']}")

    def workers(self, deadline: Deadline, name: str) -> list[Json]:
        deployments = self.izar(deadline, "models", "list")["deployments"]
        return [worker for one in deployments if one["name"] == name for worker in one["workers"]]

    def metrics(self, deadline: Deadline, deployment: str) -> dict[str, float]:
        """Returns the sum of each metric, without the series of other deployments."""
        sums: dict[str, float] = {}
        for name, labels, value in re.findall(r"^(\w+)(\{.*\})? (\S+)$", self.izar_text(deadline, "metrics"), re.M):
            if "deployment=" not in labels or f'deployment="{deployment}"' in labels:
                sums[name] = sums.get(name, 0.0) + float(value)
        return sums

    def log(self) -> str:
        return "".join(path.read_text(errors="replace") for path in sorted(self.folder.glob("logs/*")))

    def connect(self, deadline: Deadline) -> http.client.HTTPSConnection:
        address = urllib.parse.urlsplit(self.ready["endpoint"]).netloc
        return http.client.HTTPSConnection(address, timeout=deadline.left_s() + 0.1, context=self.tls)

    def send(self, connection: http.client.HTTPSConnection, route: str, body: Json | bytes) -> http.client.HTTPResponse:
        """A body of bytes is a `form`."""
        kind = f"multipart/form-data; boundary={BOUNDARY}" if isinstance(body, bytes) else "application/json"
        headers = {"Authorization": f"Bearer {self.ready['key']}", "Content-Type": kind}
        connection.request("POST", route, body if isinstance(body, bytes) else json.dumps(body).encode(), headers)
        response = connection.getresponse()
        if response.status != 200:
            raise Failure(f"{route} answered {response.status}: {response.read().decode()[:300]}")
        return response

    @contextlib.contextmanager
    def request(self, deadline: Deadline, route: str, body: Json | bytes) -> Iterator[http.client.HTTPResponse]:
        with contextlib.closing(self.connect(deadline)) as connection:
            try:
                yield self.send(connection, route, body)
            except TimeoutError:
                raise Failure(f"{route} did not answer before the deadline") from None

    def complete(self, deadline: Deadline, model: str, prompt: list[int], **fields: object) -> Json:
        with self.request(deadline, COMPLETIONS, {"model": model, "prompt": prompt, **fields}) as response:
            choice: Json = json.load(response)["choices"][0]
        return choice

    def score(self, deadline: Deadline, model: str, tokens: list[int]) -> list[float]:
        """Returns the log-probability of each token but the first."""
        choice = self.complete(deadline, model, tokens, echo=True, logprobs=0, max_tokens=0)
        return list(choice["logprobs"]["token_logprobs"][1:])


def events(response: http.client.HTTPResponse) -> Iterator[Json]:
    """Yields the events of a stream, and fails unless it ends properly."""
    for line in response:
        if line.startswith(b"data: [DONE]"):
            return
        if line.startswith(b"data: "):
            event = json.loads(line.removeprefix(b"data: "))
            if "error" in event:
                raise Failure(f"a stream ended with an error: {event['error']}")
            yield event
    raise Failure("a stream broke off")


def form(fields: dict[str, str], file: bytes) -> bytes:
    parts = {f'name="{name}"': value.encode() for name, value in fields.items()}
    parts['name="file"; filename="file"'] = file
    head = f"--{BOUNDARY}\r\nContent-Disposition: form-data; "
    body = b"".join(f"{head}{name}\r\n\r\n".encode() + content + b"\r\n" for name, content in parts.items())
    return body + f"--{BOUNDARY}--\r\n".encode()


def sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
