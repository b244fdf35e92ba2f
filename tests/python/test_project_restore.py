"""`izar projects restore` brings back deleted files, knowledge bases and adapters, and nothing else."""

import os
import pathlib
import random
import re
import secrets
import shutil
import subprocess
import time
import unittest
from unittest import mock

import openai

from cluster import IZAR, ROOT, Cluster, until
from sites import A, B, Sites
from stores import BUCKET, WithStore
from test_encryption import SOFTHSM
from test_knowledge import add, found
from test_storage import read

# Three parts.
LARGE = random.Random(1).randbytes(2 << 20) + b"pemphigus"


def upload(client, name, content=b"aspirin", **options):
    return client.files.create(file=(name, content), purpose="assistants", **options)


def names(client):
    return sorted(file.filename for file in client.files.list())


def outcomes(report):
    return {item["name"]: item["outcome"] for item in report["items"]}


def new_ids(report):
    return {item["id"]: item["new_id"] for item in report["items"] if item["outcome"] == "restored"}


class Restoring(Cluster):
    """Each test has a tenant and a project of its own, under one name."""

    def setUp(self):
        self.project = f"p{secrets.token_hex(4)}"
        self.izar(f"tenants set {self.project}")
        self.izar(f"projects set {self.project} --tenant {self.project}")
        self.key = self.izar(f"keys create --project {self.project}")
        self.api = self.openai(self.key, max_retries=3)

    def backup(self, options="", at=0):
        return self.izar(f"backup --to {self.folder}/{self.project} {options}", at)["kept_as"]

    def restore(self, backup, options="--yes", at=0):
        return self.izar(f"projects restore {self.project} {backup} {options}", at)

    def refusal(self, backup, options="--yes"):
        return self.fails(f"projects restore {self.project} {backup} {options}")

    def line(self, backup, *options):
        return [
            IZAR,
            "--socket",
            self.config(0).with_name("admin.sock"),
            "projects",
            "restore",
            self.project,
            backup,
            *options,
        ]

    def withdraw(self, store, file):
        self.api.post(f"/vector_stores/{store.id}/files/{file.id}/withdraw", cast_to=object, body={})


