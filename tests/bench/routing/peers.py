"""The routers that Izar is compared with. Each keeps its default settings."""

import asyncio
import contextlib
import importlib
import itertools
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from http.client import HTTPConnection

from .client import Measurement, Request, Route, Target, post, render
from .engine import BLOCK_TOKENS
from .fleet import Replica
from .prompts import json_ids, json_text, token_ids
from .server import MODEL
from .wire import LOOPBACK

START_TIMEOUT_S = 120
POLL_INTERVAL_S = 0.5
# ZeroMQ drops the events that are published before the subscriber has connected, and does not say when it has.
SUBSCRIBE_S = 2
# vLLM's default for a server.
MAX_BATCHED_TOKENS = 8192


@contextlib.asynccontextmanager
async def round_robin(replicas: list[Replica]) -> AsyncIterator[Route]:
    """The client itself takes the replicas in turn."""
    yield in_turn([Target(replica.port) for replica in replicas])


@contextlib.asynccontextmanager
async def smg(replicas: list[Replica]) -> AsyncIterator[Route]:
    """SGLang's router, as a proxy with its cache-aware policy."""
    port = free_port()
    command = smg_command(port, [replica.url for replica in replicas])

    async def route(request: Request) -> Measurement:
        body = render(request, json_text)
        return await post(Target(port), body, Measurement(request))

    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            deadline = time.monotonic() + START_TIMEOUT_S
            while healthy_smg_workers(port) < len(replicas):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError("SMG did not start, or did not find all engines")
                await asyncio.sleep(POLL_INTERVAL_S)
            yield route
        finally:
            process.kill()


@contextlib.asynccontextmanager
async def dynamo(replicas: list[Replica]) -> AsyncIterator[Route]:
    """Dynamo's router, as a library that follows the engines' cache events. The client then calls the engine."""
    os.environ["DYN_USE_KV_EVENTS"] = "true"
    os.environ.setdefault("DYN_LOG", "error")
    service = importlib.import_module("dynamo._core").SelectionService(indexer_threads=1)
    request_numbers = itertools.count()

    async def route(request: Request) -> Measurement:
        selection = f"request-{next(request_numbers)}"
        query = {"model_name": MODEL, "selection_id": selection, "token_ids": token_ids(request.prompt)}
        body = render(request, json_ids)
        measurement = Measurement(request)
        choice = await service.select_and_reserve(query)
        target = Target(replicas[choice["worker_id"]].port)
        try:
            return await post(target, body, measurement, lambda: service.prefill_complete(selection))
        finally:
            await service.free_reservation(selection)

    try:
        for number, replica in enumerate(replicas):
            worker = {
                "worker_id": number,
                "model_name": MODEL,
                "endpoint": replica.url,
                "kv_events_endpoint": replica.events_endpoint,
                "block_size": BLOCK_TOKENS,
                "max_num_batched_tokens": MAX_BATCHED_TOKENS,
            }
            await service.upsert_worker(worker)
        await asyncio.sleep(SUBSCRIBE_S)
        yield route
    finally:
        service.shutdown()


def in_turn(targets: list[Target]) -> Route:
    """Sends token ids to one target after another, like a load balancer."""
    turns = itertools.cycle(targets)

    async def route(request: Request) -> Measurement:
        body = render(request, json_ids)
        return await post(next(turns), body, Measurement(request))

    return route


def smg_command(port: int, engine_urls: list[str]) -> list[str]:
    command = [sys.executable, "-m", "smg.launch_router", "--policy", "cache_aware", "--log-level", "error"]
    command += ["--host", LOOPBACK, "--port", str(port)]
    command += ["--prometheus-host", LOOPBACK, "--prometheus-port", str(free_port())]
    command += ["--worker-startup-check-interval", "1", "--disable-tokenizer-autoload"]
    return [*command, "--worker-urls", *engine_urls]


def healthy_smg_workers(port: int) -> int:
    with contextlib.closing(HTTPConnection(LOOPBACK, port, timeout=START_TIMEOUT_S)) as connection:
        try:
            connection.request("GET", "/workers")
            workers = json.load(connection.getresponse())["workers"]
        except OSError:
            return 0
    return sum(worker["is_healthy"] for worker in workers)


def free_port() -> int:
    with socket.create_server((LOOPBACK, 0)) as listener:
        port: int = listener.getsockname()[1]
        return port
