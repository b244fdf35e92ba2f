"""The client's address behind trusted proxies: nginx and haproxy as the manual sets them up, and bad headers."""

import contextlib
import http.client
import ipaddress
import json
import random
import shutil
import socket
import ssl
import struct
import subprocess
import tempfile
import unittest
from pathlib import Path

import httpx
from cluster import HELLO, IZAR, ROOT, Cluster, until
from waiting import HANG_LIMIT_S

HAPROXY, NGINX, OUTER, CLIENT, STRANGER = "127.0.0.5", "127.0.0.6", "127.0.1.1", "127.0.0.7", "127.0.0.8"
PER_ADDRESS = 12
needs_proxies = unittest.skipUnless(
    shutil.which("nginx") and shutil.which("haproxy"), "nginx or haproxy is not installed"
)


def documented(language, places):
    """An example of the manual, with this test's addresses and paths."""
    text = (ROOT / "docs/load-balancing.md").read_text().split(f"```{language}\n")[1].split("```")[0]
    for old, new in places.items():
        assert old in text, old
        text = text.replace(old, str(new))
    return text


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def v1(client):
    family, server = ("TCP6", "::1") if ":" in client else ("TCP4", "127.0.0.1")
    return f"PROXY {family} {client} {server} 50000 443\r\n".encode()


def v2(client, command=0x21, padding=0):
    source = ipaddress.ip_address(client).packed
    rest = source + bytes(len(source)) + struct.pack("!HHBH", 50000, 443, 4, padding) + bytes(padding)
    return b"\r\n\r\n\0\r\nQUIT\n" + struct.pack("!BBH", command, 0x11 if len(source) == 4 else 0x21, len(rest)) + rest


def bearer(key):
    return {"Authorization": f"Bearer {key['key']}"}


