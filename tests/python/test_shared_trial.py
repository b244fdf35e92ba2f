"""`izar dev --listen` and `--config`, and what a colleague's browser finds at the address."""

import json
import os
import re
import signal
import ssl
import subprocess
import tempfile
import unittest
from pathlib import Path

import httpx
from cluster import IZAR, until
from hubs import Hub
from waiting import HANG_LIMIT_S

BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


def output(*line, text=None):
    return subprocess.run(line, input=text, stdout=subprocess.PIPE, text=True, check=True, timeout=HANG_LIMIT_S).stdout


def fingerprint(pem):
    return output("openssl", "x509", "-noout", "-fingerprint", "-sha256", text=pem).strip().split("=")[1]


class Trial(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="izar-trial-")))
        self.line = [IZAR, "dev", "--model", "echo", "--api-port", "0", "--dir", self.folder / "d"]
        self.variables = os.environ | {"XDG_RUNTIME_DIR": str(self.folder)}

    def start(self, *options, wrapper=()):
        """Returns what `izar dev` prints."""
        log = self.folder / "printed"
        with log.open("w") as file:
            line = [*wrapper, *self.line, *options]
            self.dev = subprocess.Popen(line, env=self.variables, cwd=self.folder, stdout=file)
        self.addCleanup(self.stop)
        until(lambda: "Ctrl-C" in log.read_text() or self.dev.poll() is not None)
        self.assertIsNone(self.dev.poll())
        self.ready = json.loads((self.folder / "d/ready.json").read_text())
        return log.read_text()

    def stop(self):
        self.dev.send_signal(signal.SIGINT)
        self.dev.wait(HANG_LIMIT_S)

    def refusal(self, *options):
        line = [*self.line, *options]
        done = subprocess.run(line, cwd=self.folder, capture_output=True, text=True, timeout=HANG_LIMIT_S)
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertFalse((self.folder / "d").exists())
        return done.stderr

    def call(self, path, method="GET", ca=None, **request):
        trust = ssl.create_default_context(cafile=ca or self.ready["ca"])
        url = self.ready["endpoint"] + path
        return httpx.request(method, url, verify=trust, trust_env=False, timeout=HANG_LIMIT_S, **request)

    def izar(self, *words, wrapper=()):
        return subprocess.check_output([*wrapper, IZAR, *words], env=self.variables, text=True, timeout=HANG_LIMIT_S)


class Several(Trial):
    def test_commands_return_to_the_first_cluster_when_a_second_stops_or_is_killed(self):
        self.start()
        self.izar("tenants", "set", "of-the-first")
        for ending in (signal.SIGINT, signal.SIGKILL):
            ready = self.folder / f"{ending.name}.json"
            line = [*self.line[:-1], self.folder / ending.name, "--ready-file", ready]
            second = self.enterContext(subprocess.Popen(line, env=self.variables, stdout=subprocess.DEVNULL))
            self.addCleanup(second.kill)
            until(ready.exists)
            self.assertNotIn("of-the-first", self.izar("tenants", "list"))
            second.send_signal(ending)
            second.wait(HANG_LIMIT_S)
            self.assertIn("of-the-first", self.izar("tenants", "list"))

    def test_a_socket_chooses_the_cluster_for_a_chat(self):
        self.start()
        key = json.loads(self.izar("--json", "keys", "create"))["key"]
        ready = self.folder / "second.json"
        line = [*self.line[:-1], self.folder / "second", "--ready-file", ready]
        second = self.enterContext(subprocess.Popen(line, env=self.variables, stdout=subprocess.DEVNULL))
        self.addCleanup(second.send_signal, signal.SIGINT)
        until(ready.exists)

        def chat(socket):
            line = [IZAR, "--socket", socket, "chat", "--key", key, "--max-tokens", "4", "--once", "hi"]
            options = {"capture_output": True, "text": True, "timeout": HANG_LIMIT_S}
            return subprocess.run(line, env=self.variables, cwd=self.folder, **options)

        own = chat("d/c1/admin.sock")
        self.assertEqual(own.returncode, 0, own.stderr)
        self.assertNotIn("admin socket", own.stderr)
        self.assertRegex(chat("other.sock").stderr, r"(?s)cannot use the admin socket.*\(401\)")


