"""Adapters from other trainers: what is refused, uploads that break off, and one as large as a 70B model's."""

import contextlib
import json
import math
import os
import random
import re
import shutil
import socket
import struct
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
from cluster import IZAR, ROOT, Cluster, until
from waiting import LONG_WORK_LIMIT_S

LLAMA = ROOT / "tests/golden/llama"
ROUTE = "/v1/fine_tuning/adapters"
WEIGHTS, CONFIG = "adapter_model.safetensors", "adapter_config.json"
UP = "base_model.model.model.layers.0.mlp.up_proj"
MIB = 1 << 20
# Random numbers of f32, which every tensor repeats. So any 4 KiB of plaintext have the mark.
NOISE = struct.pack("<1009f", *(random.Random(seed).uniform(-0.1, 0.1) for seed in range(1009)))
MARK = NOISE[:32]


def write_tensors(path, shapes, dtype="F32"):
    size = {"F32": 4, "BF16": 2}[dtype]
    noise = b"".join(NOISE[end - size : end] for end in range(4, len(NOISE) + 1, 4))
    header, end = {}, 0
    for name, shape in sorted(shapes.items()):
        begin, end = end, end + size * math.prod(shape)
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        for tensor in header.values():
            whole, rest = divmod(size * math.prod(tensor["shape"]), len(noise))
            file.write(noise * whole + noise[:rest])


def read_header(file):
    return json.loads(file.read(*struct.unpack("<Q", file.read(8))))


def llama_shapes(layers, width):
    """The shapes of the golden Llama with more layers, and wider feed-forward blocks."""
    with (LLAMA / "model.safetensors").open("rb") as file:
        header = read_header(file)
    header.pop("__metadata__", None)
    return {
        re.sub(r"\d+", str(layer), name): [width if size == 112 else size for size in tensor["shape"]]
        for name, tensor in header.items()
        for layer in range(layers)
    }


def lora_shapes(rank=4, layers=3, width=112):
    shapes = {}
    for name, shape in llama_shapes(layers, width).items():
        if ".mlp." in name:
            layer = f"base_model.model.{name.removesuffix('.weight')}"
            shapes |= {f"{layer}.lora_A.weight": [rank, shape[1]], f"{layer}.lora_B.weight": [shape[0], rank]}
    return shapes


def has_plaintext(path):
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        return any(MARK in block for block in iter(lambda: file.read(MIB), b""))
    return False


