"""Holds a cluster to docs/limits.md. Every number comes from that page. `tests/stories/limits.rs` runs this.

To add a limit, add its row to tests/manual/texts/limits.toml, generate the pages, and add its name to one place here:

- EXACT, if one call can send input of any size. The limit itself must pass, and one more must be refused.
- NAMED, if the error names the limit, but input at the limit is costly or cannot be sized exactly.
- A test with `@exceeds`, for anything else.
- IN_PROCESS, if a cluster would need minutes or many machines to reach it.
"""

import contextlib
import io
import json
import os
import re
import resource
import secrets
import selectors
import shutil
import signal
import socket
import ssl
import subprocess
import time
import wave
import zipfile
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import drawn
import httpx
import hubs
import limits_page
from cluster import IZAR, ROOT, Cluster, until
from limits_page import Row
from test_batches import CHAT, chat, ended, lines, submit
from test_guards import SLOW_PAGE
from waiting import LONG_WORK_LIMIT_S

PAGE = limits_page.rows("limits.md")
ROWS = {row.name: row for row in PAGE}
# This model's first token takes a minute, and so does each further one.
SLOW = chat(model="slow", tokens=100)

# The model `fine` scales every image to a square of this size, which is a whole number of its tiles.
FINE_EDGE = 38 * 32


def words(count):
    return [f"w{n}" for n in range(count)]


def padded(size, template):
    """Replaces `@`, so that the text has this many bytes."""
    return template.replace("@", "x" * (size + 1 - len(template.encode())))


