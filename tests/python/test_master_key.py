"""The master key is replaced under load and through kills, at one site and at two (docs/encryption.md)."""

import contextlib
import hmac
import json
import os
import pathlib
import re
import secrets
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from cluster import HELLO, IZAR, ROOT, Cluster, until
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from openai import BadRequestError
from sites import CHAT, A, B, Sites
from test_knowledge import add, found
from test_sources import post
from test_storage import read


def opened_by(key: pathlib.Path, folder: pathlib.Path) -> int:
    """Counts the default tenant's texts and search indexes in a folder that a master key opens."""
    cipher = AESGCM(hmac.digest(bytes.fromhex(key.read_text()), b"data key of tenant default", "sha256"))
    count = 0
    for file in folder.rglob("*.texts"):
        rest = memoryview(read(file))
        while rest:
            end = 4 + int.from_bytes(rest[:4], "big")
            text_id, sealed, rest = bytes(rest[8:25]), bytes(rest[25:end]), rest[end:]
            with contextlib.suppress(InvalidTag, ValueError):
                cipher.decrypt(sealed[1:13], sealed[13:], sealed[:1] + text_id)
                count += 1
    for file in folder.rglob("manifest*"):
        sealed = read(file)
        with contextlib.suppress(InvalidTag, ValueError):
            cipher.decrypt(sealed[1:13], sealed[13:], sealed[:1] + f"search index of {file.parent.name}".encode())
            count += 1
    return count


class Replacing(Cluster):
    def setUp(self):
        self.everyone = range(len(self.endpoints))
        self.old, self.new = self.folder / "cluster/master.key", self.folder / "new.key"
        self.new.touch(0o600)
        self.new.write_text(secrets.token_hex(32))
        self.accepting = {"master_key": self.old, "next_master_key": self.new}
        self.switched = {"master_key": self.new, "previous_master_key": self.old}
        self.finished = {"master_key": self.new}
        self.backups = self.folder / "backups"

        self.change("projects set default --audit-texts true")
        self.izar(f"models import {ROOT}/tests/golden/llama --name sealed --encrypt")
        self.signer = self.pair()
        self.context = self.client(self.signer).chat.complete(**HELLO)["data"]["context_id"]
        self.request = self.post(json.dumps(CHAT))
        self.store = self.openai().vector_stores.create()
        self.document = add(self.openai(), self.store, ("menu.txt", b"Fridays bring herring."))
        self.assertEqual(found(self.openai(), self.store, "herring"), ["menu.txt"])
        until(lambda: opened_by(self.old, self.config(0).with_name("data") / "search"))
        until(lambda: [len(report.get("in_use", [])) for report in self.reports()] == [1] * len(self.everyone))

    def post(self, body: str) -> str:
        headers = {"Authorization": f"Bearer {self.ready['key']}", "Content-Type": "application/json"}
        return (
            self.http.post(f"{self.endpoints[0]}/v1/chat/completions", headers=headers, content=body)
            .raise_for_status()
            .json()["id"]
        )

    def reports(self) -> list[dict]:
        return [controller["report"] or {} for controller in self.izar("master-key")["controllers"]]

    def reach(self, stage: str) -> None:
        until(lambda: self.izar("master-key")["stage"] == stage)

    def configure(self, at: int, keys: dict) -> None:
        lines = "".join(f'{name} = "{path}"\n' for name, path in keys.items())
        self.config(at).write_text(re.sub(r"(\w*master_key = .*\n)+", lines, self.config(at).read_text()))

    def restart(self, keys: dict, *controllers: int) -> None:
        for at in controllers:
            self.configure(at, keys)
            self.kill(at)
            self.recover()

    def refuses(self, at: int, keys: dict, reason: str) -> None:
        """Leaves the controller stopped until it gets other keys."""
        self.configure(at, keys)
        self.kill(at)
        until(lambda: reason in self.log(at))

    def log(self, at: int) -> str:
        return (self.folder / f"cluster/logs/{self.config(at).parent.name}.log").read_text()

    @contextlib.contextmanager
    def load(self) -> Iterator[list[str]]:
        """Stores chats through all controllers in turn, and collects their contexts."""
        stop, contexts = threading.Event(), []
        clients = [self.client(self.signer, at, max_retries=20) for at in self.everyone]

        def chat():
            while not stop.wait(0.5):
                contexts.append(clients[len(contexts) % len(clients)].chat.complete(**HELLO)["data"]["context_id"])

        with ThreadPoolExecutor() as pool:
            running = pool.submit(chat)
            try:
                yield contexts
            finally:
                stop.set()
            running.result()
        self.assertGreater(len(contexts), 10)

    def check_data(self, contexts: list[str]) -> None:
        for at in self.everyone:
            client, api = self.client(self.signer, at), self.openai(at=at, max_retries=8)
            for context in [self.context, *contexts]:
                self.assertIn("hello", str(client.contexts.get(context)))
            self.assertEqual(api.files.content(self.document.id).read(), b"Fridays bring herring.")
            self.assertEqual(found(api, self.store, "herring"), ["menu.txt"])
            self.assertIn("hello", self.izar(f"audit texts {self.request}", at)["request"])

    def check_model(self) -> None:
        self.serve("sealed", "sealed", "--replicas 1")
        for at in self.everyone:
            self.assertTrue(
                self.openai(at=at, max_retries=8)
                .completions.create(model="sealed", prompt="hello", max_tokens=2)
                .choices
            )

    def export(self, name: str, at: int = 0) -> str:
        """Returns the public key that verifies it."""
        key = self.izar("audit key", at)["public_key"]
        self.izar(f"audit export --to {self.folder / name}", at)
        self.izar(f"audit verify {self.folder / name} --key {key}")
        return key