class Importing(Cluster):
    MODEL = str(LLAMA)

    @classmethod
    def serve_wide(cls, layers, width):
        model = shutil.copytree(LLAMA, cls.folder / "wide")
        config = json.loads((LLAMA / "config.json").read_text())
        (model / "config.json").write_text(
            json.dumps(config | {"intermediate_size": width, "num_hidden_layers": layers})
        )
        write_tensors(model / "model.safetensors", llama_shapes(layers, width), "BF16")
        cls.izar(f"models import {model} --name wide")
        shutil.rmtree(model)
        cls.serve("wide", "wide", "--quant f16")

    def adapter(self, shapes, dtype="F32", **config):
        folder = self.folder / "adapter"
        folder.mkdir(exist_ok=True)
        write_tensors(folder / WEIGHTS, shapes, dtype)
        (folder / CONFIG).write_text(json.dumps({"peft_type": "LORA", "lora_alpha": 8} | config))
        return folder

    def tune(self, *words, status=0):
        done = subprocess.run(
            [IZAR, "--json", "tune", *words, "--ready-file", self.file], capture_output=True, text=True
        )
        self.assertEqual(done.returncode, status, done.stderr)
        return done

    def imported(self, folder, model):
        return json.loads(self.tune("import", folder, "--model", model).stdout)["id"]

    def call(self, method, path, at=0, **request):
        headers = {"Authorization": f"Bearer {self.ready['key']}"} | request.pop("headers", {})
        return self.http.request(method, self.endpoints[at] + path, headers=headers, timeout=3600, **request)

    def answer(self, model, at=0):
        body = {"model": model, "prompt": "a b", "max_tokens": 2, "temperature": 0, "logprobs": 1}
        answer = self.call("POST", "/v1/completions", at, json=body)
        self.assertEqual(answer.status_code, 200, answer.text)
        return answer.json()["choices"][0]["logprobs"]["token_logprobs"]

    def stored_bytes(self):
        """The size of the sealed texts on the first controller's disk."""
        files = self.config(0).parent.glob("**/*.texts")
        return sum(file.stat().st_size for file in files)

    def spools(self):
        """The files without a name in which controllers keep uploads."""
        found = []
        for process in self.controllers():
            for link in Path(f"/proc/{process['pid']}/fd").iterdir():
                with contextlib.suppress(FileNotFoundError):
                    if re.search(r"/texts/(#|\.tmp).* \(deleted\)$", os.readlink(link)):
                        found.append(link)
        return found

    def begin_upload(self, file, missing=0):
        """Sends a form without its last bytes, and returns the connection."""
        url = httpx.URL(self.ready["plaintext_endpoint"] + ROUTE)
        headers = {"Authorization": f"Bearer {self.ready['key']}"}
        request = httpx.Request("POST", url, headers=headers, data={"model": "wide"}, files={"file": file.read_bytes()})
        head = "".join(f"{name}: {value}\r\n" for name, value in request.headers.items())
        whole = f"POST {ROUTE} HTTP/1.1\r\n{head}\r\n".encode() + request.read()
        connection = socket.create_connection((url.host, url.port))
        connection.sendall(whole[: len(whole) - missing])
        return connection


class WithWideModel(Importing):
    OPTIONS = "--embeddings false"
    WIDTH = 1024

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.serve_wide(3, cls.WIDTH)

    def post(self, folder, model="llama"):
        """Sends the file before the other fields."""
        files = {"file": (folder / WEIGHTS).read_bytes(), "config": (folder / CONFIG).read_bytes()}
        return self.call("POST", ROUTE, files=files | {"model": (None, model), "suffix": (None, "late")})


