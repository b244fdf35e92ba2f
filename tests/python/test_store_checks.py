"""Stores differ from each other, and Izar finds out how before a client does."""

import hashlib
import os
from unittest import mock

from cluster import ROOT, until
from stores import BUCKET, WithStore


def reading_the_probe(fault):
    return lambda method, path: fault if method == "GET" and path.endswith("/probe") else None


class Checks(WithStore):
    OPTIONS = ""

    def test_a_store_that_cannot_be_read_back_fails_its_probe(self):
        for fault, cause in (("denied", "too few permissions"), ("garbled", "does not return what was written")):
            with self.failing(reading_the_probe(fault)):
                self.kill(0)
                until(lambda cause=cause: cause in (self.izar("objects")["problem"] or ""))

    def test_importing_again_mends_a_damaged_object(self):
        command = f"models import {ROOT}/tests/golden/llama --name tiny"
        self.izar(command)
        blobs = self.folder / "cluster/c1/data/blobs"
        weights = (ROOT / "tests/golden/llama/model.safetensors").read_bytes()
        digest = hashlib.sha256(weights).hexdigest()
        [name] = until(lambda: not (blobs / digest).exists() and self.objects(digest))
        self.s3.put_object(Bucket=BUCKET, Key=name, Body=weights[::-1])
        self.izar(command)
        until(lambda: self.s3.get_object(Bucket=BUCKET, Key=name)["Body"].read() == weights)

    def test_a_backup_has_checksums_unless_the_store_refuses_them(self):
        for rule in ("locked", "plain"):
            with (
                self.failing(lambda _, path, rule=rule: rule if "/kept/" in path else None),
                mock.patch.dict(os.environ, self.variables(), clear=True),
            ):
                self.izar(f"backup --to s3://{BUCKET}/Checks/kept/{rule}")
            self.assertEqual(len([name for name in self.objects(f"/{rule}/") if name.endswith(".izarbak")]), 1)
