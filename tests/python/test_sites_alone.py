"""Each site knows whether it could carry on alone, and a rebuilt one is not ready before it can serve."""

import shutil
import unittest

from changing import CHAT, Changing
from testbed import ROOT, Failure, hsm

A, B = "a-c1", "b-c1"
GOLDEN = ROOT / "tests/golden"
KMS_TOML = 'kms = { module = "%s", token = "izar", pin_file = "%s.pin", key = "models" }\n'
PROVIDER_TOML = """
providers.old = { url = "http://127.0.0.1:%s/v1", flavor = "vllm", models = ["m"], context = 4096, allow_http = true }
"""


class Pair(unittest.TestCase):
    def setUp(self):
        self.bed = self.enterContext(Changing())
        self.folder = self.bed.folder
        self.controllers = {"a": [A], "b": [B]}

    def launch(self, settings=None):
        """Starts both sites, each with an agent and its further settings, and waits until both serve `echo`."""
        bed = self.bed
        for site, other in ("ab", "ba"):
            members = self.controllers[site]
            for node in members:
                bed.write(node, members, (other, bed.address(f"{other}-c1", "partner")))
                config = self.folder / f"{node}.toml"
                text = config.read_text().replace("partner = {", "partner = { drills = true,")
                config.write_text(text + (settings or {}).get(site, ""))
            bed.write(f"{site}-agent", members)
            self.start(*members, f"{site}-agent")
        for node in (A, B):
            bed.wait_for_quorum(node)
        self.key = bed.deploy()
        self.wait_for(a=[], b=[])

    def start(self, *nodes):
        for node in nodes:
            self.bed.environment["SOFTHSM2_CONF"] = str(self.folder / f"{node[0]}.conf")
            self.bed.start(node)

    def verdicts(self, node=A):
        return {one["site"]: one for one in self.bed.admin("sites", node)["alone"]}

    def wait_for(self, **expected):
        """Waits until both sites say that each has exactly these lacks, and nothing is unchecked."""

        def agrees(node):
            verdicts = self.verdicts(node)
            found = {site: [lack["name"].split("@")[0] for lack in one["lacks"]] for site, one in verdicts.items()}
            if found != expected or any(one["unchecked"] for one in verdicts.values()):
                raise Failure(verdicts)
            return True

        self.bed.until(f"the lacks {expected}", lambda: agrees(A) and agrees(B))

    def doctor(self, node=A):
        try:
            return self.bed.izar(f"doctor --config {node}.toml", node)
        except Failure as failure:
            return str(failure)

    def is_ready(self, node):
        return self.bed.request(self.key, "GET /readyz", None, node).is_success


class Lacks(Pair):
    def test_lacks_are_named_accepted_and_recorded(self):
        bed = self.bed
        port = bed.reserve_port()
        guard = f'guards.names = {{ url = "http://127.0.0.1:{port}/check", allow_http = true }}\n'
        self.launch({"a": guard + PROVIDER_TOML % port})
        self.assertIn("a could carry on alone\nb could carry on alone\n", bed.izar("sites"))

        bed.izar(f"models import {GOLDEN}/llama --name spare --encrypt")
        verdict = self.verdicts()["b"]
        self.assertEqual((verdict["answer"], verdict["other_weights"][0][:6]), ("yes", "spare@"))
        bed.izar("backup --to backups")
        self.assertIn("holds the encrypted weights of spare@", self.doctor())
        bed.izar("backup --to backups --with-models")
        bed.izar("backup --to backups --keep 1")
        self.assertNotIn("encrypted weights", self.doctor())

        bed.izar("projects set risk")
        bed.izar("guards set risk names")
        bed.izar("routes set desk echo --fallback old/m")
        self.wait_for(a=["a/guard/names"], b=["b/guard/names", "b/provider/old/m"])
        bed.izar("guards remove risk --yes")
        bed.izar("routes remove desk")

        bed.kill("b-agent")
        self.wait_for(a=[], b=["b/capacity/echo"])
        self.assertIn("b could not carry on alone: it lacks b/capacity/echo", self.doctor())
        self.assertRaisesRegex(Failure, "b/capacity/echo", bed.izar, "sites leave")
        self.assertRaisesRegex(Failure, "no site has the lack `echo`", bed.izar, "sites accept echo")
        self.assertRaisesRegex(Failure, "at most 1000 bytes", bed.izar, f"sites accept {'x' * 100_000}")
        for options, answer in (("", "accepted"), ("", "accepted"), ("--undo", "no")):
            bed.izar(f"sites accept b/capacity/echo {options}", B)
            bed.wait_for_partner(B)
            self.assertEqual([self.verdicts(node)["b"]["answer"] for node in (A, B)], [answer] * 2)
            self.assertEqual("site_lacks" in bed.admin("status")["alarms"], answer == "no")
        records = bed.admin("audit search --event administered", B)["records"]
        changes = [one["record"]["what"]["act"]["after"] for one in records if "sites/acceptance" in one["summary"]]
        self.assertCountEqual(changes, [{"lack": "b/capacity/echo", "accepted": one} for one in (True, True, False)])

        bed.kill(B)
        self.assertEqual([one["answer"] for one in self.verdicts().values()], ["unknown"] * 2)

    def test_a_leave_does_not_succeed_once_the_other_site_has_a_lack(self):
        bed = self.bed
        self.launch()
        bed.until("the leave", lambda: "you can stop it now" in bed.izar("sites leave --grace-s 0"))

        bed.kill("b-agent")
        bed.until("the lack", lambda: self.verdicts()["b"]["answer"] == "no")
        self.assertRaisesRegex(Failure, "do not stop it: .*b/capacity/echo", bed.izar, "sites leave")
        bed.izar("sites leave --cancel")
        bed.until("a to serve again", lambda: self.is_ready(A))


