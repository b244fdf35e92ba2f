"""Clients that know only the Service, and retry. They chat and store files, and remember what they have stored."""

import contextlib
import pathlib
import ssl
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx2
import openai
from izar_streams import Streams

URL = "https://izar.izar.svc:8443/v1"
QUESTION = "What is the capital of France? Describe it."
TOKENS = 32
# How long a client retries, or waits for a byte. A busy machine may need minutes to load a model.
RETRY_S = 600
# The `openai` package waits up to 8 s before each.
RETRIES = RETRY_S // 8
# Between a client's requests, so that two cores are enough for the node too.
PAUSE_S = 0.5


class Traffic:
    def __init__(self, ca: pathlib.Path, key: str, model: str) -> None:
        self.model = model
        self.attempts = 0
        self.requests = 0
        # The content of every file that was accepted, by its id.
        self.files: dict[str, bytes] = {}
        self.counting = threading.Lock()

        tls = ssl.create_default_context(cafile=ca)
        self.http = httpx2.Client(verify=tls, trust_env=False, event_hooks={"request": [self.count_attempt]})
        self.api = openai.OpenAI(base_url=URL, api_key=key, http_client=self.http, timeout=RETRY_S, max_retries=RETRIES)
        self.streams = Streams([URL], patience_s=RETRY_S, api_key=key, http_client=self.http, timeout=RETRY_S)  # type: ignore[no-untyped-call]

    @contextlib.contextmanager
    def during(self, what: str) -> Iterator[None]:
        """Sends requests during the block. Fails if one fails, or if an answer differs from the undisturbed one."""
        expected = self.answer()
        ended = threading.Event()
        self.attempts = self.requests = 0

        def chat() -> None:
            answer = self.answer()
            assert answer == expected, f"{answer!r} is not {expected!r}"

        def repeat(request: Callable[[], None]) -> None:
            while not ended.wait(PAUSE_S):
                request()
                with self.counting:
                    self.requests += 1

        with ThreadPoolExecutor(3) as pool:
            clients = [pool.submit(repeat, request) for request in (chat, chat, self.store)]
            try:
                yield
            finally:
                ended.set()
            for client in clients:
                client.result()
        assert self.requests, "no request was sent"
        print(f"{what}: {self.requests} requests, {self.attempts - self.requests} retries", flush=True)

    def answer(self) -> str:
        messages = [{"role": "user", "content": QUESTION}]
        chunks = self.streams.chat(model=self.model, messages=messages, max_tokens=TOKENS, temperature=0)  # type: ignore[no-untyped-call]
        return "".join(choice.delta.content or "" for chunk in chunks for choice in chunk.choices)

    def store(self) -> None:
        content = str(uuid.uuid4()).encode()
        file = self.api.files.create(file=("note.txt", content), purpose="user_data")
        self.files[file.id] = content

    def read_files(self) -> dict[str, bytes]:
        return {file: self.api.files.content(file).read() for file in self.files}

    def count_attempt(self, _: httpx2.Request) -> None:
        with self.counting:
            self.attempts += 1
