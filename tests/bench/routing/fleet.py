"""Runs the simulated servers in a process of their own, so that their work does not delay the client's clock."""

import asyncio
import contextlib
import gc
import multiprocessing
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection

from .cache_events import CacheEvents
from .engine import Engine, EngineSettings
from .server import EngineRecord, Server
from .wire import LOOPBACK

LISTEN_BACKLOG = 1024
# Holds the longest prompt, so that reading one never pauses the connection.
READ_BUFFER_BYTES = 1 << 20


@dataclass(frozen=True)
class Replica:
    settings: EngineSettings
    port: int
    events_endpoint: str | None

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.port}"


@dataclass(frozen=True)
class Fleet:
    replicas: list[Replica]
    pipe: Connection

    def take_records(self) -> list[EngineRecord]:
        """The requests that were answered since the last call."""
        self.pipe.send(None)
        records: list[EngineRecord] = self.pipe.recv()
        return records


@contextlib.contextmanager
def started(engines: list[EngineSettings], cache_events: bool) -> Iterator[Fleet]:
    # A fork would copy the threads' locks of a router that ran as a library.
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=run, args=(engines, cache_events, theirs))
    process.start()
    theirs.close()
    try:
        yield Fleet(ours.recv(), ours)
    finally:
        process.kill()
        process.join()
        ours.close()


def run(engines: list[EngineSettings], cache_events: bool, pipe: Connection) -> None:
    # The parent handles Ctrl-C. A collection would walk every waiting prompt, and delay tokens.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()
    asyncio.run(serve(engines, cache_events, pipe))


async def serve(engines: list[EngineSettings], cache_events: bool, pipe: Connection) -> None:
    records: list[EngineRecord] = []
    replicas = []
    for number, settings in enumerate(engines):
        engine = Engine(settings)
        events_endpoint = None
        if cache_events:
            events = CacheEvents()
            engine.on_cache_change = events.publish
            events_endpoint = events.endpoint
        server = Server(number, engine, records)
        listener = await asyncio.start_server(
            server.handle, LOOPBACK, 0, backlog=LISTEN_BACKLOG, limit=READ_BUFFER_BYTES
        )
        replicas.append(Replica(settings, listener.sockets[0].getsockname()[1], events_endpoint))
    pipe.send(replicas)

    # The pipe closes when the parent ends, however that happens.
    with contextlib.suppress(EOFError):
        while True:
            await asyncio.to_thread(pipe.recv)
            pipe.send(records)
            records.clear()
