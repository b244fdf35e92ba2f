"""Compares what a request costs in a gateway: Izar, `smg` and LiteLLM, in alternating rounds.

    cargo build --release && python3 -m venv V && V/bin/pip install smg 'litellm[proxy]' && V/bin/python tests/bench/gateways.py [SECONDS [ROUNDS]]

The other gateways forward to a program that immediately answers with 16 words; Izar's model `echo` does the same in a
separate worker. The others neither record nor replicate requests; smg checks no API key, and LiteLLM a fixed one. Izar does
all of this, with one controller and with three, where a quorum writes to disk (requests go to the leader, or to a follower).
`izar bench api` sends requests over plain HTTP, with one connection and with 64. The table shows the latency added to that
of the program itself (for Izar: to the 5 ms that its worker takes), and requests per second of CPU time of the gateway's own
processes: medians of the rounds. This only prints figures, so it is not a test.
"""

import asyncio
import contextlib
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import NamedTuple

PROGRAMS = Path(__file__).resolve().parents[2] / "target" / "release"
PEERS = Path(sys.executable).parent
MODEL = "echo"
WORDS = 16
DIRECT = "the program asked itself"
# The time that the worker of `izar dev --model echo` takes for an answer.
ECHO_MS = 5
# The same for the program behind the other gateways. With 5, their cores also fall idle during every request.
UPSTREAM_MS = float(os.environ.get("UPSTREAM_MS", 0))
# LiteLLM does not start without one.
FIXED_KEY = "sk-0123456789abcdef0123456789abcdef"


