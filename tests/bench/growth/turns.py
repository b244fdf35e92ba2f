"""Fills a controller with stored turns, and measures memory, backups, a rejoin, an erasure and the rate of chats."""

import asyncio
import contextlib
import itertools
import json
import shutil
import socket
import statistics
import subprocess
import time
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from .cluster import Cluster, age_s, restart, started, status_mib, until

CONNECTIONS = 128
TURN = json.dumps({"model": "echo", "input": "How many beds are free on the ward today?", "max_output_tokens": 16})
ROUND_S = 5
KINDS = ("plain", "stored")
JOINER_TOML = """
cluster = "{first[cluster]}"
site = "{first[site]}"
node = "c{number}"
data_dir = "data"
tls = {{ ca = "../pki/ca.pem", cert = "c{number}.pem", key = "c{number}.key" }}
members = [
    {{ id = 1, node = "c1", address = "{first[quic][listen]}" }},
    {{ id = {number}, node = "c{number}", address = "{address}" }},
]
quic.listen = "{address}"
api = {{ listen = "127.0.0.1:0", cert = "../api/api.pem", key = "../api/api.key" }}
admin.socket = "admin.sock"
secrets = {{ pepper = "../pepper", master_key = "../master.key" }}
log.level = "error"
"""


def add_tenant(cluster: Cluster, name: str) -> str:
    """Creates a tenant and its project, and returns a key."""
    cluster.admin(f"tenants set {name} --context-mib 1000000")
    cluster.admin(f"projects set {name} --tenant {name}")
    return str(cluster.admin(f"keys create --project {name}")["key"])


def fill(cluster: Cluster, key: str, turns: int) -> None:
    """Stores responses, each a conversation of its own. An HTTP library would take longer than the controller."""
    host, port = cluster.ready["plaintext_endpoint"].split("/")[2].split(":")
    headers = f"Host: {host}\r\nAuthorization: Bearer {key}\r\nContent-Type: application/json"
    request = f"POST /v1/responses HTTP/1.1\r\n{headers}\r\nContent-Length: {len(TURN)}\r\n\r\n{TURN}".encode()
    left = iter(range(turns))

    async def send() -> None:
        reader, writer = await asyncio.open_connection(host, port)
        for _ in left:
            writer.write(request)
            head = await reader.readuntil(b"\r\n\r\n")
            body = await reader.readexactly(int(head.partition(b"content-length:")[2].split(maxsplit=1)[0]))
            if not head.startswith(b"HTTP/1.1 200"):
                raise RuntimeError(head + body)
        writer.close()

    async def send_all() -> None:
        await asyncio.gather(*(send() for _ in range(CONNECTIONS)))

    asyncio.run(send_all())


def measure(cluster: Cluster, empty_mib: float, joiner: int) -> dict[str, float]:
    """Measures a filled controller. `empty_mib` is its memory before that; `joiner` numbers a new controller."""
    files = [file for file in (cluster.folder / "c1/data").rglob("*") if file.is_file()]
    figures = {"memory_mib": cluster.memory_mib(), "disk_mib": sum(file.stat().st_blocks for file in files) / 2048}
    backups = cluster.folder.with_name("backups")
    backups.mkdir()
    for name, flag in (("backup", ""), ("incremental", "--incremental")):
        before = set(backups.iterdir())
        with watched(cluster, figures, name):
            cluster.admin(f"backup --to {backups} {flag}")
        figures[f"{name}_file_mib"] = sum(file.stat().st_size for file in set(backups.iterdir()) - before) / 2**20
    shutil.rmtree(backups)

    with watched(cluster, figures, "rejoin"):
        figures["joiner_mib"] = join(cluster, joiner) - empty_mib

    restart(cluster)
    question = [str(cluster.izar), "chat", "--ready-file", f"{cluster.folder}/ready.json"]
    question += ["--max-tokens", "8", "--once", "hello"]
    until("an answer", lambda: subprocess.run(question, capture_output=True, check=False).returncode == 0)
    figures["restart_s"] = age_s(cluster.controller()["pid"])
    return figures