class OneSite(Replacing):
    def test_the_key_is_replaced_and_an_older_backup_still_restores(self):
        # Enough to seal an audit segment, which backups share.
        for _ in range(14):
            self.post(json.dumps(CHAT).ljust(1_000_000))
        old_backup = self.izar(f"backup --to {self.backups}")["kept_as"]
        self.assertTrue(list(self.backups.glob("*.izaraudit")))
        of_tenant = self.izar(f"tenants backup default --to {self.folder}")["kept_as"]
        # More than one batch.
        content = os.urandom(9 << 20)
        large = self.openai().files.create(file=("large.txt", content), purpose="assistants")
        self.assertGreater(opened_by(self.old, self.folder), 0)

        with self.load() as contexts:
            self.restart(self.accepting, 0, 1)
            self.reach("accepting")
            self.refuses(2, self.switched, "is not accepted by all controllers")
            self.configure(2, self.accepting)
            self.recover()
            self.reach("switching")
            self.restart(self.switched, 0)
            self.izar(f"backup --incremental --to {self.backups}")
            self.restart(self.switched, 1, 2)

            leader = self.leader()
            until(self.config(leader).with_name("data").joinpath("resealing.json").exists)
            self.refuses(leader, self.finished, "stored data may still need the master key")
            self.configure(leader, self.switched)
            self.recover()
            self.reach("removable")
            self.assertRegex(self.log(leader), r"resealing stored data.*checked\W+[1-9]", "it resumes")

            doctor = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "doctor"]
            self.assertIn(
                "the previous key can be removed", subprocess.run(doctor, capture_output=True, text=True).stdout
            )
            self.assertEqual(self.izar(f"tenants restore default {of_tenant}")["restored"], 1)
            self.restart(self.finished, *self.everyone)

        self.reach("idle")
        self.assertEqual(opened_by(self.old, self.folder), 0)
        self.check_data(contexts)
        self.check_model()
        self.assertEqual(self.openai(at=leader).files.content(large.id).read(), content)

        # A new copy has another digest.
        api = self.openai()
        post(api, self.document, "withdraw")
        with self.assertRaisesRegex(BadRequestError, "which is withdrawn"):
            add(api, self.store, ("menu.txt", b"Fridays bring herring."))
        post(api, self.document, "reinstate")

        new_backup = self.izar(f"backup --incremental --to {self.backups}")["kept_as"]
        verified = self.izar(f"backup verify {new_backup} --master-key {self.new}")
        self.assertEqual(verified["bases"], [], "the last backup has texts under the old key")
        self.izar(f"backup verify {old_backup} --master-key {self.old}")
        for backup, wrong in ((old_backup, self.new), (new_backup, self.old)):
            self.assertIn("another master key", self.fails(f"backup verify {backup} --master-key {wrong}"))

        # `izar dev` writes the configuration again, with the old key.
        self.stop()
        for at in self.everyone:
            shutil.rmtree(self.config(at).with_name("data"))
            self.configure(at, {"master_key": self.old})
            restore = f"restore {old_backup} --config {self.config(at)}"
            self.assertIn("next_master_key", self.fails(restore), "the newest erasures are under the new key")
            self.izar(f"{restore} --master-key {self.old} --master-key {self.new}")
        self.start()
        self.recover()
        self.check_data([])


