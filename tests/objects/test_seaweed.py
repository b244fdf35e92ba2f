"""Files and models in SeaweedFS: the knowledge-base tests once more, faults, restores, and two sites."""

import json
import pathlib
import random
import shutil
from concurrent.futures import ThreadPoolExecutor

import openai

import test_knowledge
import test_master_key
import test_objects
from cluster import IZAR, ROOT, until
from consent import assert_needs_consent
from seaweed import WithSeaweed
from sites import A, B
from stores import BUCKET
from test_objects import LARGE, text_bytes, upload


class Knowledge(WithSeaweed, test_knowledge.Knowledge):
    def test_when_all_tenants_are_erased_no_object_is_left(self):
        client = self.openai()
        file = test_knowledge.add(client, client.vector_stores.create(), ("a.txt", b"quinoa"))
        self.assertTrue(self.objects(file.id))
        # An earlier test has restored the cluster.
        self.change("objects adopt --yes")
        for tenant in self.izar("tenants list")["tenants"]:
            self.change(f"tenants erase {tenant['id']} --yes")
        until(lambda: not self.objects() and text_bytes(self.folder / "cluster") == 0)


class Faults(WithSeaweed, test_objects.Files):
    def test_a_write_that_arrives_after_its_upload_was_given_up_is_deleted(self):
        self.reconfigure(0, lambda text: text + "timeout_s = 3\n")
        self.addCleanup(self.reconfigure, 0, lambda text: text.replace("timeout_s = 3\n", ""))
        self.wait_for_store()
        before = self.objects()
        with self.failing(lambda method, path: "slow" if method == "PUT" and "/2-" in path else None):
            self.unavailable("did not answer within 3 s", upload, self.openai())
            until(lambda: self.objects() == before and self.izar("objects")["pending_deletions"] == 0)
        until(lambda: self.objects() != before)
        until(lambda: self.objects() == before)

    def test_a_refused_deletion_raises_the_alert_and_survives_a_kill(self):
        file = upload(self.openai())
        with self.failing(lambda method, path: "denied" if method == "DELETE" and "/files/" in path else None):
            self.openai().files.delete(file)
            self.kill(0)
            self.recover()
            until(lambda: "IzarObjectStoreFails" in str(self.izar("alerts list")["alerts"]))
            self.assertIn("pending: the object store", self.output("contexts erasures"))
        until(lambda: not self.objects(file))

    def test_a_wrong_prefix_takes_no_file_and_confirms_no_erasure(self):
        client = self.openai()
        file = upload(client)
        self.reconfigure(0, lambda text: text.replace("Faults/local", "Faults/wrong"))
        client.files.delete(file)
        self.unavailable("lacks this site", upload, client)
        self.assertIn("check objects.url", self.fails("objects adopt --yes"))
        until(lambda: self.izar("contexts erasures")["log_purged"])
        self.assertEqual((self.izar("contexts erasures")["objects_deleted"], self.objects("/wrong/")), (False, set()))
        self.reconfigure(0, lambda text: text.replace("Faults/wrong", "Faults/local"))
        until(lambda: not self.objects(file))

    def test_a_tenant_with_its_own_storage_keeps_its_files_there(self):
        volume = self.folder / "volume"
        volume.mkdir()
        self.izar(f"tenants set ward --storage {volume}")
        self.izar("projects set care --tenant ward")
        client = self.openai(self.izar("keys create --project care"))
        with self.failing(lambda *_: "down"):
            file = upload(client, b"quinoa")
            self.assertEqual(client.files.content(file).read(), b"quinoa")
            self.assertEqual(self.izar("objects")["pending_moves"], 0)
        self.assertEqual(self.objects(file), set())


