"""Chat streams for the `openai` package that resume by themselves when a controller fails.

    from izar_streams import Streams

    streams = Streams(["https://c1:8443/v1", "https://c2:8443/v1"], api_key="sk-izar-…", http_client=…)
    for chunk in streams.chat(model="m", messages=[{"role": "user", "content": "Hello"}]):
        print(chunk.choices[0].delta.content or "", end="")

Accepts the same arguments as `openai.OpenAI` and `chat.completions.create`, and yields the package's own chunks, each exactly
once. If a connection breaks, it repeats the request on the next controller, with the id of the last event. After `patience_s`
seconds without progress it gives up and raises the last exception. Errors that a retry cannot fix (a status below 500) are raised at once.
Needs Python 3.9 and `openai` 2 or newer.
"""

import json
import time

import openai
from openai.types.chat import ChatCompletionChunk


class BrokenOff(Exception):
    """The stream ended before the answer was complete."""


# Errors that another controller, or a later attempt, may not have.
PASSING = (BrokenOff, openai.APIConnectionError, openai.InternalServerError)


class Streams:
    def __init__(self, base_urls, patience_s=60.0, pause_s=0.2, **options):
        options = {"max_retries": 0, **options}
        self.clients = [openai.OpenAI(base_url=url, **options) for url in base_urls]
        self.patience_s, self.pause_s = patience_s, pause_s

    def chat(self, **request):
        """Yields the chunks of an answer."""
        place, stuck, tries = Place(), None, 0
        while True:
            try:
                yield from place.read(self.clients[tries % len(self.clients)], request)
                return
            except PASSING:
                tries += 1
                # A long prompt or an image may have taken minutes before the first failure.
                if stuck is None or stuck[0] != place.last_id:
                    stuck = (place.last_id, time.monotonic())
                if time.monotonic() - stuck[1] >= self.patience_s:
                    raise
                time.sleep(self.pause_s)


class Place:
    """The position in a stream."""

    def __init__(self):
        self.last_id = None

    def read(self, client, request):
        """Yields the remaining chunks. Raises BrokenOff if the stream ends before the answer is complete."""
        headers = {**(request.get("extra_headers") or {}), "X-Izar-Event-Ids": "true"}
        if self.last_id is not None:
            headers["Last-Event-ID"] = self.last_id
        request = {**request, "stream": True, "extra_headers": headers}
        # Without an id to resume from, the answer starts again. So chunks before the first id are held back until it arrives.
        waiting = []
        with client.chat.completions.with_streaming_response.create(**request) as response:
            for event_id, data in events(lines(body(response))):
                if data == "[DONE]":
                    yield from waiting
                    return
                event = json.loads(data)
                if "error" in event:
                    raise BrokenOff(event["error"].get("message"))
                waiting.append(ChatCompletionChunk.model_validate(event))
                self.last_id = event_id or self.last_id
                if self.last_id is not None:
                    yield from waiting
                    waiting = []
        raise BrokenOff("the connection closed before the answer was complete")


def body(response):
    """Yields the body's bytes. `openai` does not wrap these errors, and their classes depend on its HTTP library."""
    try:
        yield from response.iter_bytes()
    except Exception as error:
        raise BrokenOff(f"the connection broke: {error}") from error


def lines(pieces):
    """Splits bytes into lines. httpx's own method also splits at U+2028 and U+0085, which an answer may contain."""
    rest = b""
    for piece in pieces:
        *complete, rest = (rest + piece).split(b"\n")
        yield from (line.decode().rstrip("\r") for line in complete)


def events(lines):
    """Parses lines into events: (id or None, data)."""
    event_id, data = None, []
    for line in lines:
        if line.startswith("id:"):
            event_id = line[3:].strip()
        elif line.startswith("data:"):
            data.append(line[5:].strip())
        elif not line and data:
            yield event_id, "\n".join(data)
            event_id, data = None, []
