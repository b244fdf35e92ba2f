"""Runs SeaweedFS for one class of tests: on loopback only, and without telemetry."""

# boto3 and `cluster` have no types.
# mypy: disable-error-code="import-not-found, no-untyped-call"

import contextlib
import json
import os
import pathlib
import secrets
import socket
import subprocess
import tempfile

from botocore.exceptions import BotoCoreError, ClientError

from cluster import until
from stores import BUCKET, Store, WithStore, connect

PARTS = ("master", "volume", "filer", "s3")
OPTIONS = """
    -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none -master.volumeSizeLimitMB=256
    -volume.max=32 -volume.minFreeSpace=100MiB -s3 -s3.ip.bind=127.0.0.1 -s3.port.iceberg=0 -s3.config=s3.json
"""


def free_ports() -> dict[str, int]:
    names = [f"{part}.{port}" for part in PARTS for port in ("port", "port.grpc")]
    with contextlib.ExitStack() as held:
        return {name: held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for name in names}


class WithSeaweed(WithStore):
    @classmethod
    def open_store(cls) -> Store:
        folder = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="izar-seaweed-")))
        ports = free_ports()
        store: Store = {"port": ports["s3.port"], "key_id": "izar", "secret": secrets.token_hex(16)}
        key = {"accessKey": store["key_id"], "secretKey": store["secret"]}
        user = {"name": "izar", "credentials": [key], "actions": ["Admin"]}
        (folder / "s3.json").write_text(json.dumps({"identities": [user]}))

        line = [os.environ["WEED"], "-logtostderr", "server", f"-dir={folder}", *OPTIONS.split()]
        line += [f"-{name}={port}" for name, port in ports.items()]
        line += [f"-{part}.localSocket={folder}/{part}.sock" for part in ("filer", "s3")]
        with (folder / "log").open("w") as log:
            process = subprocess.Popen(line, cwd=folder, stdout=log, stderr=log)
        # No option moves these sockets.
        for part in PARTS:
            left = pathlib.Path(f"/tmp/seaweedfs-{part}-grpc-{ports[f'{part}.port.grpc']}.sock")
            cls.addClassCleanup(left.unlink, missing_ok=True)
        cls.addClassCleanup(process.wait)
        cls.addClassCleanup(process.kill)
        s3 = connect(store)

        def takes_objects() -> bool:
            assert process.poll() is None, (folder / "log").read_text()
            try:
                if not s3.list_buckets()["Buckets"]:
                    s3.create_bucket(Bucket=BUCKET)
                s3.put_object(Bucket=BUCKET, Key="ready", Body=bytes(100_000))
            except (BotoCoreError, ClientError):
                return False
            return True

        until(takes_objects)
        return store
