#!/usr/bin/env python3
"""Measures what one tenant's heaviest work costs another tenant.

Starts `izar dev` with its real models, and adds the echo model. The quiet tenant chats with that at a quarter of the
idle capacity, alone and then during each case. A case holds if no chat fails, their p99 is at most three times that
of the chats alone, no agent is lost, and the controller grows by less than its memory budget.
"""

import argparse
import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
# The default of limits.memory_bytes.
BUDGET_MIB = 1024
P99_RATIO = 3
EXAMPLE = b'{"text":"a b"}\n'
JOBS = "/v1/fine_tuning/jobs"


def until(what: str, condition: Callable[[], object], seconds: float = 600) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what}")
        time.sleep(0.5)


class Cluster:
    def __init__(self, izar: Path, folder: Path) -> None:
        self.izar = izar
        self.folder = folder
        self.ready = json.loads((folder / "ready.json").read_text())
        self.controller = next(one for one in self.ready["processes"] if one["role"] == "controller")

    def run(self, words: str) -> bytes:
        return subprocess.check_output([self.izar, "--socket", self.controller["admin_socket"], *words.split()])

    def admin(self, words: str) -> Any:
        return json.loads(self.run(f"--json {words}"))

    def chat(self, options: str) -> Any:
        """Sends the quiet tenant's chats, and returns the report of `izar bench`, which may exit with 1."""
        words = f"--json bench api --ready-file {self.folder}/ready.json --model echo {options}"
        return json.loads(subprocess.run([self.izar, *words.split()], stdout=subprocess.PIPE).stdout)

    def memory_mib(self) -> int:
        return int(Path(f"/proc/{self.controller['pid']}/status").read_text().split("VmRSS:")[1].split()[0]) >> 10

    def charged_mib(self) -> int:
        return int(float(self.run("metrics").split(b"\nizar_requests_memory_bytes ")[1].split()[0])) >> 20

    def renice_workers(self) -> None:
        agent = next(one["pid"] for one in self.ready["processes"] if one["role"] == "agent")
        for worker in subprocess.check_output(["pgrep", "-P", str(agent)], text=True).split():
            for thread in os.listdir(f"/proc/{worker}/task"):
                os.setpriority(os.PRIO_PROCESS, int(thread), 19)

    def agents_lost(self) -> int:
        logs = "".join(file.read_text() for file in self.folder.glob("logs/*"))
        return logs.count("agent disconnected") + logs.count("agent is given up")


@contextlib.contextmanager
def started(izar: Path, nice_models: bool) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="izar-tenants-") as name:
        folder = Path(name) / "cluster"
        with subprocess.Popen([izar, "dev", "--api-port", "0", "--dir", folder], stdout=subprocess.DEVNULL) as dev:
            try:
                until("izar dev", lambda: (folder / "ready.json").exists() or dev.poll() is not None)
                cluster = Cluster(izar, folder)

                def ready() -> int:
                    return sum(bool(one["ready"]) for one in cluster.admin("models list")["deployments"])

                until("the real models", lambda: ready() == 3)
                if nice_models:
                    cluster.renice_workers()
                cluster.admin("models import --echo --name echo")
                cluster.admin("models deploy echo --max-batch 256")
                until("the echo model", lambda: ready() == 4)
                yield cluster
            finally:
                dev.send_signal(signal.SIGINT)


