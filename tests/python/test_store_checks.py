"""Stores differ from each other, and Izar finds out how before a client does."""

import os
from unittest import mock

from cluster import until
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

    def test_a_backup_has_checksums_unless_the_store_refuses_them(self):
        for rule in ("locked", "plain"):
            with (
                self.failing(lambda _, path, rule=rule: rule if "/kept/" in path else None),
                mock.patch.dict(os.environ, self.variables(), clear=True),
            ):
                self.izar(f"backup --to s3://{BUCKET}/Checks/kept/{rule}")
            self.assertEqual(len([name for name in self.objects(f"/{rule}/") if name.endswith(".izarbak")]), 1)
