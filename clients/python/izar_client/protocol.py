"""Signatures, errors, events and the decision to retry. No I/O, so both clients share it."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import os
import random
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypedDict
from urllib.parse import parse_qsl, quote, urlencode

import httpx

# Codes after which the same request may succeed.
PASSING = {40901, 42901, 50001, 50003, 50301}
# If the server asks for a longer wait, the application should decide.
LONGEST_WAIT_S = 60


class Answer(TypedDict):
    """An answer, or one event of a stream. docs/signed-api.md lists the fields of `data`."""

    code: int
    message: str
    data: dict[str, Any]


class APIError(Exception):
    """A request failed. `code` is None if no controller answered; `retry_after` is in seconds."""

    def __init__(
        self,
        code: int | None,
        message: str,
        http_status: int | None = None,
        retry_after: float | None = None,
        request_id: str | None = None,
    ) -> None:
        super().__init__(code, message)
        self.code, self.message, self.http_status = code, message, http_status
        self.retry_after, self.request_id = retry_after, request_id

    def __str__(self) -> str:
        return self.message if self.code is None else f"{self.code}: {self.message}"


def sign(secret_key: str, method: str, path: str, query: str, timestamp: str, nonce: str, body: bytes) -> str:
    """Returns the value of X-DS-Signature."""
    pairs = parse_qsl(query, keep_blank_values=True)
    pairs = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in pairs)
    query = "&".join(f"{name}={value}" for name, value in pairs)
    canonical = "\n".join([method, path, query, timestamp, nonce, hashlib.sha256(body).hexdigest()])
    return hmac.new(secret_key.encode(), canonical.encode(), hashlib.sha256).hexdigest()


@dataclass
class Settings:
    """What all calls of a client share."""

    access_key: str
    secret_key: str = field(repr=False)
    endpoints: list[str]
    max_retries: int
    # The endpoint that new calls try first.
    preferred: int = 0


class Call:
    """One request, across all its attempts."""

    def __init__(self, settings: Settings, method: str, route: str, fields: dict[str, Any]) -> None:
        given = {name: value for name, value in fields.items() if value is not None}
        # A retry must not add the same turn to a conversation again.
        once = given.pop("idempotency_key", "context_id" in given and secrets.token_hex(16))
        self.settings, self.method, self.path = settings, method, f"/api/v1/{route}"
        self.query, self.body = ("", json.dumps(with_images(given)).encode()) if method == "POST" else (urlencode(given), b"")
        self.headers = {"Content-Type": "application/json", "X-DS-AccessKey": settings.access_key}
        if once:
            self.headers["Idempotency-Key"] = once
        self.endpoint, self.failures = settings.preferred, 0
        self.untried = len(settings.endpoints) - 1 if settings.max_retries else 0
        self.unread, self.finished = b"", False

    def attempt(self) -> dict[str, Any]:
        """Signs the request anew, and returns it as arguments for httpx."""
        self.unread = b""
        timestamp, nonce = str(int(time.time())), secrets.token_hex(16)
        signature = sign(self.settings.secret_key, self.method, self.path, self.query, timestamp, nonce, self.body)
        headers = {**self.headers, "X-DS-Timestamp": timestamp, "X-DS-Nonce": nonce, "X-DS-Signature": signature}
        url = self.settings.endpoints[self.endpoint] + self.path + (f"?{self.query}" if self.query else "")
        return {"method": self.method, "url": url, "headers": headers, "content": self.body}

    def events(self, response: httpx.Response, received: bytes) -> Iterator[Answer]:
        """Yields the events that these bytes complete.

        It takes bytes because httpx also ends lines at U+2028 and U+0085, which an answer may contain.
        """
        *events, self.unread = (self.unread + received).split(b"\n\n")
        for event in events:
            lines = dict(line.partition(b": ")[::2] for line in event.split(b"\n"))
            if b"data" not in lines:
                continue
            chunk = read(response, lines[b"data"])
            self.finished = chunk["data"]["finish_reason"] is not None
            if b"id" in lines:
                self.headers["Last-Event-ID"] = lines[b"id"].decode()
                self.failures = 0
            # Other events only keep the connection alive.
            if b"id" in lines or self.finished:
                yield chunk

    def pause_after(self, error: APIError | httpx.TransportError) -> float:
        """Returns the seconds until the next attempt, or raises the error if there is none."""
        if not isinstance(error, APIError):
            error = APIError(None, f"no answer from {self.settings.endpoints[self.endpoint]}: {error!r}")
        is_down = error.code == 50301 or (error.code is None and (error.http_status or 500) >= 500)
        if is_down:
            self.endpoint = self.settings.preferred = (self.endpoint + 1) % len(self.settings.endpoints)
        if is_down and self.untried:
            # A lost site takes several endpoints with it, so the first round needs no pauses.
            self.untried -= 1
            return 0
        self.failures += 1
        pause = max(error.retry_after or 0, min(0.125 * 2**self.failures, 4))
        if not (is_down or error.code in PASSING) or self.failures > self.settings.max_retries or pause > LONGEST_WAIT_S:
            raise error
        return pause * random.uniform(1, 1.25)


def with_images(fields: Any) -> Any:
    """Encodes the `images` of a request and of its messages."""
    if not isinstance(fields, dict):
        return fields
    changes = (("images", encode_image), ("messages", with_images))
    lists = {name: list(map(change, fields[name])) for name, change in changes if isinstance(fields.get(name), (list, tuple))}
    return {**fields, **lists}


def encode_image(image: object) -> object:
    """Writes bytes, or the file at a path, as a data URL. The server finds out its format."""
    if isinstance(image, os.PathLike):
        image = Path(image).read_bytes()
    if not isinstance(image, (bytes, bytearray)):
        return image
    return f"data:;base64,{base64.b64encode(image).decode()}"


def read(response: httpx.Response, text: bytes) -> Answer:
    """Parses a body or an event. Raises APIError unless its code is 0."""
    status = response.status_code
    try:
        answer: Answer = json.loads(text)
        code, message, retry_after = answer["code"], answer["message"], answer["data"].get("retry_after")
    except (ValueError, LookupError, TypeError, AttributeError):
        # A proxy may have answered in place of a controller.
        code, message = None, f"status {status} from {response.url} is not an answer of the signed API"
        seconds = response.headers.get("Retry-After", "")
        retry_after = int(seconds) if seconds.isdecimal() else None
    if code != 0:
        raise APIError(code, message, status, retry_after, response.headers.get("X-Request-Id"))
    return answer
