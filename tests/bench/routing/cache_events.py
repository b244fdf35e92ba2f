"""Publishes an engine's cache events in vLLM's format, for Dynamo. It needs pyzmq and msgpack."""

import importlib
import time

from .engine import BLOCK_TOKENS, CacheChange
from .wire import LOOPBACK


class CacheEvents:
    def __init__(self) -> None:
        zmq = importlib.import_module("zmq")
        self.pack = importlib.import_module("msgpack").packb
        self.socket = zmq.Context.instance().socket(zmq.PUB)
        self.socket.setsockopt(zmq.LINGER, 0)
        port = self.socket.bind_to_random_port(f"tcp://{LOOPBACK}")
        self.endpoint = f"tcp://{LOOPBACK}:{port}"
        self.sequence = 0

    def publish(self, change: CacheChange) -> None:
        events: list[list[object]] = []
        if change.stored:
            adapter = None
            blocks = [change.stored, change.parent, change.stored_tokens, BLOCK_TOKENS]
            events.append(["BlockStored", *blocks, adapter, "GPU"])
        if change.evicted:
            events.append(["BlockRemoved", change.evicted, "GPU"])
        if not events:
            return

        topic = b""
        data_parallel_rank = 0
        batch = self.pack([time.time(), events, data_parallel_rank])
        self.socket.send_multipart([topic, self.sequence.to_bytes(8, "big"), batch])
        self.sequence += 1