class OneSite(Restoring):
    def test_the_withdrawal_of_a_restored_copy_outlasts_the_next_restore(self):
        api = self.api
        store = api.vector_stores.create()
        file = add(api, store, ("wrong.txt", b"aspirin"))
        add(api, store, ("right.txt", b"aspirin"))
        backup = self.backup()
        api.files.delete(file.id)
        self.withdraw(store, api.files.retrieve(new_ids(self.restore(backup))[file.id]))
        api.vector_stores.delete(store.id)

        self.restore(backup)
        (copy,) = api.vector_stores.list()
        self.assertEqual(found(api, copy, "aspirin"), ["right.txt"])

    def test_a_knowledge_base_returns_from_a_chain_as_it_was_and_only_once(self):
        api = self.api
        store = api.vector_stores.create(name="draft")
        api.vector_stores.update(store.id, name="ward", metadata={"floor": "3"})
        kept, wrong, late, old = (
            add(api, store, (f"{name}.txt", b"aspirin")) for name in ("kept", "wrong", "late", "old")
        )
        self.backup()
        new = upload(api, "new.txt")
        api.vector_stores.files.create(store.id, file_id=new.id, extra_body={"replaces": old.id})
        api.vector_stores.files.poll(new.id, vector_store_id=store.id)
        api.vector_stores.files.update(kept.id, vector_store_id=store.id, attributes={"drug": "A"})
        self.withdraw(store, wrong)
        large = upload(api, "large.bin", LARGE)
        response = api.responses.create(model="echo", input="hello", max_output_tokens=16)
        backup = self.backup("--incremental")
        self.withdraw(store, late)
        self.izar(f"projects erase {self.project} --yes")
        upload(api, "newer.txt")

        listing = subprocess.run(self.line(backup), capture_output=True, text=True, check=True).stdout
        self.assertRegex(listing, rf"knowledge base +{store.id} +ward +20\S+ \S+ +project erased by unix:.* restore")
        self.assertEqual(names(api), ["newer.txt"])

        ids = new_ids(self.restore(backup, at=1))
        self.assertEqual(len(ids.keys() | ids.values()), 14)
        (copy,) = api.vector_stores.list()
        self.assertEqual((copy.id, copy.name, copy.metadata), (ids[store.id], "ward", {"floor": "3"}))
        self.assertEqual(sorted(found(api, copy, "aspirin")), ["kept.txt", "new.txt"])
        self.assertEqual(found(api, copy, "aspirin", filters={"type": "eq", "key": "drug", "value": "A"}), ["kept.txt"])
        self.assertEqual(api.files.content(ids[large.id]).read(), LARGE)
        self.assertRaises(openai.NotFoundError, api.responses.retrieve, response.id)
        self.assertIn(f"{store.id} as {copy.id}", str(self.izar("acts")))
        stored = (file for file in (self.folder / "cluster").rglob("*") if file.is_file())
        self.assertFalse(any(b"pemphigus" in read(file) for file in stored))

        self.assertEqual(set(outcomes(self.restore(backup)).values()), {"exists"})
        later = self.backup()
        api.files.delete(ids[kept.id])
        self.assertEqual(outcomes(self.restore(backup))["kept.txt"], "deleted_again")
        self.assertEqual(outcomes(self.restore(later)), {"kept.txt": "restored"})
        self.assertEqual(new_ids(self.restore(backup)), {})
        self.assertEqual(sorted(found(api, copy, "aspirin")), ["kept.txt", "new.txt"])
        self.izar(f"projects erase {self.project} --yes")
        self.assertEqual((set(outcomes(self.restore(backup, "")).values()), names(api)), ({"deleted_again"}, []))

    def test_items_are_chosen_and_left_out_and_return_to_what_still_exists(self):
        api = self.api
        store = api.vector_stores.create(name="ward")
        mistake, right, unlisted = (
            add(api, store, (name, b"aspirin")) for name in ("mistake.txt", "right.txt", "unlisted.txt")
        )
        other = upload(api, "other.txt")
        backup = self.backup()
        for file in (mistake, right, other):
            api.files.delete(file.id)
        api.vector_stores.files.delete(unlisted.id, vector_store_id=store.id)

        self.assertIn("no deleted item `rihgt.txt`", self.refusal(backup, "--except rihgt.txt --yes"))
        self.assertIn("both --only and --except", self.refusal(backup, "--only ward --except ward --yes"))
        report = self.restore(backup, f"--only ward --except {right.id} --yes")
        self.assertEqual(
            outcomes(report), {"mistake.txt": "restored", "right.txt": "left_out", "unlisted.txt": "restored"}
        )
        self.assertEqual({item["deletion"]["by"] for item in report["items"]}, {self.key["id"]})
        self.assertEqual(sorted(found(api, store, "aspirin")), ["mistake.txt", "unlisted.txt"])
        self.assertEqual(names(api), ["mistake.txt", "unlisted.txt"])

        # A later run also shows the new ids of the earlier one.
        copy = self.restore(backup, "--only mistake.txt --yes")["items"][0]["new_id"]
        said = subprocess.check_output(self.line(backup, "--only", "files", "--yes"), text=True)
        self.assertRegex(said, rf"{mistake.id} +{copy} +mistake.txt *\n(.*\n)*restored 2, and \d earlier;")
        api.files.delete(copy)
        self.assertIn("cannot restore mistake.txt: restored before", self.refusal(backup, "--only mistake.txt --yes"))

    def test_a_file_that_was_in_a_knowledge_base_stays_closed_without_its_document(self):
        api = self.api
        store = api.vector_stores.create()
        listed, removed = (add(api, store, (name, b"aspirin")) for name in ("listed.txt", "removed.txt"))
        late, other = upload(api, "late.txt"), upload(api, "other.txt")
        api.vector_stores.files.delete(removed.id, vector_store_id=store.id)
        backup = self.backup()
        api.vector_stores.files.create(store.id, file_id=late.id)
        self.izar(f"projects erase {self.project} --yes")
        ids = new_ids(self.restore(backup, "--only files --yes"))

        chatter = self.openai(self.izar(f"keys create --project {self.project} --operations chat"))

        def attach(file):
            content = [{"type": "input_file", "file_id": ids[file.id]}]
            return chatter.conversations.create(items=[{"role": "user", "content": content}])

        attach(other)
        for file in (listed, removed, late):
            self.assertRaisesRegex(openai.PermissionDeniedError, "`documents`", attach, file)

    def test_a_lifetime_does_not_begin_again(self):
        brief, long = (
            upload(self.api, f"{seconds}.txt", expires_after={"anchor": "created_at", "seconds": seconds})
            for seconds in (4, 3600)
        )
        backup = self.backup()
        self.api.files.delete(long.id)
        until(lambda: not names(self.api) and time.time() > brief.expires_at + 1)
        # On a busy machine, the brief file is gone before the backup.
        listed = {"4.txt": "expired"} | outcomes(self.restore(backup))
        self.assertEqual(listed, {"4.txt": "expired", "3600.txt": "restored"})
        self.assertAlmostEqual(self.api.files.list().data[0].expires_at, long.expires_at, delta=1)

    def test_adapters_answer_as_before_and_are_not_trained_again(self):
        api = self.api
        self.izar(f"models import {ROOT}/tests/golden/llama --name base")
        self.serve("base", "base", "--replicas 1")
        data, held = (
            api.files.create(file=("a.jsonl", b'{"text": "Ward 7"}\n' * 3), purpose="fine-tune") for _ in range(2)
        )
        job = api.fine_tuning.jobs.create(model="base", training_file=data.id, validation_file=held.id, suffix="ward")
        adapter = until(lambda: api.fine_tuning.jobs.retrieve(job.id).fine_tuned_model)

        def answer(model):
            return api.completions.create(model=model, prompt="Ward", max_tokens=4, temperature=0, logprobs=1).choices

        before, backup = answer(adapter), self.backup()
        self.izar(f"projects erase {self.project} --yes")
        self.assertIn("cannot restore adapters", self.refusal(backup, f"--only adapters --except {data.id} --yes"))
        ids = new_ids(self.restore(backup))
        self.assertEqual(answer(ids[adapter]), before)
        (copy,) = api.fine_tuning.jobs.list()
        self.assertEqual(
            (copy.fine_tuned_model, copy.training_file, copy.validation_file),
            (ids[adapter], ids[data.id], ids[held.id]),
        )
        api.models.delete(ids[adapter])
        self.assertEqual(outcomes(self.restore(backup, ""))[None], "deleted_again")

    def test_a_refusal_names_its_cause_and_changes_nothing(self):
        file = upload(self.api, "large.bin", LARGE)
        backup = self.backup()
        self.api.files.delete(file.id)

        remote = f"--yes --address {self.endpoints[0]} --ca {self.ready['ca']}".split()
        for roles, error in [("security", "audit role"), ("system,audit", "security role"), ("security,audit", None)]:
            variables = os.environ | {"IZAR_KEY": self.izar(f"keys create --roles {roles}")["key"]}
            line = [IZAR, "projects", "restore", self.project, backup, "--except", "files", *remote]
            done = subprocess.run(line, env=variables, capture_output=True, text=True)
            self.assertEqual(done.returncode, 1, done.stderr)
            self.assertIn(error or "left out", done.stderr + done.stdout)

        whole, changed = pathlib.Path(backup).read_bytes(), self.folder / "changed.izarbak"
        for content, error in [
            (whole[:-10], "unusable"),
            (whole.replace(b'"dev"', b'"lab"', 1), "another cluster, lab"),
            (b"", "not a backup"),
        ]:
            changed.write_bytes(content)
            self.assertIn(error, self.refusal(changed))
        for line in (self.line(""), [*self.line(backup)[:-2], "", backup]):
            self.assertIn("is empty", subprocess.run(line, capture_output=True, text=True).stderr)
        self.izar("projects set later")
        self.assertIn("it has no project later", self.fails(f"projects restore later {backup} --yes"))
        self.izar(f"tenants set {self.project} --context-mib 1")
        self.assertIn("need 3 MiB of storage", self.refusal(backup))
        self.izar(f"tenants erase {self.project} --yes")
        self.assertIn("was erased after this backup", self.refusal(backup))
        self.assertEqual(names(self.api), [])

    def test_the_content_of_a_tenant_with_its_own_storage_is_named_as_missing(self):
        (self.folder / "volume").mkdir()
        self.izar(f"tenants set {self.project} --storage {self.folder}/volume")
        file = upload(self.api, "a.txt")
        backup = self.backup()
        self.api.files.delete(file.id)
        self.assertIn(f"the backup lacks {file.id}", self.refusal(backup))


