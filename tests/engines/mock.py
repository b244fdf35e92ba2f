#!/usr/bin/env python3
"""Usage: mock.py vllm|sglang [serve] ARGS...

Stands for `vllm serve ARGS...` or `sglang serve ARGS...`. It is stricter than they are: it accepts only the flags and
fields in its tables, a model folder, and streams of token ids.

The next token is 1000 + (31 * last token + 17 * tokens so far, with the prompt's) % 4000, folded into a smaller
vocabulary and never an end of text. Sampling is checked, and changes nothing but for a bias of 100. Of a
grammar, it follows only the longest literal.

MOCK_VERSION   the release to imitate: the newest that is supported, unless this names the oldest or an earlier one
MOCK_IGNORES   what it drops without a word: "grammars", "first-token" (of the prompt)
MOCK_TOKEN_MS  time for each token (5)
MOCK_CHUNK     the prompt tokens that it reads in a step (all)
MOCK_CACHE     the prompt tokens that its running requests may have together (a billion)
MOCK_LOAD_MS   time before it listens (0)
MOCK_FAIL      a text to print at the start, before exiting with 1
MOCK_LOG       a folder for PID.jsonl, whose lines have an "event":
               "start" (argv, env, child, files: {NAME: {path, sha256}}), "request" (body), "abort" (tokens),
               or "error" and "crash" for the faults of faults.py

SIGUSR1 to any rank, or the loss of one, stops tokens for good while health stays green. The child process outlives a
SIGKILL of its parent; the parent fails if the child ends.
"""

import asyncio
import hashlib
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import vllm_api
from engine import Engine, log
from schema import Invalid, Json
from sglang_api import Sglang
from vllm_api import Vllm
from wire import Connection, encode


def listing(folder: Path) -> Json:
    files = {}
    for path in filter(Path.is_file, sorted(folder.rglob("*"))):
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        files[str(path.relative_to(folder))] = {"path": str(path.resolve()), "sha256": digest}
    return files


def greeting(engine: Engine, rank: int) -> bytes:
    """A member's rank, and what it must agree on with the head."""
    return f"{encode([rank, engine.nodes, engine.name, engine.context])}\n".encode()


async def gather_members(engine: Engine) -> None:
    missing = {greeting(engine, rank) for rank in range(1, engine.nodes)}
    complete = asyncio.Event()

    async def watch(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (member := await reader.readline()) not in missing:
            print(f"unexpected member {member!r}", file=sys.stderr)
            return
        missing.remove(member)
        if not missing:
            complete.set()
        with suppress(OSError, asyncio.CancelledError):
            await reader.read()
        engine.hang()

    await asyncio.start_server(watch, *engine.head)
    await complete.wait()


async def join_head(engine: Engine) -> None:
    loop = asyncio.get_running_loop()
    while True:
        with suppress(OSError):
            link, _ = await loop.create_connection(asyncio.Protocol, *engine.head)
            link.write(greeting(engine, engine.rank))
            loop.add_signal_handler(signal.SIGUSR1, link.close)
            return
        await asyncio.sleep(0.05)


async def serve(engine: Engine, child: subprocess.Popen[bytes]) -> None:
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, engine.hang)
    loop.add_signal_handler(signal.SIGTERM, sys.exit)
    if os.environ.get("MOCK_LOG"):
        log("start", argv=sys.argv[1:], env=dict(os.environ), child=child.pid, files=listing(engine.folder))
    if failure := os.environ.get("MOCK_FAIL"):
        raise Invalid(failure)
    await asyncio.sleep(float(os.environ.get("MOCK_LOAD_MS", 0)) / 1000)
    if engine.nodes > 1:
        await (join_head if engine.rank else gather_members)(engine)

    def accept() -> Connection:
        return Connection(engine.handle, float(os.environ.get(engine.keep_alive_variable, 5)))

    flags = engine.flags
    if not flags.get("headless"):
        if "uds" in flags:
            # Given a path, asyncio would remove a stale socket, which vLLM does not.
            listener = socket.socket(socket.AF_UNIX)
            listener.bind(flags["uds"])
            await loop.create_unix_server(accept, sock=listener, backlog=2048)
        else:
            host, port = flags.get("host", "127.0.0.1"), flags.get("port", engine.default_port)
            await loop.create_server(accept, host, port, backlog=2048)
    print(f"rank {engine.rank} of {engine.nodes} is ready", file=sys.stderr)
    while child.poll() is None:
        await asyncio.sleep(0.1)
    raise Invalid("the engine's child process died")


def main() -> None:
    if sys.argv[1:2] not in (["vllm"], ["sglang"]):
        sys.exit(__doc__)
    arguments = sys.argv[3:] if sys.argv[2:3] == ["serve"] else sys.argv[2:]
    if sys.argv[1] == "vllm" and arguments == ["--help=all"]:
        print("\n".join(f"--{name}" for name in vllm_api.flags_of(vllm_api.IMITATED)))
        return
    try:
        engine = Vllm(arguments) if sys.argv[1] == "vllm" else Sglang(arguments)
    except (Invalid, OSError) as error:
        print(f"{sys.argv[1]} serve: error: {error}", file=sys.stderr)
        sys.exit(2)
    with subprocess.Popen(["/bin/sleep", "infinity"]) as child:
        try:
            asyncio.run(serve(engine, child))
        except (Invalid, OSError) as error:
            sys.exit(str(error))
        finally:
            child.kill()


if __name__ == "__main__":
    main()
