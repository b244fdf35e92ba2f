"""A model's threads do not depend on its neighbours, and operators can see and set them."""

import fcntl
import json
import os
import signal
import struct
import subprocess
from pathlib import Path

from cluster import IZAR, ROOT, Cluster, until


class Threads(Cluster):
    OPTIONS = ""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.izar(f"models import {ROOT / 'tests/golden/qwen2'} --name tiny")
        cls.serve("tiny", "first", "--cache-mib 4")

    def worker(self, name):
        """A deployment's only worker, once it is ready."""

        def find():
            [workers] = [one["workers"] for one in self.izar("models list")["deployments"] if one["name"] == name]
            is_settled = len(workers) == 1 and workers[0]["state"] == "ready" and not workers[0]["outdated"]
            return is_settled and "threads" in workers[0] and workers[0]

        return until(find)

    def test_neighbours_and_restarts_change_nothing(self):
        alone = self.worker("first")
        self.assertTrue(alone["threads"]["shared"])
        self.serve("tiny", "second", "--cache-mib 4")
        [agent] = [one for one in json.loads(self.file.read_text())["processes"] if one["role"] == "agent"]
        os.kill(agent["pid"], signal.SIGKILL)
        until(lambda: self.worker("first")["pid"] != alone["pid"])
        for name in ("first", "second"):
            self.assertEqual(self.worker(name)["threads"], alone["threads"])
            self.assertEqual(len(helpers(self.worker(name))), alone["threads"]["count"] - 1)

    def test_a_deployment_can_have_its_own_number(self):
        self.serve("tiny", "fixed", "--cache-mib 4 --threads 3")
        self.assertEqual(self.worker("fixed")["threads"], {"count": 3, "shared": False})
        self.assertEqual(len(helpers(self.worker("fixed"))), 2)
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "models", "list"]
        self.assertIn(", 3 threads", subprocess.check_output(line, text=True))
        self.assertEqual(self.izar("models deploy fixed --replicas 1")["threads"], 3)
        self.assertIn("threads: 1025", self.fails("models deploy fixed --threads 1025"))

        changes = self.izar("models deploy fixed --threads auto")["changes"]
        self.assertEqual(changes, [{"setting": "threads", "from": 3, "to": 0}])
        until(lambda: self.worker("fixed")["threads"]["shared"])

    def test_a_worker_claims_cores_only_while_it_computes(self):
        folder = os.open(self.folder / "cluster/a1/data", os.O_RDONLY)
        self.addCleanup(os.close, folder)

        def is_claimed():
            found = fcntl.fcntl(folder, fcntl.F_GETLK, struct.pack("hhqqq", fcntl.F_WRLCK, 0, 0, 0, 0))
            return struct.unpack_from("h", found)[0] != fcntl.F_UNLCK

        def is_claimed_in_an_answer():
            body = {"model": "first", "prompt": "hello", "max_tokens": 200, "ignore_eos": True, "stream": True}
            headers = {"Authorization": f"Bearer {self.ready['key']}"}
            with self.http.stream("POST", f"{self.endpoints[0]}/v1/completions", json=body, headers=headers) as answer:
                return any(is_claimed() for _ in answer.iter_lines())

        until(is_claimed_in_an_answer)
        until(lambda: not is_claimed())


def helpers(worker):
    """The threads of a worker's pool, without the one that starts each operation."""
    names = Path(f"/proc/{worker['pid']}/task").glob("*/comm")
    return [name for name in names if name.read_text().startswith("kernel-")]
