"""Two sites in a temporary folder, whose daemons are started and stopped one by one.

Site a has three controllers and site b has one; each has an agent. Ports, configuration files and the certificates of
nodes are new in every run, so a fixture does not depend on a machine or on a date. Only released settings are used.

Only `admin_client`, `request` and their callers need more than the standard library: httpx and `clients/python`.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import secrets
import shlex
import signal
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

try:
    import httpx

    NETWORK_ERRORS: tuple[type[Exception], ...] = (httpx.TransportError,)
except ModuleNotFoundError:
    NETWORK_ERRORS = ()

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[2]
# The folder with the programs under test.
PROGRAMS = Path(os.environ.get("IZAR", ROOT / "target/debug/izar")).resolve().parent
CONTROLLERS = {"a": ["a-c1", "a-c2", "a-c3"], "b": ["b-c1"]}
# A site serves at no lower feature level, whatever its data and its holds.
OLDEST_SERVED_LEVEL = 5
# The limit of every wait. It only matters if a test fails or the machine is very busy.
TIMEOUT_S = 180
# Daemons get no other variables of the user. Without the second, training starves while other tests fill the cores.
INHERITED_VARIABLES = ("PATH", "IZAR_TEST_EQUAL_PRIORITY")

NODE_TOML = """
cluster = "fixture"
site = "{site}"
node = "{node}"
data_dir = "{node}"
tls = {{ ca = "pki/ca.pem", cert = "tls/{node}.pem", key = "tls/{node}.key" }}
"""
CONTROLLER_TOML = """
members = [{members}]
quic.listen = "{quic}"
api = {{ listen = "{api}", cert = "tls/api.pem", key = "tls/api.key" }}
admin.socket = "{node}.sock"
secrets = {{ pepper = "pepper", master_key = "master.key" }}
kms = {{ module = "{module}", token = "izar", pin_file = "pin", key = "models" }}
audit.retention_days = 36500
# A busy machine must not cause elections.
raft.election_ticks = 75
"""


def hsm() -> str:
    """Returns SoftHSM's library. If it is not installed, unpacks Debian's package, which needs no root."""
    installed, folder = "/usr/lib/softhsm/libsofthsm2.so", ROOT / "target/softhsm"
    if os.path.exists(installed):
        return installed
    (folder / "lists/partial").mkdir(parents=True, exist_ok=True)
    apt = 'apt-get -qq -o Dir::State::Lists="$PWD/lists" -o Dir::Cache="$PWD"'
    unpack = f"[ -d usr ] || {{ {apt} update && {apt} download libsofthsm2 && dpkg -x libsofthsm2_*.deb .; }}"
    if subprocess.run(["flock", ".", "sh", "-c", unpack], cwd=folder).returncode:
        raise Failure(f"SoftHSM cannot be downloaded; install it as {installed}")
    return str(next(folder.glob("usr/lib/*/softhsm/libsofthsm2.so")))


class Failure(Exception):
    """A command or a request did not succeed."""


class Testbed(contextlib.ExitStack):
    """Leaving the `with` block stops the daemons and removes the folder."""

    timeout_s = TIMEOUT_S

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="izar-released-")))
        self.environment = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
        self.environment["SOFTHSM2_CONF"] = str(self.folder / "softhsm.conf")
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        self.programs: dict[str, Path] = {}
        self.addresses: dict[tuple[str, str], str] = {}
        self.callback(lambda: self.stop(*self.daemons, how=signal.SIGKILL))
        (self.folder / "softhsm.conf").write_text(f"directories.tokendir = {self.folder}/tokens\n")

    def create_secrets(self) -> None:
        self.izar("pki init --dir pki --cluster fixture")
        for name in ("pepper", "master.key", "pin"):
            (self.folder / name).touch(0o600)
            (self.folder / name).write_text(secrets.token_hex(32))

    def issue_certificates(self) -> None:
        (self.folder / "tls").mkdir()
        issue = "pki issue --cluster fixture --host 127.0.0.1 --out tls"
        self.izar(f"{issue} --role api --node api")
        for site, controllers in CONTROLLERS.items():
            self.izar(f"{issue} --role agent --site {site} --node {site}-agent")
            for node in controllers:
                self.izar(f"{issue} --role controller --site {site} --node {node}")

    def configure(self, site: str, partner: str | None) -> None:
        """Writes NODE.toml for each node of a site."""
        quic = {node: self.address(node, "quic") for node in CONTROLLERS[site]}
        members = ", ".join(f'{{ id = {node[-1]}, node = "{node}", address = "{quic[node]}" }}' for node in quic)
        module = self.kms_module()
        for node in quic:
            text = (NODE_TOML + CONTROLLER_TOML).format(
                site=site, node=node, members=members, quic=quic[node], api=self.address(node, "api"), module=module
            )
            if partner:
                listen = self.address(node, "partner")
                others = [self.address(other, "partner") for other in CONTROLLERS[partner]]
                text += f'partner = {{ site = "{partner}", listen = "{listen}", controllers = {others} }}\n'
            (self.folder / f"{node}.toml").write_text(text)

        text = NODE_TOML.format(site=site, node=f"{site}-agent")
        text += f"controllers = {list(quic.values())}\nengine.threads = 1\n"
        (self.folder / f"{site}-agent.toml").write_text(text)

    def kms_module(self) -> str:
        """The PKCS#11 library. A test that opens no envelope and no encrypted model can override this."""
        return hsm()

    def start(self, *nodes: str, programs: Path = PROGRAMS) -> None:
        for node in nodes:
            self.programs[node] = programs
            program = programs / ("izar-agent" if node.endswith("agent") else "izar-controller")
            line = [str(program), "--config", str(self.folder / f"{node}.toml"), "--stdin-lifeline"]
            with (self.folder / f"{node}.log").open("ab") as log:
                self.daemons[node] = subprocess.Popen(
                    line, cwd=self.folder, env=self.environment, stdin=subprocess.PIPE, stdout=log, stderr=log
                )

    def stop(self, *nodes: str, how: signal.Signals = signal.SIGTERM) -> None:
        for node in nodes:
            self.daemons[node].send_signal(how)
        for node in nodes:
            self.daemons[node].communicate(timeout=TIMEOUT_S)
            del self.daemons[node]

    def until(self, what: str, condition: Callable[[], T | None]) -> T:
        """Waits until `condition` returns something true. Gives up at once if a daemon has ended."""
        deadline = time.monotonic() + self.timeout_s
        retried: tuple[type[Exception], ...] = (Failure, *NETWORK_ERRORS)
        while True:
            reason = "it did not happen"
            try:
                if result := condition():
                    return result
            except retried as error:
                reason = str(error)
            for node, daemon in self.daemons.items():
                assert daemon.poll() is None, f"{node} ended:\n{(self.folder / f'{node}.log').read_text()[-2000:]}"
            assert time.monotonic() < deadline, f"waited {self.timeout_s} s for {what}: {reason}"
            time.sleep(0.2)

    def wait_for_quorum(self, node: str) -> None:
        """Waits until a controller has applied everything that its site has committed."""
        self.until(f"{node} to catch up", lambda: self.izar("tenants list", node))

    def wait_for_models(self, node: str, key: str, *models: str) -> None:
        self.wait_for_quorum(node)
        self.until(
            f"{node} to serve {models}",
            lambda: set(models) <= set(self.api(key, "GET /readyz", node=node)["deployments"]),
        )

    def wait_for_partner(self, node: str) -> None:
        """Waits until the other site has everything that the site of `node` did before this call."""
        began = time.monotonic()

        def is_current() -> bool:
            waited_ms = 1000 * (time.monotonic() - began)
            partner = self.admin("sites", node)["partner"]
            is_linked = partner and partner["connected"] and partner["synchronous"]
            return bool(is_linked and partner["outgoing"]["lag_ms"] < waited_ms)

        self.until(f"the partner of {node} to catch up", is_current)

    def run(self, *line: str | Path) -> str:
        done = subprocess.run(
            line, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=self.timeout_s
        )
        if done.returncode != 0:
            raise Failure(f"{shlex.join(map(str, line))}: {done.stderr}{done.stdout}")
        return done.stdout

    def izar(self, words: str, node: str = "a-c1") -> str:
        return self.run(PROGRAMS / "izar", "--socket", f"{node}.sock", *shlex.split(words))

    def admin(self, words: str, node: str = "a-c1") -> Any:
        """Runs a command, and returns its JSON."""
        return json.loads(self.izar(f"--json {words}", node))

    def admin_client(self, node: str) -> httpx.Client:
        # The socket has no TLS, and loading the system's certificates takes a tenth of a second.
        transport = httpx.HTTPTransport(uds=str(self.folder / f"{node}.sock"), verify=False)
        return httpx.Client(base_url="http://localhost", transport=transport, timeout=TIMEOUT_S)

    def api(self, key: str, route: str, body: Any = None, node: str = "a-c1", **options: Any) -> Any:
        """Sends a request that must succeed, and returns its JSON."""
        response = self.request(key, route, body, node, **options)
        if not response.is_success:
            raise Failure(f"{route} on {node}: {response.status_code} {response.text}")
        return response.json()

    def request(self, key: str, route: str, body: Any = None, node: str = "a-c1", **options: Any) -> httpx.Response:
        """`key` is a bearer key, or `ACCESS:SECRET` for a signed request. `route` is like `GET /v1/models`."""
        method, path = route.split()
        trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        trust.load_verify_locations(self.folder / "pki/ca.pem")
        with httpx.Client(verify=trust, timeout=TIMEOUT_S, trust_env=False) as client:
            request = client.build_request(method, f"https://{self.address(node, 'api')}{path}", json=body, **options)
            authorize(request, key)
            return client.send(request)

    def address(self, node: str, purpose: str) -> str:
        if (node, purpose) not in self.addresses:
            self.addresses[node, purpose] = f"127.0.0.1:{self.reserve_port()}"
        return self.addresses[node, purpose]

    def reserve_port(self) -> int:
        """Follows cli/dev/src/ports.rs, so that neither the kernel nor another test takes the port."""
        for port in random.sample(range(20_000, 32_000), 200):
            with contextlib.suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
                self.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0izar-dev-port-{port}")
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
                return port
        raise Failure("no port is free")


def authorize(request: httpx.Request, key: str) -> None:
    from izar_client import sign

    access_key, _, secret = key.partition(":")
    if not secret:
        request.headers["Authorization"] = f"Bearer {key}"
        return
    timestamp = str(int(time.time()))
    nonce = secrets.token_hex(8)
    signature = sign(secret, request.method, request.url.path, "", timestamp, nonce, request.content)
    request.headers.update(
        {"X-DS-AccessKey": access_key, "X-DS-Timestamp": timestamp, "X-DS-Nonce": nonce, "X-DS-Signature": signature}
    )
