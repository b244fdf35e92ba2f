"""Izar as a router: a real site of three controllers, and an agent that attaches to each simulated server."""

import contextlib
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import urlsplit

from tests.bench.growth import cluster as dev

from .client import Request, Route, Target
from .fleet import Replica
from .peers import in_turn
from .prompts import passage
from .server import MAX_CONTEXT_TOKENS, MODEL

# The tests' modules import each other by their bare names.
sys.path.append(str(Path(__file__).resolve().parents[2] / "python"))
from tests.python import engines  # noqa: E402

CONTROLLERS = 3
ENGINE = "simulated"
START_TIMEOUT_S = 300
POLL_INTERVAL_S = 0.5


@contextlib.asynccontextmanager
async def started(program: Path, replicas: list[Replica], controllers_in_use: int) -> AsyncIterator[Route]:
    engines.IZAR = program.resolve()
    with dev.started(program, f"--controllers {CONTROLLERS}") as cluster, contextlib.ExitStack() as agents:
        for number, replica in enumerate(replicas):
            settings = f'[engines.{ENGINE}]\nkind = "vllm"\nurl = "{replica.url}"\n'
            agent = engines.Agent(cluster.folder, f"g{number}", settings)
            agents.callback(agent.stop)
        deploy(cluster, replicas)

        route = in_turn(targets(cluster, controllers_in_use))
        # A controller loads the model's tokenizer for its first request.
        for number in range(controllers_in_use):
            probe = await route(Request(passage(f"probe {number}", 2), output_tokens=1))
            if probe.error:
                raise RuntimeError(f"Izar did not answer its first request: {probe.error}")
        yield route


def deploy(cluster: dev.Cluster, replicas: list[Replica]) -> None:
    def have_agents_joined() -> bool:
        # `izar dev` has an agent of its own.
        return len(cluster.admin("agents list")["agents"]) > len(replicas)

    dev.until("the agents", have_agents_joined, START_TIMEOUT_S, POLL_INTERVAL_S)
    folder = engines.write_model(cluster.folder / "words", context=MAX_CONTEXT_TOKENS)
    cluster.admin(f"models import {folder} --name {MODEL} --engine {ENGINE}")
    options = f"--replicas {len(replicas)} --apart --max-batch {replicas[0].settings.slots} --memory-mib 16"
    cluster.admin(f"models deploy {MODEL} --engine {ENGINE} {options} --wait")
    wait_for_replicas(cluster, len(replicas), CONTROLLERS)


def wait_for_replicas(cluster: dev.Cluster, replicas: int, controllers: int) -> None:
    def is_ready_at(controller: int) -> bool:
        deployments = cluster.admin("models list", controller)["deployments"]
        return any(one["name"] == MODEL and one["ready"] == replicas for one in deployments)

    dev.until("the replicas", lambda: all(map(is_ready_at, range(controllers))), START_TIMEOUT_S, POLL_INTERVAL_S)


def targets(cluster: dev.Cluster, controllers: int) -> list[Target]:
    """Plain HTTP, like the other routers."""
    urls = [urlsplit(cluster.controller(at)["plaintext_endpoint"]) for at in range(controllers)]
    return [Target(url.port, cluster.ready["key"]) for url in urls]
