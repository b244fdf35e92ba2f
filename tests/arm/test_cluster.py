"""Emulated daemons for aarch64 work in one cluster with those for x86-64: `.ci/run arm`."""

import json
import math
import shlex
import unittest
from unittest import mock

import test_stored
from fixture import differences
from testbed import ROOT, Testbed

ARM_PROGRAMS = ROOT / "target/aarch64-unknown-linux-gnu/emulation"
LIBRARIES = ROOT / "target/arm-libraries"
GLIBC_2_28 = {
    "QEMU_LD_PREFIX": str(ROOT / "target/sysroot-aarch64/aarch64-conda-linux-gnu/sysroot"),
    "QEMU_SET_ENV": f"LD_LIBRARY_PATH={LIBRARIES}/gcc/lib",
}
# The same version as on this machine.
DEBIANS_GLIBC = {"QEMU_LD_PREFIX": str(LIBRARIES / "debian")}
GOLDEN = ROOT / "tests/golden/llama"
CASES = json.loads((GOLDEN / "golden.json").read_bytes())["cases"]
# The reference adds up its f32 values in another order.
TOLERANCE = 2e-3
UNAVAILABLE = {"status": 503}


class Mixed(Testbed):
    """Starts the nodes in `on_arm` from the programs for aarch64."""

    timeout_s = 600

    def __init__(self, on_arm, libraries):
        super().__init__()
        self.on_arm = on_arm
        # Armv8.2 with dot products, like the Kunpeng 920.
        self.environment |= libraries | {"QEMU_CPU": "neoverse-n1"}

    def start(self, *nodes):
        super().start(*(node for node in nodes if node not in self.on_arm))
        with mock.patch("testbed.PROGRAMS", ARM_PROGRAMS):
            super().start(*(node for node in nodes if node in self.on_arm))

    def configure(self, site, partner):
        super().configure(site, partner)
        (module,) = LIBRARIES.glob("debian/usr/lib/*/softhsm/libsofthsm2.so")
        for config in self.folder.glob(f"{site}-*.toml"):
            if config.stem in self.on_arm:
                config.write_text(config.read_text().replace(self.kms_module(), str(module)))


class Programs(unittest.TestCase):
    def setUp(self):
        self.testbed = self.enterContext(Mixed((), GLIBC_2_28))

    def test_all_start_with_glibc_2_28_on_the_first_armv8(self):
        self.testbed.environment["QEMU_CPU"] = "cortex-a53"
        for name in ("izar", "izar-controller", "izar-agent"):
            self.assertRegex(self.testbed.run(ARM_PROGRAMS / name, "--version"), rf"^{name} \d")

    def test_the_agent_computes_with_neon(self):
        """`tests/arm/run` tries the other processors."""
        bench = ["bench", "engine", f"--model={GOLDEN}", "--quant=int4", "--prompt=8", "--batch=1", "--threads=1"]
        bench += ["--tokens=4", "--rounds=1", "--cache-mb=8"]
        self.assertIn("kernels neon-dot\n", self.testbed.run(ARM_PROGRAMS / "izar-agent", *bench))


class Agent(unittest.TestCase):
    """An agent with glibc 2.28 serves for a controller on x86-64."""

    def setUp(self):
        self.testbed = self.enterContext(Mixed({"b-agent"}, GLIBC_2_28))
        self.testbed.create_secrets()
        self.testbed.issue_certificates()
        self.testbed.configure("b", partner=None)
        self.testbed.start("b-c1", "b-agent")
        self.testbed.wait_for_quorum("b-c1")
        self.izar("tenants set bank")
        self.izar("projects set desk --tenant bank")
        self.key = self.izar("keys create --project desk")["key"]

    def izar(self, words):
        return self.testbed.admin(words, "b-c1")

    def post(self, path, body):
        return self.testbed.api(self.key, f"POST {path}", body, "b-c1")

    def deploy(self, model, options):
        self.izar(f"models import {shlex.quote(str(GOLDEN))} --name {model}")
        self.izar(f"models deploy {model} --cache-mib 32 {options}")

    def complete(self, model, case):
        self.testbed.wait_for_models("b-c1", self.key, model)
        body = {"model": model, "prompt": case["prompt"], "max_tokens": len(case["greedy"])}
        body |= {"temperature": 0, "logprobs": 1, "ignore_eos": True}
        return self.post("/v1/completions", body)["choices"][0]

    def test_a_checkpoint_matches_its_reference(self):
        self.deploy("llama", "--quant f32 --cache-type f32")
        # Random weights also choose tokens that add no text.
        tokenizer = json.loads((GOLDEN / "tokenizer.json").read_bytes())
        visible = set(tokenizer["model"]["vocab"].values()) - {token["id"] for token in tokenizer["added_tokens"]}

        self.assertTrue(CASES)
        for case in CASES:
            choice = self.complete("llama", case)
            tokens = [token for token in case["greedy"] if token in visible]
            self.assertEqual(choice["text"], self.post("/detokenize", {"model": "llama", "tokens": tokens})["prompt"])
            logits = case["last_logits"]
            likeliest = max(logits) - math.log(sum(map(math.exp, logits)))
            self.assertAlmostEqual(choice["logprobs"]["token_logprobs"][0], likeliest, delta=TOLERANCE)

    def test_answers_equal_those_of_x86_unless_glibc_differs_which_the_numerics_id_shows(self):
        self.deploy("int4", "--quant int4 --rounding plain")
        old_id, old_answers = self.results()

        self.testbed.stop("b-agent")
        self.testbed.environment |= DEBIANS_GLIBC
        self.testbed.start("b-agent")
        numerics, answers = self.results()
        self.assertNotEqual(answers, old_answers, "glibc 2.28 has other sines")
        self.assertNotEqual(numerics, old_id)

        self.testbed.stop("b-agent")
        self.testbed.on_arm = ()
        self.testbed.start("b-agent")
        # The id still differs, because of functions that only other models use.
        self.assertEqual(self.results()[1], answers)

    def results(self):
        answers = [self.complete("int4", case) for case in CASES]
        [agent] = self.izar("agents list")["agents"]
        return agent["workers"][0]["numerics"], answers


class Fixture(test_stored.ThirdRestarted):
    """0.3.0 wrote it on x86-64. a-c1 opens it on ARM. Its peers stay on x86-64, because emulation takes a core."""

    @classmethod
    def setUpClass(cls):
        # SoftHSM needs Debian's glibc.
        with mock.patch("test_stored.Testbed", lambda: Mixed({"a-c1"}, DEBIANS_GLIBC)):
            super().setUpClass()

    def check_answers(self, node, queries):
        """An emulated controller can miss its own deadlines. As a client would, this asks again after a 503."""
        for query in queries:

            def ask(query=query):
                answer = query.ask(self.testbed, node)
                # The release answered one query with 503 itself.
                is_late = answer == UNAVAILABLE and query.answer != UNAVAILABLE
                return None if is_late else [answer]

            [answer] = self.testbed.until(query.line, ask)
            self.assertEqual(list(differences(query.answer, answer, f"{query.line} ")), [])