class Restores(WithSeaweed):
    OPTIONS = ""
    uses_store = False

    def test_older_files_stay_and_no_other_cluster_deletes_wanted_objects(self):
        client = self.openai(max_retries=5)
        older = upload(client)
        self.stop()
        Restores.uses_store = True
        self.start()
        shared = upload(client)
        backup = self.izar(f"backup --to {self.folder}/backups")["kept_as"]
        of_tenant = self.izar(f"tenants backup default --to {self.folder}/backups")["kept_as"]
        later = upload(client)
        wanted = self.objects()
        self.assertEqual((client.files.content(older).read(), len(wanted)), (LARGE, 6))

        # A copy for a drill reads the original's objects, and deletes only its own.
        self.stop()
        data = self.config(0).with_name("data")
        shutil.rmtree(data)
        self.izar(f"restore {backup} --config {self.config(0)}")
        self.start()
        self.assertEqual(client.files.content(shared).read(), LARGE)
        self.izar(f"tenants restore default {of_tenant}")
        until(lambda: self.izar("objects")["pending_moves"] == 0)
        self.assertEqual((len(self.objects(older)), len(self.objects(shared))), (3, 3))
        self.izar("tenants erase default --yes")
        until(lambda: self.objects() <= wanted and self.izar("objects")["pending_deletions"] == 1)
        self.assertEqual(self.objects(), wanted)
        self.assertIn("izar objects adopt", self.output("doctor"))

        # A newer backup may still need what this one does not know.
        assert_needs_consent([IZAR, "--socket", self.config(0).with_name("admin.sock"), "objects", "adopt"])
        self.izar("objects adopt --yes")
        until(lambda: self.izar("contexts erasures")["objects_deleted"])
        self.assertEqual((self.objects(shared), len(self.objects(later))), (set(), 3))

        # A new cluster with the same names and keys erases a file with the same id.
        kept = upload(client)
        of_tenant = self.izar(f"tenants backup default --to {self.folder}/backups")["kept_as"]
        wanted = self.objects()
        self.stop()
        shutil.rmtree(data)
        self.start()
        self.izar(f"tenants restore default {of_tenant}")
        until(lambda: len(self.objects(kept)) == 6)
        self.izar("tenants erase default --yes")
        until(lambda: self.izar("contexts erasures")["objects_deleted"])
        self.assertEqual(self.objects(), wanted)


class MasterKey(WithSeaweed, test_master_key.Replacing):
    OPTIONS = ""

    def change(self, words):
        return self.izar(words)

    def test_objects_open_under_a_new_master_key_without_being_rewritten(self):
        until(lambda: test_master_key.opened_by(self.old, self.folder))
        before = self.objects()
        for keys, stage in ((self.accepting, "switching"), (self.switched, "removable")):
            self.restart(keys, 0)
            self.reach(stage)
        self.restart(self.finished, 0)
        self.assertEqual(self.openai().files.content(self.document.id).read(), b"Fridays bring herring.")
        self.assertEqual((self.objects(), len(before)), (before, 1))
        self.assertEqual(test_master_key.opened_by(self.old, self.folder), 0)
        self.serve("sealed", "sealed")


class Sites(WithSeaweed, test_knowledge.Sites):
    def test_the_other_site_works_when_this_one_and_its_store_are_gone(self):
        a, b = self.openai(at=A, max_retries=5), self.openai(at=B, max_retries=5)
        with self.failing(lambda _, path: "down" if "/Sites/b/" in path else None):
            file = upload(a)
            self.settle()
            self.assertEqual(b.files.content(file).read(), LARGE)
        until(lambda: len(self.objects(file)) == 6 and text_bytes(self.folder) < 100_000)

        with self.fault(off="a"):
            for name in self.objects("Sites/a/"):
                self.s3.delete_object(Bucket=BUCKET, Key=name)
            self.assertEqual(b.files.content(file).read(), LARGE)
        self.assertRaises(openai.InternalServerError, self.openai(at=A).files.content, file)
        self.izar("objects adopt --lost --yes")
        backup = self.izar(f"tenants backup default --to {self.folder}/backups", B)["kept_as"]
        self.change(f"tenants restore default {backup}")
        until(lambda: len(self.objects(file)) == 6)
        self.assertEqual(a.files.content(file).read(), LARGE)

        b.files.delete(file)
        until(lambda: not self.objects(file))

    def test_too_many_files_for_a_failing_store_wait_at_the_other_site(self):
        a, b = self.openai(at=A, max_retries=5), self.openai(at=B)
        with self.failing(lambda _, path: "down" if "/Sites/b/" in path else None):
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(lambda _: upload(a, b"x"), range(1024)))
            until(lambda: self.izar("objects", B)["pending_moves"] >= 1024)
            last = upload(a, b"last")
            self.reported(A, "object store")
            self.assertRaises(openai.NotFoundError, b.files.retrieve, last)
            self.assertTrue(self.chat(B).is_success)
        until(lambda: self.izar("objects", B)["pending_moves"] == 0 and len(self.objects(last)) == 2, 300)
        self.change("tenants erase default --yes")
        until(lambda: all(self.izar("contexts erasures", at)["objects_deleted"] for at in (A, B)), 300)
        self.assertEqual(self.objects(), set())

    def test_the_other_site_gets_a_model_into_its_own_store(self):
        self.change(f"models import {padded_model(self.folder)} --name tiny")
        until(lambda: self.objects("/models/") and not large_files(self.config(A).parent))
        self.serve("tiny", "tiny")
        until(lambda: self.chat(B, model="tiny").is_success)
        until(lambda: not large_files(self.config(B).parent))
        self.assertTrue(self.objects("/models/") & self.objects("Sites/b/"))
        self.change("models undeploy tiny")


