"""Starts the gateways that are compared. Each keeps its default settings."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.bench.growth import cluster as dev
from tests.bench.routing import izar_site, peers
from tests.bench.routing.client import Target
from tests.bench.routing.server import MAX_CONTEXT_TOKENS, MODEL
from tests.bench.routing.wire import LOOPBACK
from tests.python import engines

from .clients import Gateway, is_serving

START_TIMEOUT_S = 120
POLL_INTERVAL_S = 0.5
# None of these terms is in an answer.
WORD_LIST = "[secrets] mask\n" + "".join(f"project{number}\n" for number in range(1000))
DYNAMO_HOST_VARIABLES = ["DYN_TCP_HOST", "DYN_TCP_RPC_HOST", "DYN_TCP_RESPONSE_STREAM_HOST", "DYN_EVENT_PLANE_HOST"]


@contextlib.contextmanager
def izar(program: Path, engine_url: str, streams: int) -> Iterator[Gateway]:
    engines.IZAR = program.resolve()
    with dev.started(program, "--controllers 1") as cluster, contextlib.ExitStack() as running:
        agent = engines.Agent(cluster.folder, "g1", f'[engines.simulated]\nkind = "vllm"\nurl = "{engine_url}"\n')
        running.callback(agent.stop)
        dev.until("the agent", lambda: len(cluster.admin("agents list")["agents"]) > 1, START_TIMEOUT_S)
        model = engines.write_model(cluster.folder / "words", context=MAX_CONTEXT_TOKENS)
        cluster.admin(f"models import {model} --name {MODEL} --engine simulated")
        cluster.admin(f"models deploy {MODEL} --engine simulated --max-batch {streams} --memory-mib 16 --wait")

        word_list = cluster.folder / "words.txt"
        word_list.write_text(WORD_LIST)
        cluster.admin(f"filters set default {word_list}")
        key = cluster.admin(f"keys create --max-concurrent {2 * streams}")["key"]

        (worker,) = agent.descendants()
        pids = {"controller": cluster.controller()["pid"], "agent": agent.process.pid, "worker": worker}
        yield when_serving(Gateway(Target(izar_site.targets(cluster, 1)[0].port, key), pids))


@contextlib.contextmanager
def smg(engine_url: str) -> Iterator[Gateway]:
    port = peers.free_port()
    with started(peers.smg_command(port, [engine_url])) as pid:
        yield when_serving(Gateway(Target(port), {"router": pid}))


@contextlib.contextmanager
def dynamo(step_ms: float) -> Iterator[Gateway]:
    with tempfile.TemporaryDirectory() as folder:
        model = engines.write_model(Path(folder) / "words", context=MAX_CONTEXT_TOKENS)
        config = model / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | {"architectures": ["Simulated"]}))
        variables = dict.fromkeys(DYNAMO_HOST_VARIABLES, LOOPBACK)
        variables |= {"HOME": folder, "DYN_FILE_KV": f"{folder}/discovery", "HF_HUB_OFFLINE": "1"}
        variables["DYN_LOG"] = "off,request_span=off"
        port = peers.free_port()
        front_end = [sys.executable, "-m", "dynamo.frontend", "--http-host", LOOPBACK, "--http-port", str(port)]
        front_end += ["--discovery-backend", "file", "--request-plane", "tcp", "--event-plane", "zmq"]
        worker = [sys.executable, "-m", f"{__package__}.dynamo_worker", str(model), str(step_ms)]
        with started(worker, variables), started(front_end, variables) as pid:
            yield when_serving(Gateway(Target(port), {"front end": pid}))


@contextlib.contextmanager
def started(command: list[str], variables: dict[str, str] | None = None) -> Iterator[int]:
    with subprocess.Popen(command, env=os.environ | (variables or {}), stdout=subprocess.DEVNULL) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def when_serving(gateway: Gateway) -> Gateway:
    dev.until(f"an answer from {gateway.pids}", lambda: is_serving(gateway), START_TIMEOUT_S, POLL_INTERVAL_S)
    return gateway