def expanding(size: int) -> str:
    """Markdown whose paragraphs have at least this many bytes, because each repeats its heading."""
    heading = "\U00020000" * 100
    return f"# {heading}\n" + "a\n\n" * -(-size // len(heading.encode()))


def pull(files: dict[str, bytes]) -> str:
    with hubs.Hub(files) as hub:
        line = [IZAR, "models", "pull", hubs.MODEL]
        return subprocess.run(line, env=hub.environment(), capture_output=True, text=True).stderr


def tool(name="f", **parameters):
    return [{"type": "function", "function": {"name": name, "parameters": {"type": "object", **parameters}}}]


# The words of the error, in which {} is the limit, and a call that sends input of size n.
EXACT = {
    "body of a request": ("limit of {} bytes", lambda t, n: t.post(CHAT, b" " * n)),
    "body with images": ("limit of {} bytes", lambda t, n: t.post(CHAT, padded(n, '{"a":"data:;base64,@"}').encode())),
    "images of a request": ("at most {} images", lambda t, n: t.show("sight", n)),
    "attached files of a request": ("at most {} files", lambda t, n: t.attach(*["a"] * n)),
    "calls of a message in Ollama's format": (
        "at most {} calls",
        lambda t, n: t.post(
            "/api/chat",
            {"model": "none", "messages": [{"role": "assistant", "tool_calls": [{"function": {"name": "f"}}] * n}]},
        ),
    ),
    "body of an upload": ("limit of {} bytes", lambda t, n: t.post("/v1/files", bytes(n))),
    "n": ("1 to {}", lambda t, n: t.chat(n=n)),
    "top_logprobs": ("0 to {}", lambda t, n: t.chat(logprobs=True, top_logprobs=n)),
    "stop strings": ("at most {}", lambda t, n: t.chat(stop=words(n))),
    "length of a stop string": ("1 to {}", lambda t, n: t.chat(stop="x" * n)),
    "tokens in logit_bias": ("at most {}", lambda t, n: t.chat(logit_bias=dict.fromkeys(range(n), 1))),
    "stop_token_ids": ("at most {}", lambda t, n: t.chat(stop_token_ids=[1] * n)),
    "allowed_token_ids": ("at most {}", lambda t, n: t.chat(allowed_token_ids=[1] * n)),
    "bad_words": ("at most {}", lambda t, n: t.chat(bad_words=words(n))),
    "length of a bad word": ("1 to {}", lambda t, n: t.chat(bad_words=["x" * n])),
    "chat_template_kwargs": ("most {}", lambda t, n: t.chat(chat_template_kwargs=json.loads(padded(n, '{"a":"@"}')))),
    "name of a tool": ("1 to {}", lambda t, n: t.chat(tools=tool("x" * n))),
    "JSON schema of an answer": ("at most {}", lambda t, n: t.form(guided_json=json.loads(padded(n, '{"title":"@"}')))),
    "regular expression": ("at most {}", lambda t, n: t.form(guided_regex="x" * n)),
    "grammar": ("at most {}", lambda t, n: t.form(guided_grammar=padded(n, 'start: "a"\n//@'))),
    "nesting of a GBNF grammar": ("too deeply", lambda t, n: t.form(grammar=f'root ::= {"(" * n}"a"{")" * n}')),
    "prompts of a completion": ("{}", lambda t, n: t.ask("completions", prompt=words(n), max_tokens=1)),
    "inputs to embed": ("{}", lambda t, n: t.ask("embeddings", input=words(n))),
    "documents to rerank": ("{}", lambda t, n: t.ask("rerank", query="a", documents=words(n))),
    "name of an end user": ("1 to {}", lambda t, n: t.chat(user="x" * n)),
    "Idempotency-Key": ("1 to {}", lambda t, n: t.post(CHAT, chat(), {"Idempotency-Key": "x" * n})),
    "longest X-Izar-Deadline-Ms": ("1 to {}", lambda t, n: t.post(CHAT, chat(), {"X-Izar-Deadline-Ms": str(n)})),
    "body of a background request": (
        "limit of {} bytes",
        lambda t, n: t.post("/v1/responses", b'{"model":"none","input":"a","background":true}'.ljust(n)),
    ),
    "name of a file": ("too long", lambda t, n: t.upload(name="x" * n)),
    "name of a file with its folder": ("{} bytes", lambda t, n: t.upload(name="a", folder="x" * (n - 2))),
    "fields of a form": ("too long", lambda t, n: t.upload(**dict.fromkeys(words(n - 1), "a"))),
    "length of a form's field": ("too long", lambda t, n: t.upload(note="x" * n)),
    "limit of a list": ("1 to {}", lambda t, n: t.api.get(f"/v1/files?limit={n}")),
    "pairs in metadata or attributes": ("{} keys", lambda t, n: t.store(metadata=dict.fromkeys(words(n), "a"))),
    "characters of such a key": ("up to {}", lambda t, n: t.store(metadata={"病" * n: "a"})),
    "characters of such a value": ("up to {}", lambda t, n: t.store(metadata={"a": "病" * n})),
    "name or prefix of a knowledge base": ("than {}", lambda t, n: t.store(name="x" * n)),
    "files added at once": ("at most {}", lambda t, n: t.store(file_ids=words(n))),
    "tokens of a passage": ("100 to {}", lambda t, n: t.document("a", n)),
    "knowledge bases of a search": ("1 to {}", lambda t, n: t.chat(file_search={"vector_store_ids": words(n)})),
    "results of a search": ("1 to {}", lambda t, n: t.search(max_num_results=n)),
    "line of a training file": ("longer than", lambda t, n: t.upload(padded(n, '{"text":"@"}'), "fine-tune")),
    "n_epochs": ("at most {}", lambda t, n: t.tune(n_epochs=n)),
    "batch_size": ("at most {}", lambda t, n: t.tune(batch_size=n)),
    "learning_rate_multiplier": ("at most {}", lambda t, n: t.tune(learning_rate_multiplier=n)),
    "rank": ("at most {}", lambda t, n: t.tune(rank=n)),
    "steps of a tuning job": ("limit is {}", lambda t, n: t.tune(examples=n, n_epochs=1, batch_size=1)),
    "suffix of an adapter": ("up to {}", lambda t, n: t.tune(suffix="x" * n)),
    "requests of a batch": ("{} requests", lambda t, n: t.check_batch(lines([{}] * n))),
    "line of a batch": ("limit of {} bytes", lambda t, n: t.check_batch(padded(n, lines([{"a": "@"}]).strip()))),
    "custom_id": ("1 to {}", lambda t, n: t.check_batch(lines([{}]).replace("病历-0", "x" * n))),
    "body that creates a batch": ("limit of {} bytes", lambda t, n: t.post("/v1/batches", b" " * n)),
    "body of an admin call": ("length limit", lambda t, n: t.admin.post("/keys", content=b"{}".ljust(n))),
    "name of a tenant or project": ("{}", lambda t, n: t.command(f"projects set {'x' * n}")),
    "note of a key": ("at most {}", lambda t, n: t.command(f"keys create --note {'x' * n}")),
    "entries of a scope": ("1 to {}", lambda t, n: t.command(f"keys create --models {','.join(words(n))}")),
    "--max-concurrent": ("={}", lambda t, n: t.command(f"keys create --max-concurrent {n}")),
    "--requests-per-second": ("1 to {}", lambda t, n: t.command(f"keys create --requests-per-second {n}")),
    "--weight": ("={}", lambda t, n: t.command(f"tenants set spare --weight {n}")),
    "--context-hours": ("={}", lambda t, n: t.command(f"tenants set spare --context-hours {n}")),
    "--context-mib": ("={}", lambda t, n: t.command(f"tenants set spare --context-mib {n}")),
    "--replicas": ("{}", lambda t, n: t.deploy(f"--replicas {n}")),
    "--max-replicas": ("={}", lambda t, n: t.deploy(f"--max-replicas {n}")),
    "--scale-up-after": ("is not in", lambda t, n: t.deploy(f"--scale-up-after {-(-n // 1000)}s")),
    "--scale-down-after": ("is not in", lambda t, n: t.deploy(f"--scale-down-after {-(-n // 1000)}s")),
    "--max-batch": ("={}", lambda t, n: t.deploy(f"--max-batch {n}")),
    "--split": ("={}", lambda t, n: t.deploy(f"--split {n}")),
    "--gpus": ("={}", lambda t, n: t.deploy(f"--gpus {n}")),
    "labels of a deployment": ("at most {}", lambda t, n: t.deploy(" ".join(f"--label {w}=a" for w in words(n - 1)))),
    "size of a word list": ("limited to", lambda t, n: t.word_list(padded(n, "[a] block\nb\n#@"))),
    "categories of a word list": ("to {}", lambda t, n: t.word_list("".join(f"[{w}] block\n{w}\n" for w in words(n)))),
    "name of a category": ("up to {}", lambda t, n: t.word_list(f"[{'x' * n}] block\nb")),
    "letters of a term": ("to {}", lambda t, n: t.word_list(f"[a] block\n{'x' * n}")),
    "time of a silence": ("is not in", lambda t, n: t.silence(seconds=-(-n // 1000))),
    "reason of a silence": ("at most {}", lambda t, n: t.silence(reason="x" * n)),
    "reason of a legal hold": ("={}", lambda t, n: t.command(f"audit hold case --reason {'x' * n} --yes")),
    "records in a page of an audit search": ("={}", lambda t, n: t.admin.get(f"/audit/records?limit={n}")),
    "texts in a query": ("at most {}", lambda t, n: t.search(query=words(n))),
    "size of a search filter": (
        "than {} bytes",
        lambda t, n: t.search(filters=json.loads(padded(n, '{"type":"eq","key":"a","value":"@"}'))),
    ),
    "references to stored items": (
        "at most {}",
        lambda t, n: t.ask("responses", input=[{"type": "item_reference", "id": f"msg_{1:032x}_0"}] * n),
    ),
    "header of a form's field": (
        "the header of",
        lambda t, n: t.upload(**{"x" * (n - len('form-data; name=""')): "a"}),
    ),
}

# Here, {mib} and {s} are the limit in other units.
NAMED = {
    "files of a pulled model": ("limit is {}", lambda t, n: pull({f"m-{i}-of-{n}.gguf": b"" for i in range(n)})),
    "path of a pulled file": ("limit is {}", lambda t, n: pull({padded(n, "@.gguf"): b""})),
    "pulled configuration file or GGUF header": (
        "limit is {}",
        lambda t, n: pull({"config.json": bytes(n), "model.safetensors": b""}),
    ),
    "JSON values in all tools": ("at most {}", lambda t, n: t.chat(tools=tool(examples=[0] * n))),
    "tokens of all inputs": (
        "at most {}",
        lambda t, n: t.ask(
            "embeddings", input=[[1] * min(500, n - at) for at in range(0, n, 500)], trust_token_ids=True
        ),
    ),
    "age of a signature": (
        "than {s} s",
        lambda t, n: t.send(t.signed(t.izar("keys create --pair"), timestamp=int(time.time() - n / 1000))),
    ),
    "pixels of all images, scaled for the model": (
        "than {mib} MiB",
        lambda t, n: t.show("fine", -(-n // (3 * FINE_EDGE**2))),
    ),
    "text of an attached file": ("than {mib} MiB", lambda t, n: t.attach("x" * n)),
    "stored turn": ("limited to {mib} MiB", lambda t, n: t.ask("responses", input="x" * n, store=True)),
    "turns of a conversation": ("limit of {:,} turns", lambda t, n: t.converse(n)),
    "passages of a document": ("than {} passages", lambda t, n: t.document("".join(f"# {w}\na\n" for w in words(n)))),
    "unfinished batches of a project": ("limit of {}", lambda t, n: t.fill(n, t.batch_of(SLOW))),
    "background requests of a project without an answer": (
        "{}",
        lambda t, n: t.fill(n, lambda _: t.ask("responses", model="slow", input="a", background=True)),
    ),
    "levels of a search filter": (
        "than {} levels",
        lambda t, n: t.search(filters=json.loads('{"type":"and","filters":[' * n + "]}" * n)),
    ),
    "attributes as JSON": (
        "than {} bytes",
        lambda t, n: t.ask(f"vector_stores/{t.store().json()['id']}/files", attributes={"a": "x" * (n - 8)}),
    ),
    "list of tensors in pytorch_model.bin": ("than {} bytes", lambda t, n: t.import_pickle(n)),
    "size of a planned config.json": ("than {} bytes", lambda t, n: t.plan(_name_or_path="x" * n)),
    "quantization schemes of a model": (
        "than {} different",
        lambda t, n: t.plan(
            quantization_config={"quant_method": "gptq", "dynamic": {i: {"group_size": i} for i in range(1, n)}}
        ),
    ),
    "experts of a planned model": ("than {} experts", lambda t, n: t.plan(n_routed_experts=n, n_group=1, topk_group=1)),
    "parameters of a planned model": (
        "than {} parameters",
        lambda t, n: t.plan(hidden_size=1 << 20, moe_intermediate_size=1 << 20, n_routed_experts=8 * (n >> 40)),
    ),
    "--grace-s": ("0..={}", lambda t, n: t.admin.post("/sites/leave", json={"grace_s": n})),
    "width of a recurrent head": ("more than {}", lambda t, n: t.plan("qwen3.5", linear_key_head_dim=n)),
    "tokens of a convolution": ("more than {}", lambda t, n: t.plan("qwen3.5", linear_conv_kernel_dim=n)),
    "examples of a tuning job": ("limit is {}", lambda t, n: t.tune(examples=n)),
    "unfinished tuning jobs of a tenant": ("limit of {}", lambda t, n: t.queue_jobs(n)),
}

# Like NAMED, for how many of something a cluster holds. The call creates one under a name.
COUNTED = {
    "silences": lambda t, name: t.silence(subject=name),
    "word lists": lambda t, name: t.word_list("[a] block\nb", name),
    "aliases": lambda t, name: t.admin.put(f"/aliases/to-{name}", json={"deployment": "echo"}),
    "legal holds": lambda t, name: t.admin.put(f"/audit/holds/{name}", json={"reason": "a"}),
    "tenants": lambda t, name: t.admin.put(f"/tenants/{name}", json={}),
    "deployments": lambda t, name: t.admin.post("/deployments", json={"name": name, "model": "echo", "replicas": 0}),
}

# `tests/stories/limits/capacity.rs` exceeds these.
IN_PROCESS = [
    "waiting requests of a deployment",
    "wait of class interactive",
    "wait of class batch",
    "open turns of a site",
    "background requests of a site",
    "recent idempotency keys of a site",
    "recent nonces of a site",
    "keys",
    "projects",
    "revisions of models",
    "agents",
    "workers",
]

TESTED = []


def exceeds(name, lowered=None):
    """Gives a test its row, after it has set the row's controller setting to `lowered`."""

    def decorate(test):
        def run(self):
            if lowered:
                self.restart(f"{ROWS[name].setting.removeprefix('limits.')} = {lowered}")
            test(self, ROWS[name])

        return run

    TESTED.append(name)
    return decorate


def failure(answer):
    """The error in a response. Calls that have no response return their error as text."""
    return answer if isinstance(answer, str) else answer.text if answer.is_error else ""


class Calls(Cluster):
    """Each test has a project of its own."""

    OPTIONS = "--echo-first-ms 0"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.settings = cls.config(0).read_text()
        cls.izar("models import --echo --name slow --first-ms 60000 --next-ms 60000")
        cls.izar("models deploy slow")
        cls.recover()

    def setUp(self):
        self.project = f"p{secrets.token_hex(4)}"
        self.izar(f"projects set {self.project}")
        self.addCleanup(self.command, f"projects set {self.project} --expires 2020-01-01T00:00:00Z")
        self.api = self.enterContext(httpx.Client(base_url=self.ready["plaintext_endpoint"], timeout=120))
        transport = httpx.HTTPTransport(uds=str(self.config(0).with_name("admin.sock")))
        self.admin = self.enterContext(httpx.Client(base_url="http://izar/v1", transport=transport, timeout=120))
        self.use_key()

    def use_key(self, options=""):
        self.key = self.izar(f"keys create --project {self.project} {options}")
        self.api.headers["Authorization"] = f"Bearer {self.key['key']}"

    def restart(self, limits):
        self.reconfigure(0, lambda _: f"{self.settings}\n[limits]\n{limits}\n")

    def check_refused(self, row, answer, error):
        self.assertRegex(failure(answer), re.escape(error) + r"(?!\d)")
        if row.statuses:
            self.assertIn(str(answer.status_code), row.statuses)

    def post(self, path, body, headers=None):
        content = body if isinstance(body, bytes) else json.dumps(body, separators=(",", ":"))
        return self.api.post(path, content=content, headers=headers)

    def show(self, model, images):
        return self.chat(model=model, messages=[drawn.user(*[drawn.noise(1, 1, 1)] * images)])

    def attach(self, *texts):
        files = [
            {"filename": "a.txt", "file_data": f"data:text/plain;base64,{b64encode(text.encode()).decode()}"}
            for text in texts
        ]
        return self.chat(messages=[{"role": "user", "content": [{"type": "file", "file": file} for file in files]}])

    def ask(self, route, **fields):
        return self.post(f"/v1/{route}", {"model": "echo", **fields})

    def chat(self, **fields):
        return self.post(CHAT, chat(**fields))

    def form(self, **fields):
        return self.ask("completions", model="tiny", prompt="a", max_tokens=1, **fields)

    def converse(self, turns):
        fields = {"input": "a", "max_output_tokens": 1, "store": True}
        first = self.ask("responses", **fields).json()["id"]
        for _ in range(turns - 2):
            self.ask("responses", previous_response_id=first, **fields).raise_for_status()
        return self.ask("responses", previous_response_id=first, **fields)

    def upload(self, text="a", purpose="assistants", name="a.md", **fields):
        return self.api.post("/v1/files", files={"file": (name, text.encode())}, data={"purpose": purpose, **fields})

    def store(self, **fields):
        return self.ask("vector_stores", **fields)

    def search(self, **fields):
        return self.post(f"/v1/vector_stores/{self.store().json()['id']}/search", {"query": "a", **fields})

    def document(self, text, tokens=100, store=None):
        path, file = f"/v1/vector_stores/{store or self.store().json()['id']}/files", self.upload(text).json()["id"]
        sizes = {"max_chunk_size_tokens": tokens, "chunk_overlap_tokens": 0}
        added = self.post(path, {"file_id": file, "chunking_strategy": {"type": "static", "static": sizes}})
        if added.is_error:
            return added
        until(lambda: self.api.get(f"{path}/{file}").json()["status"] != "in_progress", LONG_WORK_LIMIT_S)
        return str(self.api.get(f"{path}/{file}").json()["last_error"])

    def tune(self, examples=1, suffix=None, **hyperparameters):
        file = self.upload('{"text":"a b"}\n' * examples, "fine-tune").json()["id"]
        order = {"model": "tiny", "training_file": file, "suffix": suffix, "hyperparameters": hyperparameters}
        job = self.post("/v1/fine_tuning/jobs", order)
        self.api.delete(f"/v1/files/{file}")
        return job

    def queue_jobs(self, count):
        file = self.upload('{"text":"a b"}\n' * 20, "fine-tune").json()["id"]
        order = {"model": "tiny", "training_file": file, "hyperparameters": {"n_epochs": 1000, "batch_size": 1}}
        last = self.fill(count, lambda _: self.post("/v1/fine_tuning/jobs", order))
        self.api.delete(f"/v1/files/{file}")
        return last

    def check_batch(self, text):
        """Has a file validated. Its first line is wrong, so that nothing runs."""
        client = self.openai(self.key)
        return str(ended(client, submit(client, f"wrong\n{text}".encode())).errors.data[1:])

    def batch_of(self, *bodies):
        """Returns a function that creates a batch."""
        file = self.upload(lines(bodies), "batch").json()["id"]
        order = {"input_file_id": file, "endpoint": CHAT, "completion_window": "24h"}
        return lambda *_: self.post("/v1/batches", order)

    def command(self, line):
        socket = self.config(0).with_name("admin.sock")
        done = subprocess.run([IZAR, "--socket", socket, *line.split()], capture_output=True, text=True)
        return done.stderr if done.returncode else ""

    def deploy(self, options):
        """No agent has the label, so no worker starts."""
        error = self.command(f"models deploy echo --name unplaced --label nowhere=a {options}")
        self.admin.delete("/deployments/unplaced")
        return error

    def plan(self, model: str = "deepseek-v3", **changes: object) -> str:
        config = json.loads((ROOT / f"tests/golden/{model}/config.json").read_text())
        (self.folder / "config.json").write_text(json.dumps(config.get("text_config", config) | changes))
        return str(self.command(f"models plan {self.folder}/config.json --gpus 1x80GB"))

    def import_pickle(self, size: int) -> str:
        folder = shutil.copytree(ROOT / "tests/golden/xlm-roberta", self.folder / f"pickle-{size}")
        with zipfile.ZipFile(folder / "pytorch_model.bin", "w") as archive:
            archive.writestr("model/data.pkl", bytes(size))
        return str(self.command(f"models import {folder} --name pickle"))

    def word_list(self, text, project="listed"):
        self.admin.put(f"/projects/{project}", json={}).raise_for_status()
        return self.admin.put(f"/filters/{project}", json={"text": text})

    def silence(self, **fields):
        order = {"rule": "IzarGpuBusy", "subject": "", "seconds": 3600, "reason": "", **fields}
        return self.admin.post("/alerts/silence", json=order)

    def fill(self, count, create):
        """Creates this many, and returns the answer to the last."""
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(create, words(count - 1)))
        return create("last")

    def connect(self, sent=b"", endpoint="plaintext_endpoint"):
        url = httpx.URL(self.ready[endpoint])
        connection = self.enterContext(socket.create_connection((url.host, url.port), timeout=120))
        connection.sendall(sent)
        return connection

    def head(self, length, line=f"POST {CHAT}"):
        headers = f"Host: izar\r\nAuthorization: Bearer {self.key['key']}\r\nContent-Length: {length}"
        return f"{line} HTTP/1.1\r\n{headers}\r\n\r\n".encode()

    def rest(self, connection):
        """Reads until the server closes the connection."""
        received = bytearray()
        with contextlib.suppress(ConnectionResetError):
            while piece := connection.recv(1 << 20):
                received += piece
        return bytes(received)

    def hold(self, **fields):
        """Starts a request that runs until the test ends."""
        body = json.dumps(SLOW | fields).encode()
        connection = self.connect(self.head(len(body)) + body)
        until(lambda: self.running() == 1)
        return connection

    def running(self):
        turns = self.izar("turns list --open --limit 1000")["turns"]
        return sum(self.key["id"] in json.dumps(turn) for turn in turns)


class Inputs(Calls):
    def test_both_pages_these_tests_and_the_defaults_agree(self):
        self.assertEqual([row[2:] for row in limits_page.rows("zh-CN/limits.md")], [row[2:] for row in PAGE])
        names = [row.name for row in PAGE if row.section != limits_page.READERS]
        self.assertCountEqual(names, [*EXACT, *NAMED, *COUNTED, *TESTED, *IN_PROCESS])

    def test_input_is_refused_from_just_over_its_limit(self):
        # The echo model follows no grammar and cannot be tuned.
        self.izar(f"models import {ROOT / 'tests/golden/llama'} --name tiny")
        self.izar("models deploy tiny --quant f32")
        fine = shutil.copytree(drawn.TINY, self.folder / "fine") / "processor_config.json"
        fine.write_text(fine.read_text().replace('"longest_edge": 100', f'"longest_edge": {FINE_EDGE}'))
        for name, folder in (("sight", drawn.TINY), ("fine", fine.parent)):
            self.izar(f"models import {folder} --name {name}")
            self.izar(f"models deploy {name} --replicas 0")
        until(lambda: self.form().is_success)
        for name, (error, send) in (EXACT | NAMED).items():
            with self.subTest(name):
                limit = ROWS[name].default
                error = error.format(limit, mib=limit >> 20, s=limit // 1000)
                self.check_refused(ROWS[name], send(self, limit + 1), error)
                if name in EXACT:
                    self.assertNotIn(error, failure(send(self, limit)))


class Counts(Calls):
    def test_a_full_cluster_refuses_one_more(self):
        for name, create in COUNTED.items():
            with self.subTest(name):
                last = self.fill(ROWS[name].default + 1, lambda word, create=create: create(self, word))
                self.check_refused(ROWS[name], last, f"limit of {ROWS[name].default} {name}")


class Options(Calls):
    def lower(self, row, subject, value):
        command, option = row.setting.removeprefix("izar ").rsplit(" ", 1)
        self.izar(f"{command} {subject} {option} {value}")

    def lower_quota(self, row, value):
        field = row.setting.split("--")[1].replace("-", "_")
        pair = self.izar("keys create --pair")["id"]
        policies = {key["id"]: key["policy"] for key in self.izar("keys list")["keys"]}
        self.assertEqual([policies[key].get(field) for key in (pair, self.key["id"])], [row.default, None])
        self.lower(row, self.key["id"], value)

    @exceeds("requests of a key at once, on each controller")
    def test_max_concurrent(self, row):
        keys = {key["id"]: key for key in self.izar("keys list")["keys"]}
        self.assertEqual(keys[self.key["id"]]["max_concurrent"], row.default)
        self.use_key(f"{row.setting.split()[-1]} 1")
        self.hold()
        self.check_refused(row, self.post(CHAT, chat(), {"X-Izar-Deadline-Ms": "500"}), "limit of 1")

    @exceeds("calls of a key pair per day")
    def test_calls(self, row):
        self.lower_quota(row, 1)
        self.chat().raise_for_status()
        self.check_refused(row, self.chat(), "its 1 calls")

    @exceeds("requests of a key pair per second")
    def test_rate(self, row):
        self.lower_quota(row, 1)
        self.check_refused(row, until(lambda: (answer := self.chat()).is_error and answer), "1 requests per second")

    @exceeds("tokens per day")
    def test_tokens(self, row):
        self.lower_quota(row, 10)
        self.check_refused(row, self.ask("completions", prompt=[1], max_tokens=10), "need 11")
        self.ask("completions", prompt=[1], max_tokens=9).raise_for_status()

    @exceeds("requests of a key at once, in the site")
    def test_concurrent(self, row):
        self.lower_quota(row, 1)
        self.hold()
        self.check_refused(row, self.chat(), "1 concurrent")

    @exceeds("storage of a tenant")
    def test_storage(self, row):
        self.assertEqual(self.izar("tenants set small")["context_mib"] << 20, row.default)
        self.project = "small"
        self.izar("projects set small --tenant small")
        self.use_key()
        self.lower(row, "small", 1)
        self.check_refused(row, self.upload("x" * ((1 << 20) + 1)), "limit of 1 MiB")

    @exceeds("tokens of a prompt and its answer")
    def test_context(self, row):
        self.assertIsNone(row.default)
        self.lower(row, "echo --name short", 64)
        until(lambda: self.ask("completions", model="short", prompt=[1] * 63, max_tokens=1).is_success)
        self.check_refused(row, self.ask("completions", model="short", prompt=[1] * 64, max_tokens=1), "is 64 tokens")

    @exceeds("tokens of an answer")
    def test_answer(self, row):
        self.assertIsNone(row.default)
        self.lower(row, "echo", 50)
        self.assertEqual(self.chat(tokens=51).json()["usage"]["completion_tokens"], 50)

    @exceeds("running batches of a project")
    def test_running_batches(self, row):
        self.fill(row.default + 1, self.batch_of(SLOW))
        until(lambda: {batch.status for batch in self.openai(self.key).batches.list()} == {"in_progress"})
        until(lambda: self.running() >= row.default)
        self.assertEqual(self.running(), row.default)

    @exceeds("head of a request")
    def test_head(self, row):
        template = "GET /healthz HTTP/1.1\r\nHost: izar\r\nConnection: close\r\nX-Pad: @\r\n\r\n"
        heads = [padded(row.default, template), padded(row.default + 1, template.rstrip())]
        answers = [self.rest(self.connect(head.encode())) for head in heads]
        self.assertEqual([answer.split()[1].decode() for answer in answers], ["200", *row.statuses])

    @exceeds("requests at once on an HTTP/2 connection")
    def test_streams(self, row):
        def frame(kind, flags, stream, payload=b""):
            return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload

        context = ssl.create_default_context()
        context.set_alpn_protocols(["h2"])
        host = httpx.URL(self.ready["endpoint"]).host
        connection = self.enterContext(context.wrap_socket(self.connect(endpoint="endpoint"), server_hostname=host))
        fields = {":method": "POST", ":scheme": "https", ":authority": host, ":path": CHAT}
        fields["authorization"] = self.api.headers["Authorization"]
        block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items()).encode()
        # Settings, and then requests whose bodies never come.
        streams = range(1, 2 * row.default + 2, 2)
        requests = b"".join(frame(1, 4, stream, block) for stream in streams)
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0) + requests)
        with connection.makefile("rb") as frames:
            while (head := frames.read(9))[3] != 3:
                frames.read(int.from_bytes(head[:3]))
            # The first RST_STREAM, with REFUSED_STREAM.
            self.assertEqual(head + frames.read(4), frame(3, 0, streams[-1], (7).to_bytes(4)))


class Capacity(Calls):
    # The model `long` begins each text with many markers, which are far quicker to encode than words.
    EXAMPLE = '{"text":"a"}\n'
    EXAMPLE_TOKENS = 1025

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        model = shutil.copytree(ROOT / "tests/golden/llama", cls.folder / "long")
        config = json.loads((model / "config.json").read_text())
        (model / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 2048}))
        tokenizer = json.loads((model / "tokenizer.json").read_text())
        markers = cls.EXAMPLE_TOKENS - 2
        template = [{"SpecialToken": {"id": "start", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}]
        tokenizer["post_processor"] = {
            "type": "TemplateProcessing",
            "single": template,
            "pair": template,
            "special_tokens": {"start": {"id": "start", "ids": [0] * markers, "tokens": [""] * markers}},
        }
        (model / "tokenizer.json").write_text(json.dumps(tokenizer))
        cls.izar(f"models import {model} --name long")
        cls.serve("long", "long")

    @exceeds("waiting requests of a key")
    def test_waiting(self, row: Row) -> None:
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        for process in (0, self.controllers()[0]["pid"]):
            resource.prlimit(process, resource.RLIMIT_NOFILE, (most, most))
        self.use_key("--max-concurrent 1")
        self.hold()
        body = json.dumps(chat()).encode()
        with selectors.DefaultSelector() as waiting:
            for _ in range(row.limit + 1):
                connection = self.connect(self.head(len(body)) + body)
                waiting.register(connection, selectors.EVENT_READ, connection)
            waiting.select(60)
            self.check_refused(row, self.chat(), "limit of 1")
            self.assertEqual([ready.data.recv(12)[-3:].decode() for ready, _ in waiting.select(0)], row.statuses)

    @exceeds("size of a conversation")
    def test_conversation(self, row: Row) -> None:
        # Each turn stores its tools, although they are not in the prompt.
        turns = 20
        tools = [{"type": "function", "name": "f", "description": "x" * (row.limit // turns)}]
        fields = {"input": "a", "max_output_tokens": 1, "store": True, "tools": tools, "tool_choice": "none"}
        for _ in range(turns):
            answer = self.ask("responses", **fields)
            self.assertEqual(failure(answer), "")
            fields["previous_response_id"] = answer.json()["id"]
        self.check_refused(row, self.ask("responses", **fields), f"{row.limit >> 20} MiB")

    @exceeds("text of all referenced items")
    def test_references(self, row: Row) -> None:
        (item,) = self.ask("responses", input="a", max_output_tokens=5000, store=True).json()["output"]
        count = row.limit // len(item["content"][0]["text"].encode())
        references = [{"type": "item_reference", "id": item["id"]}]
        error = f"at most {row.limit} bytes"
        self.check_refused(row, self.ask("responses", input=references * (count + 1)), error)
        self.assertNotIn(error, failure(self.ask("responses", input=references * count)))

    @exceeds("query of a search")
    def test_query(self, row: Row) -> None:
        store = self.store().json()["id"]
        self.document("7", store=store)

        def score(query):
            (found,) = self.post(f"/v1/vector_stores/{store}/search", {"query": query}).json()["data"]
            return found["score"]

        self.assertGreater(score("4".ljust(row.limit - 1) + "7"), score("4"))
        too_long = self.post(f"/v1/vector_stores/{store}/search", {"query": "4".ljust(row.limit) + "7"})
        self.check_refused(row, too_long, f"than {row.limit}")
        # Leading spaces do not count.
        self.assertEqual(score("7".rjust(row.limit + 1)), score("7"))

    @exceeds("text of a document")
    def test_text(self, row: Row) -> None:
        self.assertIn(f"more than {row.limit >> 20} MiB of text", self.document(expanding(row.limit + 1)))

    @exceeds("seconds of a recording")
    def test_recording(self, row: Row) -> None:
        # The route needs a speech model, so this calls the process behind it.
        file = io.BytesIO()
        with wave.open(file, "wb") as sound:
            sound.setparams((1, 1, 16_000, 0, "NONE", ""))
            sound.writeframes(bytes(16_000 * (row.limit + 1)))
        program = Path(IZAR).with_name("izar-controller")
        command = ["izar-reader", json.dumps("Recording")]
        done = subprocess.run(command, executable=program, input=file.getvalue(), capture_output=True)
        self.assertIn(b"longer than two hours", done.stdout[:200])

    @exceeds("memory to read a file")
    def test_reader_memory(self, row: Row) -> None:
        self.assertIn("too complex", self.document(expanding(row.limit + 1)))

    @exceeds("processor time to read a file")
    def test_reader_time(self, row: Row) -> None:
        until(lambda: not self.readers())
        document = self.read_slowly()
        (reader,) = until(self.readers)
        # The kernel enforces the limit, so it can be lowered there.
        until(lambda: resource.prlimit(reader, resource.RLIMIT_CPU)[0] == row.limit // 1000)
        resource.prlimit(reader, resource.RLIMIT_CPU, (1, row.limit // 1000))
        self.assertIn("of processor time", self.error_of(document, "last_error"))

    @exceeds("files that are read at once")
    def test_readers(self, row: Row) -> None:
        files = []
        for count in range(1, row.limit + 2):
            self.use_tenant()
            files.append((self.openai(self.key), self.read_slowly()))
            until(lambda count=count: len(self.readers()) >= min(count, row.limit))
        first = self.readers()
        self.assertEqual(len(first), row.limit)
        client, document = files[0]
        client.files.delete(document.rsplit("/", 1)[1])
        until(lambda: self.readers() - first)

    @exceeds("tokens of a tuning step")
    def test_step(self, row: Row) -> None:
        job = self.job(self.EXAMPLE, batch_size=row.limit // self.EXAMPLE_TOKENS + 1)
        self.assertIn(f"more than {row.limit} tokens", self.error_of(job))

    @exceeds("tokens of a training file")
    def test_training_tokens(self, row: Row) -> None:
        count = row.limit // self.EXAMPLE_TOKENS + 1
        self.assertRegex(self.error_of(self.job(self.EXAMPLE * count)), f"line {count} .* more than {row.limit} tokens")

    @exceeds("tokens of a validation file")
    def test_validation_tokens(self, row: Row) -> None:
        counts = {"training_file": 1, "validation_file": row.limit // self.EXAMPLE_TOKENS + 1}
        files = {field: self.upload(self.EXAMPLE * count, "fine-tune").json()["id"] for field, count in counts.items()}
        job = self.ask("fine_tuning/jobs", model="long", **files).json()["id"]
        self.assertIn(f"more than {row.limit} tokens", self.error_of(f"/v1/fine_tuning/jobs/{job}"))

    @exceeds("percent of the memory for one document or training file")
    def test_file_memory(self, row: Row) -> None:
        self.addCleanup(self.restart, "")
        self.restart(f"memory_bytes = {100 << 20}")
        # A line is charged 128 times its size while it is encoded, the file once, and each token 4 bytes.
        sizes = [(row.limit << 20) // copies for copies in (134, 128)]
        errors = [self.error_of(self.job(padded(size, '{"text":"@"}'))) for size in sizes]
        self.assertEqual([f"more than {row.limit} MiB of memory" in error for error in errors], [False, True])

    @exceeds("running tuning jobs")
    def test_running_jobs(self, row: Row) -> None:
        self.use_tenant()
        # Conversations have no such markers.
        example = json.dumps({"messages": [{"role": role, "content": "a"} for role in ("user", "assistant")]})
        jobs = [self.job(f"{example}\n" * 20, n_epochs=1000, batch_size=1) for _ in range(row.limit + 1)]

        def statuses() -> list[str]:
            return [self.api.get(job).json()["status"] for job in jobs]

        until(lambda: statuses() == ["running"] * row.limit + ["queued"])
        self.post(f"{jobs[0]}/cancel", {})
        until(lambda: statuses() == ["cancelled"] + ["running"] * row.limit)

    def use_tenant(self) -> None:
        self.project = f"t{secrets.token_hex(4)}"
        self.izar(f"tenants set {self.project}")
        self.izar(f"projects set {self.project} --tenant {self.project}")
        self.addCleanup(self.izar, f"tenants erase {self.project} --yes")
        self.use_key()

    def job(self, text: str, **hyperparameters: int) -> str:
        """Returns the path of a new tuning job."""
        file = self.upload(text, "fine-tune").json()["id"]
        job = self.ask("fine_tuning/jobs", model="long", training_file=file, hyperparameters=hyperparameters)
        self.assertEqual(failure(job), "")
        return f"/v1/fine_tuning/jobs/{job.json()['id']}"

    def error_of(self, path: str, field: str = "error") -> Any:
        return until(lambda: self.api.get(path).json()[field], LONG_WORK_LIMIT_S)["message"]

    def read_slowly(self) -> str:
        """Returns the path of a document that keeps its reader busy."""
        file = self.openai(self.key).files.create(file=SLOW_PAGE, purpose="assistants").id
        return f"/v1/vector_stores/{self.store(file_ids=[file]).json()['id']}/files/{file}"

    def readers(self) -> set[int]:
        found = subprocess.run(["pgrep", "-P", str(self.controllers()[0]["pid"])], capture_output=True)
        return set(map(int, found.stdout.split()))


class Settings(Calls):
    def restart(self, limits):
        """No other timeout ends a connection within a test."""
        others = ("handshake_ms", "header_ms", "idle_ms", "write_stall_ms", "body_ms", "stream_silence_ms")
        super().restart("\n".join([limits, *(f"{name} = 3600000" for name in others if name not in limits)]))

    @exceeds("open connections", 4)
    def test_connections(self, _):
        self.assertEqual(self.rest([self.connect() for _ in range(5)][-1]), b"")

    @exceeds("HTTPS connections from one address", 4)
    def test_connections_of_an_address(self, _):
        self.assertEqual(self.rest([self.connect(endpoint="endpoint") for _ in range(5)][-1]), b"")
        self.chat().raise_for_status()

    @exceeds("time for a TLS handshake", 1000)
    def test_handshake(self, _):
        self.assertEqual(self.rest(self.connect(b"\x16", "endpoint")), b"")

    @exceeds("time for the head of a request", 1000)
    def test_slow_head(self, _):
        self.assertEqual(self.rest(self.connect(self.head(0)[:-1])), b"")

    @exceeds("time of an idle connection", 1000)
    def test_idle(self, _):
        self.assertIn(b"200 OK", self.rest(self.connect(self.head(0, "GET /healthz"))))

    @exceeds("time for which a client accepts no bytes", 1000)
    def test_stall(self, _):
        file = self.upload("x" * (4 << 20)).json()["id"]
        request = self.head(0, f"GET /v1/files/{file}/content")
        connection = self.connect(request * 20)
        self.assertRaises(ConnectionError, until, lambda: connection.sendall(request))

    @exceeds("time for a body", 1000)
    def test_slow_body(self, row):
        self.assertRegex(self.rest(self.connect(self.head(2) + b"{")).decode(), f"(?s) {row.statuses[0]} .*in 1000 ms")

    @exceeds("lowest rate of a body per second", 10)
    def test_rate_of_a_body(self, row):
        self.assertRegex(self.rest(self.connect(self.head(2) + b"{")).decode(), f"(?s) {row.statuses[0]} .*in 5100 ms")

    @exceeds("running requests of a controller", 1)
    def test_turns(self, row):
        self.hold()
        self.check_refused(row, self.chat(), "overloaded")

    @exceeds("memory for requests", 72 << 20)
    def test_memory(self, row):
        # A key gets a third, and a body counts three times.
        self.upload("x" * (7 << 20)).raise_for_status()
        self.check_refused(row, self.upload("x" * (9 << 20)), "limits.memory_bytes")

    @exceeds("memory for search indexes", 20_000)
    def test_indexes(self, _):
        def filled(text):
            path = f"/v1/vector_stores/{self.store(file_ids=[self.upload(text).json()['id']]).json()['id']}"
            until(lambda: self.api.get(path).json()["file_counts"]["completed"])
            return lambda: self.post(f"{path}/search", {"query": "w1"})

        # None of these fits into the cache.
        for search in [filled(" ".join(words(2000 + n))) for n in range(2)] * 2:
            self.assertTrue(search().raise_for_status().json()["data"])

    @exceeds("a request without progress", 500)
    def test_worker(self, row):
        self.check_refused(row, self.post(CHAT, SLOW), "interrupted")

    @exceeds("silence of a stream", 500)
    def test_stream(self, _):
        with self.api.stream("POST", CHAT, json=SLOW | {"stream": True}) as answer:
            events = (json.loads(line[5:]) for line in answer.iter_lines() if line.startswith("data:"))
            self.assertFalse(any(next(events)["choices"][0]["delta"].get("content") for _ in range(7)))

    @exceeds("running lines of all batches", 4)
    def test_batch_lines(self, _):
        self.batch_of(SLOW, SLOW, SLOW)()
        until(lambda: self.running() >= 2)
        self.assertEqual(self.running(), 2)

    @exceeds("time for a batch", 1000)
    def test_batch_window(self, _):
        client = self.openai(self.key)
        self.assertEqual(ended(client, submit(client, [SLOW])).status, "expired")

    @exceeds("TLS handshakes computed at once", 1)
    def test_handshakes(self, _: Row) -> None:
        with ThreadPoolExecutor(8) as pool:
            answers = pool.map(lambda url: httpx.get(url, timeout=120), [f"{self.endpoints[0]}/healthz"] * 8)
        self.assertEqual([answer.status_code for answer in answers], [200] * 8)


class Stops(Calls):
    @exceeds("wait for another replica", 500)
    def test_replica(self, row: Row) -> None:
        self.serve("slow", "lost")
        connection = self.hold(model="lost")
        # No worker may replace the one that dies.
        self.izar("models scale lost 0")
        (agent,) = self.izar("agents list")["agents"]
        (worker,) = (worker for worker in agent["workers"] if worker["deployment"] == "lost")
        os.kill(worker["pid"], signal.SIGKILL)
        self.assertEqual([connection.recv(12)[-3:].decode()], row.statuses)

    @exceeds("open connections at shutdown")
    def test_drain(self, _: Row) -> None:
        self.restart("drain_ms = 200\nshutdown_ms = 600000")
        connection = self.connect(self.head(0, "GET /healthz"))
        self.assertEqual(connection.recv(12), b"HTTP/1.1 200")
        running = self.hold()
        process = self.controllers()[0]["pid"]
        os.kill(process, signal.SIGTERM)
        self.rest(connection)
        # The running request keeps the controller alive, for longer than it would by default.
        running.settimeout(13)
        self.assertRaises(TimeoutError, running.recv, 1)
        self.kill(0)
        self.recover()

    @exceeds("running requests at shutdown", 1500)
    def test_shutdown(self, row: Row) -> None:
        connection = self.hold()
        os.kill(self.controllers()[0]["pid"], signal.SIGTERM)
        self.assertEqual([self.rest(connection).split()[1].decode()], row.statuses)
        self.recover()