class Imports(WithWideModel):
    def test_the_api_and_the_command_line_store_the_same(self):
        folder = self.adapter(lora_shapes(128, width=self.WIDTH), "BF16", use_rslora=True)
        names = [self.post(folder, "wide").json()["id"], self.imported(folder, "wide")]
        self.assertIn("late", names[0])
        self.tune("export", names[0], self.folder / "exported")
        names.append(self.imported(self.folder / "exported", "wide"))
        self.assertEqual(len({self.call("GET", f"{ROUTE}/{name}/content").content for name in names}), 1)
        self.assertNotEqual(self.answer(names[0]), self.answer("wide"))

    def test_another_base_models_name_gets_a_warning(self):
        for name, warnings in (("/data/Llama/", 0), (None, 0), ("meta/Llama-Instruct\x1b[2J", 1)):
            folder = self.adapter(lora_shapes(), base_model_name_or_path=name)
            self.assertEqual(len(self.post(folder).json()["warnings"]), warnings)
            said = self.tune("import", folder, "--model", "llama").stderr
            self.assertEqual(said.count("warning: the adapter was trained for"), warnings)
            self.assertNotIn("\x1b", said)

    def test_an_adapter_without_effect_or_with_too_few_layers_gets_a_warning(self):
        for layers, config, expected in (
            (3, {"lora_alpha": 0}, ["changes nothing"]),
            (2, {}, ["only the first 2 of the 3 layers"]),
            (2, {"layers_to_transform": [0, 1]}, []),
        ):
            folder = self.adapter(lora_shapes(layers=layers), **config)
            printed = self.tune("import", folder, "--model", "llama").stderr.splitlines()
            for warnings in (self.post(folder).json()["warnings"], printed):
                for warning, part in zip(warnings, expected, strict=True):
                    self.assertIn(part, warning)

    def test_an_export_gets_no_warning_if_its_model_has_another_name_here(self):
        folder = self.folder / "renamed"
        self.tune("export", self.imported(self.adapter(lora_shapes()), "llama"), folder)
        config = json.loads((folder / CONFIG).read_text())
        (folder / CONFIG).write_text(json.dumps(config | {"base_model_name_or_path": "prod"}))
        self.assertEqual(self.post(folder).json()["warnings"], [])
        self.assertEqual(self.tune("import", folder, "--model", "llama").stderr, "")

    def test_an_empty_or_misnamed_config_does_not_silently_give_the_default_scale(self):
        folder = self.adapter(lora_shapes())
        files = {"file": (folder / WEIGHTS).read_bytes(), "adapter_config": (folder / CONFIG).read_bytes()}
        [warning] = self.call("POST", ROUTE, data={"model": "llama"}, files=files).json()["warnings"]
        self.assertIn("`adapter_config` was ignored", warning)
        (folder / CONFIG).write_text("")
        self.assertEqual(self.post(folder).json()["error"]["param"], "config")

    def test_an_adapter_outlives_its_base_and_another_model_of_that_name_gets_a_warning(self):
        def warns(model):
            return "there are adapters" in str(self.izar(f"models deploy {model} --name passing --yes").get("warnings"))

        self.assertFalse(warns("llama"))
        self.serve("llama", "passing")
        name = self.imported(self.adapter(lora_shapes()), "passing")
        self.assertEqual([warns("llama"), warns("wide")], [False, True])

        self.izar("models undeploy passing --yes")
        listed = {one["id"]: one["parent"] for one in json.loads(self.tune("adapters").stdout)}
        self.assertEqual(listed[name], "passing")
        self.izar("projects set other --tenant default")
        foreign = {"Authorization": "Bearer " + self.izar("keys create --project other")["key"]}
        self.assertEqual(self.call("GET", ROUTE, headers=foreign).json()["data"], [])
        self.tune("export", name, self.folder / "kept")
        self.assertEqual((self.folder / "kept").stat().st_mode & 0o777, 0o700)
        self.assertTrue(warns("wide"))

    def test_the_manuals_example_imports_a_folder(self):
        self.adapter(lora_shapes())
        page = (ROOT / "docs/model-formats.md").read_text().split('<a id="adapter-imports">')[1]
        code = re.search(r"(?s)```python\n(.*?)```", page)[1].replace("smollm2-135m", "llama")
        variables = {"OPENAI_BASE_URL": f"{self.endpoints[0]}/v1", "OPENAI_API_KEY": self.ready["key"]}
        name = subprocess.check_output(
            [sys.executable, "-c", code], cwd=self.folder, env=os.environ | variables, text=True
        )
        self.assertNotEqual(self.answer(name.split()[0]), self.answer("llama"))


