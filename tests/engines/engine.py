"""What both mocks share: a predictable model, a batch that steps on time, and the common routes."""

import asyncio
import base64
import json
import os
import re
import time
from abc import ABC, abstractmethod
from bisect import insort
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import faults
from schema import Invalid, Json, decode, require
from wire import Connection, Request, encode

CACHE_BLOCK = 16


def log(event: str, **facts: object) -> None:
    if folder := os.environ.get("MOCK_LOG"):
        with open(f"{folder}/{os.getpid()}.jsonl", "a") as file:
            file.write(encode({"event": event, **facts}) + "\n")


@dataclass(eq=False)
class Answer:
    connection: Connection
    prompt: list[int]
    limit: int
    stops: list[int]
    least: int
    # Lower goes first.
    priority: int
    # Is given the newest tokens, after `tokens` and `finish` have been updated.
    send: Callable[["Answer", list[int]], None]
    # The tokens that it begins with, because a grammar or a bias demands them.
    script: list[int]
    tokens: list[int] = field(default_factory=list)
    finish: str | None = None
    # The tokens of its prompt that were read.
    read: int = 0


@dataclass(frozen=True)
class Gauges:
    """The scheduler's state, which changes only with a step."""

    running: int = 0
    waiting: int = 0
    used_tokens: int = 0


