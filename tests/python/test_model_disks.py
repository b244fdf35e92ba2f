"""Every disk that will hold a model is checked before the first byte, and unused files can be freed."""

import os
import subprocess

import httpx
from cluster import IZAR, until
from engines import mock, write_model
from test_engines import Engines
from test_pull import GOLDEN
from waiting import HANG_LIMIT_S

MIB = 1 << 20


class Disks(Engines):
    OPTIONS = "--api-port 0 --controllers 3"

    @classmethod
    def small_disk(cls, name, mib):
        """A folder on a disk of its own, which is mounted in a namespace. Models may take 65 % of it."""
        folder = cls.folder / name
        folder.mkdir()
        script = f"mount -t tmpfs -o size={mib}m,mode=700 tmpfs {folder} && echo && exec cat"
        line = ["unshare", "--mount", "--map-root-user", "sh", "-c", script]
        holder = cls.enterClassContext(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline(), "this kernel allows no mount namespace"
        return f"/proc/{holder.pid}/root{folder}"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.small = cls.small_disk("of-c3", 100)
        cls.reconfigure(2, lambda text: f'models_dir = "{cls.small}"\n{text}')
        settings = cls.folder / "cluster/a1/agent.toml"
        usual = settings.read_text()
        settings.write_text(f'models_dir = "{cls.small_disk("of-g1", 40)}"\n{usual}')
        cls.agents = {"g1": cls.join("g1", mock("vllm"))}
        settings.write_text(usual)

    def admin(self):
        transport = httpx.HTTPTransport(uds=str(self.config(0).with_name("admin.sock")))
        return self.enterContext(httpx.Client(transport=transport, base_url="http://izar", timeout=HANG_LIMIT_S))

    def spare(self, node):
        disks = self.admin().get("/v1/hardware").json()["disks"]
        return next((disk["spare_bytes"] for disk in disks if disk["node"] == node), None)

    def model(self, name, mib):
        return write_model(self.folder / name, weights=os.urandom(mib * MIB))

    def test_a_model_that_another_controller_cannot_hold_is_refused_before_it_is_copied(self):
        until(lambda: (self.spare("c3") or 999 * MIB) < 70 * MIB)
        blobs = self.folder / "cluster/c1/data/blobs"
        before = set(blobs.iterdir())
        refusal = self.fails(f"models import {self.model('large', 70)} --name large --engine vllm")
        self.assertRegex(refusal, r"needs 71 MiB, but the disk of model files on controller c3 has room for \d+ MiB")
        file = {"path": "model.safetensors", "sha256": "ab" * 32, "bytes": 70 * MIB}
        answer = self.admin().post("/v1/pulls", json={"name": "large", "files": [file]})
        self.assertIn("on controller c3 has room for", answer.text)
        self.assertEqual(set(blobs.iterdir()), before)

    def test_an_agent_gets_a_model_only_if_it_has_room_and_pruning_makes_some(self):
        for name in ("first", "second"):
            self.izar(f"models import {self.model(name, 20)} --name {name} --engine vllm")
        self.deploy("first")
        until(lambda: self.spare("g1") < 7 * MIB)
        # Nothing that is in use goes.
        self.assertEqual(self.pruned("g1"), 0)
        self.doCleanups()

        self.izar("models deploy second --name m")
        self.addCleanup(self.undeploy)
        until(lambda: "MiB of model files of 21 MiB needed (see izar models prune)" in str(self.deployment()))
        self.assertEqual(self.pruned("g1") // MIB, 20)
        until(lambda: self.deployment()["ready"])

        # A controller that has a model needs no room to import it again.
        until(lambda: self.spare("c3") < 26 * MIB)
        filler = f"{self.small}/filler"
        self.addCleanup(os.unlink, filler)
        with open(filler, "wb") as file:
            file.write(bytes(20 * MIB))
        self.izar(f"models import {self.folder}/first --name again --engine vllm", at=2)

    def test_room_that_an_earlier_import_will_take_is_not_given_twice(self):
        until(lambda: (self.spare("c3") or 999 * MIB) < 70 * MIB)
        mib = self.spare("c3") * 2 // 3 // MIB
        one, other = self.model("one", mib), self.model("other", mib)
        self.izar(f"models import {one} --name one --engine vllm")
        self.addCleanup(self.izar, "models remove one --yes")
        self.assertIn("on controller c3 has room for", self.fails(f"models import {other} --name other --engine vllm"))

    def pruned(self, agent):
        [entry] = [one for one in self.izar("models prune")["agents"] if one["agent"] == agent]
        self.assertIsNone(entry["problem"])
        return entry["freed_bytes"]

    def test_pruning_removes_an_unfinished_copy_and_names_undeployed_models(self):
        left = self.folder / "cluster/c1/data/blobs" / f"{'ab' * 32}.staged"
        revision = self.izar(f"models import {GOLDEN}/llama --name spare")["revision"]
        left.write_bytes(bytes(1000))
        pruned = self.izar("models prune")
        self.assertEqual((pruned["controller_bytes"], left.exists()), (1000, False))
        self.assertIn(revision, pruned["undeployed"])

    def test_a_plan_shows_the_need_and_the_disks_that_are_too_small(self):
        folder = self.folder / "padded"
        subprocess.run(["cp", "-r", GOLDEN / "llama", folder], check=True)
        weights = (folder / "model.safetensors").read_bytes()
        length = int.from_bytes(weights[:8], "little")
        padding = 80 * MIB
        header = weights[8 : 8 + length] + b" " * padding
        (folder / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + weights[8 + length :])
        until(lambda: self.spare("g1") is not None and (self.spare("c3") or 999 * MIB) < 70 * MIB)
        need = self.izar(f"models plan {folder}")["disks"]
        self.assertEqual(need["file_bytes"], len(weights) + padding)
        self.assertEqual([disk["node"] for disk in need["too_small"]], ["c3", "g1"])
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "models", "plan", folder]
        self.assertIn("The disk of agent g1 is too small", subprocess.check_output(line, text=True))
