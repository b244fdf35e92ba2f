"""Helm and kubectl for the namespace `izar`, and what a cluster's owner provides: volumes and secrets."""

import json
import os
import pathlib
import subprocess
import time
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

CHART = pathlib.Path(__file__).resolve().parents[3] / "containers/chart"
SCRATCH = pathlib.Path(os.environ["SCRATCH"])
IMAGE = "localhost/izar:test"
# For any one step, on a busy machine.
LIMIT_S = 1200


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


def create_volume(name: str, mode: str) -> pathlib.Path:
    """Offers a new folder as a volume. The kubelet treats a local volume like a disk, and so applies `fsGroup`."""
    folder = SCRATCH / "volumes" / name
    folder.mkdir(parents=True)
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}
    spec = {
        "local": {"path": str(folder)},
        "accessModes": [mode],
        "capacity": {"storage": "100Gi"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
    }
    create("PersistentVolume", name, spec=spec)
    return folder


def create_secrets() -> pathlib.Path:
    """Creates both Secrets as docs/containers.md does, with a pod for `docker run`. Returns the CA's certificate."""
    folder = SCRATCH / "secrets"
    folder.mkdir()
    container = {
        "name": "secrets",
        "image": IMAGE,
        "args": ["secrets"],
        "env": [{"name": "IZAR_API_HOSTS", "value": "izar izar.izar.svc"}],
        "securityContext": {"runAsUser": 0},
        "volumeMounts": [{"name": "secrets", "mountPath": "/secrets"}],
    }
    volume = {"name": "secrets", "hostPath": {"path": str(folder)}}
    create("Pod", "secrets", spec={"restartPolicy": "Never", "containers": [container], "volumes": [volume]})
    until("the secrets are made", lambda: get("pod/secrets")["status"]["phase"] == "Succeeded")
    kubectl("delete", "pod/secrets")

    for name in ("controllers", "agents"):
        kubectl("create", "secret", "generic", f"izar-{name}", f"--from-file={folder / name}")
    return folder / "ca/ca.pem"
