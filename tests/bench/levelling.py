"""Shows where each process's memory levels off under mixed requests, disconnects and redeployments.

    python3 tests/bench/levelling.py target/release/izar

Starts its own cluster with the echo model. In each round, `izar bench api` sends streams, and plain chats of mixed
lengths. Meanwhile new end users of a project with a quota ask a new deployment, half of them disconnect, and the
deployment is changed and removed. The first deployment's worker lives through the whole run.

The exit status is 1 if a request failed, a process was restarted, or one still grew in the last third of the run.
An agent that a busy machine stalls counts as unreachable, so a few answers of 503 are only counted.
The bounded lists of recent requests are full after about 150,000, so a shorter run proves nothing.
"""

import argparse
import http.client
import json
import re
import signal
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

# Growth that is attributed to the allocator.
NOISE_SHARE, NOISE_MIB = 0.05, 2
# The requests that this script sends itself. Each costs a TLS handshake.
OWN_SHARE = 0.02
UNAVAILABLE_SHARE = 0.005
TIMEOUT_S = 120


def until(condition: Callable[[], object], what: str) -> None:
    limit = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > limit:
            sys.exit(f"waited {TIMEOUT_S} s for {what}")
        time.sleep(0.2)


class Cluster:
    def __init__(self, program: Path, folder: Path) -> None:
        self.program = program
        self.folder = folder
        self.unavailable: list[int] = []
        self.ready = json.loads((folder / "ready.json").read_text())
        self.tls = ssl.create_default_context(cafile=self.ready["ca"])
        self.izar("projects set desk --tokens-per-day 1000000000")
        self.key = self.izar("keys create --project desk")["key"]
        self.izar("models import --echo --next-ms 5 --name slow")

    def izar(self, words: str, *paths: Path) -> Any:
        socket = self.folder / "c1/admin.sock"
        return json.loads(subprocess.check_output([self.program, "--json", "--socket", socket, *words.split(), *paths]))

    def bench(self, requests: int, options: str) -> None:
        words = f"bench api --warmup 0 --max-tokens 8 --requests {requests} {options} --ready-file"
        report = self.izar(words, self.folder / "ready.json")
        unavailable = report["errors"].pop("503", 0)
        self.unavailable.append(unavailable)
        if report["errors"] or report["requests"] + unavailable < requests:
            sys.exit(f"{report['requests']} of {requests} requests were answered: {report['errors']}")

    def chat(self, model: str, number: int) -> None:
        """One of four requests leaves before its answer, and one in the middle of its stream."""
        streams = number % 2 == 1
        leaves = number % 4 >= 2
        body = {
            "model": model,
            "messages": [{"role": "user", "content": f"question {number} " * (1 + number % 40)}],
            "user": f"{model}-{number}",
            "stream": streams,
            "max_tokens": 1000 if leaves else 4,
        }
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/json"}
        address = self.ready["endpoint"].removeprefix("https://")
        with closing(http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=self.tls)) as connection:
            connection.request("POST", "/v1/chat/completions", json.dumps(body), headers)
            if leaves and not streams:
                time.sleep(0.02)
                return
            answer = connection.getresponse()
            text = answer.readline() if leaves else answer.read()
            if answer.status == 503:
                self.unavailable.append(1)
            elif answer.status != 200 or b'"error"' in text:
                sys.exit(f"a request failed with {answer.status}: {text!r}")

    def play_round(self, number: int, requests: int) -> None:
        own = int(requests * OWN_SHARE)
        streamed = (requests - own) // 3
        model = f"round-{number}"
        # Its batch is small, so that clients also leave its queue.
        self.izar(f"models deploy slow --name {model} --max-batch 2 --wait")
        with ThreadPoolExecutor(10) as pool:
            loads = [
                pool.submit(self.bench, requests - own - streamed, f"--seed {number} --mixed --concurrency 64"),
                pool.submit(self.bench, streamed, f"--seed {number} --stream --prefixes 8 --prefix-tokens 64"),
                *(pool.submit(self.chat, model, one) for one in range(own)),
            ]
            self.izar(f"models deploy slow --name {model} --max-batch 3 --wait")
            for load in loads:
                load.result()
        self.izar(f"models undeploy {model}")
        until(lambda: not self.izar("requests list")["requests"], "the last request to end")

    def resident_mib(self) -> dict[str, float]:
        """The memory of each process that the cluster began with."""
        sizes = {}
        for process in self.ready["processes"]:
            status = Path(f"/proc/{process['pid']}/status")
            found = re.search(r"VmRSS:\s*(\d+)", status.read_text() if status.exists() else "")
            if not found:
                sys.exit(f"{process['id']} has ended")
            sizes[process["id"]] = int(found[1]) / 1024
        return sizes


def measure(cluster: Cluster, rounds: int, each: int) -> bool:
    """Prints the memory after each round, and where it levels off. Returns whether it does for all processes."""
    samples = [cluster.resident_mib()]
    print("requests", *(f"{name:>10}" for name in samples[0]), " (resident MiB)")
    for number in range(rounds + 1):
        if number:
            cluster.play_round(number, each)
            samples.append(cluster.resident_mib())
        print(f"{number * each:>8}", *(f"{size:>10.1f}" for size in samples[-1].values()), flush=True)

    all_level = True
    for name in samples[0]:
        sizes = [sample[name] for sample in samples]
        peak = max(sizes)
        reached = next(at for at, size in enumerate(sizes) if size * (1 + NOISE_SHARE) + NOISE_MIB >= peak)
        is_level = 3 * reached <= 2 * rounds
        print(
            f"{name} {'levels off' if is_level else 'still grows'} at {peak:.0f} MiB, after {reached * each:,} requests"
        )
        all_level &= is_level
    print(f"{sum(cluster.unavailable)} requests got 503")
    return all_level and sum(cluster.unavailable) <= UNAVAILABLE_SHARE * rounds * each


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("izar", type=Path)
    parser.add_argument("--requests", type=int, default=300_000)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--controllers", default="1")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="izar-levelling-") as temporary:
        folder = Path(temporary) / "cluster"
        line = [
            options.izar,
            "dev",
            "--model",
            "echo",
            "--api-port",
            "0",
            "--controllers",
            options.controllers,
            "--dir",
            folder,
        ]
        with subprocess.Popen(line, stdout=subprocess.DEVNULL) as dev:
            try:
                until((folder / "ready.json").exists, "the cluster to start")
                is_level = measure(Cluster(options.izar, folder), options.rounds, options.requests // options.rounds)
            finally:
                dev.send_signal(signal.SIGINT)
    sys.exit(not is_level)


if __name__ == "__main__":
    main()