class Faults(Restoring):
    def test_interrupted_runs_add_up_to_one_copy_that_outlasts_a_full_restore(self):
        api = self.api
        store = api.vector_stores.create()
        for number in range(20):
            add(api, store, (f"{number}.txt", b"aspirin"))
        upload(api, "large.bin", 4 * LARGE)
        before, backup = names(api), self.backup()
        self.izar(f"projects erase {self.project} --yes")
        for stop in (lambda run: run.kill(), lambda _: self.kill(self.leader())):
            count = len(names(api))
            with subprocess.Popen(self.line(backup, "--yes"), stdout=subprocess.DEVNULL) as run:
                while run.poll() is None and len(names(api)) == count:
                    pass
                stop(run)
            self.recover()
        self.restore(backup)

        def check():
            (copy,) = api.vector_stores.list()
            self.assertEqual((names(api), len(found(api, copy, "aspirin", max_num_results=50))), (before, 20))

        check()
        later = self.backup()
        self.stop()
        for at in range(3):
            shutil.rmtree(self.config(at).with_name("data"))
            self.izar(f"restore {later} --config {self.config(at)}")
        self.start()
        self.recover()
        check()
        self.assertEqual(new_ids(self.restore(backup)), {})

    def test_a_file_expires_when_its_original_would_have(self):
        file = upload(self.api, "a.txt", expires_after={"anchor": "created_at", "seconds": 40})
        backup = self.backup()
        self.api.files.delete(file.id)
        until(lambda: time.time() > file.expires_at - 15)
        self.assertEqual(outcomes(self.restore(backup)), {"a.txt": "restored"})
        until(lambda: not names(self.api))
        self.assertTrue(file.expires_at - 1 <= time.time() < file.expires_at + 24)


