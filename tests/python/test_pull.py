"""`izar models pull` and `izar dev --model OWNER/NAME`, against mock hubs."""

import hashlib
import json
import os
import re
import secrets
import ssl
import struct
import subprocess
import tempfile
from pathlib import Path

import httpx
from cluster import IZAR, ROOT, Cluster, until
from hubs import COMMIT, MODEL, Hub
from waiting import HANG_LIMIT_S

GOLDEN = ROOT / "tests/golden"
WEIGHTS = "model.safetensors"


def checkpoint(name="llama"):
    """A tiny model. Its last weights are random, so that no controller has the file yet."""
    folder = GOLDEN / name
    files = {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}
    weights = bytearray(files[WEIGHTS])
    weights[-32::4] = secrets.token_bytes(8)
    return files | {WEIGHTS: bytes(weights), "pytorch_model.bin": b"unused", "onnx/config.json": b"{}"}


def split_gguf():
    """A model in two files, of which the second has no tensors."""
    whole = (GOLDEN / "ggml/deepseek-v4.1-fp4.gguf").read_bytes()
    tensors, keys = struct.unpack_from("<QQ", whole, 8)

    def head(number, tensors, keys):
        # The padding makes the new keys 96 bytes long, which keeps the data aligned.
        added = {b"split.count": 2, b"split.no": number, b"padding".ljust(29, b"_"): 0}
        pairs = (struct.pack(f"<Q{len(key)}sII", len(key), key, 4, value) for key, value in added.items())
        return whole[:8] + struct.pack("<QQ", tensors, keys + len(added)) + b"".join(pairs)

    return {
        "m-FP4-00001-of-00002.gguf": head(0, tensors, keys) + whole[24:],
        "m-FP4-00002-of-00002.gguf": head(1, 0, 0),
    }