def answer():
    """A complete HTTP response as bytes."""
    text = " ".join(f"word{i}" for i in range(WORDS))
    choice = {"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "length"}
    usage = {"prompt_tokens": 32, "completion_tokens": WORDS, "total_tokens": 32 + WORDS}
    body = {"id": "x", "object": "chat.completion", "created": 1, "model": MODEL, "choices": [choice], "usage": usage}
    return response(body)


def response(body):
    body = json.dumps(body).encode()
    head = f"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


CHAT = answer()
MODELS = response({"object": "list", "data": [{"id": MODEL, "object": "model", "created": 1, "owned_by": "x"}]})
FACTS = response({"status": "ok", "model_path": MODEL, "served_model_name": MODEL, "is_generation": True})


class Upstream(asyncio.Protocol):
    """Answers every request on a connection, in order."""

    def connection_made(self, transport):
        self.transport, self.rest = transport, b""

    def data_received(self, data):
        self.rest += data
        while (end := self.rest.find(b"\r\n\r\n")) >= 0:
            head = self.rest[:end].lower()
            at = head.find(b"content-length:")
            length = int(head[at + 15 :].split(b"\r\n", 1)[0]) if at >= 0 else 0
            if len(self.rest) < end + 4 + length:
                return
            self.rest = self.rest[end + 4 + length :]
            path = head.split(b" ", 2)[1]
            answer = CHAT if b"completions" in path else MODELS if b"/models" in path else FACTS
            if UPSTREAM_MS:
                asyncio.get_running_loop().call_later(UPSTREAM_MS / 1000, self.transport.write, answer)
            else:
                self.transport.write(answer)


async def serve(port):
    server = await asyncio.get_running_loop().create_server(Upstream, "127.0.0.1", port)
    await server.serve_forever()


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def family(pid):
    """A process and all its descendants."""
    found, parents = [pid], {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            parents.setdefault(int(stat.read_text().rsplit(")", 1)[1].split()[1]), []).append(int(stat.parent.name))
        except OSError:
            continue
    for one in found:
        found.extend(parents.get(one, []))
    return found


class Program:
    """A process that is stopped at the end, together with all its descendants."""

    def __init__(self, name, line, folder):
        self.name = name
        self.log = folder / f"{name}.log"
        self.process = subprocess.Popen(
            [str(word) for word in line], stdout=open(self.log, "wb"), stderr=subprocess.STDOUT, cwd=folder,
            env={**os.environ, "LITELLM_MASTER_KEY": FIXED_KEY},
        )

    def wait(self, ready, seconds=120):
        end = time.monotonic() + seconds
        while not ready():
            if self.process.poll() is not None or time.monotonic() > end:
                self.stop()
                sys.exit(f"{self.name} does not answer:\n{self.log.read_text()[-2000:]}")
            time.sleep(0.2)

    def stop(self):
        pids = family(self.process.pid)
        self.process.send_signal(signal.SIGINT)
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            for pid in pids:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
            self.process.wait()


def answers(endpoint):
    """Whether a complete answer arrives."""
    body = {"model": MODEL, "messages": [{"role": "user", "content": "x"}], "max_tokens": WORDS}
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {FIXED_KEY}"}
    request = urllib.request.Request(f"{endpoint}/v1/chat/completions", json.dumps(body).encode(), headers)
    try:
        return urllib.request.urlopen(request, timeout=5).status == 200
    except (urllib.error.URLError, OSError):
        return False


def bench(endpoint, connections, seconds, key, pids):
    """One closed loop of `izar bench api`."""
    line = [PROGRAMS / "izar", "bench", "api", "--json", "--endpoint", endpoint, "--model", MODEL, "--key", key]
    line += ["--concurrency", connections, "--duration", seconds, "--warmup", seconds / 4]
    line += [word for pid in pids for word in ("--pids", pid)]
    done = subprocess.run([str(word) for word in line], capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"izar bench api: {done.stderr}")
    report = json.loads(done.stdout)
    if report["errors"]:
        print(f"  errors: {report['errors']}", file=sys.stderr)
    if not report["requests"]:
        sys.exit(f"{endpoint} finished no request in {seconds} s with {connections} connections; allow more SECONDS")
    cpu = sum(used["cpu_s"] or 0 for used in report["cpu"])
    return {
        "p50": report["latency_ms"]["p50"],
        "p99": report["latency_ms"]["p99"],
        "rate": report["requests_per_s"],
        "per_core": report["requests"] / cpu if cpu else None,
    }


class Target(NamedTuple):
    """What a line of the table measures."""

    endpoint: str
    key: str
    pids: list[int]


def compare(targets: dict[str, Target], seconds: float, rounds: int) -> None:
    """Measures each target with one connection and with 64, and prints the table."""
    runs = {(name, connections): [] for connections in (1, 64) for name in targets}
    for turn in range(rounds):
        for name, connections in reversed(runs) if turn % 2 else runs:
            endpoint, key, pids = targets[name]
            # A median of latencies settles sooner than a rate.
            length = seconds if connections > 1 else seconds / 4
            runs[name, connections].append(bench(endpoint, connections, length, key, pids))

    def median(name: str, connections: int, figure: str) -> float:
        return statistics.median(run[figure] or 0 for run in runs[name, connections])

    print("| | added at 1 connection, p50 ms | whole p99 ms | requests/s at 1 | at 64 | for each CPU second | against smg |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    for name in targets:
        less = ECHO_MS if name.startswith("Izar") else median(DIRECT, 1, "p50")
        per_core = median(name, 64, "per_core")
        cells = [name, f"{median(name, 1, 'p50') - less:.2f}", f"{median(name, 1, 'p99'):.2f}"]
        cells += [f"{rate:,.0f}" for rate in (median(name, 1, "rate"), median(name, 64, "rate"), per_core)]
        cells.append(f"{per_core / median('smg', 64, 'per_core'):.2f}" if "smg" in targets else "")
        print("| " + " | ".join(cells) + " |")


def izar(folder: Path, count: int, running: contextlib.ExitStack) -> dict[str, Target]:
    """Starts a cluster. Returns its leader and a follower; the CPU time of all controllers counts for both."""
    ready = folder / f"ready{count}.json"
    line = [PROGRAMS / "izar", "dev", "--model", MODEL, "--controllers", count, "--api-port", 0, "--ready-file", ready]
    program = Program(f"izar{count}", line, folder)
    running.callback(program.stop)
    program.wait(ready.exists)
    told = json.loads(ready.read_text())
    controllers = [process for process in told["processes"] if process["role"] == "controller"]
    status = subprocess.check_output([PROGRAMS / "izar", "--json", "--socket", controllers[0]["admin_socket"], "status"])
    controllers.sort(key=lambda one: one["id"] != json.loads(status)["leader"])
    pids = [one["pid"] for one in controllers]
    return {
        f"Izar, {role} of {count}": Target(one["plaintext_endpoint"], told["key"], pids)
        for role, one in zip(("leader", "follower"), controllers, strict=False)
    }


def main():
    if sys.argv[1:2] == ["--upstream"]:
        asyncio.run(serve(int(sys.argv[2])))
        return
    seconds = float(sys.argv[1]) if len(sys.argv) > 1 else 4
    rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 5
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as running:
        folder = Path(folder)
        port = free_port()
        upstream = Program("upstream", [sys.executable, __file__, "--upstream", port], folder)
        running.callback(upstream.stop)
        behind = f"http://127.0.0.1:{port}"
        peers = {}
        port = free_port()
        smg = [PEERS / "smg", "launch", "--host", "127.0.0.1", "--port", port, "--worker-urls", behind]
        smg += ["--backend", "openai", "--prometheus-port", free_port(), "--log-level", "error"]
        peers["smg"] = (smg, f"http://127.0.0.1:{port}")
        config = folder / "litellm.yaml"
        model = {"model": f"openai/{MODEL}", "api_base": f"{behind}/v1", "api_key": "none"}
        # JSON is valid YAML.
        config.write_text(json.dumps({"model_list": [{"model_name": MODEL, "litellm_params": model}]}))
        port = free_port()
        litellm = [PEERS / "litellm", "--config", config, "--host", "127.0.0.1", "--port", port]
        peers["LiteLLM"] = (litellm, f"http://127.0.0.1:{port}")
        upstream.wait(lambda: answers(behind))
        targets = {DIRECT: Target(behind, FIXED_KEY, [upstream.process.pid])}
        for name, (line, endpoint) in peers.items():
            if not line[0].exists():
                print(f"{name} is not installed", file=sys.stderr)
                continue
            program = Program(name, line, folder)
            running.callback(program.stop)
            program.wait(lambda: answers(endpoint))
            targets[name] = Target(endpoint, FIXED_KEY, family(program.process.pid))
        compare(targets | izar(folder, 1, running) | izar(folder, 3, running), seconds, rounds)


if __name__ == "__main__":
    main()