@unittest.skipUnless(shutil.which("softhsm2-util") and shutil.which("pkcs11-tool"), "it needs SoftHSM and OpenSC")
class Keys(Pair):
    def create_token(self, site):
        # Controllers that share a PIN file take turns at the token.
        (self.folder / f"{site}.pin").touch(0o600)
        (self.folder / f"{site}.pin").write_text("1234")
        (self.folder / f"{site}-tokens").mkdir()
        (self.folder / f"{site}.conf").write_text(f"directories.tokendir = {self.folder}/{site}-tokens\n")
        self.bed.environment["SOFTHSM2_CONF"] = str(self.folder / f"{site}.conf")
        self.bed.run(*"softhsm2-util --init-token --free --label izar --pin 1234 --so-pin 5678".split())
        for label in ("models", "ward"):
            options = f"--token-label izar --login --pin 1234 --keygen --key-type AES:32 --label {label}"
            self.bed.run("pkcs11-tool", "--module", hsm(), *options.split())

    def store(self, node):
        """On a busy machine, a call to the KMS can time out."""
        turn = {"model": "echo", "input": "hi", "store": True, "max_output_tokens": 16}
        return self.bed.until("a stored turn", lambda: self.bed.api(self.key, "POST /v1/responses", turn, node))

    def test_other_keys_under_the_same_labels_are_found_until_they_are_replaced(self):
        bed = self.bed
        self.create_token("a")
        self.create_token("b")
        self.launch({site: KMS_TOML % (hsm(), site) for site in "ab"})
        bed.izar("tenants set default --kms-key ward")
        self.assertEqual(self.verdicts()["b"]["answer"], "no")
        bed.izar(f"models import {GOLDEN}/llama --name private --encrypt")
        self.wait_for(a=["a/kms/ward"], b=["b/kms/models", "b/kms/ward"])
        self.assertTrue(self.is_ready(A) and self.is_ready(B))

        stored = self.store(A)
        bed.wait_for_partner(A)
        read = (self.key, f"GET /v1/responses/{stored['id']}", None, B)
        self.assertEqual(bed.request(*read).status_code, 503)
        endpoints = ",".join(f"https://{bed.address(node, 'api')}" for node in (A, B))
        drill = f"sites drill --fault link --seconds 3 --endpoint {endpoints} --ca pki/ca.pem --key {self.key}"
        with self.assertRaisesRegex(Failure, "(?s)drill: FAILED.*it lacks b/kms/models, b/kms/ward"):
            bed.izar(f"{drill} --model echo")
        # The self-test has run meanwhile. Neither it nor the use of the site's own key may hide the failure.
        self.store(B)
        self.assertIn("ward", bed.admin("status", B)["alarms"]["kms"])

        # The stored turns still need the tenant's earlier key.
        bed.izar("tenants set default --kms-key none")
        self.wait_for(a=["a/kms/ward"], b=["b/kms/models", "b/kms/ward"])

        shutil.rmtree(self.folder / "b-tokens")
        shutil.copytree(self.folder / "a-tokens", self.folder / "b-tokens")
        self.wait_for(a=[], b=[])
        bed.until("the stored turn", lambda: bed.api(*read))


class Rebuilt(Pair):
    def test_a_rebuilt_site_invites_clients_once_it_can_serve_or_is_alone(self):
        bed = self.bed
        self.controllers["b"] = members = [B, "b-c2", "b-c3"]
        self.launch()
        for model in ("llama", "qwen2"):
            bed.izar(f"models import {GOLDEN}/{model} --name {model}")
            bed.izar(f"models deploy {model} --name prod --replicas 0")

        # Only site a has an agent with this label.
        bed.stop("a-agent")
        agent = self.folder / "a-agent.toml"
        agent.write_text(agent.read_text() + 'labels = { rack = "r1" }\n')
        self.start("a-agent")
        bed.izar("models deploy echo --name racked --label rack=r1 --wait")
        self.wait_for(a=[], b=["b/capacity/racked"])
        self.assertTrue(all(map(self.is_ready, members)), "a healthy site stays ready")

        def wait_until(is_ready):
            bed.until(f"ready: {is_ready}", lambda: all(self.is_ready(node) == is_ready for node in members))

        bed.kill(*members, "b-agent")
        for node in (*members, "b-agent"):
            shutil.rmtree(self.folder / node)
        self.start(*members, "b-agent")
        self.wait_for(a=[], b=["b/capacity/racked"])
        self.assertTrue(all(model["here"] for model in bed.admin("models list", bed.leader(B))["models"]))
        self.assertFalse(any(map(self.is_ready, members)))
        bed.kill(B)
        self.start(B)
        self.wait_for(a=[], b=["b/capacity/racked"])
        self.assertIn("b/capacity/racked", bed.request(self.key, "GET /readyz", None, B).text)

        bed.izar("drain --force")
        wait_until(True)
        bed.izar("undrain")
        wait_until(False)
        bed.kill(A)
        wait_until(True)
        self.start(A)
        wait_until(False)

        bed.izar("sites accept b/capacity/racked")
        wait_until(True)
        bed.api(self.key, "POST /v1/chat/completions", CHAT, B)
        bed.until("the end of the warm-up", lambda: not bed.admin("status", B)["warming_up"])
        bed.izar("models deploy echo --name later --label rack=r1 --wait")
        self.wait_for(a=[], b=["b/capacity/later", "b/capacity/racked"])
        self.assertTrue(all(map(self.is_ready, members)))
        bed.izar("sites accept b/capacity/racked --undo")
        wait_until(False)
