"""A real cluster of three controllers for one class of tests."""

import json
import os
import pathlib
import secrets
import signal
import subprocess
import tempfile
import time
import unittest

import echo_holds
import httpx
from izar_client import APIError, Client, sign
from waiting import HANG_LIMIT_S, LONG_WORK_LIMIT_S, poll

ROOT = pathlib.Path(__file__).resolve().parents[2]
IZAR = os.environ.get("IZAR", ROOT / "target/debug/izar")
HELLO = {"model": "echo", "prompt": "hello", "max_tokens": 4}


def until(condition, seconds=HANG_LIMIT_S):
    """Waits until `condition` returns something true. A failed request or command counts as false."""
    return poll(condition, seconds, (APIError, httpx.TransportError, subprocess.CalledProcessError))


class Cluster(unittest.TestCase):
    MODEL = "echo"
    OPTIONS = "--echo-next-ms 5 --controllers 3"

    @classmethod
    def setUpClass(cls):
        folder = tempfile.TemporaryDirectory(prefix="izar-signed-")
        cls.addClassCleanup(folder.cleanup)
        cls.folder = pathlib.Path(folder.name)
        cls.file = cls.folder / "ready.json"
        cls.start()
        cls.ready = json.loads(cls.file.read_text())
        os.environ["SSL_CERT_FILE"] = cls.ready["ca"]
        cls.endpoints = [controller["endpoint"] for controller in cls.controllers()]
        # One request may wait for real models, or for several starts of LibreOffice.
        cls.http = httpx.Client(timeout=LONG_WORK_LIMIT_S)
        cls.addClassCleanup(cls.http.close)
        # It is about noon in this zone, so no quota resets during a test.
        cls.izar(f"tenants set default --time-zone Etc/GMT{time.gmtime().tm_hour - 12:+}")

    @classmethod
    def start(cls, seconds=HANG_LIMIT_S):
        cls.file.unlink(missing_ok=True)
        line = [IZAR, "dev", "--model", cls.MODEL, *cls.OPTIONS.split()]
        # Another test's cluster would take the well-known port while this one is stopped. A restart keeps its ports.
        if "--api-port" not in line and not (cls.folder / "cluster").exists():
            line += ["--api-port", "0"]
        line += ["--dir", cls.folder / "cluster", "--ready-file", cls.file]
        variables = os.environ | echo_holds.environment(cls.folder)
        cls.dev = subprocess.Popen(line, env=variables, stdout=subprocess.DEVNULL)
        cls.addClassCleanup(cls.stop)
        until(lambda: cls.file.exists() or cls.dev.poll() is not None, seconds)
        assert cls.file.exists(), f"izar dev ended with {cls.dev.returncode}"

    @classmethod
    def stop(cls):
        cls.dev.send_signal(signal.SIGINT)
        cls.dev.wait(HANG_LIMIT_S)

    @classmethod
    def config(cls, at):
        return cls.folder / f"cluster/c{at + 1}/controller.toml"

    @classmethod
    def kill(cls, at):
        """Kills a controller. `izar dev` starts it again."""
        os.kill(cls.controllers()[at]["pid"], signal.SIGKILL)

    @classmethod
    def recover(cls):
        """Waits until every controller runs, has caught up with a quorum, and can answer."""
        until(lambda: all(cls.http.get(f"{url}/readyz").is_success for url in cls.endpoints))
        # /readyz alone proves too little: once a project prefers availability, it answers 200 without a quorum.
        # A listing is a linearizable read.
        for at in range(len(cls.endpoints)):
            until(lambda: cls.izar("tenants list", at))
        until(lambda: sum(os.path.exists(f"/proc/{process['pid']}") for process in cls.controllers()) == len(cls.endpoints))

    @classmethod
    def reconfigure(cls, at, edit):
        cls.config(at).write_text(edit(cls.config(at).read_text()))
        cls.kill(at)
        cls.recover()

    @classmethod
    def leader(cls):
        return int(until(lambda: cls.izar("status")["leader"])[1:]) - 1

    @classmethod
    def controllers(cls):
        return [process for process in json.loads(cls.file.read_text())["processes"] if process["role"] == "controller"]

    @classmethod
    def izar(cls, words, at=0):
        socket = cls.config(at).with_name("admin.sock")
        return json.loads(subprocess.check_output([IZAR, "--json", "--socket", socket, *words.split()]))

    @classmethod
    def serve(cls, model, name, options=""):
        """Deploys an imported model, and waits until it is ready."""
        cls.izar(f"models deploy {model} --name {name} {options}")
        until(lambda: any(one["name"] == name and one["ready"] for one in cls.izar("models list")["deployments"]), LONG_WORK_LIMIT_S)

    def hold(self, tokens, deployment="echo"):
        """During a block, the echo model's answers stop after this many tokens. Yields a function that ends it early."""
        return echo_holds.hold(self.folder, tokens, deployment)

    def change(self, words):
        """Runs a command, and waits until every controller has applied it."""
        answer = self.izar(words)
        for at in (1, 2):
            self.izar("tenants list", at)
        return answer

    def pair(self, options=""):
        return self.change(f"keys create --pair {options}")

    def client(self, pair, at=0, max_retries=0, **options):
        endpoints = self.endpoints[at:] + self.endpoints[:at]
        client = Client(pair["access_key"], pair["key"], endpoints, max_retries=max_retries, **options)
        self.addCleanup(client.close)
        return client

    def openai(self, key=None, at=0, max_retries=0):
        import openai  # The operators' tests run without it.

        client = openai.OpenAI(base_url=f"{self.endpoints[at]}/v1", api_key=(key or self.ready)["key"], max_retries=max_retries)
        self.addCleanup(client.close)
        return client

    def fails(self, words, at=0):
        """Runs a command that must fail, and returns its error."""
        line = [IZAR, "--socket", self.config(at).with_name("admin.sock"), *words.split()]
        done = subprocess.run(line, capture_output=True, text=True)
        self.assertEqual(done.returncode, 1, done.stdout)
        return done.stderr

    def signed(self, pair, body=json.dumps(HELLO).encode(), route="POST chat/complete", timestamp=None):
        """A signed request, for `send`."""
        method, path = route.replace(" ", " /api/v1/").split()
        timestamp, nonce = str(timestamp or int(time.time())), secrets.token_hex(8)
        headers = {"X-DS-AccessKey": pair["access_key"], "X-DS-Timestamp": timestamp, "X-DS-Nonce": nonce}
        headers["X-DS-Signature"] = sign(pair["key"], method, path, "", timestamp, nonce, body)
        return {"method": method, "url": path, "headers": headers, "content": body}

    def send(self, request, at=0):
        return self.http.request(**{**request, "url": self.endpoints[at] + request["url"]})

    def refused(self, code, call, *arguments, **options):
        with self.assertRaises(APIError) as caught:
            call(*arguments, **options)
        self.assertEqual(caught.exception.code, code, caught.exception)
        return caught.exception