class Listening(Trial):
    def test_a_kept_folder_is_served_under_each_host_in_turn(self):
        for host in ("127.0.0.2", "localhost", "127.0.0.3", None):
            self.start(*(["--listen", host] if host else []))
            self.assertEqual(httpx.URL(self.ready["endpoint"]).host, host or "127.0.0.1")
            self.assertEqual(self.call("/readyz").status_code, 200)
            self.assertTrue(self.izar("chat", "--max-tokens", "4", "--once", "hello"))
            self.stop()

    def test_a_browser_finds_the_console_the_controllers_and_the_ca(self):
        printed = self.start("--listen", "127.0.0.2", "--controllers", "3")
        self.assertIn("<html", self.call("/", headers=BROWSER, follow_redirects=True).text)
        for method, path, accept in (
            ("GET", "/", "*/*"),
            ("GET", "/", "application/json, text/html;q=0"),
            ("POST", "/", "text/html"),
            ("GET", "/other", "text/html"),
        ):
            answer = self.call(path, method, headers={"Accept": accept})
            self.assertEqual((answer.status_code, list(answer.json())), (404, ["error"]))

        ca = Path(self.ready["ca"]).read_text()
        self.assertEqual(self.call("/console/ca.pem").text, ca)
        settings = self.call("/console/settings.json").json()
        self.assertEqual(settings["ca"], {"sha256": fingerprint(ca)})
        endpoints = [process["endpoint"] for process in self.ready["processes"] if "endpoint" in process]
        self.assertEqual([origin for origin in settings["controllers"] if origin.startswith("https")], endpoints)
        for part in (f"address  {endpoints[0]}", f"CA file  {self.ready['ca']}", fingerprint(ca), "Only this machine"):
            self.assertIn(part, printed)
        self.assertIn("export SSL_CERT_FILE=", printed)

    def test_a_kept_folder_starts_without_the_default_model(self):
        self.start()
        self.stop()
        hub = self.enterContext(Hub({}))
        hub.revisions = []
        self.variables = hub.environment(XDG_RUNTIME_DIR=str(self.folder), XDG_CACHE_HOME=str(self.folder / "cache"))
        self.line = [word for word in self.line if word not in ("--model", "echo")]
        self.assertIn("echo is ready", self.start())
        self.stop()
        asked = [*self.line, "--model", "smollm2-135m"]
        done = subprocess.run(asked, env=self.variables, capture_output=True, text=True, timeout=HANG_LIMIT_S)
        self.assertEqual(done.returncode, 1)
        self.assertIn("cannot download", done.stderr)

    def test_only_the_issuer_is_offered_and_only_while_it_is_the_clusters_ca(self):
        self.start()
        [controller] = [process["pid"] for process in self.ready["processes"] if process["role"] == "controller"]
        ca = Path(self.ready["ca"])
        original = ca.read_text()
        ca.write_text(ca.with_suffix(".key").read_text() + original)
        os.kill(controller, signal.SIGHUP)
        self.assertEqual(self.call("/console/ca.pem").text, original)

        own, key = self.folder / "d/api/api.pem", self.folder / "d/api/api.key"
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own"
        output("openssl", *request.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-out", own, "-keyout", key)
        os.kill(controller, signal.SIGHUP)
        self.assertIsNone(until(lambda: self.call("/console/settings.json", ca=own).json())["ca"])
        self.assertEqual(self.call("/console/ca.pem", ca=own).status_code, 404)

    def test_a_host_that_cannot_be_served_is_refused(self):
        for host, cause in (
            ("192.0.2.201", "not an address of this machine"),
            ("0.0.0.0", "wildcard"),
            ("https://localhost", "URL"),
            ("localhost:8443", "--api-port"),
        ):
            self.assertRegex(self.refusal("--listen", host), f"--listen {host}: .*{cause}")


class TwoMachines(Trial):
    def machine(self, *wrapper):
        """Makes namespaces, and returns their process and the words that enter them."""
        line = [*wrapper, "--net", "--mount", "sh", "-c", "ip link set lo up && echo && exec cat"]
        holder = self.enterContext(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.assertTrue(holder.stdout.readline(), "this kernel allows no network namespace")
        return holder.pid, ("nsenter", "--user", "--preserve-credentials", "--net", "--mount", f"--target={holder.pid}")

    def test_only_https_leaves_loopback(self):
        _, server = self.machine("unshare", "--map-root-user")
        other, colleague = self.machine(*server, "unshare")
        output(*server, *f"ip link add eth0 type veth peer name eth0 netns {other}".split())
        for number, (machine, address) in enumerate(((server, "127.0.1.1"), (colleague, "192.0.2.1")), 1):
            hosts = self.folder / f"hosts{number}"
            hosts.write_text(f"127.0.0.1 localhost\n{address} gpu1\n")
            script = f"""mount --bind {hosts} /etc/hosts; ip link set eth0 up
                ip address add 192.0.2.{number}/24 dev eth0; ip address add 2001:db8::{number}/64 dev eth0 nodad"""
            output(*machine, "sh", "-ec", script)

        for host, bound in (("192.0.2.1", "192.0.2.1"), ("2001:db8::1", "[2001:db8::1]"), ("GPU1", "0.0.0.0")):
            self.start("--listen", host, wrapper=server)
            curl = ("curl", "--fail", "--silent", "--show-error", "--noproxy", "*", "--cacert", self.ready["ca"])
            page = output(*colleague, *curl, "-L", "-H", "Accept: text/html", self.ready["endpoint"])
            self.assertIn("<html", page)
            self.assertTrue(self.izar("chat", "--max-tokens", "4", "--once", "hello", wrapper=server))
            listeners = {line.split()[3] for line in output(*server, "ss", "-Hltn").splitlines()}
            exposed = {listener for listener in listeners if not listener.startswith("127.0.0.1:")}
            self.assertEqual(exposed, {f"{bound}:{httpx.URL(self.ready['endpoint']).port}"})
            self.stop()


class Settings(Trial):
    def write(self, text):
        (self.folder / "etc").mkdir(exist_ok=True)
        (self.folder / "etc/key").write_text("secret\n")
        (self.folder / "etc/my.toml").write_text(text, encoding="utf-8-sig", newline="\r\n")
        return "etc/my.toml"

    def test_settings_are_merged_and_paths_begin_beside_the_file(self):
        origin = "https://app.example"
        text = f"[api]\nallowed_origins = ['{origin}']\n[guards.g]\nurl = 'http://127.0.0.1:1'\napi_key_file = 'key'\n"
        self.start("--config", self.write(text))
        answer = self.call("/healthz", headers={"Origin": origin})
        self.assertEqual(answer.headers["Access-Control-Allow-Origin"], origin)
        self.assertIn(str(self.folder / "etc/key"), (self.folder / "d/c1/controller.toml").read_text())

    def test_a_mistake_is_reported_at_its_line_before_anything_starts(self):
        guard = "[guards.g]\nurl = 'https://localhost'\n"
        for text, line, cause in (
            ("\n[guards.g\n", 2, ""),
            (guard + "timeout = 1\n", 3, "unknown field `timeout`"),
            (guard + "timeout_ms = 'long'\n", 3, "invalid type"),
            (guard + "timeout_ms = 0\n", 3, "from 1 to 120000"),
            (guard + "api_key_file = 'lost'\n", 3, "no file .*/etc/lost"),
            (guard + "[providers.p]\nflavor = 'vllm'\n", 3, "missing field `url`"),
            (guard + "[limits]\nconnections = 0\n", 4, "would refuse everything"),
            (guard + "[traces]\nurl = 'http://localhost'\nsample_ratio = 2.0\n", 5, "between 0 and 1"),
            (guard + "[api]\nlisten = '127.0.0.1:1'\n", 4, "`api.listen`.*--listen"),
            ("[log]\nlevel = 'loud'\n", 2, "`log.level`: use error"),
            ("[admin]\ngroup = 'no-such-group'\n", 2, "there is no group"),
            ("\ndata_dir = 'data'\n", 2, "`data_dir`.*--dir"),
            ("[[members]]\nid = 9\n", 1, "`members`.*--controllers"),
        ):
            with self.subTest(text):
                said = self.refusal("--config", self.write(text))
                self.assertRegex(said, rf"etc/my.toml:{line}:\d+: .*{cause}")
                self.assertNotIn("controller.toml", said)
        self.assertIn("lost.toml", self.refusal("--config", "lost.toml"))

    def test_every_setting_with_a_path_is_resolved_or_refused(self):
        """`izar dev` knows such settings by their names."""
        schema = json.loads(output(Path(IZAR).with_name("izar-controller"), "--print-schemas"))["settings"]

        def paths(node, key):
            if not isinstance(node, dict):
                return
            if node.get("format") == "path":
                yield key[1:]
            if "$ref" in node:
                yield from paths(schema["$defs"][re.sub(".*/", "", node["$ref"])], key)
            for variant in node.get("anyOf", []):
                yield from paths(variant, key)
            for name, inner in (node.get("properties", {}) | {"x": node.get("additionalProperties")}).items():
                yield from paths(inner, f"{key}.{name}")

        keys = list(paths(schema, ""))
        self.assertIn("providers.x.secret_file", keys)
        for key in keys:
            said = self.refusal("--config", self.write(f"{key} = './lost'\n"))
            self.assertRegex(said, "sets this itself|there is no file .*/etc/.*lost", key)
