"""Streamed completions with random prompts, for the step `load`."""

import contextlib
import http.client
import random
import socket
import threading
import time

from kit.cluster import COMPLETIONS, Cluster, Json, events
from kit.processes import Deadline, Failure, in_background, in_parallel

# Ranges of prompt lengths as shares of the longest, and how often each occurs.
PROMPT_MIX = {(0.0, 0.02): 5, (0.02, 0.3): 3, (0.3, 1.0): 2}


class Streams:
    def __init__(self, cluster: Cluster, deadline: Deadline, model: str, vocabulary: int) -> None:
        self.cluster = cluster
        self.deadline = deadline
        self.model = model
        self.vocabulary = range(10, vocabulary)

    def prompt(self, length: int) -> list[int]:
        return random.choices(self.vocabulary, k=length)

    def body(self, prompt: list[int], tokens: int) -> Json:
        sampling = {"max_tokens": tokens, "temperature": 0, "ignore_eos": True}
        return {"model": self.model, "prompt": prompt, "stream": True, **sampling}

    def text(self, prompt: list[int], tokens: int, begun: threading.Semaphore | None = None) -> str:
        """Returns a seeded sample, since random weights repeat one token when greedy. It releases `begun` once."""
        body = self.body(prompt, tokens) | {"temperature": 1, "seed": 1}
        pieces = []
        try:
            with self.cluster.request(self.deadline, COMPLETIONS, body) as response:
                for event in events(response):
                    pieces += [choice["text"] for choice in event["choices"]]
                    if begun and any(pieces):
                        begun.release()
                        begun = None
        finally:
            if begun:
                begun.release()
        return "".join(pieces)

    def decode_rate(self, streams: int, prompt_tokens: int, tokens: int) -> float:
        """Returns the tokens per second of all streams, from the pace of the last to begin, which meets no prompt."""

        def times(body: Json) -> tuple[float, float]:
            with self.cluster.request(self.deadline, COMPLETIONS, body) as response:
                next(events(response))
                first_s = time.perf_counter()
                # Parsing each event would make this client the bottleneck.
                rest = response.read()
                end_s = time.perf_counter()
            if b'"length"' not in rest[-2000:] and tokens > 1:
                raise Failure(f"a stream ended early: {rest[-300:]!r}")
            return first_s, end_s

        first_s, end_s = max(
            in_parallel(times, [self.body(self.prompt(prompt_tokens), tokens) for _ in range(streams)])
        )
        return streams * (tokens - 1) / (end_s - first_s)


class MixedTraffic:
    """Clients that each send one request after another, until `stop`. The first begins with the longest prompt."""

    def __init__(self, streams: Streams, clients: int, longest_prompt: int, longest_answer: int) -> None:
        self.streams = streams
        self.longest_prompt = longest_prompt
        self.longest_answer = longest_answer
        # The prompt lengths of the answers that have begun, and of those that have ended.
        self.started: list[int] = []
        self.finished: list[int] = []
        self.errors: list[str] = []
        self.stopping = threading.Event()
        self.connections: dict[int, http.client.HTTPSConnection] = {}
        self.clients = in_background(lambda: in_parallel(self.run_client, range(clients)))

    def run_client(self, client: int) -> None:
        generator = random.Random(client)
        length = self.longest_prompt if client == 0 else self.draw_length(generator)
        while not self.stopping.is_set():
            try:
                self.ask(client, length, generator.randint(self.longest_answer // 8 + 1, self.longest_answer))
            except (Failure, OSError, ValueError, http.client.HTTPException) as error:
                if not self.stopping.is_set():
                    self.errors.append(str(error) or repr(error))
                self.stopping.wait(1)
            length = self.draw_length(generator)

    def draw_length(self, generator: random.Random) -> int:
        [(low, high)] = generator.choices(list(PROMPT_MIX), list(PROMPT_MIX.values()))
        return max(int(generator.uniform(low, high) * self.longest_prompt), 1)

    def ask(self, client: int, length: int, tokens: int) -> None:
        cluster = self.streams.cluster
        body = self.streams.body(self.streams.prompt(length), tokens)
        with contextlib.closing(cluster.connect(self.streams.deadline)) as connection:
            self.connections[client] = connection
            for number, _ in enumerate(events(cluster.send(connection, COMPLETIONS, body))):
                if number == 0:
                    self.started.append(length)
        self.finished.append(length)

    def stop(self) -> None:
        """Hangs up on the running requests, which could take minutes."""
        self.stopping.set()
        while not self.clients.done() and self.streams.deadline.left_s():
            for connection in list(self.connections.values()):
                if sock := connection.sock:
                    with contextlib.suppress(OSError):
                        socket.socket.shutdown(sock, socket.SHUT_RDWR)
            time.sleep(0.1)
