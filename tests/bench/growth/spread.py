"""How long a model of one file takes from three controllers to many agents, if the network is the limit.

    python3 tests/bench/growth/spread.py target/release/izar

Each node has its own network namespace, and a link to a bridge that is capped in both directions.
Needs root and iproute2.
"""

import contextlib
import hashlib
import json
import os
import secrets
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
CONTROLLERS = {f"c{number}": f"10.0.0.{number}" for number in (1, 2, 3)}
MODEL_BYTES = 24 << 20
LINK_MBIT = 20
TIMEOUT_S = 180

NODE_TOML = """
cluster = "bench"
site = "main"
node = "{node}"
data_dir = "{node}"
tls = {{ ca = "pki/ca.pem", cert = "pki/{node}.pem", key = "pki/{node}.key" }}
"""
CONTROLLER_TOML = """
members = [{members}]
quic.listen = "{address}:7400"
api = {{ listen = "{address}:8443", cert = "pki/api.pem", key = "pki/api.key" }}
admin.socket = "{node}.sock"
secrets = {{ pepper = "pepper", master_key = "master.key" }}
"""


def measure(izar: Path, agents: int) -> float:
    """Returns the seconds from the deployment until every agent has the model."""
    with Site(izar) as site:
        names = site.start(agents)
        weights = site.import_model()
        site.cap_links()

        began = time.monotonic()
        site.admin(f"models deploy large --replicas {agents} --cache-mib 8")
        site.until("the agents to have the model", lambda: all(site.has(name, weights) for name in names))
        return time.monotonic() - began


class Site(contextlib.ExitStack):
    """Every process, and with them the namespaces, ends when its standard input is closed."""

    def __init__(self, izar: Path) -> None:
        super().__init__()
        self.izar = izar.resolve()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="izar-spread-")))
        self.namespaces: dict[str, int] = {}
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, agents: int) -> list[str]:
        """Starts all nodes, and returns the names of the agents."""
        self.add_namespace("switch")
        self.run("switch", "ip link add name switch up type bridge")
        self.command("pki init --dir pki --cluster bench")
        self.command("pki issue --cluster bench --out pki --role api --node api --host 10.0.0.1")
        for secret in ("pepper", "master.key"):
            (self.folder / secret).touch(0o600)
            (self.folder / secret).write_text(secrets.token_hex(32))

        members = ", ".join(
            f'{{ id = {node[1]}, node = "{node}", address = "{ip}:7400" }}' for node, ip in CONTROLLERS.items()
        )
        for node, address in CONTROLLERS.items():
            self.add_node(
                "controller", node, address, CONTROLLER_TOML.format(node=node, address=address, members=members)
            )
        names = [f"a{number + 1}" for number in range(agents)]
        settings = f"controllers = {[f'{ip}:7400' for ip in CONTROLLERS.values()]}\nspread.port = 7402\n"
        for number, node in enumerate(names):
            self.add_node("agent", node, f"10.0.0.{11 + number}", settings)

        def is_up(controller: str) -> bool:
            with contextlib.suppress(RuntimeError):
                status = self.admin("status", controller)
                return bool(status["leader"]) and sum(agent["connected"] for agent in status["agents"]) == agents
            return False

        self.until("a leader and all agents", lambda: all(map(is_up, CONTROLLERS)))
        return names

    def import_model(self) -> str:
        """Imports a tiny model with a large unused tensor, and returns the hash of its weights."""
        path = shutil.copytree(ROOT / "tests/golden/llama", self.folder / "large") / "model.safetensors"
        tiny = path.read_bytes()
        start = 8 + struct.unpack_from("<Q", tiny)[0]
        data = tiny[start:]
        padding = {"dtype": "F16", "shape": [MODEL_BYTES // 2], "data_offsets": [len(data), len(data) + MODEL_BYTES]}
        header = json.dumps(json.loads(tiny[8:start]) | {"padding": padding}).encode()
        header += b" " * (-len(header) % 8)
        path.write_bytes(struct.pack("<Q", len(header)) + header + data + os.urandom(MODEL_BYTES))

        weights = hashlib.sha256(path.read_bytes()).hexdigest()
        self.admin("models import ./large --name large")
        self.until("the controllers to have the model", lambda: all(self.has(node, weights) for node in CONTROLLERS))
        return weights

    def cap_links(self) -> None:
        cap = f"root tbf rate {LINK_MBIT}mbit burst 32k latency 200ms"
        for node in self.daemons:
            self.run(node, f"tc qdisc add dev eth0 {cap}")
            self.run("switch", f"tc qdisc add dev {node} {cap}")

    def has(self, node: str, file: str) -> bool:
        return (self.folder / node / "blobs" / file).exists()

    def admin(self, words: str, controller: str = "c1") -> Any:
        return json.loads(self.command(f"--json --socket {controller}.sock {words}"))

    def until(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            for node, daemon in self.daemons.items():
                if daemon.poll() is not None:
                    raise RuntimeError(f"{node} ended:\n{(self.folder / f'{node}.log').read_text()[-2000:]}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {TIMEOUT_S} s for {what}")
            time.sleep(0.05)

    def add_node(self, role: str, node: str, address: str, settings: str) -> None:
        self.add_namespace(node)
        self.run("switch", f"ip link add name {node} type veth peer name eth0 netns {self.namespaces[node]}")
        self.run("switch", f"ip link set dev {node} master switch up")
        self.run(node, f"ip address add {address}/24 dev eth0")
        self.run(node, "ip link set dev eth0 up")
        self.run(node, "ip link set dev lo up")

        self.command(f"pki issue --cluster bench --site main --out pki --role {role} --node {node}")
        (self.folder / f"{node}.toml").write_text(NODE_TOML.format(node=node) + settings)
        self.start_daemon(role, node)

    def start_daemon(self, role: str, node: str) -> None:
        line = [str(self.izar.with_name(f"izar-{role}")), "--config", f"{self.folder}/{node}.toml", "--stdin-lifeline"]
        with (self.folder / f"{node}.log").open("ab") as log:
            daemon = subprocess.Popen([*self.inside(node), *line], stdin=subprocess.PIPE, stdout=log, stderr=log)
        self.daemons[node] = self.enter_context(daemon)
        self.callback(daemon.kill)

    def add_namespace(self, name: str) -> None:
        line = ["unshare", "--net", "sh", "-c", "echo && exec cat"]
        holder = self.enter_context(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        # Until it prints, the process may still be in the machine's own namespace.
        if not (holder.stdout and holder.stdout.readline()):
            raise RuntimeError("cannot create a network namespace; run this as root")
        self.namespaces[name] = holder.pid

    def inside(self, name: str) -> list[str]:
        return ["nsenter", f"--net=/proc/{self.namespaces[name]}/ns/net"]

    def run(self, namespace: str, words: str) -> None:
        subprocess.run([*self.inside(namespace), *words.split()], check=True)

    def command(self, words: str) -> str:
        done = subprocess.run([self.izar, *words.split()], cwd=self.folder, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"izar {words}: {done.stderr}")
        return done.stdout


if __name__ == "__main__":
    one, eight = (measure(Path(sys.argv[1]), agents) for agents in (1, 8))
    print(f"1 agent: {one:.1f} s; 8 agents: {eight:.1f} s; ratio: {eight / one:.2f}")
