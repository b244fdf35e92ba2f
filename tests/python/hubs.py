"""A hub with one repository. It answers the requests of huggingface_hub 2.8 and of modelscope 1.40.

As on the real hubs, weights are redirected to another origin, and other files ignore ranges.
"""

import contextlib
import hashlib
import json
import os
import re
import select
import socket
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self
from urllib.parse import parse_qsl, quote, unquote, urlsplit

MODEL = "acme/Tiny"
COMMIT = "c0" * 20
WEIGHTS = (".safetensors", ".gguf")


class Hub(contextlib.ExitStack):
    """Tests plant faults by setting its fields."""

    def __init__(self, files: dict[str, bytes], tls: ssl.SSLContext | None = None) -> None:
        super().__init__()
        self.files = files
        self.tls = tls
        self.revisions = ["main", "master"]
        self.token = ""
        # What is sent, and which size is listed, instead of the true ones.
        self.damaged: dict[str, bytes] = {}
        self.sizes: dict[str, int] = {}
        # An answer with weights ends after this many bytes, or stalls until its client is gone.
        self.cut: int | None = None
        self.stalls = False
        self.has_ranges = True
        self.busy_answers = 0
        # The CDN answers 503 this many times, and then once 429 with this many seconds in `RateLimit`.
        self.failures = 0
        self.limited_for = 0
        # Each file that was asked for with its offset, the headers that the CDN saw, and the proxy's tunnels.
        self.downloads: list[tuple[str, int]] = []
        self.cdn_headers = ""
        self.tunnels = 0

    def __enter__(self) -> Self:
        self.url = self.listen(Api, self.tls)
        self.cdn = self.listen(Cdn, self.tls)
        self.proxy = self.listen(Proxy, None)
        return self

    def environment(self, **more: str) -> dict[str, str]:
        """Leads a program here, without the user's tokens and proxies."""
        kept = {name: value for name, value in os.environ.items() if not name.upper().endswith(("_TOKEN", "_PROXY"))}
        return kept | {"HF_ENDPOINT": self.url, "MODELSCOPE_ENDPOINT": self.url} | more

    def offsets(self) -> list[int]:
        """Where each request for weights began."""
        return [offset for path, offset in self.downloads if path.endswith(WEIGHTS)]

    def listen(self, handler: type["Handler"], tls: ssl.SSLContext | None) -> str:
        server = self.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), type("Bound", (handler,), {"hub": self})))
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        self.callback(server.shutdown)
        return f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"


class Handler(BaseHTTPRequestHandler):
    hub: Hub

    def answer(self, status: int, body: object = b"", **headers: object) -> None:
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in ({"content_length": len(content), "connection": "close"} | headers).items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()
        with contextlib.suppress(ConnectionError):
            self.wfile.write(content)

    def content(self, path: str, offset: int) -> bytes:
        self.hub.downloads.append((path, offset))
        return self.hub.damaged.get(path, self.hub.files[path])

    def log_message(self, format: str, *arguments: object) -> None:
        pass


