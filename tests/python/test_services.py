"""Mail relays, syslog servers, object stores, HSMs and Redis as companies run them."""

import json
import os
import shutil
import socket
import ssl
import subprocess
import tempfile
import unittest
from pathlib import Path

from cluster import IZAR, ROOT, Cluster, until
from services import Relay, Sink, Store, only_tls_1_2

MODEL = ROOT / "tests/golden/llama"
SOFTHSM = "/usr/lib/softhsm/libsofthsm2.so"


class Configured(Cluster):
    OPTIONS = "--api-port 0"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.original = cls.config(0).read_text()
        cls.ca = cls.folder / "old.pem"
        cls.old_tls = only_tls_1_2(cls.ca)

    def configure(self, tables):
        """Starts the cluster again with these settings."""
        self.config(0).write_text(f"{self.original}\n{tables}\n")
        checked = self.check_config()
        self.assertEqual(checked.returncode, 0, checked.stdout + checked.stderr)
        self.kill(0)
        self.recover()

    def check_config(self):
        line = [Path(IZAR).with_name("izar-controller"), "--check-files", "--config", self.config(0)]
        return subprocess.run(line, capture_output=True, text=True)

    def run_izar(self, words, **variables):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()]
        return subprocess.run(line, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def problems(self):
        return " ".join(self.izar("alerts list")["problems"])

    def ask(self, model="echo"):
        body = {"model": model, "prompt": "hello", "max_tokens": 2, "temperature": 0}
        headers = {"Authorization": f"Bearer {self.ready['key']}"}
        return self.http.post(f"{self.endpoints[0]}/v1/completions", headers=headers, json=body)


class Mail(Configured):
    def table(self, name, relay, ca, password="right"):
        (self.folder / "password").write_text(password)
        return f"""
            [alerts.mail.{name}]
            host = "localhost"
            port = {relay.port}
            ca = "{ca}"
            user = "izar"
            password_file = "{self.folder}/password"
            from = "izar@example.org"
            to = ["a@example.org", "b@example.org", "gone@example.org", "c@example.org"]
        """

    def test_a_relay_with_tls_1_2_needs_the_setting(self):
        strict, allowed = (self.enterContext(Relay(self.old_tls)) for _ in range(2))
        self.configure(self.table("strict", strict, self.ca))
        self.assertIn('min_tls = "1.2"', self.run_izar("alerts test").stdout)
        self.assertEqual(strict.logins, [])

        self.configure(self.table("allowed", allowed, self.ca) + 'min_tls = "1.2"\nhello_name = "c1.example.org"')
        self.assertIn("refused gone@example.org", self.run_izar("alerts test").stdout)
        self.assertEqual(set(allowed.delivered), {"a", "b", "c"})
        self.assertEqual(set(allowed.greetings), {"c1.example.org"})

    def test_a_wrong_password_is_tried_once_until_its_file_changes(self):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.folder / "cluster/api/api.pem", self.folder / "cluster/api/api.key")
        relay = self.enterContext(Relay(tls))
        rules = "[alerts.rules]\nIzarWorkersFail = { for_s = 1 }\n"
        self.configure(rules + self.table("ops", relay, self.ready["ca"], "wrong"))
        said = self.run_izar("alerts test").stdout
        self.assertEqual(relay.logins, ["wrong"], relay.greetings)
        self.assertIn("refused the login", said)
        self.assertRegex(relay.greetings[0], r"^[\w-]+(\.[\w-]+)+$")

        self.izar(f"models import {MODEL} --name broken")
        self.izar("models deploy broken --device wgpu")
        until(lambda: "refused the login" in self.problems())
        self.assertEqual(relay.logins, ["wrong"])
        (self.folder / "password").write_text("right")
        until(lambda: relay.delivered[:3] == ["a", "b", "c"])


