"""Measures cold starts of the small model, and its memory with the settings for small devices.

    cargo build --release && python3 tests/bench/cold.py

Prints medians of five clusters. Run `izar dev` once before, so that the model is downloaded.
"""

import json
import os
import re
import signal
import statistics
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

IZAR = Path(os.environ.get("IZAR", Path(__file__).resolve().parents[2] / "target/release/izar"))


def ask(ready, prompt="Once"):
    """Yields the time of each token."""
    body = {"model": ready["model"], "prompt": prompt, "max_tokens": 30, "ignore_eos": True, "stream": True}
    headers = {"Authorization": f"Bearer {ready['key']}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{ready['plaintext_endpoint']}/v1/completions", json.dumps(body).encode(), headers)
    for line in urllib.request.urlopen(request):
        if line.startswith(b"data: {") and json.loads(line[6:])["choices"][0]["text"]:
            yield time.monotonic()


def peak_mb(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / 1e6


def measure(file):
    def processes(role):
        return [process for process in json.loads(file.read_text())["processes"] if process["role"] == role]

    def workers():
        return [worker["pid"] for worker in processes("worker") if worker["id"].startswith(ready["model"])]

    began = time.monotonic()
    while not file.exists():
        time.sleep(0.01)
    figures, ready = {"start to ready, s": time.monotonic() - began}, json.loads(file.read_text())
    # `izar dev` is still loading its encoders.
    time.sleep(5)

    tokens = ask(ready)
    times = [next(tokens)]
    os.kill(workers()[0], signal.SIGKILL)
    times += tokens
    figures["kill -9 to the next token, s"] = max(b - a for a, b in zip(times, times[1:]))

    small = ["models", "deploy", ready["model"], "--quant", "int4", "--cache-mib", "24", "--max-context", "1024", "--max-batch", "2", "--wait"]
    subprocess.run([IZAR, "--socket", processes("controller")[0]["admin_socket"], *small], check=True, stdout=subprocess.DEVNULL)
    time.sleep(5)
    list(ask(ready, list(range(100, 1000))))
    (worker,) = workers()
    return figures | {"small worker, peak MB": peak_mb(worker), "its agent, peak MB": peak_mb(processes("agent")[0]["pid"])}


rounds = []
for _ in range(int(os.environ.get("ROUNDS", 5))):
    with tempfile.TemporaryDirectory(prefix="izar-cold-") as folder:
        file = Path(folder) / "ready.json"
        with subprocess.Popen([IZAR, "dev", "--ready-file", file], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as dev:
            try:
                rounds.append(measure(file))
            finally:
                dev.send_signal(signal.SIGINT)
for name in rounds[0]:
    print(f"{name}: {statistics.median(figures[name] for figures in rounds):.2f}")
