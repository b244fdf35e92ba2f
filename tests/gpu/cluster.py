"""`izar dev` with simulated cards, as an operator and an application see it."""

import contextlib
import json
import os
import pathlib
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

import openai
from cards import PROGRAMS, ROOT

# Compiling all kernels of a model on a busy machine.
LIMIT_S = 1800


def until(condition: Callable[[], Any]) -> Any:
    """Returns the first true result of `condition`."""
    end = time.monotonic() + LIMIT_S
    while not (result := condition()):
        assert time.monotonic() < end, "the condition did not come true"
        time.sleep(0.2)
    return result


@contextlib.contextmanager
def dev(*options: str, **variables: str) -> Iterator["Cluster"]:
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        line: list[str | pathlib.Path] = [
            ROOT / "tests/gpu/simulate",
            "--report",
            folder / "report",
            PROGRAMS / "izar",
            "dev",
            *options,
        ]
        line += ["--embeddings", "false", "--api-port", "0", "--dir", folder / "dev"]
        with subprocess.Popen(line, stdout=subprocess.DEVNULL, env=os.environ | variables, process_group=0) as process:
            try:
                until(lambda: (folder / "dev/ready.json").exists() or process.poll() is not None)
                yield Cluster(folder)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGINT)


class Cluster:
    def __init__(self, folder: pathlib.Path) -> None:
        self.folder = folder
        self.ready = json.loads((folder / "dev/ready.json").read_text())
        url = f"{self.ready['plaintext_endpoint']}/v1"
        self.client = openai.OpenAI(base_url=url, api_key=self.ready["key"], timeout=LIMIT_S, max_retries=0)

    def izar(self, *words: str | pathlib.Path) -> Any:
        socket = next(process["admin_socket"] for process in self.ready["processes"] if process.get("admin_socket"))
        return json.loads(subprocess.check_output([PROGRAMS / "izar", *words, "--json", "--socket", socket]))

    def wait_longer_for_replicas(self) -> None:
        """A simulated card can take minutes to restart. This restarts the only controller with a longer limit."""
        with (self.folder / "dev/c1/controller.toml").open("a") as config:
            config.write(f"\n[limits]\nreplica_wait_ms = {LIMIT_S * 1000}\n")
        [controller] = [process for process in self.ready["processes"] if process["role"] == "controller"]
        os.kill(controller["pid"], signal.SIGKILL)
        line = [str(PROGRAMS / "izar"), "--socket", controller["admin_socket"], "tenants", "list"]
        until(lambda: subprocess.run(line, capture_output=True, check=False).returncode == 0)

    def worker(self, deployment: str, *states: str) -> Any:
        """Waits until the deployment's worker is in one of these states, and returns its status."""

        def found() -> list[Any]:
            deployments = self.izar("models", "list")["deployments"]
            workers = next(one["workers"] for one in deployments if one["name"] == deployment)
            return [worker for worker in workers if worker["state"] in states and worker["detail"] != "ending"]

        return until(found)[0]

    def log(self) -> str:
        return "".join(path.read_text() for path in self.folder.glob("dev/logs/*"))

    def multiply_adds(self) -> list[int]:
        """Those on the tensor cores so far, and the others."""
        launches = [line.split() for line in (self.folder / "report/launches").read_text().splitlines()]
        return [sum(int(words[column]) for words in launches) for column in (2, 3)]