class Api(Handler):
    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        if self.hub.busy_answers:
            self.hub.busy_answers -= 1
            self.answer(429, retry_after=0)
        elif "/acme/Renamed/" in url.path:
            self.answer(307, location=self.path.replace("acme/Renamed", MODEL))
        elif url.path.startswith("/api/v1/"):
            self.modelscope(url.path, query)
        else:
            self.hugging_face([unquote(part) for part in url.path.split("/")[1:]], int(query.get("cursor", 0)))

    def hugging_face(self, path: list[str], cursor: int) -> None:
        match path:
            case ["api", "models", "acme", "Tiny", "revision", revision]:
                if revision not in self.hub.revisions:
                    return self.answer(404, x_error_code="RevisionNotFound")
                self.answer(200, {"id": MODEL, "sha": COMMIT})
            case ["api", "models", "acme", "Tiny", "tree", commit] if commit == COMMIT:
                # There are always two pages. As at some mirrors, the link has another origin.
                link = "" if cursor else f'<{self.hub.cdn}/{"/".join(path)}?recursive=true&cursor=1>; rel="next"'
                self.answer(200, [self.entry(name) for name in list(self.hub.files)[cursor::2]], link=link)
            case ["acme", "Tiny", "resolve", commit, *file] if commit == COMMIT:
                if self.hub.token and self.headers["authorization"] != f"Bearer {self.hub.token}":
                    return self.answer(401, x_error_code="GatedRepo")
                self.file("/".join(file))
            case _:
                self.answer(401, {"error": "Invalid username or password."})

    def entry(self, path: str) -> dict[str, Any]:
        content = self.hub.files[path]
        size = self.hub.sizes.get(path, len(content))
        git_id = hashlib.sha1(b"blob %d\0%b" % (len(content), content)).hexdigest()
        lfs = {"oid": hashlib.sha256(content).hexdigest(), "size": size, "pointerSize": 134}
        entry: dict[str, Any] = {"type": "file", "path": path, "size": size, "oid": git_id}
        return entry | {"lfs": lfs} if path.endswith(WEIGHTS) else entry

    def modelscope(self, path: str, query: dict[str, str]) -> None:
        may_read = not self.hub.token or self.headers["cookie"] == f"m_session_id={self.hub.token}"
        route = path.removeprefix(f"/api/v1/models/{MODEL}/")
        if route not in ("repo", "repo/files") or not may_read or query["Revision"] not in self.hub.revisions:
            return self.answer(404, {"Code": 404, "Message": "record not found", "Success": False})
        if route == "repo":
            return self.file(query["FilePath"])
        files = [
            {"Path": name, "Type": "blob", "Size": len(content), "Sha256": hashlib.sha256(content).hexdigest()}
            for name, content in self.hub.files.items()
            if "/" not in name or query["Recursive"] == "True"
        ]
        folder = {"Path": "onnx", "Type": "tree", "Size": 0, "Sha256": ""}
        self.answer(200, {"Code": 200, "Data": {"Files": [folder, *files]}, "Success": True})

    def file(self, path: str) -> None:
        if path.endswith(WEIGHTS):
            self.answer(302, location=f"{self.hub.cdn}/{quote(path)}")
        else:
            self.answer(200, self.content(path, 0))


class Cdn(Handler):
    def do_GET(self) -> None:
        self.hub.cdn_headers += str(self.headers)
        if self.hub.failures:
            self.hub.failures -= 1
            return self.answer(503)
        if seconds := self.hub.limited_for:
            self.hub.limited_for = 0
            return self.answer(429, ratelimit=f'"resolvers";r=0;t={seconds}')
        # As Xet's bridge does for very large files.
        asked = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("range", ""))
        if not asked:
            return self.answer(400)
        offset = int(asked[1]) if self.hub.has_ranges else 0
        content = self.content(unquote(self.path[1:]), offset)
        rest = content[offset : int(asked[2]) + 1] if self.hub.has_ranges else content
        headers = {"content_range": f"bytes {offset}-{offset + len(rest) - 1}/{len(content)}"}
        status, headers = (206, headers) if self.hub.has_ranges else (200, {})
        self.answer(status, rest[: self.hub.cut], content_length=len(rest), **headers)
        if self.hub.stalls:
            select.select([self.connection], [], [])


class Proxy(Handler):
    def do_CONNECT(self) -> None:
        self.hub.tunnels += 1
        port = int(self.path.rpartition(":")[2])
        with socket.create_connection(("127.0.0.1", port)) as server, contextlib.suppress(ConnectionError):
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            peers = {server: self.connection, self.connection: server}
            while True:
                sender = select.select(list(peers), [], [])[0][0]
                if not (piece := sender.recv(1 << 16)):
                    return
                peers[sender].sendall(piece)