class MasterKey(Restoring):
    OPTIONS = ""

    def test_a_backup_opens_with_the_previous_master_key(self):
        upload(self.api, "a.txt")
        backup = self.backup()
        self.izar(f"projects erase {self.project} --yes")
        old, new = self.folder / "cluster/master.key", self.folder / "new.key"
        new.touch(0o600)
        new.write_text(secrets.token_hex(32))

        def use(**keys):
            lines = "".join(f'{name} = "{path}"\n' for name, path in keys.items())
            self.reconfigure(0, lambda text: re.sub(r"(\w*master_key = .*\n)+", lines, text))

        use(master_key=old, next_master_key=new)
        until(lambda: self.izar("master-key")["stage"] == "switching")
        use(master_key=new, previous_master_key=old)
        status = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "master-key"]
        until(lambda: "can be removed" in subprocess.check_output(status, text=True))
        use(master_key=new)
        self.assertIn("secrets.previous_master_key", self.refusal(backup))
        use(master_key=new, previous_master_key=old)
        (file,) = new_ids(self.restore(backup)).values()
        self.assertEqual(self.api.files.content(file).read(), b"aspirin")


class Reinstalled(Restoring):
    OPTIONS = ""

    def test_the_backup_of_an_earlier_installation_with_the_same_secrets_is_refused(self):
        upload(self.api, "a.txt")
        backup = self.backup()
        self.stop()
        shutil.rmtree(self.config(0).with_name("data"))
        self.start()
        self.izar(f"tenants set {self.project}")
        self.izar(f"projects set {self.project} --tenant {self.project}")
        self.assertIn("another cluster that is also called dev", self.refusal(backup))