class Proxies(Cluster):
    OPTIONS = "--echo-next-ms 20 --controllers 1"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.untrusting = cls.config(0).read_text()
        limits = f"[limits]\nconnections_per_address = {PER_ADDRESS}\nhandshake_ms = 2000\n"
        cls.reconfigure(0, lambda text: f"{text}\n{documented('toml', {'10.0.': '127.0.'})}{limits}")
        cls.url = cls.endpoints[0]
        # Its refusals name the address that the controller sees.
        cls.nowhere = cls.izar("keys create --networks 203.0.113.255")

    def caller(self, source, http2=False):
        client = httpx.Client(transport=httpx.HTTPTransport(local_address=source, http2=http2), timeout=HANG_LIMIT_S)
        return self.enterContext(client)

    def upstream(self, url):
        places = {f"c{number}.example:8443": (url or self.url).removeprefix("https://") for number in (1, 2, 3)}
        return {**places, "/etc/izar/pki/ca.pem": self.ready["ca"]}

    def run_proxy(self, line, config, address):
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        (folder / "config").write_text(config)
        process = self.enterContext(subprocess.Popen([*line.split(), folder / "config"], cwd=folder))
        self.addCleanup(process.kill)
        until(lambda: self.http.get(f"https://{address}/readyz").is_success)
        return f"https://{address}"

    def nginx(self, to=None, source=NGINX, header="$remote_addr"):
        address = free_address()
        places = {
            "listen 443": f"listen {address}",
            "llm.example": "localhost",
            "/etc/nginx/llm": self.folder / "cluster/api/api",
        }
        site = documented("nginx", {**places, **self.upstream(to), "$remote_addr": header})
        paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        main = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
        return self.run_proxy(
            "nginx -e stderr -p . -c", f"{main} http {{ access_log off; proxy_bind {source}; {paths} {site} }}", address
        )

    def haproxy(self, version="send-proxy-v2"):
        address, stats = free_address(), free_address()
        places = {"bind :443": f"bind {address}", "send-proxy-v2": f"{version} source {HAPROXY}", **self.upstream(None)}
        page = f"frontend stats\n mode http\n timeout client 30s\n bind {stats}\n stats uri /\n"
        url = self.run_proxy("haproxy -db -f", documented("haproxy", places) + page, address)
        until(lambda: "L7OK" in self.http.get(f"http://{stats}/;csv").text)
        return url

    def recorded(self, key):
        return {record["address"] for record in self.izar(f"audit search --key {key['id']}")["records"]} - {None}

    def check_keys_through(self, url, http2=False):
        own, admin = (self.izar(f"keys create --networks {CLIENT} {roles}") for roles in ("", "--roles security"))
        of_proxies = self.izar(f"keys create --networks {NGINX},{HAPROXY},{OUTER}")

        def post(source, key, claim, path="/v1/completions", body=HELLO):
            forged = {"X-Forwarded-For": claim, "X-Real-IP": claim, "Forwarded": f"for={claim}"} if claim else {}
            answer = self.caller(source, http2).post(url + path, json=body, headers={**bearer(key), **forged})
            self.assertEqual(answer.http_version == "HTTP/2", http2)
            return answer.status_code

        self.assertEqual([post(CLIENT, own, claim) for claim in ("", STRANGER, "junk,")], [200] * 3)
        self.assertEqual(self.recorded(own), {CLIENT})
        self.assertEqual([post(STRANGER, own, claim) for claim in ("", CLIENT)], [403] * 2)
        until(lambda: self.recorded(own) == {CLIENT, STRANGER})
        self.assertEqual([post(CLIENT, of_proxies, claim) for claim in ("", NGINX)], [403] * 2)

        act = (f"/admin/v1/keys/{own['id']}/revoke", {})
        self.assertEqual(post(CLIENT, admin, STRANGER, *act), 200)
        self.assertEqual(until(lambda: self.recorded(admin)), {CLIENT})
        self.assertEqual(post(STRANGER, admin, CLIENT, *act), 401)

    def test_an_untrusted_peer_cannot_choose_its_address(self):
        self.check_keys_through(self.url)
        self.assertRaises((ssl.SSLError, ConnectionError), self.connect, v2(CLIENT), STRANGER)

    @needs_proxies
    def test_through_nginx(self):
        self.check_keys_through(self.nginx())

    @needs_proxies
    def test_through_haproxy(self):
        url = self.haproxy()
        self.check_keys_through(url, http2=True)
        self.assertRaises((ssl.SSLError, ConnectionError), self.connect, v2(CLIENT), STRANGER, url)

    @needs_proxies
    def test_through_two_appending_proxies_and_version_1(self):
        inner = self.nginx(self.haproxy("send-proxy"), NGINX, "$proxy_add_x_forwarded_for")
        self.check_keys_through(self.nginx(inner, OUTER, "$proxy_add_x_forwarded_for"))

    @needs_proxies
    def test_an_administrator_learns_that_the_proxy_sends_no_header(self):
        line = [
            IZAR,
            "--address",
            self.nginx(header='""'),
            "--ca",
            self.ready["ca"],
            "--key",
            self.ready["key"],
            "whoami",
        ]
        self.assertIn("did not add it to X-Forwarded-For", subprocess.run(line, capture_output=True, text=True).stderr)

    def forward(self, proxy, lines, url=None):
        headers = [*bearer(self.nowhere).items(), *(("X-Forwarded-For", line) for line in lines)]
        return proxy.post(f"{url or self.url}/v1/completions", json=HELLO, headers=headers)

    def test_each_request_has_its_rightmost_untrusted_hop(self):
        chance = random.Random(1)
        clients = {
            "192.0.2.7": ["192.0.2.7", "192.0.2.7:5000", "::ffff:192.0.2.7", "[::ffff:c000:207]:1"],
            "2001:db8::7": ["2001:DB8:0::7", "[2001:db8::7]", "[2001:db8::7]:5000"],
        }
        claims = [b"198.51.100.1", b"unknown", b'"', b"\xff\xfe", b",,", b"[", NGINX.encode(), HAPROXY.encode()]
        proxies = [hop.encode() for hop in (NGINX, f"{OUTER}:443", f"::ffff:{OUTER}")]
        for url, http2 in ((self.url, False), (self.url, True), (self.ready["plaintext_endpoint"], False)):
            proxy = self.caller(NGINX, http2)
            for client, spellings in list(clients.items()) * 20:
                hops = [*chance.sample(claims, chance.randrange(4)), chance.choice(spellings).encode()]
                hops += chance.sample(proxies, chance.randrange(4))
                lines = (hops[0] + b"".join(chance.choice([b",", b" ,\t", b"\n"]) + hop for hop in hops[1:])).split(
                    b"\n"
                )
                self.assertIn(f"connections from {client};", self.forward(proxy, lines, url).text, lines)

    def test_a_client_never_passes_as_the_proxy_that_fails_to_name_it(self):
        proxy = self.caller(NGINX)
        cases = {
            "did not add it": [[], [OUTER]],
            "is not an IP address": [
                [""],
                [f"{CLIENT},"],
                [CLIENT, "unknown"],
                [f"{CLIENT}, unix:, {OUTER}"],
                [b"\xff"],
                ["127.7"],
            ],
            "by the PROXY protocol": [[f"{CLIENT}, {HAPROXY}"]],
        }
        for cause, headers in cases.items():
            for lines in headers:
                answer = self.forward(proxy, lines)
                self.assertEqual(answer.status_code, 400, lines)
                self.assertIn(cause, answer.json()["error"]["message"], lines)

        key = bearer(self.izar(f"keys create --networks {NGINX}"))
        check = proxy.get(f"{self.url}/readyz", headers=key)
        self.assertEqual((check.status_code, check.text), (200, ""))
        # The proxy names a program on its own host.
        self.assertTrue(proxy.get(f"{self.url}/readyz", headers={**key, "X-Forwarded-For": NGINX}).json()["ready"])

    def dial(self, source=HAPROXY, url=None):
        return self.enterContext(
            socket.create_connection(("127.0.0.1", httpx.URL(url or self.url).port), 30, (source, 0))
        )

    def connect(self, header, source=HAPROXY, url=None):
        """An HTTPS connection that begins with `header`, in small packets."""
        stream = self.dial(source, url)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for at in range(0, len(header), 3):
            stream.sendall(header[at : at + 3])
        connection = http.client.HTTPConnection("localhost")
        connection.sock = ssl.create_default_context(cafile=self.ready["ca"]).wrap_socket(
            stream, server_hostname="localhost"
        )
        self.addCleanup(connection.close)
        return connection

    def get(self, connection, path="/v1/models"):
        connection.request("GET", path, headers={**bearer(self.nowhere), "X-Forwarded-For": STRANGER})
        return connection.getresponse().read().decode()

    def test_both_versions_of_the_proxy_protocol_name_the_client(self):
        for client in ("192.0.2.7", "2001:db8::7", "::ffff:192.0.2.7", HAPROXY):
            for header in (v1(client), v2(client)):
                self.assertIn(f"from {client.removeprefix('::ffff:')};", self.get(self.connect(header)))
        self.assertIn(f"from {CLIENT};", self.get(self.connect(v2(CLIENT, padding=4096 - len(v2(CLIENT))))))

    def test_a_proxy_header_without_a_client_is_only_good_for_health_checks(self):
        for header in (b"PROXY UNKNOWN\r\n", v2(CLIENT, command=0x20)):
            connection = self.connect(header)
            self.assertEqual(self.get(connection, "/healthz"), "ok\n")
            self.assertIn("the client's address is unknown", self.get(connection))

    def test_a_bad_or_slow_proxy_header_closes_the_connection(self):
        oversized = [b"PROXY UNKNOWN " + b"x" * 200, v2(CLIENT, padding=4097 - len(v2(CLIENT)))]
        headers = [
            b"",
            v1(CLIENT)[:-1],
            v2(CLIENT)[:-1],
            v1("nobody"),
            v2(CLIENT, command=0x31),
            b"\x16\3\1\2\0\1",
            *oversized,
        ]
        # A health check that only connects is no refusal.
        self.dial().close()
        streams = [self.dial() for _ in headers]
        for stream, header in zip(streams, headers, strict=True):
            stream.sendall(header)
        self.assertEqual(self.get(self.connect(v2(CLIENT)), "/healthz"), "ok\n")
        for stream in streams:
            with contextlib.suppress(ConnectionResetError):
                self.assertEqual(stream.recv(1), b"")
        [count] = [one["value"] for one in self.izar("metrics")["metrics"] if "proxy_header" in str(one)]
        self.assertEqual(count, len(headers))

    def test_connections_are_limited_for_the_client_and_not_for_its_proxy(self):
        for host in range(PER_ADDRESS):
            self.connect(v2(f"2001:db8:1::{host}"))
        self.assertRaises((ssl.SSLError, ConnectionError), self.connect, v2("2001:db8:1::ffff"))
        self.assertEqual(self.get(self.connect(v2("2001:db8:2::1")), "/healthz"), "ok\n")

    def test_forwarded_requests_are_limited_for_the_client_until_they_end(self):
        self.enterContext(self.hold(10))
        held = [self.connect(b"", NGINX) for _ in range(PER_ADDRESS)]
        headers = {**bearer(self.ready), "X-Forwarded-For": "192.0.2.20"}
        for connection in held:
            connection.request(
                "POST", "/v1/completions", json.dumps({**HELLO, "max_tokens": 2000, "stream": True}), headers
            )
            self.assertIn(b" 200 ", connection.sock.recv(100))
        proxy = self.caller(NGINX)
        self.assertEqual(
            [self.forward(proxy, [client]).status_code for client in ("192.0.2.20", "192.0.2.21")], [429, 403]
        )
        held[0].close()
        until(lambda: self.forward(proxy, ["192.0.2.20"]).status_code == 403)

    def test_unsafe_settings_are_refused(self):
        cases = {
            "10.0.0.0/8": "overlaps 10.1.0.0/16",
            "10.1.2.3": "overlaps 10.1.0.0/16",
            "::ffff:10.1.2.3": "write it as IPv4",
            "0.0.0.0/0": "every client",
            "192.0.2.5/24": "or 192.0.2.0/24 for its network",
            "lb.example": "is not an IP address",
        }
        for entry, cause in cases.items():
            lists = f'proxy_protocol = ["10.1.0.0/16"]\nforwarded_for = ["{entry}"]'
            config = f"{self.untrusting}\n[api.trusted_proxies]\n{lists}\n"
            line = [Path(IZAR).with_name("izar-controller"), "--check-config", "--config", "/dev/stdin"]
            done = subprocess.run(line, input=config, capture_output=True, text=True)
            self.assertNotEqual(done.returncode, 0)
            self.assertRegex(done.stderr, f"api.trusted_proxies.*{cause}")