class Tenant:
    """The heavy tenant. It uses its keys in turn, so no limit of a single key restrains it."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.name = f"heavy-{uuid.uuid4().hex[:8]}"
        cluster.admin(f"tenants set {self.name}")
        cluster.admin(f"projects set {self.name} --tenant {self.name}")
        self.keys = [cluster.admin(f"keys create --project {self.name}")["key"] for _ in range(5)]
        self.calls = 0
        self.is_over = threading.Event()

    def call(self, route: str, body: Any = None, expected: tuple[int, ...] = (200,), kind: str = "") -> Any:
        """Any other status ends the benchmark, because the case would then not do what it claims."""
        self.calls += 1
        key = self.keys[self.calls % len(self.keys)]
        headers = {"Authorization": f"Bearer {key}", "Content-Type": kind or "application/json"}
        address = self.cluster.ready["plaintext_endpoint"].split("/")[2]
        method, path = route.split()
        with contextlib.closing(http.client.HTTPConnection(address, timeout=300)) as connection:
            # A body that is too large is refused while it is being sent.
            with contextlib.suppress(ConnectionError):
                connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, headers)
            response = connection.getresponse()
            answer = json.load(response)
        if response.status not in expected:
            raise RuntimeError(f"{route}: {response.status} {answer}")
        return answer

    def upload(self, name: str, content: bytes) -> str:
        purpose = "fine-tune" if name.endswith(".jsonl") else "assistants"
        field = "--part\r\nContent-Disposition: form-data; name="
        head = f'{field}"purpose"\r\n\r\n{purpose}\r\n{field}"file"; filename="{name}"\r\n\r\n'
        body = head.encode() + content + b"\r\n--part--\r\n"
        return str(self.call("POST /v1/files", body, kind="multipart/form-data; boundary=part")["id"])

    def store(self, files: list[str], **fields: str) -> str:
        return f"/v1/vector_stores/{self.call('POST /v1/vector_stores', {'file_ids': files, **fields})['id']}"

    def tune(self, file: str, status: int = 200, **settings: int) -> Any:
        body = {"model": self.cluster.ready["model"], "training_file": file, "hyperparameters": settings}
        return self.call(f"POST {JOBS}", body, (status,))


def plan(tenant: Tenant) -> None:
    """100,000 examples for 1,000 epochs, which is refused; then two of the largest jobs that are accepted."""
    file = tenant.upload("t.jsonl", EXAMPLE * 100_000)
    tenant.tune(file, 400, n_epochs=1000)
    for _ in range(2):
        tenant.tune(file, n_epochs=204)


def examples(tenant: Tenant) -> None:
    """The same with a million examples."""
    file = tenant.upload("t.jsonl", EXAMPLE * 1_000_000)
    tenant.tune(file, 400, n_epochs=1000)
    tenant.tune(file, n_epochs=20)
    # Each encoded example is charged a little more than 100 bytes.
    until("the examples to be encoded", lambda: tenant.cluster.charged_mib() >= 100)
    time.sleep(5)


def splitting(tenant: Tenant) -> None:
    """12 MB of tiny sentences under a long heading, with a prefix that is refused and one that is just accepted."""
    file = tenant.upload("a.md", ("# " + "\U00020000" * 120 + "\n\n" + "a. " * 4_000_000).encode())
    stores = [tenant.store([file], passage_prefix="a " * tokens) for tokens in (300, 216, 216)]
    until("the documents to end", lambda: all(tenant.call(f"GET {store}")["status"] == "completed" for store in stores))


def filters(tenant: Tenant) -> None:
    """A filter with 20 million values; then, ten at once, the largest body and the largest filter that fit."""
    store = tenant.store([tenant.upload("n.txt", b"A note.")])

    def search(values: int, status: int) -> None:
        body = b'{"query":"a","filters":{"type":"in","key":"a","value":[%s0]}}' % (b"0," * values)
        tenant.call(f"POST {store}/search", body, (status,))

    search(20_000_000, 413)
    with ThreadPoolExecutor(10) as pool:
        while not tenant.is_over.wait(1):
            list(pool.map(search, [2_000_000, 32_000] * 10, [400, 200] * 10))


def reader(tenant: Tenant) -> None:
    """Two HTML pages of 10 MB, each nested two million levels deep."""
    tenant.store([tenant.upload("deep.html", b"<div>" * 2_000_000 + b"x") for _ in range(2)])


def audit(tenant: Tenant) -> None:
    """20,000 listings of the models, as fast as they are answered. One key has a rate of 1, and the others none."""
    tenant.keys[0] = tenant.cluster.admin(f"keys create --project {tenant.name} --requests-per-second 1")["key"]
    while tenant.calls < 20_000:
        tenant.call("GET /v1/models", expected=(200, 429))


def slots(tenant: Tenant) -> None:
    """Twenty jobs of 20,000 steps."""
    file = tenant.upload("t.jsonl", EXAMPLE * 20)
    for _ in range(20):
        tenant.tune(file, n_epochs=1000, batch_size=1, rank=1)


def tuning(tenant: Tenant) -> None:
    """The tutorial's job with ten times its epochs, until three checkpoints have been purged from the log."""
    job = tenant.tune(tenant.upload("t.jsonl", (ROOT / "docs/examples/training.jsonl").read_bytes()), n_epochs=120)
    saved: set[str] = set()

    def checkpoints() -> int:
        events = tenant.call(f"GET {JOBS}/{job['id']}/events")["data"]
        saved.update(event["id"] for event in events if "Saved" in event["message"])
        return len(saved)

    until("three checkpoints", lambda: checkpoints() >= 3)
    # An erasure has the log purged at once, instead of within a minute.
    tenant.call(f"DELETE /v1/files/{tenant.upload('n.txt', b'A note.')}")
    until("the purge", lambda: tenant.cluster.admin("contexts erasures")["log_purged"])