class Streams(Configured):
    def test_syslog_gets_one_record_in_each_line_over_tls_1_2(self):
        sink = self.enterContext(Sink(self.old_tls))
        table = f'[audit.syslog]\nhost = "localhost"\nport = {sink.port}\nca = "{self.ca}"\n'
        self.configure(table)
        self.assertIn('min_tls = "1.2"', until(self.problems))
        self.configure(table + 'min_tls = "1.2"\nframing = "newline"')
        self.izar("tenants set last")
        until(lambda: b'"last"' in sink.received)
        lines = sink.received.split(b"\n")[:-1]
        self.assertTrue(lines)
        for line in lines:
            self.assertTrue(line.startswith(b"<110>1 "), line)
            self.assertIsInstance(json.loads(line.split(b" ", 7)[7]), dict)

    def test_syslog_gets_lengths_by_default(self):
        sink = self.enterContext(Sink())
        self.configure(f'[audit.syslog]\nhost = "localhost"\nport = {sink.port}')
        self.assertRegex(until(lambda: sink.received), rb"^\d+ <110>1 [^\n]*\Z")

    def test_traces_go_to_another_name_without_tls_only_if_allowed(self):
        sink = self.enterContext(Sink())
        # Loopback, but under a name that Izar does not know as such.
        table = f'[traces]\nurl = "http://127.1:{sink.port}/v1/traces"\n'
        self.config(0).write_text(f"{self.original}\n{table}")
        checked = self.check_config()
        self.assertIn("allow_http", checked.stdout + checked.stderr)
        self.configure(table + "allow_http = true")
        until(lambda: self.ask().is_success and b"POST /v1/traces" in sink.received)


class Backups(Configured):
    def backup(self, store, options="", **variables):
        variables["AWS_ENDPOINT_URL"] = f"{'https' if store.tls else 'http'}://localhost:{store.port}"
        variables.update(AWS_ACCESS_KEY_ID="the-key-id", AWS_SECRET_ACCESS_KEY="secret", SSL_CERT_FILE=self.ca)
        return self.run_izar(f"backup --to s3://backups/izar {options}", **variables)

    def test_a_refusal_has_the_code_of_the_store_and_the_right_advice(self):
        store = self.enterContext(Store())
        for store.path_style_error, advice in {
            "SecondLevelDomainForbidden": "IZAR_S3_ADDRESSING=virtual",
            "PathStyleDomainForbidden": "IZAR_S3_ADDRESSING=virtual",
            "AccessDenied": "too few permissions",
            "UserDisable": "its documentation",
        }.items():
            said = self.backup(store).stdout
            self.assertIn(advice, said)
            self.assertIn(store.path_style_error, said)
            self.assertNotIn("the-key-id", said)

    def test_a_store_with_virtual_hosts_and_tls_1_2_gets_the_backup(self):
        store = self.enterContext(Store(self.old_tls))
        store.path_style_error = "SecondLevelDomainForbidden"
        self.assertIn("IZAR_S3_MIN_TLS=1.2", self.backup(store).stdout)
        self.assertIn("1.2 or 1.3", self.backup(store, IZAR_S3_MIN_TLS="1.1").stdout)
        self.assertEqual(store.requests, [])
        done = self.backup(store, IZAR_S3_MIN_TLS="1.2", IZAR_S3_ADDRESSING="virtual")
        self.assertEqual(done.returncode, 0, done.stdout)
        self.assertRegex(dict(store.requests)["PUT"], rf"^backups\.localhost:{store.port}/izar/")

    def test_a_store_may_pause_before_it_reads(self):
        store = self.enterContext(Store())
        store.pause_s = 6
        self.izar(f"models import {MODEL} --name weights")
        done = self.backup(store, "--with-models")
        self.assertEqual(done.returncode, 0, done.stdout)
        self.assertEqual(len([url for method, url in store.requests if method == "PUT" and ".izarbak" in url]), 1)


