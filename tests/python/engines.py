"""A cluster whose agents have external engines."""

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from waiting import HANG_LIMIT_S

ROOT = Path(__file__).resolve().parents[2]
IZAR = Path(os.environ.get("IZAR", ROOT / "target/debug/izar"))
MOCK = [sys.executable, "-B", str(ROOT / "tests/engines/mock.py")]


class Agent:
    """One more agent for the `izar dev` in `cluster`, with simulated GPUs."""

    # A command that runs the agent elsewhere, and the controllers' address as seen from there.
    wrapper: tuple[str, ...] = ()
    controllers = "127.0.0.1"

    def __init__(
        self, cluster: Path, name: str, engines: str, gpus: int = 0, env: dict[str, str] | None = None
    ) -> None:
        self.env = env or {}
        self.folder = cluster / name
        self.folder.mkdir()
        pki = str(cluster / "pki")
        identity = ["--cluster", "dev", "--site", "local", "--role", "agent", "--node", name]
        subprocess.check_output([str(IZAR), "pki", "issue", "--dir", pki, "--out", pki, *identity])
        settings = (cluster / "a1/agent.toml").read_text().replace("/a1", f"/{name}").replace('"a1"', f'"{name}"')
        settings = settings.replace("127.0.0.1", self.controllers)
        self.happen(f"host {name}\ngpus {gpus}")
        if gpus:
            settings += f'[gpu]\nnvml = "{IZAR.with_name("libizar_fake_nvml.so")}"\nkernel_log = "/dev/null"\n'
        (self.folder / "agent.toml").write_text(settings + engines)
        self.start()

    def start(self) -> None:
        command = [str(IZAR.with_name("izar-agent")), "--config", str(self.folder / "agent.toml"), "--stdin-lifeline"]
        variables = {**os.environ, "IZAR_FAKE_NVML": str(self.folder / "gpus"), "MOCK_LOG": str(self.folder)}
        variables |= self.env
        with (self.folder / "log").open("a") as log:
            self.process = subprocess.Popen([*self.wrapper, *command], env=variables, stdin=subprocess.PIPE, stderr=log)

    def stop(self) -> None:
        self.process.communicate(timeout=HANG_LIMIT_S)

    def happen(self, line: str) -> None:
        with (self.folder / "gpus").open("a") as scenario:
            print(line, file=scenario)

    def descendants(self) -> dict[int, str]:
        """The command line of every living process that it has ever started, orphans included."""
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if f"MOCK_LOG={self.folder}\0".encode() in (process / "environ").read_bytes():
                    found[int(process.name)] = (process / "cmdline").read_text().replace("\0", " ")
        return {pid: line for pid, line in found.items() if pid != self.process.pid}

    def pid(self, word: str = "mock.py") -> int | None:
        return next((pid for pid, line in self.descendants().items() if word in line), None)

    def logged(self, event: str) -> list[Any]:
        """What its running mock has seen."""
        *lines, _ = (self.folder / f"{self.pid()}.jsonl").read_text().split("\n")
        return [entry for entry in map(json.loads, lines) if entry["event"] == event]


def mock(kind: str, name: str = "", more: str = "") -> str:
    return f'[engines.{name or kind}]\nkind = "{kind}"\ncommand = {json.dumps([*MOCK, kind])}\n{more}\n'


def write_model(folder: Path, thinks: bool = False, weights: bytes = b"very own weights", context: int = 8192) -> Path:
    """A checkpoint that no engine knows. Token N is the word wN, so an answer's text shows its ids."""
    folder.mkdir()
    words = {f"\u2581w{number}": number for number in range(5000)}
    markers = []
    if thinks:
        del words["\u2581w2"], words["\u2581w3"]
        words |= {"<think>": 2, "</think>": 3}
        plain = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized", "special"), False)
        markers = [plain | {"id": words[tag], "content": tag} for tag in ("<think>", "</think>")]
    template = "{% for m in messages %}{{ m.content }} {% endfor %}" + "{# </think> #}<think>" * thinks
    metaspace = {"type": "Metaspace", "replacement": "\u2581", "prepend_scheme": "always", "split": True}
    model = {"type": "WordLevel", "vocab": words, "unk_token": "\u2581w1"}
    config = {"model_type": "novel", "vocab_size": 5000, "max_position_embeddings": context, "eos_token_id": 0}
    for name, content in {
        "config.json": config,
        "tokenizer.json": {"added_tokens": markers, "pre_tokenizer": metaspace, "decoder": metaspace, "model": model},
        "tokenizer_config.json": {"chat_template": template},
    }.items():
        (folder / name).write_text(json.dumps(content))
    tensor = {"dtype": "I32", "shape": [len(weights) // 4], "data_offsets": [0, len(weights)]}
    header = json.dumps({"qweight": tensor}).encode()
    (folder / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + weights)
    return folder


def expected(prompt: list[int], count: int) -> list[int]:
    """What the mocks answer."""
    tokens = list(prompt)
    for _ in range(count):
        tokens.append(1000 + (31 * tokens[-1] + 17 * len(tokens)) % 4000)
    return tokens[len(prompt) :]