class TwoSites(Replacing, Sites):
    def test_the_key_is_replaced_and_a_site_returns_from_an_older_backup(self):
        volume = self.folder / "volume"
        volume.mkdir()
        self.izar(f"tenants set ward --storage {volume}")
        self.izar("projects set care --tenant ward")
        ward = self.client(self.pair("--project care"), max_retries=3)
        in_volume = ward.chat.complete(**HELLO)["data"]["context_id"]
        old_audit_key = self.export("before")
        self.settle()
        old_backup = self.izar(f"backup --to {self.backups}", B)["kept_as"]
        with self.load() as contexts:
            self.restart(self.accepting, A)
            self.reach("accepting")
            self.restart(self.accepting, B)
            self.reach("switching")
            volume.rename(self.folder / "away")
            self.restart(self.switched, A)
            self.export("meanwhile", A)
            self.restart(self.switched, B)
            until(lambda: "storage is unusable" in str(self.reports()))
            (self.folder / "away").rename(volume)
            until(self.config(B).with_name("data").joinpath("resealing.json").exists)
            with self.fault(off="b"):
                self.reach("blocked")
            self.reach("removable")
            self.restart(self.finished, A, B)
        self.check_sites(contexts, "after")
        self.assertIn("hello", str(ward.contexts.get(in_volume)))
        self.check_trail(old_audit_key)
        self.check_model()

        with self.fault(off="b"):
            shutil.rmtree(self.config(B).with_name("data"))
            self.configure(B, self.accepting)
            self.izar(f"restore {old_backup} --config {self.config(B)}")
            self.set_faults()
            self.reported(A, "another master key")
            self.restart(self.switched, A)
        self.reach("switching")
        self.restart(self.switched, B)
        self.reach("removable")
        self.restart(self.finished, A, B)
        self.check_sites(contexts, "restored")

    def check_sites(self, contexts: list[str], name: str) -> None:
        self.settle()
        self.assertEqual(opened_by(self.old, self.folder), 0)
        self.check_data(contexts)
        self.assertEqual(self.export(f"{name}-a", A), self.export(f"{name}-b", B))
        until(lambda: self.izar("sites compare"))

    def check_trail(self, old_key: str) -> None:
        new_key = self.export("after")
        self.izar(f"audit verify {self.folder}/before --key {old_key}")
        self.assertIn("not signed with", self.fails(f"audit verify {self.folder}/after --key {old_key}"))
        self.assertEqual(len(self.izar("audit search --site a --event master_keys_changed")["records"]), 2)

        proof, file = self.izar(f"audit prove {self.request}"), self.folder / "file"
        file.write_text(json.dumps(proof))
        self.izar(f"audit verify {file} --key {new_key}")
        proof["endorsement"]["signers"][0]["until"] = {}
        file.write_text(json.dumps(proof))
        self.assertIn("not signed with", self.fails(f"audit verify {file} --key {new_key}"))

        file.write_text(json.dumps(CHAT))
        (digest,) = self.izar(f"audit digest {file} --tenant default")["other_digests"]
        self.assertIn(digest, str(proof))

        texts = [
            self.izar(f"audit search --event text --request {request}")["records"][0]
            for request in (self.request, self.post(json.dumps(CHAT)))
        ]
        self.assertNotEqual(*(text["record"]["what"]["sealed_with"] for text in texts))