class Engine(ABC):
    # The routes that generate.
    routes: tuple[str, ...]
    keep_alive_variable: str
    default_port: int
    # Where the ranks of a multi-node engine meet.
    head: tuple[str, int]
    key: str | None

    def __init__(self, flags: Json, model: str, context: int | None, batch: int, cards: int) -> None:
        self.flags, self.folder, self.batch = flags, Path(model), batch
        require((self.folder / "config.json").is_file(), f"{model} is not a folder with a config.json")
        config = json.loads((self.folder / "config.json").read_bytes())
        config |= config.get("text_config", {})
        self.name: str = flags.get("served-model-name", model)
        self.vocabulary: int = config.get("vocab_size", 2**31)
        longest = config.get("max_position_embeddings", context or 2048)
        self.context: int = context or longest
        require(self.context <= longest or config.get("rope_scaling"), f"the model's context is only {longest} tokens")
        self.nodes: int = flags.get("nnodes", 1)
        self.rank: int = flags.get("node-rank", 0)
        require(self.rank < self.nodes, "--node-rank must be below --nnodes")
        require(cards % self.nodes == 0, f"--nnodes must divide the world size, {cards}")

        eos = config.get("eos_token_id")
        ids = range(1000 if self.vocabulary > 1000 else 0, min(5000, self.vocabulary))
        self.ordinary = [token for token in ids if token not in (eos if isinstance(eos, list) else [eos])]
        self.eos: int = (eos[0] if isinstance(eos, list) else eos) or 0
        self.ignores = os.environ.get("MOCK_IGNORES", "").split()
        self.period = float(os.environ.get("MOCK_TOKEN_MS", 5)) / 1000
        self.chunk = int(os.environ.get("MOCK_CHUNK", 10**9))
        self.capacity = int(os.environ.get("MOCK_CACHE", 10**9))
        self.gauges = Gauges()
        self.cache: set[int] = set()
        self.waiting: list[Answer] = []
        self.running: list[Answer] = []
        self.timer: asyncio.TimerHandle | None = None
        self.hung = False
        self.is_dead = False

    @abstractmethod
    def guards(self, path: str) -> bool:
        """Whether `path` needs the key."""

    @abstractmethod
    def refusal(self, message: str, streaming: bool) -> Json:
        """The error for a bad request, before or within its stream."""

    @abstractmethod
    def check(self, body: Json) -> None:
        """Raises `Invalid` for what the engine refuses before the stream."""

    @abstractmethod
    def answer(self, body: Json, connection: Connection) -> Answer:
        """Raises `Invalid` for what the engine refuses within the stream."""

    def get(self, path: str, connection: Connection) -> None:
        if path == "/health":
            connection.reply(200)
        elif path == "/v1/models" and self.rank == 0:
            card = {"id": self.name, "object": "model", "created": int(time.time()), "max_model_len": self.context}
            connection.reply(200, {"object": "list", "data": [card | {"owned_by": type(self).__name__.lower()}]})
        else:
            connection.reply(404, {"detail": "Not Found"})

    def handle(self, request: Request, connection: Connection) -> None:
        if self.key and self.guards(request.path) and request.headers.get("authorization") != f"Bearer {self.key}":
            connection.reply(401, {"error": "Unauthorized"})
        elif request.method == "GET":
            self.get(request.path, connection)
        elif (request.method, self.rank) != ("POST", 0) or request.path not in self.routes:
            connection.reply(404, {"detail": "Not Found"})
        elif not request.headers.get("content-type", "").startswith("application/json"):
            connection.reply(400, self.refusal("the content type must be application/json", False))
        else:
            body = decode(request.body.decode(errors="replace"))
            log("request", body=body)
            try:
                self.post(body, connection)
            except Invalid as error:
                connection.reply(400, self.refusal(str(error), False))

    def post(self, body: Json, connection: Connection) -> None:
        self.check(body)
        connection.begin()
        try:
            answer = self.answer(body, connection)
        except Invalid as error:
            connection.event(json.dumps(self.refusal(str(error), True)))
            connection.end()
            return
        if faults.poison(answer.prompt) == faults.Poison.LASTING_ERROR and not self.is_dead:
            log("crash")
            self.is_dead = True
        if self.is_dead or faults.fails(answer.prompt):
            log("error")
            message = f"EngineCore encountered an issue with {answer.prompt}"
            connection.event(json.dumps({"error": {"message": message, "code": 500}}))
            connection.end()
            return
        connection.on_abort = lambda: self.abort(answer)
        insort(self.waiting, answer, key=lambda other: other.priority)
        if not self.timer:
            self.schedule(time.monotonic() + (faults.LATE_SECONDS if faults.current() == "late" else self.period))

    def abort(self, answer: Answer) -> None:
        (self.running if answer in self.running else self.waiting).remove(answer)
        log("abort", tokens=len(answer.tokens))

    def hang(self) -> None:
        self.hung = True

    def schedule(self, due: float) -> None:
        self.timer = asyncio.get_running_loop().call_at(due, self.step, due)

    def step(self, due: float) -> None:
        """Advances the batch. A late step catches up with several tokens in a chunk, as a busy real server does."""
        if self.hung or self.is_dead:
            return
        steps = 1 + int((time.monotonic() - due) / self.period) if self.period else 1
        while self.waiting and self.has_room_for(self.waiting[0]):
            self.running.append(self.waiting.pop(0))
        budget = self.chunk
        for answer in self.running:
            part = min(budget, len(answer.prompt) - answer.read)
            answer.read += part
            budget -= part
            if faults.crashes(answer.prompt, len(answer.tokens)):
                log("crash")
                print(f"Dumping input data:\nprompt={answer.prompt}", flush=True)
                os._exit(1)
            if answer.read == len(answer.prompt):
                self.advance(answer, steps if answer.tokens else 1)
        self.running = [answer for answer in self.running if not answer.finish]
        used_tokens = sum(answer.read + len(answer.tokens) for answer in self.running)
        self.gauges = Gauges(len(self.running), len(self.waiting), used_tokens)
        self.timer = None
        if self.running or self.waiting:
            self.schedule(due + steps * self.period * (faults.SLOWDOWN if faults.current() == "slow" else 1))

    def has_room_for(self, answer: Answer) -> bool:
        tokens = sum(len(other.prompt) for other in (answer, *self.running))
        return len(self.running) < self.batch and tokens <= self.capacity

    def advance(self, answer: Answer, steps: int) -> None:
        tokens, before = answer.tokens, len(answer.tokens)
        for _ in range(min(steps, answer.limit - before)):
            last, length = (tokens or answer.prompt)[-1], len(answer.prompt) + len(tokens)
            usual = self.ordinary[(31 * last + 17 * length) % len(self.ordinary)]
            tokens.append(answer.script[len(tokens)] if len(tokens) < len(answer.script) else usual)
            if tokens[-1] in answer.stops and len(tokens) > answer.least:
                answer.finish = "stop"
                break
        if not answer.finish and len(tokens) == answer.limit:
            answer.finish = "length"
        answer.send(answer, tokens[before:])
        if answer.finish:
            answer.connection.end()

    def script(self, grammar: str | None, biases: Json | None) -> list[int]:
        """The tokens that a request demands. Of a grammar, only its longest literal is followed."""
        if certain := [int(token) for token, bias in (biases or {}).items() if bias == 100]:
            return certain[:1]
        literals = re.findall(r'"((?:[^"\\]|\\.)+)"', grammar or "")
        if not literals or "grammars" in self.ignores:
            return []
        rest, tokens = max(literals, key=len).encode().decode("unicode_escape"), []
        while word := max((word for word in self.words if rest.startswith(word)), key=len, default=""):
            tokens.append(self.words[word])
            rest = rest.removeprefix(word)
        return [*tokens, self.eos]

    @cached_property
    def words(self) -> dict[str, int]:
        tokenizer = json.loads((self.folder / "tokenizer.json").read_bytes())
        words = {re.sub("[\u2581\u0120]", " ", word): token for word, token in tokenizer["model"]["vocab"].items()}
        return words | {token["content"]: token["id"] for token in tokenizer["added_tokens"]}

    def prompt_length(self, prompt: list[int], images: list[str]) -> int:
        """Each image's marker becomes many tokens, as in the processor of Idefics3."""
        length = len(prompt) - ("first-token" in self.ignores)
        for image in images:
            settings = self.folder / "processor_config.json"
            require(settings.is_file(), "Can't load image processor: the folder has no processor_config.json")
            processor = json.loads(settings.read_bytes())
            _, width, height, _ = base64.b64decode(image.partition(",")[2]).partition(b"\n")[0].split()
            tiles = int(width) * int(height) // processor["image_processor"]["max_image_size"]["longest_edge"] ** 2
            # Each tile and the overview have two markers before them.
            length += (tiles + (tiles > 1)) * (processor["image_seq_len"] + 2)
        return length

    def candidates(self, token: int, count: int) -> list[tuple[float, int]]:
        """The log-probabilities and ids of the likeliest tokens at a place where `token` was chosen."""
        return [(-0.5 - rank, (token + rank) % self.vocabulary) for rank in range(count)]

    def require_known(self, tokens: Iterable[int | str]) -> None:
        highest = max(map(int, tokens), default=0)
        require(highest < self.vocabulary, f"Token id {highest} is out of vocabulary")

    def remember(self, prompt: list[int], salt: str | None) -> int:
        """Adds a prompt to the prefix cache, and returns how many of its tokens were already there."""
        key, cached = hash(salt), 0
        for end in range(CACHE_BLOCK, len(prompt), CACHE_BLOCK):
            key = hash((key, *prompt[end - CACHE_BLOCK : end]))
            cached = end if key in self.cache else cached
            self.cache.add(key)
        return cached
