#!/usr/bin/env python3
"""Compares streams through Izar with streams straight from the same engine: the mock of vLLM, at 5 ms a token.

    tests/bench/engines.py [--izar target/release/izar]

Prints the medians of rounds that take turns.
"""

import argparse
import asyncio
import json
import os
import subprocess
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]


class Target(NamedTuple):
    """`address` is a port or the path of a socket."""

    address: int | str
    key: str
    fields: dict[str, object]


async def stream(target: Target, tokens: int, requests: int = 1) -> list[float]:
    """Returns the seconds until the first token of each request, on one connection."""
    if isinstance(target.address, int):
        reader, writer = await asyncio.open_connection("127.0.0.1", target.address)
    else:
        reader, writer = await asyncio.open_unix_connection(target.address)
    body = json.dumps({"prompt": list(range(100, 132)), "max_tokens": tokens, "stream": True, **target.fields})
    head = f"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {target.key}\r\n"
    request = f"{head}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
    firsts = []
    with closing(writer):
        for _ in range(requests):
            began = time.perf_counter()
            writer.write(request)
            await asyncio.wait_for(reader.readuntil(b"data:"), 60)
            firsts.append(time.perf_counter() - began)
            end = b""
            while not end.endswith(b"\r\n0\r\n\r\n"):
                assert not reader.at_eof(), end
                end = end[-1000:] + await reader.read(1 << 16)
            assert b'"length"' in end, end
    return firsts


async def rate(target: Target, streams: int, tokens: int = 512) -> float:
    began = time.perf_counter()
    await asyncio.gather(*(stream(target, tokens) for _ in range(streams)))
    return streams * tokens / (time.perf_counter() - began)


async def compare(*targets: Target) -> None:
    for streams in (1, 128):
        rounds = [[await rate(target, streams) for target in targets] for _ in range(5)]
        direct, through = map(median, zip(*rounds, strict=True))
        print(f"{streams} streams: {direct:.0f} tokens/s directly, {through:.0f} through Izar: {through / direct:.3f}")
    rounds = [[1000 * median(await stream(target, 2, 40)) for target in targets] for _ in range(5)]
    direct, through = map(median, zip(*rounds, strict=True))
    print(f"first token: {direct:.2f} ms directly, {through:.2f} through Izar: {through - direct:+.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--izar", default=ROOT / "target/release/izar")
    izar = parser.parse_args().izar
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "vllm").write_text(f'#!/bin/sh\nexec python3 -B "{ROOT}/tests/engines/mock.py" vllm "$@"\n')
        (folder / "vllm").chmod(0o755)
        variables = {**os.environ, "PATH": f"{name}:{os.environ['PATH']}", "TMPDIR": name, "XDG_RUNTIME_DIR": name}
        words = "dev --engine vllm --max-batch 128 --embeddings false --api-port 0 --dir"
        with subprocess.Popen([izar, *words.split(), name], env=variables, stdout=subprocess.DEVNULL) as dev:
            try:
                while not (folder / "ready.json").exists():
                    assert dev.poll() is None
                    time.sleep(0.1)
                ready = json.loads((folder / "ready.json").read_text())
                words = "--json keys create --max-concurrent 128"
                key = json.loads(subprocess.check_output([izar, *words.split()], env=variables))["key"]
                direct = Target(str(next(folder.glob("*/engine.sock"))), key, {"return_token_ids": True})
                port = int(ready["plaintext_endpoint"].rpartition(":")[2])
                asyncio.run(compare(direct, Target(port, key, {"model": ready["model"]})))
            finally:
                dev.terminate()


if __name__ == "__main__":
    main()