@unittest.skipUnless(
    shutil.which("softhsm2-util") and shutil.which("pkcs11-tool") and Path("/usr/include/p11-kit-1").is_dir(),
    "softhsm2, opensc or libp11-kit-dev is not installed",
)
class Hsm(Configured):
    @classmethod
    def setUpClass(cls):
        cls.hsm = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        (cls.hsm / "tokens").mkdir()
        (cls.hsm / "conf").write_text(f"directories.tokendir = {cls.hsm}/tokens\n")
        (cls.hsm / "pin").write_text("1234")
        os.environ["SOFTHSM2_CONF"] = str(cls.hsm / "conf")
        keygen = "--keygen --key-type AES:32 --sensitive --usage-decrypt --usage-wrap --label models"
        for line in (
            "softhsm2-util --init-token --free --label izar --so-pin 5678",
            f"pkcs11-tool --module {SOFTHSM} --token-label izar --login {keygen}",
        ):
            subprocess.run([*line.split(), "--pin", "1234"], check=True, capture_output=True)
        super().setUpClass()

    def use(self, habit, more=""):
        module = self.hsm / f"{habit}.so"
        line = f'cc -shared -fPIC -I/usr/include/p11-kit-1 -D{habit} -DSOFTHSM="{SOFTHSM}" -o {module}'
        subprocess.run([*line.split(), Path(__file__).with_name("vendor_hsm.c")], check=True)
        table = f'[kms]\nmodule = "{module}"\ntoken = "izar"\npin_file = "{self.hsm}/pin"\nkey = "models"\n'
        self.configure(table + more)

    def encrypt(self, name):
        self.izar(f"models import {MODEL} --name {name} --encrypt")

    def serve(self, name):
        self.izar(f"models deploy {name}")
        until(lambda: self.ask(name).is_success)

    def test_a_library_may_print_and_keys_open_after_the_mechanism_has_changed(self):
        self.use("PRINTS")
        self.encrypt("gcm")
        self.use("OWN_NONCE", 'mechanism = "aes-key-wrap-pad"')
        self.serve("gcm")
        self.encrypt("wrapped")
        self.serve("wrapped")

    def test_a_key_that_cannot_be_unwrapped_fails_the_import(self):
        self.use("OWN_NONCE")
        self.assertIn("aes-key-wrap-pad", self.fails(f"models import {MODEL} --name lost --encrypt"))
        self.assertNotIn("lost", json.dumps(self.izar("models list")))

    def test_a_token_may_wrap_by_encrypting(self):
        self.use("ENCRYPT_ONLY", 'mechanism = "aes-key-wrap-pad"')
        self.encrypt("encrypted")
        self.serve("encrypted")


@unittest.skipUnless(shutil.which("redis-server"), "redis-server is not installed")
class Redis(Configured):
    def server(self, *options):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        path = Path(tempfile.mkdtemp(dir=self.folder)) / "socket"
        config = path.with_name("redis.conf")
        config.write_text(f'bind 127.0.0.1\nport {port}\nunixsocket {path}\nsave ""\n')
        line = ["redis-server", config]
        server = self.enterContext(subprocess.Popen([*line, *options], cwd=path.parent, stdout=subprocess.DEVNULL))
        self.addCleanup(server.kill)
        until(path.exists)
        return path, port

    def redis(self, path, words):
        return subprocess.check_output(["redis-cli", "-s", path, *words.split()], text=True).strip()

    def is_up(self):
        return self.izar("status")["cache"]["redis_up"]

    def has_logged(self, text):
        return any(text in log.read_text() for log in self.folder.glob("cluster/logs/*"))

    def test_the_cache_follows_its_address_to_the_new_primary(self):
        (old, _), (new, new_port) = self.server(), self.server()
        # The link is the address that a failover moves. Open connections stay where they are.
        address = self.folder / "primary"
        address.symlink_to(old)
        self.configure(f'[cache]\nmemory_mib = 0\nredis = "redis+unix://{address}"')
        self.izar("projects set default --cache repeatable")
        until(self.is_up)
        self.assertEqual(self.redis(old, "DBSIZE"), "0")

        self.redis(old, f"REPLICAOF 127.0.0.1 {new_port}")
        until(lambda: self.ask().is_success and not self.is_up() and self.has_logged("is a replica"))
        address.unlink()
        address.symlink_to(new)
        until(lambda: self.ask().headers["x-izar-cache"] == "hit" and self.redis(new, "DBSIZE") == "1")

    def test_a_sentinel_is_reported(self):
        _, port = self.server("--sentinel")
        self.configure(f'[cache]\nredis = "redis://127.0.0.1:{port}"')
        until(lambda: self.is_up() or self.has_logged("Sentinel"))
        self.assertFalse(self.is_up())

    def test_redis_cluster_is_reported(self):
        nodes = []
        for slots in ("0 8191", "8192 16383"):
            with socket.create_server(("127.0.0.1", 0)) as free:
                bus = free.getsockname()[1]
            path, port = self.server("--cluster-enabled", "yes", "--cluster-port", str(bus))
            self.redis(path, f"CLUSTER ADDSLOTSRANGE {slots}")
            nodes.append(path)
        self.redis(nodes[0], f"CLUSTER MEET 127.0.0.1 {port} {bus}")
        until(lambda: "cluster_state:ok" in self.redis(path, "CLUSTER INFO"))
        self.configure(f'[cache]\nredis = "redis://127.0.0.1:{port}"')
        until(lambda: self.is_up() or self.has_logged("Redis Cluster is not supported"))
        self.assertFalse(self.is_up())
