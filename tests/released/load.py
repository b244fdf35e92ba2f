"""Clients that keep both sites of a testbed busy. They never retry, so every failure counts."""

import contextlib
import itertools
import json
import threading
import time
from collections import Counter
from collections.abc import Iterator

from testbed import CONTROLLERS, Testbed

# `chat` is a route.
CHAT = {"model": "chat", "user": "teller", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 20}


class Load:
    """Each controller has a client, which alternates whole answers, streams and turns of a stored conversation."""

    def __init__(self, testbed: Testbed, key: str) -> None:
        self.testbed = testbed
        self.key = key
        self.expected = testbed.api(key, "POST /v1/chat/completions", CHAT)["choices"][0]["message"]["content"]
        self.answers: Counter[str] = Counter()
        self.failures: list[str] = []
        self.last_turns: dict[str, str] = {}
        self.is_over = threading.Event()
        self.in_service = {node: threading.Lock() for site in CONTROLLERS.values() for node in site}
        self.clients = [threading.Thread(target=self.keep_asking, args=[node]) for node in self.in_service]
        for client in self.clients:
            client.start()

    def stop(self) -> None:
        self.is_over.set()
        for client in self.clients:
            client.join()

    @contextlib.contextmanager
    def avoiding(self, node: str) -> Iterator[None]:
        """Takes a controller out of service once its request has ended, as a load balancer does."""
        with self.in_service[node]:
            yield

    def check(self) -> None:
        """Waits until every controller has answered each kind of request again."""
        wanted = {node: self.answers[node] + 3 for node in self.in_service}
        self.testbed.until("answers", lambda: bool(self.failures) or all(self.answers[n] >= wanted[n] for n in wanted))
        assert not self.failures, self.failures[:5]

    def keep_asking(self, node: str) -> None:
        for ask in itertools.cycle([self.whole, self.stream, self.converse]):
            # The pause lets `avoiding` take the lock.
            if self.is_over.wait(0.02):
                return
            with self.in_service[node]:
                try:
                    ask(node)
                    self.answers[node] += 1
                except Exception as error:
                    self.failures.append(f"{time.strftime('%T')} {node}: {error!r}")

    def whole(self, node: str) -> None:
        answer = self.testbed.api(self.key, "POST /v1/chat/completions", CHAT, node)
        assert answer["choices"][0]["message"]["content"] == self.expected, answer

    def stream(self, node: str) -> None:
        text = self.testbed.request(self.key, "POST /v1/chat/completions", {**CHAT, "stream": True}, node).text
        events = [line.removeprefix("data: ") for line in text.splitlines() if line.startswith("data: ")]
        assert events[-1:] == ["[DONE]"], text
        deltas = [choice["delta"] for event in events[:-1] for choice in json.loads(event)["choices"]]
        assert "".join(delta.get("content") or "" for delta in deltas) == self.expected, text

    def converse(self, node: str) -> None:
        """Conversations have two turns, so that they never outgrow the context."""
        previous = self.last_turns.pop(node, None)
        body = {"model": "chat", "input": "hi", "max_output_tokens": 16, "previous_response_id": previous}
        answer = self.testbed.api(self.key, "POST /v1/responses", {**body, "store": True, "user": node}, node)
        if previous is None:
            self.last_turns[node] = answer["id"]
