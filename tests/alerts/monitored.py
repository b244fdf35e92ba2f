"""Real sites that notify a webhook of their alerts, while a real Prometheus evaluates the shipped rules on them."""

# The testbed is in another folder, where mypy does not look.
# mypy: disable-error-code="import-not-found, misc"

import contextlib
import hashlib
import json
import re
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
from changing import CHAT, Changing
from testbed import ROOT, Failure

from stand_in import StandIn

C1, AGENT = "a-c1", "a-agent"
CONTROLLERS = [C1, "a-c2", "a-c3"]
STORED = {"model": "echo", "input": "hi", "max_output_tokens": 16, "store": True}
RULES = (ROOT / "ansible/roles/monitoring/files/alerts.yml").read_text()
# The wait of each rule that controllers evaluate themselves.
BUILT_IN = dict(re.findall(r'"(Izar\w+)",\s+(\d+)', (ROOT / "controller/config/src/alerts/rules.rs").read_text()))
# Longer than any one of the failures that the tests repeat, so that only their recurrence fires.
SHORT_WAIT_S = 10
BACKUP_AGE_S = 40
SHORTER = {
    r"for: \w+": f"for: {SHORT_WAIT_S}s",
    r"\[(2|30)m\]": "[10s]",
    r"\[10m\]": "[60s]",
    r"\[1h\]": "[20s]",
    "> 7200": f"> {BACKUP_AGE_S}",
    "> 10000": "> 20",
}


