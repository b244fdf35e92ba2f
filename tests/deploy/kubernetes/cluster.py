"""Helm and kubectl for the namespace `izar`, and what a cluster's owner provides: volumes and secrets."""

import contextlib
import json
import os
import pathlib
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

T = TypeVar("T")

CHART = pathlib.Path(__file__).resolve().parents[3] / "containers/chart"
SCRATCH = pathlib.Path(os.environ["SCRATCH"])
IMAGE = "localhost/izar:test"
# For any one step, on a busy machine.
LIMIT_S = 1200
# So that all pods fit on one small node.
RESOURCES = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"memory": "4Gi"}}


class Failed(Exception):
    """A command failed."""


def run(*command: str, stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=2 * LIMIT_S)
    if done.returncode:
        raise Failed(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout.strip()


def until(what: str, look: Callable[[], T]) -> T:
    """Waits until `look` returns something true. A command that fails is tried again."""
    end = time.monotonic() + LIMIT_S
    while True:
        failure = None
        try:
            if seen := look():
                return seen
        except Failed as error:
            failure = error
        if time.monotonic() > end:
            raise AssertionError(f"{what}: not after {LIMIT_S} s") from failure
        time.sleep(2)


def kubectl(*arguments: str, stdin: str = "") -> str:
    return run("kubectl", "--namespace", "izar", *arguments, stdin=stdin)


def get(*what: str) -> Any:
    return json.loads(kubectl("get", "--output", "json", *what))


def create(kind: str, name: str, api: str = "v1", **fields: Any) -> None:
    manifest = {"apiVersion": api, "kind": kind, "metadata": {"name": name}, **fields}
    kubectl("create", "--filename", "-", stdin=json.dumps(manifest))


def helm(action: str, values: dict[str, Any], *options: str) -> None:
    """Installs or upgrades the release `izar`."""
    command = ("helm", action, "izar", str(CHART), "--namespace", "izar", "--values", "-", f"--timeout={LIMIT_S}s")
    run(*command, *options, stdin=json.dumps(values))


def create_volume(mode: str = "ReadWriteOnce") -> pathlib.Path:
    """Offers a new folder as a volume. The kubelet treats a local volume like a disk, and so applies `fsGroup`."""
    name = f"volume-{uuid.uuid4()}"
    folder = SCRATCH / name
    folder.mkdir()
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}
    spec = {
        "local": {"path": str(folder)},
        "accessModes": [mode],
        "capacity": {"storage": "100Gi"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
    }
    create("PersistentVolume", name, spec=spec)
    return folder


def create_model_volume() -> pathlib.Path:
    """Returns the folder of the claim `models`."""
    folder = create_volume("ReadOnlyMany")
    claim = {"accessModes": ["ReadOnlyMany"], "resources": {"requests": {"storage": "1Gi"}}}
    create("PersistentVolumeClaim", "models", spec=claim)
    return folder


def create_secrets() -> pathlib.Path:
    """Creates both Secrets. Returns the CA's certificate."""
    folder = SCRATCH / "secrets"
    hosts = "IZAR_API_HOSTS=izar izar.izar.svc"
    run("docker", "run", "--rm", "--user=0", "--volume", f"{folder}:/secrets", "--env", hosts, IMAGE, "secrets")
    for name in ("controllers", "agents"):
        kubectl("create", "secret", "generic", f"izar-{name}", f"--from-file={folder / name}")
    return folder / "ca/ca.pem"


@contextlib.contextmanager
def installation() -> Iterator[None]:
    """Frees the namespace for the next test. After a failure, it first prints what explains it."""
    try:
        yield
    except (AssertionError, Failed):
        print(kubectl("get", "pods,events"))
        print(kubectl("logs", "--selector=app.kubernetes.io/name=izar", "--prefix", "--tail=40", "--ignore-errors"))
        raise
    finally:
        kubectl("delete", "namespace", "izar", "--ignore-not-found")
