"""Large model files travel in pieces: between agents, encrypted, and from an object store."""

import hashlib
import json
import shutil
import struct

from cluster import ROOT, Cluster, until
from stores import WithStore
from waiting import LONG_WORK_LIMIT_S

PADDING = b"patient!" * (600 << 10)


def write_model(folder):
    """The tiny model with an unused tensor, which makes it large enough to travel in pieces."""
    path = shutil.copytree(ROOT / "tests/golden/llama", folder / "large") / "model.safetensors"
    tiny = path.read_bytes()
    start = 8 + struct.unpack_from("<Q", tiny)[0]
    data = tiny[start:]
    padding = {"dtype": "F16", "shape": [len(PADDING) // 2], "data_offsets": [len(data), len(data) + len(PADDING)]}
    header = json.dumps(json.loads(tiny[8:start]) | {"padding": padding}).encode()
    header += b" " * (-len(header) % 8)
    path.write_bytes(struct.pack("<Q", len(header)) + header + data + PADDING)
    return path.parent


class Spread(Cluster):
    OPTIONS = "--controllers 1 --agents 2"

    def ready_replicas(self, name):
        return next(one["ready"] for one in self.izar("models list")["deployments"] if one["name"] == name)

    def test_an_agent_passes_on_encrypted_weights(self):
        self.izar(f"models import {write_model(self.folder)} --name large --encrypt")
        self.serve("large", "large", "--replicas 1 --cache-mib 8")
        # The controller keeps the hashes of the pieces, but can no longer send any.
        (hashes,) = self.folder.glob("cluster/c1/data/blobs/*.pieces")
        hashes.with_suffix("").write_bytes(b"")

        self.izar("models deploy large --name large --replicas 2 --cache-mib 8")
        # Transfers have a low priority, and get a tenth of the usual share of a busy processor.
        until(lambda: self.ready_replicas("large") == 2, LONG_WORK_LIMIT_S)
        for agent in ("a1", "a2"):
            stored = (self.folder / f"cluster/{agent}/data/blobs/{hashes.stem}").read_bytes()
            self.assertEqual(hashlib.sha256(stored).hexdigest(), hashes.stem)
            self.assertEqual(stored.count(b"patient!"), 0)
        until(hashes.with_suffix(".damaged").exists)


class FromStore(WithStore, Cluster):
    OPTIONS = "--controllers 1 --agents 1"

    def test_a_controller_sends_pieces_of_a_file_that_only_the_store_has(self):
        model = write_model(self.folder)
        weights = (model / "model.safetensors").read_bytes()
        blob = f"data/blobs/{hashlib.sha256(weights).hexdigest()}"
        self.izar(f"models import {model} --name large")
        until(lambda: not (self.folder / f"cluster/c1/{blob}").exists())

        self.serve("large", "large", "--cache-mib 8")
        self.assertTrue((self.folder / f"cluster/c1/{blob}.pieces").exists())
        self.assertTrue((self.folder / f"cluster/a1/{blob}").read_bytes() == weights)