class Site(Changing):
    """Waits and windows are shortened, unless `is_shipped`. Only the alerts of site a count."""

    def __init__(self, is_shipped: bool = False) -> None:
        super().__init__()
        self.is_shipped = is_shipped
        self.limit_s = 600 if is_shipped else 300
        self.receiver = self.stand_in()
        trust = ssl.create_default_context(cafile=self.folder / "pki/ca.pem")
        self.http = self.enter_context(httpx.Client(verify=trust, timeout=60, trust_env=False))

    def launch(self, *nodes: str, settings: dict[str, str] | None = None) -> None:
        """Starts the nodes, each with its further settings. With an agent, it also deploys `echo`."""
        controllers = [node for node in nodes if not node.endswith("agent")]
        for node in nodes:
            others = [(one[0], self.address(one, "partner")) for one in controllers if one[0] != node[0]]
            partner = others[0] if others and node in controllers else None
            self.write(node, [one for one in controllers if one[0] == node[0]], partner)
            config = self.folder / f"{node}.toml"
            token = hashlib.sha256((self.folder / "pin").read_bytes()).hexdigest()
            text = config.read_text().replace("api = {", f'api = {{ metrics_token_sha256 = "{token}",')
            text = text.replace("partner = {", "partner = { compare_s = 3,")
            text += self.alert_settings() if node in CONTROLLERS else ""
            config.write_text(text + (settings or {}).get(node, ""))
        self.start(*nodes)
        self.start_prometheus([node for node in nodes if node in CONTROLLERS])
        self.wait("a quorum", lambda: self.izar("tenants list"))
        self.key = self.deploy() if AGENT in nodes else self.admin("keys create")["key"]
        self.wait("a scrape", lambda: self.query("min(up) == 1"))

    @contextlib.contextmanager
    def proving(self, *rules: str) -> Iterator[Callable[..., None]]:
        """The block causes a fault, calls what this yields to see the rules fire, and ends the fault.

        The call may name subjects that each rule must have. No rule may fire before the block, or stay after it.
        """
        has_fired = False

        def fired(*subjects: str) -> None:
            nonlocal has_fired
            missing = {("prometheus", rule, one) for rule in rules for one in subjects or [""]}
            missing |= {("izar", rule, one) for _, rule, one in missing if rule in BUILT_IN}

            def has_all() -> bool:
                missing.difference_update(self.firing())
                return not missing

            self.wait(("to fire", missing), has_all)
            has_fired = True

        def is_quiet() -> bool:
            return not any(rule in rules for _, rule, _ in self.firing())

        self.wait(("to be quiet", rules), is_quiet)
        yield fired
        assert has_fired, f"the test did not wait for {rules}"
        self.wait(("to resolve", rules), is_quiet)

    def firing(self) -> set[tuple[str, str, str]]:
        """Who raises which rule: once for each subject or label, and once without."""
        latest = {(one["rule"], one["subject"]): one["status"] for one in self.notified()}
        found = {("izar", *name) for name, status in latest.items() if status == "firing"}
        for labels in self.query('ALERTS{alertstate="firing"}'):
            found |= {("prometheus", labels["alertname"], value) for value in labels.values()}
        return found | {(source, rule, "") for source, rule, _ in found}

    def notified(self) -> list[Any]:
        return [alert for body in self.receiver.bodies for alert in json.loads(body)["data"]["alerts"]]

    def query(self, query: str) -> list[dict[str, str]]:
        answer = self.http.get(f"http://{self.address('prometheus', 'api')}/api/v1/query", params={"query": query})
        return [one["metric"] for one in answer.raise_for_status().json()["data"]["result"]]

    def wait(self, what: object, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + self.limit_s
        last_error = None
        while time.monotonic() < deadline:
            try:
                if condition():
                    return
            except (Failure, httpx.HTTPError) as error:
                last_error = error
            time.sleep(1)
        firing = sorted((source, rule) for source, rule, subject in self.firing() if not subject)
        raise Failure(f"waited for {what}; firing: {firing}; last error: {last_error}")

    @contextlib.contextmanager
    def repeating(self, action: Callable[[], object], pause_s: float = 0.5, threads: int = 1) -> Iterator[None]:
        has_ended = threading.Event()

        def repeat() -> None:
            while not has_ended.is_set():
                with contextlib.suppress(httpx.TransportError):
                    action()
                has_ended.wait(pause_s)

        with ThreadPoolExecutor(threads) as pool:
            running = [pool.submit(repeat) for _ in range(threads)]
            try:
                yield
            finally:
                has_ended.set()
                for one in running:
                    one.result()

    def izar(self, words: str, node: str = C1) -> str:
        """Repeats a command that meets an election, as it may on a busy machine."""
        deadline = time.monotonic() + 60
        while True:
            try:
                return str(super().izar(words, node))
            except Failure as error:
                if "cannot commit changes right now" not in str(error) or time.monotonic() > deadline:
                    raise
            time.sleep(1)

    def ask(self, model: str = "echo", key: str = "", node: str = C1, **fields: Any) -> int:
        """Returns the status of a chat, or of a completion if there is a `prompt`."""
        path, body = ("completions", {}) if "prompt" in fields else ("chat/completions", CHAT)
        url = f"https://{self.address(node, 'api')}/v1/{path}"
        headers = {"Authorization": f"Bearer {key or self.key}"}
        return int(self.http.post(url, json={**body, "model": model, **fields}, headers=headers).status_code)

    def upload(self, **fields: str) -> None:
        form = {"data": {"purpose": "assistants", **fields}, "files": {"file": ("notes.txt", b"ward notes")}}
        self.api(self.key, "POST /v1/files", **form)

    def confirm_date(self, ahead_s: int, node: str = C1) -> None:
        self.wait("doubt", lambda: not self.admin("clock", node)["confirmed"])
        self.izar(time.strftime("clock confirm %Y-%m-%dT%H:%M+00:00 --yes", time.gmtime(time.time() + ahead_s)), node)

    def restart(self, *nodes: str) -> None:
        self.kill(*nodes)
        self.start(*nodes)

    def worker_pids(self, deployment: str) -> list[int]:
        workers = [one for agent in self.admin("agents list")["agents"] for one in agent["workers"]]
        return [one["pid"] for one in workers if (one["deployment"], one["state"]) == (deployment, "ready")]

    def small_disk(self, *nodes: str) -> Callable[[bool], None]:
        """Puts the nodes' data on one disk in a mount namespace. Returns a function that makes it full, or roomy."""
        disk = self.folder / "disk"
        disk.mkdir()
        resize = "while echo && read size; do mount -o remount,size=$size tmpfs $0; done"
        script = f"mount -t tmpfs -o size=4g tmpfs $0; {resize}"
        line = ["unshare", "--mount", "--map-root-user", "sh", "-ec", script, disk]
        holder = self.spawn(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        assert holder.stdout.readline(), "this kernel allows no mount namespace"
        mounted = self.folder / f"/proc/{holder.pid}/root{disk}"
        for node in nodes:
            (mounted / node).mkdir(0o700)
            (self.folder / node).symlink_to(mounted / node)

        def set_full(is_full: bool) -> None:
            holder.stdin.write(b"120m\n" if is_full else b"4g\n")
            assert holder.stdout.readline()
            # Less than the reserve of 12 MiB stays, but enough for the audit trail.
            (mounted / "filler").write_bytes(bytes(shutil.disk_usage(mounted).free - (11 << 20) if is_full else 0))

        return set_full

    def stand_in(self, answer: bytes = b"{}", tls: ssl.SSLContext | None = None) -> StandIn:
        server = StandIn(self.reserve_port(), answer, tls)
        self.callback(server.stop)
        return server

    def spawn(self, line: list[Any], **options: Any) -> Any:
        process = self.enter_context(subprocess.Popen(line, cwd=self.folder, **options))
        self.callback(process.kill)
        return process

    def webhook(self, name: str, server: StandIn) -> str:
        (self.folder / name).touch(0o600)
        (self.folder / name).write_text(server.url)
        return f'alerts.webhooks.{name} = {{ url_file = "{name}", secret_file = "pin" }}\n'

    def alert_settings(self) -> str:
        text = self.webhook("oncall", self.receiver)
        if not self.is_shipped:
            text += "alerts.window_s = 6\nalerts.keep_firing_s = 4\n"
            text += f"alerts.rules.IzarBackupOld.threshold = {BACKUP_AGE_S}\n"
            for rule, for_s in BUILT_IN.items():
                text += f"alerts.rules.{rule}.for_s = {min(int(for_s), SHORT_WAIT_S)}\n"
        return text

    def start_prometheus(self, nodes: list[str]) -> None:
        rules = RULES
        for pattern, shorter in () if self.is_shipped else SHORTER.items():
            rules = re.sub(pattern, shorter, rules)
        (self.folder / "rules.yml").write_text(rules)
        labels = {"cluster": "fixture", "site": "a"}
        job = {
            "job_name": "izar",
            "scheme": "https",
            "tls_config": {"ca_file": "pki/ca.pem"},
            "authorization": {"credentials_file": "pin"},
            "static_configs": [{"targets": [self.address(n, "api")], "labels": labels | {"node": n}} for n in nodes],
        }
        intervals = dict.fromkeys(["scrape_interval", "evaluation_interval"], "15s" if self.is_shipped else "3s")
        config = {"global": intervals, "rule_files": ["rules.yml"], "scrape_configs": [job]}
        (self.folder / "prometheus.yml").write_text(json.dumps(config))
        self.spawn(["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--log.level=warn",
                    f"--web.listen-address={self.address('prometheus', 'api')}"])