class Pull(Cluster):
    OPTIONS = "--api-port 0"

    def setUp(self):
        self.hub = self.enterContext(Hub(checkpoint()))
        self.scratch = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.to = self.scratch / "model"
        self.blobs = self.folder / "cluster/c1/data/blobs"
        self.socket = self.config(0).with_name("admin.sock")
        self.izar("models pull --discard")

    def spawn(self, words, **variables):
        environment = self.hub.environment(IZAR_SOCKET=str(self.socket), **variables)
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = self.enterContext(subprocess.Popen([IZAR, *words.split()], env=environment, text=True, **pipes))
        self.addCleanup(process.terminate)
        return process

    def pull(self, words=MODEL, **variables):
        process = self.spawn(f"models pull --json {words}", **variables)
        output, self.progress = process.communicate()
        self.assertEqual(process.returncode, 0, self.progress)
        return json.loads(output)

    def refusal(self, words=MODEL, **variables):
        process = self.spawn(f"models pull {words}", **variables)
        _, error = process.communicate()
        self.assertEqual(process.returncode, 1, error)
        return error

    def kill_halfway(self, words, folder):
        """Returns the unfinished file."""
        self.hub.cut, self.hub.stalls = len(self.hub.files[WEIGHTS]) // 2, True
        process = self.spawn(f"models pull {words}")
        least = self.hub.cut - (16 << 10)
        [file] = until(lambda: [file for file in folder.rglob(f"{WEIGHTS}*") if file.stat().st_size > least])
        process.kill()
        process.wait()
        self.hub.cut, self.hub.stalls = None, False
        return file

    def stored_weights(self):
        return self.blobs / hashlib.sha256(self.hub.files[WEIGHTS]).hexdigest()

    def test_a_model_is_downloaded_once_without_unused_files_and_served(self):
        model = self.pull()
        self.assertIn("(100%)", self.progress)
        unused = self.hub.files.keys() - dict(self.hub.downloads)
        self.assertEqual(unused, {"golden.json", "pytorch_model.bin", "onnx/config.json"})
        self.assertEqual(self.pull()["revision"], model["revision"])
        self.assertEqual(self.hub.offsets(), [0])
        self.assertEqual(list(self.blobs.glob("*.*")), [])
        self.serve("Tiny", "tiny")
        self.assertTrue(self.openai().completions.create(model="tiny", prompt="a", max_tokens=2).choices)

    def test_a_reranker_is_known_by_its_model_card(self):
        self.hub.files = checkpoint("qwen3-reranker")
        del self.hub.files["modules.json"]
        tokenizer = json.loads(self.hub.files["tokenizer.json"])
        words, tokenizer["model"]["merges"] = tokenizer["model"]["vocab"], []
        for word in {"yes", "no"} - words.keys():
            words[word] = words.pop(max(filter(str.isalpha, words), key=len))
        self.hub.files["tokenizer.json"] = json.dumps(tokenizer).encode()
        self.hub.files["README.md"] = b"---\npipeline_tag: text-ranking\n---\n# Qwen3-Reranker-0.6B"
        self.pull(f"{MODEL} --name ranker")
        self.serve("ranker", "ranker")
        body = {"model": "ranker", "query": "a", "documents": ["b"]}
        self.assertEqual(len(self.openai().post("/rerank", body=body, cast_to=object)["results"]), 1)

    def test_undeclared_quantization_is_refused_before_the_weights(self):
        self.hub.files["hf_quant_config.json"] = b"{}"
        self.assertRegex(self.refusal(), "--engine.*hf_quant_config.json")
        self.assertEqual(self.hub.offsets(), [])

    def test_a_killed_pull_resumes_and_its_file_is_never_copied(self):
        partial = self.kill_halfway(MODEL, self.blobs).stat()
        self.pull()
        self.assertIn("resuming", self.progress)
        self.assertEqual(self.hub.offsets(), [0, partial.st_size])
        self.assertEqual(self.stored_weights().stat().st_ino, partial.st_ino)

    def test_a_killed_pull_into_a_folder_resumes_even_without_ranges(self):
        for self.hub.has_ranges in (True, False):
            folder = self.to / str(self.hub.has_ranges)
            size = self.kill_halfway(f"{MODEL} --to {folder}", folder).stat().st_size
            self.pull(f"{MODEL} --to {folder}")
            self.assertEqual(self.hub.offsets()[-1], size if self.hub.has_ranges else 0)
            self.assertEqual((folder / WEIGHTS).read_bytes(), self.hub.files[WEIGHTS])

    def test_an_unfinished_pull_stays_until_it_is_discarded_or_old(self):
        old = self.kill_halfway(MODEL, self.blobs).parent
        self.hub.files = checkpoint()
        self.pull()
        for path in (old, *old.iterdir()):
            os.utime(path, (0, 0))
        self.pull()
        self.assertFalse(old.exists())
        self.hub.files = checkpoint()
        partial = self.kill_halfway(MODEL, self.blobs)
        self.assertEqual((self.pull("--discard"), partial.exists()), ({"discarded": 1}, False))

    def test_a_download_is_retried_while_it_advances(self):
        self.hub.cut = 0
        self.assertRegex(self.refusal(f"{MODEL} --retry-for 1s"), "broke off.*to resume, run this command again")
        self.hub.cut, self.hub.busy_answers, self.hub.downloads = 30_000, 1, []
        self.pull()
        self.assertEqual(self.hub.offsets(), list(range(0, len(self.hub.files[WEIGHTS]), 30_000)))

    def test_a_download_outlasts_errors_and_obeys_the_rate_limit(self):
        self.hub.failures, self.hub.limited_for = 5, 17
        self.pull()
        pauses = re.findall(r"answered (\d+).*; trying again in (\d+) s", self.progress)
        self.assertEqual(pauses, [*(("503", pause) for pause in "11248"), ("429", "18")])

    def test_a_damaged_file_is_refused_and_downloaded_again(self):
        for name, at in (("tokenizer.json", 9), (WEIGHTS, 0), (WEIGHTS, -1)):
            for words in (MODEL, f"{MODEL} --encrypt", f"{MODEL} --to {self.to}{at}"):
                self.hub.files = checkpoint()
                damaged = bytearray(self.hub.files[name])
                damaged[at] ^= 1
                self.hub.damaged = {name: bytes(damaged)}
                self.assertRegex(self.refusal(words), f"{name}.*(hash|SHA-256)")
                self.hub.damaged = {}
                self.pull(words)

    def test_encryption_leaves_no_plain_weights(self):
        self.pull(f"{MODEL} --encrypt --name sealed")
        tail = self.hub.files[WEIGHTS][-64:]
        self.assertEqual([file for file in self.blobs.iterdir() if tail in file.read_bytes()], [])
        self.serve("sealed", "sealed")

    def test_a_carried_folder_is_verified_by_the_import(self):
        self.assertEqual(self.pull(f"{MODEL} --to {self.to} --socket {self.scratch}/none")["hub_revision"], COMMIT)
        subprocess.run(["sha256sum", "--quiet", "-c", "SHA256SUMS"], cwd=self.to, check=True)
        command = f"models import {self.to} --name Tiny"
        self.assertEqual(self.izar(command)["revision"], self.pull()["revision"])
        for name in (WEIGHTS, "chat_template.jinja"):
            (self.to / name).write_bytes(self.hub.files[name][:-1] + b"!")
            self.assertIn(f"{name} has the SHA-256", self.fails(command))
        self.hub.files = checkpoint()
        self.assertIn("holds another model", self.refusal(f"{MODEL} --to {self.to}"))

    def test_each_kind_of_model_gets_all_that_an_import_reads(self):
        for name in ("bert", "bert-cross", "qwen3"):
            self.hub.files = checkpoint(name) | {WEIGHTS: (GOLDEN / name / WEIGHTS).read_bytes()}
            pulled = self.pull(f"{MODEL} --from modelscope")
            self.assertEqual(pulled["revision"], self.izar(f"models import {GOLDEN / name} --name Tiny")["revision"])

    def test_a_quantization_brings_all_its_parts(self):
        self.hub.files = {f"FP4/{name}": part for name, part in split_gguf().items()} | {"m-Q8_0.gguf": bytes(99)}
        self.assertIn("\n  m-Q8_0.gguf", self.refusal())
        self.assertIn("not a GGUF file", self.refusal(f"{MODEL}:Q8_0"))
        model = self.pull(f"{MODEL}:fp4")
        self.pull(f"{MODEL}:m-FP4-00002-of-00002.gguf --to {self.to}")
        self.assertEqual(self.izar(f"models import {self.to} --name Tiny")["revision"], model["revision"])

    def test_the_token_reaches_the_hub_and_not_its_cdn(self):
        self.hub.token = "open-sesame"
        self.assertRegex(self.refusal(), "is gated; accept its terms.*set HF_TOKEN")
        self.assertIn("is valid", self.refusal(HF_TOKEN="wrong"))
        self.assertIn("set MODELSCOPE_API_TOKEN", self.refusal(f"{MODEL} --from modelscope", HF_TOKEN=self.hub.token))
        self.pull("acme/Renamed", HF_TOKEN=self.hub.token)
        (self.scratch / "token").write_text(f"{self.hub.token}\n")
        self.pull(f"acme/Renamed --from modelscope --token-file {self.scratch}/token --to {self.to}")
        self.assertEqual(self.hub.offsets(), [0, 0])
        self.assertNotIn(self.hub.token, self.hub.cdn_headers)

    def test_a_revision_is_chosen(self):
        self.hub.revisions = ["refs/pr/1"]
        for hub in ("huggingface", "modelscope"):
            self.assertIn("revision", self.refusal(f"{MODEL} --from {hub}"))
            self.pull(f"{MODEL} --from {hub} --revision refs/pr/1")

    def test_a_mirror_has_a_private_ca_and_is_behind_a_proxy(self):
        make = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=hub -keyout key -out ca"
        extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        subprocess.run(f"{make} {extensions}".split(), cwd=self.scratch, check=True, capture_output=True)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(ca := self.scratch / "ca", self.scratch / "key")
        mirror = self.enterContext(Hub(checkpoint(), tls))
        words = f"{MODEL} --mirror {mirror.url}/"
        self.assertIn("name its CA with --ca", self.refusal(words))
        self.pull(f"{words} --ca {ca} --proxy {mirror.proxy}")
        self.pull(words, SSL_CERT_FILE=str(ca), HTTPS_PROXY=self.hub.proxy)
        self.assertTrue(mirror.tunnels and self.hub.tunnels)
        mirror.cdn = self.hub.cdn
        self.assertIn("not encrypted", self.refusal(f"{words} --ca {ca} --to {self.to}"))

    def test_bad_input_is_refused_before_any_weights_move(self):
        self.assertRegex(self.refusal("acme/Typo"), "acme/Typo.*not found.*check its name")
        self.assertIn("name", self.refusal(f"{MODEL} --name ?"))
        self.assertIn("use --to DIR", self.refusal(f"{MODEL} --socket {self.scratch}/none"))
        self.hub.sizes = {WEIGHTS: 1 << 60}
        for words in (MODEL, f"{MODEL} --to {self.to}"):
            self.assertRegex(self.refusal(words), "MiB free, but .* make room")
        self.assertEqual([*self.to.iterdir(), *self.blobs.glob("*.pull")], [])
        for change, expected in (
            ({"config.json": b'{"model_type": "mamba"}'}, "cannot serve.*mamba"),
            ({"tokenizer.json": b"{"}, "cannot serve.*tokenizer.json"),
            ({"../outside.gguf": b""}, "inside the model's folder"),
            ({f"{self.scratch}/outside.safetensors": b""}, "inside the model's folder"),
            ({f"{WEIGHTS}.index.json": b'{"weight_map": {"w": "../outside.safetensors"}}'}, "index.json"),
        ):
            self.hub.files = checkpoint() | change
            self.assertRegex(self.refusal(f"{MODEL} --to {self.to}"), expected)
        self.assertEqual(self.hub.offsets(), [])

    def test_a_model_that_fits_nowhere_is_refused_before_its_weights(self):
        huge = {"hidden_size": 32768, "intermediate_size": 1 << 19, "num_hidden_layers": 200}
        self.hub.files["config.json"] = json.dumps(json.loads(self.hub.files["config.json"]) | huge).encode()
        self.assertRegex(self.refusal(), "fits on no connected agent.*izar models plan.*--force")
        self.assertEqual(self.hub.offsets(), [])
        self.assertIn("has shape", self.refusal(f"{MODEL} --force"))

    def test_a_plan_from_the_hub_is_that_of_the_imported_model(self):
        def plan(model):
            output, error = self.spawn(f"models plan {model} --gpus 2xA100-80GB --json").communicate()
            self.assertEqual(error, "")
            return json.loads(output)

        for self.hub.files, headers in ((checkpoint(), []), (split_gguf(), [0, 0])):
            self.hub.downloads = []
            planned = plan(MODEL)
            self.assertEqual(self.hub.offsets(), headers)
            self.pull(f"{MODEL} --name ours/planned")
            self.assertEqual(planned, plan("ours/planned"))

    def test_the_controller_writes_only_to_the_end_of_a_pulls_own_files(self):
        self.pull()
        transport = httpx.HTTPTransport(uds=str(self.socket))
        admin = self.enterContext(httpx.Client(transport=transport, base_url="http://izar", timeout=HANG_LIMIT_S))
        size = len(self.hub.files[WEIGHTS])
        stored = {"path": "stored", "bytes": size + 1, "sha256": self.stored_weights().name}
        for path in ("../outside", "SHA256SUMS"):
            self.assertEqual(
                admin.post("/v1/pulls", json={"name": "m", "files": [stored | {"path": path}]}).status_code, 400
            )
        files = [stored, {"path": "new", "bytes": 1, "sha256": "0" * 64}]
        pull = admin.post("/v1/pulls", json={"name": "m", "files": files}).json()["id"]
        places = ("..%2Foutside/0", "unlisted/0", f"stored/{size}", "new/1", "new/0")
        statuses = [admin.put(f"/v1/pulls/{pull}/{place}", content=b"x").status_code for place in places]
        self.assertEqual(statuses, [400, 400, 400, 400, 200])

    def test_importing_a_hubs_name_points_to_pull(self):
        self.assertIn(f"`izar models pull {MODEL}`", self.fails(f"models import {MODEL} --name m"))

    def test_gguf_files_in_hugging_faces_cache_keep_their_names_and_hashes(self):
        snapshot = self.scratch / "snapshots" / COMMIT / "FP4"
        snapshot.mkdir(parents=True)
        (self.scratch / "blobs").mkdir()
        for name, content in split_gguf().items():
            link = snapshot / name
            link.symlink_to(f"../../../blobs/{hashlib.sha256(content).hexdigest()}")
            link.write_bytes(content)
        self.izar(f"models import {link} --name cached")
        link.write_bytes(content + b"\0")
        self.assertIn("has the SHA-256", self.fails(f"models import {link} --name cached"))

    def test_dev_needs_no_other_program_and_the_hub_only_once(self):
        places = dict.fromkeys(("PATH", "XDG_CACHE_HOME", "XDG_RUNTIME_DIR"), str(self.scratch))
        self.assertRegex(self.spawn("dev", **places).communicate()[1], "(?s)not found.*--to DIR.*--model echo")
        for self.hub.revisions in (["main"], []):
            dev = self.spawn(f"dev --model {MODEL} --embeddings false --api-port 0", **places)
            self.assertIn("tiny is ready", dev.stdout.readline())
            dev.terminate()
            dev.wait()

    def test_dev_takes_the_hub_and_the_revision_from_an_address(self):
        self.hub.revisions = ["v2"]
        places = dict.fromkeys(("XDG_CACHE_HOME", "XDG_RUNTIME_DIR"), str(self.scratch))
        words = f"dev --model modelscope.cn/models/{MODEL}/tree/v2 --embeddings false --api-port 0"
        self.assertIn("tiny is ready", self.spawn(words, HF_ENDPOINT="none", **places).stdout.readline())

    def test_chat_passes_over_a_deployment_that_is_not_ready(self):
        self.izar("models deploy echo --name a-stopped --replicas 0")
        key = self.izar("keys create --models a-stopped,echo")["key"]
        chat = self.spawn(f"chat --ready-file {self.file} --key {key} --max-tokens 2 --once hello")
        self.assertEqual(chat.wait(), 0, chat.stderr.read())
