"""Helm and kubectl for the namespace `izar`, and what a cluster's owner provides: volumes and secrets."""

import contextlib
import json
import os
import pathlib
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

T = TypeVar("T")

CHART = pathlib.Path(__file__).resolve().parents[3] / "containers/chart"
SCRATCH = pathlib.Path(os.environ["SCRATCH"])
IMAGE = "localhost/izar:test"
# Those of the last release.
OLD_IMAGE = "localhost/izar-old:test"
OLD_CHART = SCRATCH / "old/containers/chart"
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


def helm(action: str, values: dict[str, Any], *options: str, chart: pathlib.Path = CHART) -> None:
    """Installs or upgrades the release `izar`."""
    command = ("helm", action, "izar", str(chart), "--namespace", "izar", "--values", "-", f"--timeout={LIMIT_S}s")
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
    folder = SCRATCH / f"secrets-{uuid.uuid4()}"
    hosts = "IZAR_API_HOSTS=izar izar.izar.svc"
    run("docker", "run", "--rm", "--user=0", "--volume", f"{folder}:/secrets", "--env", hosts, IMAGE, "secrets")
    for name in ("controllers", "agents"):
        kubectl("create", "secret", "generic", f"izar-{name}", f"--from-file={folder / name}")
    return folder / "ca/ca.pem"


@contextlib.contextmanager
def watching(field: str) -> Iterator[Callable[[], dict[str, list[str]]]]:
    """Yields a function that returns every value that a field of the pods has had so far, by the pod's uid."""
    output = f'--output=jsonpath={{.metadata.uid}} {{{field}}}{{"\\n"}}'
    command = ("kubectl", "--namespace", "izar", "get", "pods", "--watch", output)
    with tempfile.NamedTemporaryFile() as log, subprocess.Popen(command, stdout=log) as watch:

        def history() -> dict[str, list[str]]:
            assert watch.poll() is None, "the watch has ended"
            values: dict[str, list[str]] = {}
            for line in pathlib.Path(log.name).read_text().splitlines():
                uid, _, value = line.partition(" ")
                values.setdefault(uid, []).append(value)
            return values

        try:
            until("the watch begins", history)
            yield history
        finally:
            watch.kill()


@contextlib.contextmanager
def firewall(*rules: str) -> Iterator[None]:
    """Puts iptables rules before the node's own, for the time of the block."""
    with contextlib.ExitStack() as undo:
        for rule in reversed(rules):
            run("iptables", "--insert", *rule.split())
            undo.callback(run, "iptables", "--delete", *rule.split())
        yield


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