@contextlib.contextmanager
def watched(cluster: Cluster, figures: dict[str, float], name: str) -> Iterator[None]:
    """Notes how long something takes, and by how much it raises the controller's memory at most."""
    pid = cluster.controller()["pid"]
    # Resets the peak.
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    before = cluster.memory_mib()
    began = time.monotonic()
    yield
    figures[f"{name}_s"] = time.monotonic() - began
    figures[f"{name}_mib"] = status_mib(pid, "VmHWM") - before


def join(cluster: Cluster, number: int) -> float:
    """Adds an empty controller, which copies the state, and removes it once it votes. Returns its peak memory."""
    node = f"c{number}"
    folder = cluster.folder / node
    folder.mkdir()
    with socket.socket(type=socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    first = tomllib.loads((cluster.folder / "c1/controller.toml").read_text())
    names = f"--cluster {first['cluster']} --site {first['site']} --node {node} --host 127.0.0.1"
    cluster.admin(f"pki issue --role controller {names} --dir {cluster.folder}/pki --out {folder}")
    (folder / "controller.toml").write_text(JOINER_TOML.format(first=first, number=number, address=address))
    cluster.admin(f"controllers add {node} {address}")

    def stage() -> str | None:
        return {one["node"]: one["stage"] for one in cluster.admin("controllers list")["controllers"]}.get(node)

    program = cluster.izar.with_name("izar-controller")
    with subprocess.Popen([program, "--config", folder / "controller.toml"]) as joiner:
        try:
            until("its vote", lambda: stage() == "voting" or joiner.poll() is not None, pause=0.5)
            peak_mib = status_mib(joiner.pid, "VmHWM")
            cluster.admin(f"controllers remove {node} --yes")
            until("its removal", lambda: stage() is None)
        finally:
            joiner.kill()
    shutil.rmtree(folder)
    return peak_mib


def chat(cluster: Cluster, options: str) -> Any:
    report = cluster.admin(f"bench api --ready-file {cluster.folder}/ready.json --warmup 0.2 {options}")
    if report["errors"]:
        raise RuntimeError(report["errors"])
    return report


def erase(cluster: Cluster, project: str) -> dict[str, float]:
    """Another tenant chats at a quarter of the capacity, in rounds: before, while and after a project is erased."""
    rate = chat(cluster, "--concurrency 64 --duration 3")["requests_per_s"] / 4

    def p99_ms() -> float:
        return float(chat(cluster, f"--rate {rate:.0f} --duration {ROUND_S}")["from_schedule_ms"]["p99"])

    def work() -> float:
        time.sleep(1)
        began = time.monotonic()
        cluster.admin(f"contexts remove {project} --all --yes")
        until("the erasure", lambda: cluster.admin("contexts erasures")["log_purged"], pause=2)
        return time.monotonic() - began

    idle = [p99_ms() for _ in range(5)]
    busy = []
    with ThreadPoolExecutor(1) as pool:
        erasing = pool.submit(work)
        while not erasing.done():
            busy.append(p99_ms())
    idle += [p99_ms() for _ in range(5)]
    return {
        "idle_ms": statistics.median(idle),
        "busy_ms": statistics.median(busy),
        "worst_idle_ms": max(idle),
        "worst_busy_ms": max(busy),
        "seconds": erasing.result(),
    }


def rates(builds: list[Path], rounds: int) -> list[dict[str, float]]:
    """The mean requests/s of plain and stored chats, for each build.

    A shared host's speed drifts within seconds, so rounds are short, and the builds take turns at going first.
    """
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(started(izar)) for izar in builds]
        keys = {}
        for cluster in clusters:
            cluster.admin("tenants set default --context-mib 16384")
            pair = cluster.admin("keys create --pair --requests-per-second 1000000")
            keys["plain", cluster] = cluster.ready["key"]
            keys["stored", cluster] = f"{pair['access_key']}:{pair['key']}"
        seen: dict[tuple[str, Cluster], list[float]] = {case: [] for case in keys}
        order = list(clusters)
        for _ in range(rounds):
            for case in itertools.product(KINDS, order):
                report = chat(case[1], f"--key {keys[case]} --concurrency 64 --duration 0.5")
                seen[case].append(report["requests_per_s"])
            order.reverse()
        return [{kind: statistics.mean(seen[kind, cluster]) for kind in KINDS} for cluster in clusters]
