"""Encrypted models and tenant keys, with the master key and with a real SoftHSM that fails in the middle."""

import contextlib
import fcntl
import os
import pathlib
import shutil
import signal
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor

import openai
from cluster import ROOT, until
from test_filter import Projects
from test_knowledge import add, found, segments

MODEL = ROOT / "tests/golden/llama"
SOFTHSM = "/usr/lib/softhsm/libsofthsm2.so"


def content(file):
    """Files and threads of a running cluster can vanish at any time."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return file.read_bytes()
    return b""


class Models(Projects):
    def answer(self, model):
        def ask():
            with contextlib.suppress(openai.InternalServerError):
                return self.api().completions.create(model=model, prompt="hello", temperature=0, max_tokens=12).choices
        return until(ask)[0].text

    def deploy(self, name, importing="--encrypt", deploying="", model=MODEL):
        imported = self.izar(f"models import {model} --name {name} {importing}")
        self.izar(f"models deploy {name} --replicas 1 {deploying}")
        self.addCleanup(self.izar, f"models undeploy {name} --yes")
        return imported


class MasterKey(Models):
    def test_an_encrypted_model_answers_like_the_plain_one_and_no_disk_has_its_weights(self):
        def copies():
            sample = (MODEL / "model.safetensors").read_bytes()[-64:]
            return sum(sample in content(file) for file in self.folder.rglob("*") if file.is_file())

        self.assertEqual(self.deploy("sealed")["encrypted_with"], "master key")
        self.deploy("halves", deploying="--split 2")
        sealed, halves = self.answer("sealed"), self.answer("halves")
        self.assertEqual(copies(), 0)
        until(lambda: self.izar("audit search --event model_key_sent")["records"])

        self.deploy("plain", importing="")
        self.assertEqual([sealed, halves], [self.answer("plain")] * 2)
        self.assertGreater(copies(), 0)
        self.assertIn("no [kms] table", self.fails(f"tenants set {self.project} --kms-key ward"))


@unittest.skipUnless(shutil.which("softhsm2-util") and shutil.which("pkcs11-tool"), "SoftHSM or OpenSC is not installed")
class Kms(Models):
    @classmethod
    def setUpClass(cls):
        cls.hsm = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        (cls.hsm / "tokens").mkdir()
        (cls.hsm / "conf").write_text(f"directories.tokendir = {cls.hsm}/tokens\n")
        (cls.hsm / "pin").write_text("1234\n")
        os.environ["SOFTHSM2_CONF"] = str(cls.hsm / "conf")
        run = lambda line: subprocess.run([*line.split(), "--pin", "1234"], check=True, capture_output=True)
        run("softhsm2-util --init-token --free --label izar --so-pin 5678")
        for label in ("models", "ward"):
            run(f"pkcs11-tool --module {SOFTHSM} --token-label izar --login --keygen --key-type AES:32 --sensitive --label {label}")
        super().setUpClass()
        for at in range(3):
            cls.reconfigure(at, lambda text: f'{text}\n[kms]\nmodule = "{SOFTHSM}"\ntoken = "izar"\npin_file = "{cls.hsm}/pin"\nkey = "models"\n')

    @contextlib.contextmanager
    def token_removed(self):
        (token,) = (self.hsm / "tokens").iterdir()
        token.rename(self.hsm / "away")
        try:
            yield
        finally:
            (self.hsm / "away").rename(token)

    def workers(self, name):
        return [worker for agent in self.izar("agents list")["agents"] for worker in agent["workers"] if worker["deployment"] == name]

    def test_without_the_hsm_running_workers_go_on_and_new_ones_wait(self):
        self.assertEqual(self.deploy("first")["encrypted_with"], "KMS key models")
        expected = self.answer("first")
        self.izar(f"models import {MODEL} --name second --encrypt")
        with self.token_removed():
            self.assertIn("no token `izar`", self.fails(f"models import {MODEL} --name third --encrypt"))
            self.izar("models deploy second --replicas 1")
            until(lambda: "no token `izar`" in str(self.workers("second")))
            until(lambda: "no token `izar`" in str(self.izar("alerts list")["problems"]))
            os.kill(self.workers("first")[0]["pid"], signal.SIGKILL)
            self.assertEqual(self.answer("first"), expected)
        self.assertEqual(self.answer("second"), expected)

    def test_a_call_that_hangs_or_is_killed_costs_only_that_call(self):
        def helpers():
            tasks = pathlib.Path(f"/proc/{self.controllers()[0]['pid']}/task")
            return [int(pid) for task in os.listdir(tasks) for pid in content(tasks / task / "children").split()]

        command = f"models import {MODEL} --name late --encrypt"
        with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
            # Like another program in the middle of a change to the token.
            for file in self.hsm.glob("tokens/*/*"):
                fcntl.lockf(stack.enter_context(file.open("r+")), fcntl.LOCK_EX)
            hanging = pool.submit(self.fails, command)
            until(helpers)
            self.chat()
            self.assertIn("did not answer within 5 s", hanging.result())
            until(lambda: not helpers())

            killed = pool.submit(self.fails, command)
            os.kill(until(helpers)[0], signal.SIGKILL)
            self.assertIn("its library failed", killed.result())
        self.izar(command)

    def test_a_wrong_pin_is_tried_once(self):
        command = f"models import {MODEL} --name pinned --encrypt"
        (self.hsm / "pin").write_text("4321")
        self.addCleanup((self.hsm / "pin").write_text, "1234")
        self.assertIn("the PIN is wrong", self.fails(command))
        with self.token_removed():
            self.assertIn("the PIN is wrong", self.fails(command))
        (self.hsm / "pin").write_text("1234")
        self.izar(command)

    def test_a_search_index_needs_the_tenants_key_and_outlasts_its_absence(self):
        store = self.api().vector_stores.create()
        file = add(self.api(), store, ("a.txt", b"quinoa"))
        unused = self.api().files.create(file=("b.txt", b"rice"), purpose="assistants")
        (segment,) = until(lambda: segments(self.config(2).parent, store))
        # The passages stay under the master key, so only the index needs the HSM.
        self.change(f"tenants set {self.project} --kms-key ward")
        until(lambda: b"ward" in content(segment.with_name("manifest")))
        with self.token_removed():
            self.kill(2)
            self.recover()
            self.assertRaisesRegex(openai.InternalServerError, "key for stored", found, self.api(2), store, "quinoa")
            self.api().files.delete(unused.id)
            until(lambda: self.izar("contexts erasures", 2)["log_purged"])
        self.assertEqual((found(self.api(2), store, "quinoa"), segment.exists()), (["a.txt"], True))

        # Its own erasures do not wait for the HSM either.
        with self.token_removed():
            self.kill(2)
            self.recover()
            self.api().files.delete(file.id)
            until(lambda: self.izar("contexts erasures", 2)["log_purged"])
            self.assertFalse(segment.exists())
        self.api().vector_stores.delete(store.id)

    def test_a_tenants_conversations_need_its_key_in_the_hsm(self):
        store = lambda: self.api().responses.create(model="echo", input="hello", max_output_tokens=4, store=True)
        before = store()
        self.assertIn("no secret key with this label", self.fails(f"tenants set {self.project} --kms-key typo"))
        self.change(f"tenants set {self.project} --kms-key ward")
        after = store()
        # This controller has not unwrapped the key yet.
        read = self.api(1).responses.retrieve
        with self.token_removed():
            self.assertEqual(read(before.id), before)
            with self.assertRaisesRegex(openai.InternalServerError, "key for stored conversations"):
                read(after.id)
        self.change(f"tenants set {self.project} --kms-key none")
        self.assertEqual(read(after.id), after)
