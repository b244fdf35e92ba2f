"""Gives a test's cluster an object store, behind a relay that can fail in the ways of a store."""

# boto3 and `cluster` have no types.
# mypy: disable-error-code="import-not-found, no-untyped-call"

import contextlib
import http.client
import http.server
import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, TypedDict
from unittest import mock

import boto3

from cluster import IZAR, ROOT, Cluster, until
from waiting import HANG_LIMIT_S

BUCKET = "backups"
# Decides by method and path: "down", "slow", "full", "denied", "proxy" (no body), "garbled", or None for no fault.
# "locked" refuses parts without a checksum, as AWS does under object lock, and "plain" refuses checksums.
Fault = Callable[[str, str], str | None]
REFUSALS = {"full": (507, "StorageFull"), "denied": (403, "AccessDenied"), "proxy": (503, None)}
REFUSALS |= {"unchecked": (400, "InvalidRequest"), "checked": (501, "NotImplemented")}


class Store(TypedDict):
    port: int
    key_id: str
    secret: str


class Forward(http.server.BaseHTTPRequestHandler):
    """Passes one request on. A slow one still reaches the store, once the fault ends."""

    server: "Relay"

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        fault = self.server.fault(self.command, self.path)
        if fault == "down":
            return
        if fault == "slow":
            self.server.healed.wait()
        has_checksum = any(name.lower().startswith(("x-amz-checksum-", "content-md5")) for name in self.headers)
        if fault == "locked" and self.command == "PUT" and not has_checksum:
            fault = "unchecked"
        if fault == "plain" and has_checksum:
            fault = "checked"
        if fault in REFUSALS:
            status, code = REFUSALS[fault]
            content = f"<Error><Code>{code}</Code></Error>".encode() if code else b""
            headers = [("content-length", str(len(content)))]
        else:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.target)) as store:
                store.request(self.command, self.path, body or None, dict(self.headers))
                answer = store.getresponse()
                status, headers, content = answer.status, answer.getheaders(), answer.read()
        # Aliyun OSS ignores a range that goes beyond the object's end.
        asked = re.fullmatch(r"bytes=0-(\d+)", self.headers.get("range", ""))
        if status == 206 and asked and int(asked[1]) >= len(content):
            status, headers = 200, [(name, value) for name, value in headers if name.lower() != "content-range"]
        if fault == "garbled":
            content = content[::-1]
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("transfer-encoding", "connection"):
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = forward

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()


class Relay(http.server.ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, target: int) -> None:
        super().__init__(("127.0.0.1", 0), Forward)
        self.target = target
        self.fault: Fault = lambda *_: None
        self.healed = threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()


def connect(store: Store) -> Any:
    return boto3.client(
        "s3",
        endpoint_url=f"http://127.0.0.1:{store['port']}",
        region_name="us-east-1",
        aws_access_key_id=store["key_id"],
        aws_secret_access_key=store["secret"],
    )


class WithStore(Cluster):
    """Comes first among the bases of a test class."""

    uses_store = True
    store: Store
    s3: Any
    prefix: str
    relay: Relay

    @classmethod
    def open_store(cls) -> Store:
        """Starts the mock."""
        line = [sys.executable, str(ROOT / "tests/harness/store.py")]
        process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        cls.addClassCleanup(process.communicate)
        assert process.stdout
        store: Store = json.loads(process.stdout.readline())
        return store

    @classmethod
    def setUpClass(cls) -> None:
        cls.store = cls.open_store()
        cls.s3 = connect(cls.store)
        cls.prefix = cls.__name__
        cls.relay = Relay(cls.store["port"])
        cls.addClassCleanup(cls.relay.server_close)
        cls.addClassCleanup(cls.relay.shutdown)
        super().setUpClass()

    @classmethod
    def start(cls, seconds: int = HANG_LIMIT_S) -> None:
        if not cls.uses_store:
            super().start(seconds)
            return
        options = f"{cls.OPTIONS} --objects s3://{BUCKET}/{cls.prefix}"
        with mock.patch.dict(os.environ, cls.variables(), clear=True), mock.patch.object(cls, "OPTIONS", options):
            super().start(seconds)
        cls.wait_for_store()

    @classmethod
    def variables(cls, store: Store | None = None) -> dict[str, str]:
        """The environment that leads a program to the store, with its own key or that of `store`."""
        store = store or cls.store
        variables = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "IZAR_S3_"))}
        variables["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{cls.relay.server_port}"
        variables["AWS_ACCESS_KEY_ID"] = store["key_id"]
        variables["AWS_SECRET_ACCESS_KEY"] = store["secret"]
        return variables

    @classmethod
    def wait_for_store(cls) -> None:
        def works() -> bool:
            views = [cls.izar("objects", at) for at in range(len(cls.controllers()))]
            return all(view["active"] and view["folders"] and not view["problem"] for view in views)

        until(works)

    @classmethod
    def objects(cls, word: str = "/files/") -> set[str]:
        """The objects whose names have a word, or the id of a file."""
        pages = cls.s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=cls.prefix)
        names = (one["Key"] for page in pages for one in page.get("Contents", []))
        return {name for name in names if word.removeprefix("file-") in name}

    @contextlib.contextmanager
    def failing(self, fault: Fault) -> Iterator[None]:
        self.relay.healed.clear()
        self.relay.fault = fault
        try:
            yield
        finally:
            self.relay.fault = lambda *_: None
            self.relay.healed.set()
        self.wait_for_store()

    def output(self, words: str) -> str:
        """What a command prints for people, whatever its exit code."""
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()]
        return subprocess.run(line, capture_output=True, text=True, check=False).stdout
