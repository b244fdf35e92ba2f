"""Real sites whose controllers come and go, and clients that keep asking meanwhile."""

import contextlib
import ctypes
import itertools
import os
import signal
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
from testbed import NODE_TOML, TIMEOUT_S, Failure, Testbed

CONTROLLER_TOML = """
members = [{members}]
quic.listen = "{quic}"
api = {{ listen = "{api}", cert = "tls/api.pem", key = "tls/api.key" }}
admin.socket = "{node}.sock"
secrets = {{ pepper = "pepper", master_key = "master.key" }}
raft.election_ticks = 50
"""
ISSUE = "pki issue --cluster fixture --host 127.0.0.1 --out tls"
CHAT = {"model": "echo", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 8}
PTRACE_ATTACH, PTRACE_DETACH, WAIT_FOR_THREADS = 16, 17, 0x40000000


class Changing(Testbed):
    """A node's name begins with its site, as in `a-c1`."""

    def __init__(self) -> None:
        super().__init__()
        self.callback(self.print_logs)
        self.create_secrets()
        (self.folder / "tls").mkdir()
        self.izar(f"{ISSUE} --role api --node api")

    def write(self, node: str, members: list[str], partner: tuple[str, str] | None = None) -> None:
        """Configures a node. `partner` is the other site, and the one address that is known of it."""
        role = "agent" if node.endswith("agent") else "controller"
        if not (self.folder / f"tls/{node}.pem").exists():
            self.izar(f"{ISSUE} --role {role} --site {node[0]} --node {node}")
        text = NODE_TOML.format(site=node[0], node=node)
        if role == "agent":
            text += f"controllers = {[self.quic(one) for one in members]}\nengine.threads = 1\n"
        else:
            listed = ", ".join(f'{{ id = {one[-1]}, node = "{one}", address = "{self.quic(one)}" }}' for one in members)
            api = self.address(node, "api")
            text += CONTROLLER_TOML.format(node=node, members=listed, quic=self.quic(node), api=api)
        if partner:
            listen = self.address(node, "partner")
            text += f'partner = {{ site = "{partner[0]}", listen = "{listen}", controllers = ["{partner[1]}"] }}\n'
        (self.folder / f"{node}.toml").write_text(text)

    def begin(self, *nodes: str) -> None:
        """Starts a new site."""
        for node in nodes:
            self.write(node, [one for one in nodes if not one.endswith("agent")])
        self.start(*nodes)
        self.wait_for_quorum("a-c1")

    def deploy(self) -> str:
        """Deploys a model, and returns a key for it."""
        key: str = self.admin("keys create")["key"]
        self.izar("models import --echo --name echo --next-ms 5")
        self.izar("models deploy echo")
        self.wait_for_models("a-c1", key, "echo")
        return key

    def quic(self, node: str) -> str:
        return self.address(node, "quic")

    def kill(self, *nodes: str) -> None:
        self.stop(*nodes, how=signal.SIGKILL)

    @contextlib.contextmanager
    def hanging_disk(self, node: str) -> Iterator[None]:
        """Holds the thread that writes a controller's log."""
        threads = Path(f"/proc/{self.daemons[node].pid}/task").iterdir()
        thread = next(int(one.name) for one in threads if (one / "comm").read_text() == "raft-log\n")
        ptrace = ctypes.CDLL(None).ptrace
        assert ptrace(PTRACE_ATTACH, thread, None, None) == 0
        os.waitpid(thread, WAIT_FOR_THREADS)
        try:
            yield
        finally:
            ptrace(PTRACE_DETACH, thread, None, None)

    def log(self, node: str) -> str:
        return (self.folder / f"{node}.log").read_text()

    def print_logs(self) -> None:
        """pytest shows them if the test has failed."""
        for file in sorted(self.folder.glob("*.log")):
            print(file.name, *file.read_text().splitlines()[-60:], sep="\n")

    def stages(self, at: str) -> dict[str, str]:
        return {one["node"]: one["stage"] for one in self.admin("controllers list", at)["controllers"]}

    def leader(self, at: str) -> str:
        self.wait_for_quorum(at)
        return str(self.until("a leader", lambda: self.admin("status", at)["leader"]))

    def add(self, node: str, at: str) -> None:
        """Adds and configures a controller, but does not start it."""
        self.izar(f"controllers add {node} {self.quic(node)}", at)
        self.write(node, list(self.stages(at)))

    def wait_for_vote(self, node: str) -> None:
        self.until(f"{node} to vote", lambda: self.stages(node)[node] == "voting")

    def wait_for_end(self, node: str) -> int:
        """Waits until a removed controller has stopped and said why. Returns its exit code."""
        code = self.daemons[node].wait(TIMEOUT_S)
        self.stop(node)
        assert f"controller {node} was removed from site" in self.log(node), self.log(node)[-2000:]
        assert "rolled back" not in self.log(node), self.log(node)[-2000:]
        (self.folder / f"{node}.log").unlink()
        return code

    def wait_for_agreement(self, *nodes: str) -> None:
        """Waits until exactly these controllers vote, and each has found its data equal to that of all others."""
        voting = dict.fromkeys(nodes, "voting")
        self.until(f"{nodes} to vote", lambda: all(self.stages(node) == voting for node in nodes))

        def has_compared(node: str) -> bool:
            with self.admin_client(node) as client:
                compared = {one["node"] for one in client.get("/v1/overview").json()["controllers"]}
                return compared == set(nodes) and "\nizar_controller_differences 0" in client.get("/metrics").text

        self.until("equal data", lambda: all(map(has_compared, nodes)))


class Clients:
    """Send plain and stored chats to all controllers in turn, and retry as docs/api.md says."""

    def __init__(self, bed: Changing, key: str, nodes: list[str]) -> None:
        self.bed, self.key, self.nodes = bed, key, itertools.cycle(nodes)
        for node in nodes:
            bed.address(node, "api")
        self.stored: list[Any] = []
        self.is_over = threading.Event()
        pool = bed.enter_context(ThreadPoolExecutor())
        bed.callback(self.is_over.set)
        self.running = [pool.submit(self.keep_asking) for _ in range(3)]

    def wait_for_answers(self) -> None:
        wanted = len(self.stored) + 6
        self.bed.until("answers", lambda: len(self.stored) >= wanted or any(one.done() for one in self.running))

    def stop(self) -> None:
        """Raises the first failure."""
        self.is_over.set()
        for client in self.running:
            client.result()

    def keep_asking(self) -> None:
        expected = self.ask("chat/completions", CHAT)["choices"]
        while not self.is_over.wait(0.2):
            assert self.ask("chat/completions", CHAT)["choices"] == expected
            turn = {"model": "echo", "input": "hi", "max_output_tokens": 16, "store": True}
            first = self.ask("responses", turn)
            self.stored += [first, self.ask("responses", {**turn, "previous_response_id": first["id"]})]

    def ask(self, path: str, body: dict[str, Any]) -> Any:
        headers = {"Idempotency-Key": uuid.uuid4().hex}
        deadline = time.monotonic() + TIMEOUT_S / 2
        while True:
            try:
                answer = self.bed.request(self.key, f"POST /v1/{path}", body, next(self.nodes), headers=headers)
                if answer.is_success:
                    return answer.json()
                assert answer.status_code in (409, 503), answer.text
                reason = answer.text
            except httpx.TransportError as error:
                reason = repr(error)
            if time.monotonic() > deadline:
                raise Failure(reason)
            time.sleep(0.05)