CASES = {case.__name__: case for case in (filters, audit, reader, splitting, slots, tuning, plan, examples)}


def measure(cluster: Cluster, name: str, load: str) -> tuple[list[Any], int]:
    """Chats in rounds until a case has sent all its work. Returns their reports, and the controller's peak in MiB."""
    tenant = Tenant(cluster)
    reports: list[Any] = []
    peak_mib = 0
    with ThreadPoolExecutor(2) as pool:
        heavy = pool.submit(CASES[name], tenant)
        try:
            while not reports or not heavy.done():
                chats = pool.submit(cluster.chat, load)
                while not chats.done():
                    peak_mib = max(peak_mib, cluster.memory_mib())
                    time.sleep(0.05)
                reports.append(chats.result())
                tenant.is_over.set()
        finally:
            tenant.is_over.set()
        heavy.result()
    cluster.admin(f"tenants erase {tenant.name} --yes")
    until("the work to end", lambda: cluster.charged_mib() == 0)
    until("the purge", lambda: cluster.admin("contexts erasures")["log_purged"])
    return reports, peak_mib


def p99_ms(report: Any) -> float:
    """Counts from when a request was due, so a stall cannot hide by delaying the next requests."""
    return float(report["from_schedule_ms"]["p99"]) if report["requests"] else float("inf")


def main() -> int:
    epilog = "\n".join(f"{name}: {case.__doc__}" for name, case in CASES.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=epilog, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cases", nargs="*", help="default: all")
    parser.add_argument("--izar", type=Path, default=ROOT / "target/release/izar")
    parser.add_argument("--seconds", type=int, default=15, help="of a round of chats; the worst round counts")
    parser.add_argument("--nice-models", action="store_true", help="real models yield the CPU, as if on another host")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"there is no case {', '.join(unknown)}; see --help")

    missed = 0
    with started(options.izar.resolve(), options.nice_models) as cluster:
        capacity = cluster.chat("--concurrency 64 --duration 5")["requests_per_s"]
        load = f"--rate {capacity / 4:.0f} --warmup 0.2 --duration {options.seconds}"
        # One stall of 150 ms decides the p99 of a round, however many chats it has.
        lowest_ms, idle_ms, highest_ms = sorted(p99_ms(cluster.chat(load)) for _ in range(3))
        idle_mib = cluster.memory_mib()
        print(f"Idle: {capacity:.0f} requests/s. At a quarter of that, p99 is {idle_ms:.1f} ms; {idle_mib} MiB.")
        print(f"That is the median of three rounds, from {lowest_ms:.1f} to {highest_ms:.1f} ms.\n")
        print("| case | chats | failed | p99, ms | p99 / idle | agents lost | growth, MiB | holds |")
        print("| --- " * 8 + "|", flush=True)
        for name in options.cases or CASES:
            lost_before = cluster.agents_lost()
            reports, peak_mib = measure(cluster, name, load)
            chats = sum(report["requests"] for report in reports)
            failed = sum(sum(report["errors"].values()) for report in reports)
            worst_ms = max(map(p99_ms, reports))
            lost = cluster.agents_lost() - lost_before
            growth_mib = peak_mib - idle_mib
            holds = not failed and not lost and worst_ms <= P99_RATIO * idle_ms and growth_mib <= BUDGET_MIB
            missed += not holds
            cells = [name, chats, failed, f"{worst_ms:.1f}", f"{worst_ms / idle_ms:.1f}", lost, growth_mib]
            print("|", " | ".join(map(str, cells)), "| yes |" if holds else "| no |", flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