class Refusals(WithWideModel):
    """No import succeeds here. Its texts would reach the disk later, while another test compares the sizes."""

    def test_a_refusal_names_its_cause_and_stores_nothing(self):
        before = self.stored_bytes()

        def check(folder, cause):
            with self.subTest(cause):
                answer = self.post(folder)
                self.assertEqual(answer.status_code, 400)
                self.assertIn(cause, answer.text)
                self.assertIn(cause, self.tune("import", folder, "--model", "llama", status=1).stderr)

        for shapes, cause in (
            (lora_shapes(width=96), "[96, 64] there, and [112, 64] here"),
            (lora_shapes(layers=4), "no layer `model.layers.3"),
            (lora_shapes(rank=129), "at most 128"),
            ({f"{UP}.lora_magnitude_vector": [112]}, "DoRA"),
            ({f"{UP}.lora_A.weight": [0]}, "DeepSpeed"),
            ({"base_model.model.lm_head.weight": [512, 64]}, "output layer"),
        ):
            check(self.adapter(lora_shapes() | shapes), cause)
        check(self.adapter(lora_shapes(), init_lora_weights="pissa"), "pissa_convert")
        check(self.adapter(lora_shapes(), target_modules=["up_proj"]), "`target_modules` does not list")

        folder = self.adapter(lora_shapes())
        start = (folder / WEIGHTS).read_bytes()[:-4]
        for end, cause in (
            (b"", "truncated"),
            (struct.pack("<f", math.nan), "not finite"),
            (struct.pack("<f", 1e6), "diverged"),
        ):
            (folder / WEIGHTS).write_bytes(start + end)
            check(folder, cause)
        self.assertEqual(self.stored_bytes(), before)

    def test_headers_cannot_fill_the_memory(self):
        endless = b"--b\r\nContent-Disposition: " + b"x" * 9 * MIB
        answer = self.call("POST", ROUTE, content=endless, headers={"Content-Type": "multipart/form-data; boundary=b"})
        self.assertIn("too much of it is not the file", answer.text)
        self.assertIn("more than 1048576 bytes", self.post(self.adapter({"x" * MIB: [1]})).text)

    def test_the_tenants_storage_is_checked_before_anything_is_stored(self):
        before = self.stored_bytes()
        self.izar(f"tenants set default --context-mib {before // MIB + 3}")
        self.addCleanup(self.izar, "tenants set default --context-mib 1024")
        # It is too large only as f32.
        folder = self.adapter(lora_shapes(128, width=self.WIDTH), "BF16")
        self.assertEqual(self.post(folder, "wide").json()["error"]["code"], "storage_full")
        self.assertIn("5 MiB as f32", self.tune("import", folder, "--model", "wide", status=1).stderr)
        self.assertEqual(self.stored_bytes(), before)

    def test_aborted_uploads_leave_nothing_and_free_their_places(self):
        before = self.stored_bytes()
        folder = self.adapter(lora_shapes(128, width=self.WIDTH))
        with ThreadPoolExecutor() as pool:
            with self.begin_upload(folder / WEIGHTS, missing=MIB), self.begin_upload(folder / WEIGHTS, missing=10):
                until(lambda: [spool.stat().st_size > 2 * MIB for spool in self.spools()] == [True, True])
                self.assertFalse(any(map(has_plaintext, self.spools())))
                third = pool.submit(self.post, folder)
                self.assertRaises(TimeoutError, third.result, 0.3)
            self.assertIn("another base model", third.result().text)
        until(lambda: not self.spools())
        self.assertEqual(self.stored_bytes(), before)


