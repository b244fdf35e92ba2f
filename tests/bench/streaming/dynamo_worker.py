"""The simulated engine as a worker of Dynamo, which does not call engines over HTTP: MODEL_FOLDER STEP_MS."""

import asyncio
import importlib
import sys
from collections.abc import AsyncIterator
from typing import Any

from tests.bench.routing.server import ANSWER_TOKEN, MODEL

from .engine import steps


async def serve(model_folder: str, step_ms: float) -> None:
    core = importlib.import_module("dynamo._core")
    runtime = core.DistributedRuntime(asyncio.get_running_loop(), "file", "tcp", event_plane="zmq")
    endpoint = runtime.endpoint("dynamo.backend.generate")
    kinds = core.ModelInput.Tokens, core.ModelType.Completions
    await core.register_model(*kinds, endpoint, model_folder, MODEL, worker_type=core.WorkerType.Aggregated)
    stepped = asyncio.Event()

    async def generate(request: Any, context: Any) -> AsyncIterator[dict[str, object]]:
        for remaining in reversed(range(request["stop_conditions"]["max_tokens"])):
            await stepped.wait()
            if context.is_stopped():
                return
            yield {"token_ids": [ANSWER_TOKEN], "finish_reason": None if remaining else "length"}

    serving = asyncio.ensure_future(endpoint.serve_endpoint(generate))
    async for _ in steps(step_ms):
        if serving.done():
            return
        stepped.set()
        stepped.clear()


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1], float(sys.argv[2])))
