"""MinIO, for what the other stores lack: object lock, versions, and keys with few rights."""

import json
import os
import secrets
import socket
import subprocess
import tempfile
from pathlib import Path
from unittest import mock

import httpx
from botocore.exceptions import ClientError
from cluster import until
from stores import BUCKET, WithStore, connect
from test_objects import LARGE, upload


class Minio(WithStore):
    OPTIONS = ""

    @classmethod
    def open_store(cls):
        cls.home = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="izar-minio-")))
        with socket.create_server(("127.0.0.1", 0)) as free:
            store = {"port": free.getsockname()[1], "key_id": "izar", "secret": secrets.token_hex(16)}
        variables = {"MINIO_ROOT_USER": store["key_id"], "MINIO_ROOT_PASSWORD": store["secret"], "HOME": str(cls.home)}
        variables |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
        line = [os.environ["MINIO"], "server", "--quiet", "--address", f"127.0.0.1:{store['port']}", cls.home / "data"]
        process = subprocess.Popen(line, env=variables)
        cls.addClassCleanup(process.wait)
        cls.addClassCleanup(process.kill)
        until(lambda: httpx.get(f"http://127.0.0.1:{store['port']}/minio/health/cluster").is_success)
        connect(store).create_bucket(Bucket=BUCKET)
        return store

    def key_that_cannot_delete(self, bucket):
        actions = ["s3:PutObject", "s3:GetObject", "s3:ListBucket", "s3:AbortMultipartUpload"]
        resources = [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]
        policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": actions, "Resource": resources}]}
        (self.home / "policy.json").write_text(json.dumps(policy))
        key = self.store | {"key_id": "keeper", "secret": secrets.token_hex(16)}
        address = f"http://{self.store['key_id']}:{self.store['secret']}@127.0.0.1:{self.store['port']}"
        for words in (
            f"user add store keeper {key['secret']}",
            f"policy create store keep {self.home}/policy.json",
            "policy attach store keep --user keeper",
        ):
            variables = {"MC_HOST_store": address, "HOME": str(self.home), "PATH": os.environ["PATH"]}
            subprocess.run([os.environ["MC"], "admin", *words.split()], env=variables, check=True)
        return key

    def test_backups_work_under_object_lock_and_without_the_right_to_delete(self):
        self.s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
        rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
        lock = {"ObjectLockEnabled": "Enabled", "Rule": rule}
        self.s3.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration=lock)
        key = self.key_that_cannot_delete("locked")
        with mock.patch.dict(os.environ, self.variables(key), clear=True):
            first = self.izar("backup --to s3://locked/east")["kept_as"]
            self.izar("tenants set later")
            second = self.izar("backup --to s3://locked/east --incremental")["kept_as"]
            for backup in (first, second):
                self.izar(f"backup verify {backup} --config {self.config(0)}")
            self.izar("tenants set last")
            self.assertIn("AccessDenied", self.fails("backup --to s3://locked/east --keep 1"))

        name = first.removeprefix("s3://locked/")
        stored = self.s3.head_object(Bucket="locked", Key=name)
        self.assertEqual(stored["ObjectLockMode"], "COMPLIANCE")
        self.assertRaises(ClientError, connect(key).delete_object, Bucket="locked", Key=name)
        self.assertRaises(ClientError, self.s3.delete_object, Bucket="locked", Key=name, VersionId=stored["VersionId"])

    def test_versioning_raises_a_warning_until_it_is_suspended(self):
        client = self.openai()
        for status, is_versioned in (("Enabled", True), ("Suspended", False)):
            self.s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": status})
            self.assertEqual(client.files.content(upload(client)).read(), LARGE)
            self.assertEqual(self.izar("objects")["versioned"], is_versioned)
            for command in ("objects", "doctor"):
                self.assertEqual("erased data remains" in self.output(command), is_versioned, command)
            self.assertIn(f"\nizar_object_store_versioned {int(is_versioned)}", self.output("metrics"))