class Large:
    """791 MiB, as rank 16 has on a 70B model. ADAPTER_LAYERS=8 gives a tenth of that. `pytest -s` shows the figures."""

    LAYERS = int(os.environ.get("ADAPTER_LAYERS", "80"))
    WIDTH = 6688

    @classmethod
    def config(cls, at):
        return sorted(cls.folder.glob("cluster/*/controller.toml"))[at]

    def setUp(self):
        self.serve_wide(self.LAYERS, self.WIDTH)
        until(
            lambda: any(one["name"] == "wide" and one["ready"] for one in self.izar("models list", -1)["deployments"]),
            LONG_WORK_LIMIT_S,
        )
        self.source = self.adapter(lora_shapes(128, self.LAYERS, self.WIDTH), lora_alpha=256)
        self.size = (self.source / WEIGHTS).stat().st_size
        self.pids = [process["pid"] for process in self.controllers()]
        self.before = self.memory("VmRSS")
        for pid in self.pids:
            # Resets the peak.
            Path(f"/proc/{pid}/clear_refs").write_text("5")

    def memory(self, field):
        return [
            int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10 for pid in self.pids
        ]

    @contextlib.contextmanager
    def phase(self, name):
        """Checks that requests are answered during a block, and that no controller grows by 256 MiB."""
        ended, seconds, start = threading.Event(), [], time.monotonic()

        def ask():
            while not seconds or not ended.wait(2):
                began = time.monotonic()
                self.answer("llama")
                seconds.append(time.monotonic() - began)

        with ThreadPoolExecutor() as pool:
            asking = pool.submit(ask)
            try:
                yield
            finally:
                ended.set()
            asking.result()
        grown = [peak - before for peak, before in zip(self.memory("VmHWM"), self.before, strict=True)]
        took = time.monotonic() - start
        print(f"{name}: {took:.0f} s, {len(seconds)} answers within {max(seconds):.2f} s, grown by {grown} MiB")
        with self.subTest(name):
            self.assertLess(max(grown), 256)

    def check_storage_is_free(self):
        self.izar("tenants set default --context-mib 1")
        until(lambda: self.call("POST", "/v1/files", data={"purpose": "user_data"}, files={"file": b"a"}).is_success)
        self.izar("tenants set default --context-mib 1024")

    def check_no_plaintext(self):
        self.assertTrue(has_plaintext(self.source / WEIGHTS))
        shutil.rmtree(self.source)
        self.assertEqual([path for path in self.folder.rglob("*") if path.is_file() and has_plaintext(path)], [])

    def check_export(self, name):
        folder = self.folder / "exported"
        self.tune("export", name, folder)
        with (self.source / WEIGHTS).open("rb") as sent, (folder / WEIGHTS).open("rb") as exported:
            self.assertLess(read_header(sent).items(), read_header(exported).items())
            while block := sent.read(MIB):
                self.assertTrue(block == exported.read(MIB))
        shutil.rmtree(folder)


class LargeAtTwoSites(Large, Importing):
    OPTIONS = "--embeddings false --sites 2"

    def test_it_answers_at_both_and_reaches_a_backup(self):
        with self.phase("import"):
            name = self.imported(self.source, "wide")
            expected = self.answer(name)
            self.assertNotEqual(expected, self.answer("wide"))
        with self.phase("replication"):
            until(lambda: self.call("GET", f"/v1/models/{name}", -1).is_success, LONG_WORK_LIMIT_S)
        with self.phase("first answers at the other site"), ThreadPoolExecutor(8) as pool:
            self.assertEqual(list(pool.map(self.answer, [name] * 8, [-1] * 8)), [expected] * 8)
        with self.phase("export"):
            self.check_export(name)
        with self.phase("backup"):
            backup = Path(self.izar(f"backup --to {self.folder / 'backups'}")["kept_as"])
            self.izar(f"backup verify {backup} --config {self.config(0)}")
            self.assertGreater(backup.stat().st_size, self.size)
        self.check_no_plaintext()
        with self.phase("erasure"):
            self.tune("remove", name, "--yes")
            until(lambda: self.call("GET", f"/v1/models/{name}", -1).status_code == 404)
            self.check_storage_is_free()


class LargeOnThreeControllers(Large, Importing):
    OPTIONS = "--embeddings false --controllers 3"

    def test_it_is_imported_after_a_client_left_while_it_was_stored(self):
        with self.phase("aborted import"):
            with self.begin_upload(self.source / WEIGHTS):
                until(lambda: self.stored_bytes() > 4 * MIB, LONG_WORK_LIMIT_S)
            until(lambda: not self.spools())
            self.check_storage_is_free()
        follower = (self.leader() + 1) % 3
        with self.phase("import"), (self.source / WEIGHTS).open("rb") as file:
            answer = self.call("POST", ROUTE, follower, data={"model": "wide"}, files={"file": file})
            self.assertEqual(answer.status_code, 200, answer.text)
            self.assertNotEqual(self.answer(answer.json()["id"], follower), self.answer("wide"))
        self.check_no_plaintext()
        with self.phase("the tenant's backup"):
            backup = Path(self.izar(f"tenants backup default --to {self.folder / 'backups'}")["kept_as"])
            self.assertGreater(backup.stat().st_size, self.size)