def padded_model(folder):
    """A small real model, with an unused tensor that makes its weights two objects."""
    model = shutil.copytree(ROOT / "tests/golden/llama", folder / "model", dirs_exist_ok=True)
    weights = model / "model.safetensors"
    content = weights.read_bytes()
    end = 8 + int.from_bytes(content[:8], "little")
    header, data, padding = json.loads(content[8:end]), content[end:], random.Random(2).randbytes(9 << 20)
    header["padding"] = {"dtype": "U8", "shape": [len(padding)], "data_offsets": [len(data), len(data) + len(padding)]}
    text = json.dumps(header).encode()
    weights.write_bytes(len(text).to_bytes(8, "little") + text + data + padding)
    return model


def large_files(node):
    try:
        return [file for file in node.glob("data/blobs/*") if file.stat().st_size > 8 << 20]
    except FileNotFoundError:
        return large_files(node)


class Models(WithSeaweed):
    def holders(self):
        return [at for at in range(3) if large_files(self.config(at).parent)]

    def serve_and_remove(self, name):
        for at in range(3):
            self.assertTrue(self.izar(f"models plan {name}", at))
            self.assertTrue(all(model["here"] for model in self.izar("models list", at)["models"]))
        self.serve(name, name)
        with self.failing(lambda *_: "down"):
            answer = self.openai(max_retries=5).completions.create(model=name, prompt="a", max_tokens=2)
            self.assertGreater(answer.usage.completion_tokens, 0)
            until(lambda: self.izar("objects")["problem"])
            self.assertIn("object store", self.fails(f"models import {self.folder}/model --name other"))
        self.assertEqual(self.holders(), [])

        backup = self.izar(f"backup --with-models --to {self.folder}/{name}")["kept_as"]
        self.assertGreater(pathlib.Path(backup).stat().st_size, 9 << 20)
        self.izar(f"backup verify {backup} --config {self.config(0)}")
        self.change(f"models undeploy {name}")
        until(lambda: self.change(f"models remove {name} --yes"))
        until(lambda: not self.objects("/models/"))

    def test_a_move_continues_after_a_kill_and_another_import_mends_it(self):
        model = padded_model(self.folder)
        with self.failing(lambda method, path: "full" if method == "PUT" and path.endswith("/1") else None):
            self.change(f"models import {model} --name tiny")
            until(lambda: self.izar("objects")["problem"])
            self.assertEqual(self.holders(), [0])
            self.kill(0)
            self.recover()
        until(lambda: not self.holders())

        for name in self.objects("/models/"):
            self.s3.put_object(Bucket=BUCKET, Key=name, Body=b"damaged")
        self.fails(f"backup --with-models --to {self.folder}/damaged")
        self.change(f"models import {model} --name tiny")
        until(lambda: not self.holders())
        self.serve_and_remove("tiny")

    def test_an_encrypted_model_is_planned_and_served_from_the_store(self):
        self.change(f"models import {padded_model(self.folder)} --name sealed --encrypt")
        until(lambda: not self.holders())
        self.serve_and_remove("sealed")