@unittest.skipUnless(
    shutil.which("softhsm2-util") and shutil.which("pkcs11-tool"), "SoftHSM or OpenSC is not installed"
)
class Kms(Restoring):
    OPTIONS = ""

    def test_a_tenants_key_opens_the_items_and_seals_their_copies(self):
        hsm = self.folder / "hsm"
        (hsm / "tokens").mkdir(parents=True)
        (hsm / "conf").write_text(f"directories.tokendir = {hsm}/tokens\n")
        (hsm / "pin").write_text("1234\n")
        self.enterContext(mock.patch.dict(os.environ, SOFTHSM2_CONF=str(hsm / "conf")))
        keygen = f"pkcs11-tool --module {SOFTHSM} --token-label izar --login --keygen --key-type AES:32 --label ward"
        for line in ("softhsm2-util --init-token --free --label izar --so-pin 5678", keygen):
            subprocess.run([*line.split(), "--pin", "1234"], check=True, capture_output=True)
        self.stop()
        self.start()
        self.reconfigure(
            0,
            lambda text: f'{text}\n[kms]\nmodule = "{SOFTHSM}"\ntoken = "izar"\npin_file = "{hsm}/pin"\nkey = "ward"\n',
        )
        self.izar(f"tenants set {self.project} --kms-key ward")
        upload(self.api, "a.txt")
        backup = self.backup()
        self.izar(f"projects erase {self.project} --yes")
        (file,) = new_ids(self.restore(backup)).values()
        self.assertEqual(self.api.files.content(file).read(), b"aspirin")

        shutil.rmtree(next((hsm / "tokens").iterdir()))
        self.kill(0)
        self.recover()
        self.assertRaises(openai.InternalServerError, self.openai(self.key).files.content, file)
        self.assertIn("cannot use key `ward`", self.refusal(backup))


class ObjectStore(WithStore, Restoring):
    OPTIONS = ""

    def test_a_file_needs_its_objects_back_and_gets_new_ones(self):
        file = upload(self.api, "large.bin", LARGE)
        objects = {name: self.s3.get_object(Bucket=BUCKET, Key=name)["Body"].read() for name in self.objects(file.id)}
        self.enterContext(mock.patch.dict(os.environ, self.variables(), clear=True))
        backup = self.izar(f"backup --to s3://{BUCKET}/backups")["kept_as"]
        self.api.files.delete(file.id)
        until(lambda: self.izar("contexts erasures")["objects_deleted"])

        done = subprocess.run(self.line(backup, "--yes"), capture_output=True, text=True)
        self.assertEqual((done.returncode, names(self.api)), (1, []))
        self.assertIn(min(objects), done.stdout)
        for name, sealed in objects.items():
            self.s3.put_object(Bucket=BUCKET, Key=name, Body=sealed)
        copy = new_ids(self.restore(backup))[file.id]
        until(lambda: len(self.objects(copy)) == 3 and self.izar("objects")["pending_moves"] == 0)
        self.assertEqual(self.api.files.content(copy).read(), LARGE)


class TwoSites(Sites, Restoring):
    def test_copies_reach_the_other_site_and_merge_with_its_own(self):
        a, b = self.api, self.openai(self.key, at=B, max_retries=3)
        store = a.vector_stores.create(name="ward")
        add(a, store, ("a.txt", b"aspirin"))
        large = upload(a, "large.bin", LARGE)
        backup = self.backup()
        self.change(f"projects erase {self.project} --yes")

        copy = new_ids(self.restore(backup, f"--only {large.id} --yes"))[large.id]
        self.settle()
        self.assertEqual(b.files.content(copy).read(), LARGE)
        with self.fault(cut=True):
            self.assertEqual(*(new_ids(self.restore(backup, at=at)) for at in (A, B)))
        for client in (a, b):
            (base,) = client.vector_stores.list()
            self.assertEqual((names(client), found(client, base, "aspirin")), (["a.txt", "large.bin"], ["a.txt"]))
        b.files.delete(copy)
        self.settle()
        self.assertEqual((names(a), self.izar("sites compare")["differing"]), (["a.txt"], 0))

    def test_a_file_that_a_lost_site_may_bring_back_is_not_copied(self):
        self.settle()
        with self.fault(cut=True):
            upload(self.openai(self.key, at=B, max_retries=3), "b.txt")
            backup = self.backup(at=B)
            until(lambda: self.izar("sites declare-lost b"))
            self.assertEqual(outcomes(self.restore(backup, "")), {"b.txt": "not_deleted"})
        until(lambda: names(self.api) == ["b.txt"])
