"""Every outside service that stays down notifies somebody, and its return is noticed without a request."""

import base64
import itertools
import json
import ssl
import subprocess
import sys
import unittest

from hosted import says
from stores import BUCKET, Relay
from testbed import ROOT, Failure, hsm

from monitored import AGENT, C1, Site

SETTINGS = """
guards.names.url = "{guard.url}"
audit.syslog = {{ host = "127.0.0.1", port = {syslog.port} }}
traces.url = "{traces.url}/v1/traces"
providers.cloud = {{ url = "{provider.url}", flavor = "vllm", models = ["m"], probe_interval_s = 5 }}
admin.oidc.issuer = "{oidc.url}"
admin.oidc.audience = "izar"
admin.oidc.ca = "pki/ca.pem"
admin.oidc.roles = {{ system = "ops", security = "security", audit = "audit" }}
"""
PASS = b'{"action": "NONE"}'
# A token with an unknown key makes a controller ask the OIDC provider before its five minutes are over.
NEW_TOKEN = base64.urlsafe_b64encode(b'{"alg":"RS256","kid":"new"}').decode() + ".e30.AAAA"


class Neighbours(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site())

    def stand_ins(self):
        site = self.site
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(site.folder / "tls/api.pem", site.folder / "tls/api.key")
        oidc = site.stand_in(tls=tls)
        oidc.answer = json.dumps({"issuer": oidc.url, "jwks_uri": oidc.url, "keys": []}).encode()
        answers = {"guard": PASS, "syslog": b"", "traces": b"\n\0", "provider": b"".join(says("k")), "receiver": b"{}"}
        return {name: site.stand_in(answer) for name, answer in answers.items()} | {"oidc": oidc}

    def start_redis(self):
        host, port = self.site.address("redis", "api").split(":")
        self.redis = self.site.spawn(["redis-server", "--bind", host, "--port", port], stdout=subprocess.DEVNULL)
        return f'cache.redis = "redis://{host}:{port}"\n'

    def start_store(self):
        line = [sys.executable, ROOT / "tests/harness/store.py"]
        store = json.loads(self.site.spawn(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE).stdout.readline())
        self.relay = self.enterContext(Relay(store["port"]))
        self.addCleanup(self.relay.shutdown)
        (self.site.folder / "s3").touch(0o600)
        (self.site.folder / "s3").write_text(store["secret"])
        place = f'url = "s3://{BUCKET}/objects", endpoint = "http://127.0.0.1:{self.relay.server_port}"'
        return f'objects = {{ {place}, access_key_id = "{store["key_id"]}", secret_file = "s3" }}\n'

    def start_hsm(self):
        folder = self.site.folder
        (folder / "tokens").mkdir()
        for line in (
            "softhsm2-util --init-token --free --label izar --so-pin 5678",
            f"pkcs11-tool --module {hsm()} --token-label izar --login --keygen --key-type AES:32 --label models",
        ):
            self.site.run(*line.split(), "--pin", (folder / "pin").read_text())
        (self.token,) = (folder / "tokens").iterdir()
        return f'kms = {{ module = "{hsm()}", token = "izar", pin_file = "pin", key = "models" }}\n'

    def test_all_go_down_and_return(self):
        site, servers = self.site, self.stand_ins()
        settings = SETTINGS.format(**servers) + site.webhook("second", servers["receiver"])
        site.launch(C1, settings={C1: settings + self.start_redis() + self.start_store() + self.start_hsm()})
        site.izar("guards set default names")
        site.upload()
        site.wait("the KMS", lambda: site.izar("tenants set ward --kms-key models"))
        with site.proving(
            "IzarGuardDown", "IzarSyslogDown", "IzarTraceCollectorDown", "IzarProviderDown", "IzarOidcDown",
            "IzarReceiverDown", "IzarRedisDown", "IzarObjectStoreFails", "IzarKmsFails",
        ) as fired:
            for server in servers.values():
                server.stop()
            self.redis.kill()
            self.relay.fault = lambda *_: "down"
            removed = self.token.rename(site.folder / "removed")
            self.assertRaises(Failure, site.izar, f"models import {ROOT}/tests/golden/llama --name m --encrypt")
            site.request(NEW_TOKEN, "GET /admin/v1/status")
            site.api(site.key, "GET /v1/models")
            fired()

            with self.assertRaises(Failure) as doctor:
                site.izar("doctor")
            kinds = [*servers, "redis", "object_store", "kms"]
            for kind in kinds:
                self.assertRegex(str(doctor.exception), f"(FAILURE|WARNING) +{kind.replace('_', ' ')}: ")
            self.assertCountEqual([one["kind"] for one in site.query("izar_neighbour_down")], kinds)
            with site.admin_client(C1) as console:
                self.assertEqual(len(console.get("/v1/overview").json()["problems"]), len(kinds))

            for server in servers.values():
                server.start()
            self.start_redis()
            self.relay.fault = lambda *_: None
            removed.rename(self.token)

    def test_a_guard_that_fails_now_and_then_fires_while_a_project_needs_it(self):
        site = self.site
        guard = site.stand_in(PASS)
        site.launch(C1, AGENT, settings={C1: f'guards.names.url = "{guard.url}"\n'})
        site.izar("guards set default names --fail-open")
        statuses = itertools.cycle([500, 200])

        def ask():
            guard.status = next(statuses)
            self.assertEqual(site.ask(), 200)

        with site.repeating(ask, 2), site.proving("IzarGuardDown") as fired:
            fired("names")
            site.izar("guards remove default --yes")
