"""Small DeepSeek checkpoints in a real cluster: import, prompts, tool calls, and a model that is split."""

import hashlib
import itertools
import json
import os
import pathlib
import random
import re
import shutil
import signal
import struct
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from cluster import ROOT, Cluster, until

GOLDEN = ROOT / "tests/golden"
MODELS = {"v3.2": "deepseek-v3.2-fp8", "v4": "deepseek-v4-fp4", "v4.1": "deepseek-v4.1-fp4"}
MARKERS = ["<｜begin▁of▁sentence｜>", "<｜end▁of▁sentence｜>", "<｜User｜>", "<｜Assistant｜>", "<think>", "</think>", "｜DSML｜"]


def edit(path, change):
    value = json.loads(path.read_text())
    change(value)
    path.write_text(json.dumps(value))


def add_markers(tokenizer):
    for id, content in enumerate(MARKERS, len(tokenizer["model"]["vocab"])):
        tokenizer["added_tokens"].append({**tokenizer["added_tokens"][0], "id": id, "content": content, "special": "think" not in content})


def stat(pid):
    """The fields of a process's status after its name, if it is alive."""
    try:
        fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    except OSError:
        return []
    return fields if fields[:1] != ["Z"] else []


def family(pid):
    """A worker, and the other processes of its split."""
    return [pid, *(int(other) for other in os.listdir("/proc") if other.isdigit() and stat(other)[1:2] == [str(pid)])]


def counter(pids, file, name):
    """The sum of a counter in `/proc` over processes."""
    return sum(int(re.search(rf"(?m)^{name}:\s*(\d+)", pathlib.Path(f"/proc/{pid}/{file}").read_text())[1]) for pid in pids)


def enlarge_tables(folder, bucket_rows):
    """Gives the checkpoint of V4.1 large n-gram tables with seeded rows. Returns their bytes."""
    primes = (n for n in itertools.count(bucket_rows) if all(n % divisor for divisor in range(2, int(n**0.5) + 1)))
    sizes = {layer: sum(itertools.islice(primes, 4)) for layer in (1, 3)}
    edit(folder / "config.json", lambda config: config["text_config"].update(engram_vocab_size=bucket_rows, engram_num_embeddings=list(sizes.values())))
    old = (folder / "model.safetensors").read_bytes()
    start = 8 + struct.unpack("<Q", old[:8])[0]
    header, data = json.loads(old[8:start]), bytearray()
    header.pop("__metadata__", None)
    for name, tensor in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
        content = old[start + tensor["data_offsets"][0]:start + tensor["data_offsets"][1]]
        if ".engram.embed." in name:
            rows = tensor["shape"][0] = sizes[int(name.split(".")[1])]
            # These are finite codes of FP8, and scales of 1.
            codes = random.Random(rows).randbytes(32 * rows).translate(bytes(code & 0xBF for code in range(256)))
            content = codes if name.endswith("weight") else bytes([127]) * rows
        tensor["data_offsets"] = [len(data), len(data) + len(content)]
        data += content
    text = json.dumps(header).encode()
    (folder / "model.safetensors").write_bytes(struct.pack("<Q", len(text)) + text + data)
    return 33 * sum(sizes.values())


class DeepSeek(Cluster):
    OPTIONS = "--agents 1"

    @classmethod
    def start(cls, *arguments):
        with mock.patch.dict(os.environ, IZAR_NGRAM_HOLD=str(cls.folder / "hold-tables")):
            super().start(*arguments)

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for name, golden in MODELS.items():
            folder = shutil.copytree(GOLDEN / golden, cls.folder / name)
            # The n-gram memory of V4.1 depends on its tokenizer, so the markers are encoded as plain text.
            if name != "v4.1":
                edit(folder / "config.json", lambda config: config.update(max_position_embeddings=8192))
                edit(folder / "tokenizer.json", add_markers)
            # The reference prompts are those of V4-Flash-0731, which this key tells from the first V4-Flash.
            if name == "v4":
                shutil.copytree(folder, cls.folder / "v4-preview")
                edit(folder / "config.json", lambda config: config.update(dspark_block_size=5))
            cls.izar(f"models import {folder} --name {name}")
            cls.deploy(name)

    @classmethod
    def deploy(cls, model, options="", name=None):
        cls.izar(f"models deploy {model} --name {name or model} --cache-mib 32 --quant f32 --cache-type f32 {options}")
        until(lambda: cls.deployment(name or model)["ready"] == cls.deployment(name or model)["wanted"])

    @classmethod
    def deployment(cls, name):
        return next(one for one in cls.izar("models list")["deployments"] if one["name"] == name)

    def request(self, path, body):
        return {"method": "POST", "url": self.endpoints[0] + path, "headers": {"Authorization": f"Bearer {self.ready['key']}"}, "json": body}

    def post(self, path, **body):
        response = self.http.request(**self.request(path, body))
        self.assertEqual(response.status_code, 200, response.text)
        return response.json()

    def stream(self, path, **body):
        with self.http.stream(**self.request(path, {**body, "stream": True})) as response:
            for event in b"".join(response.iter_bytes()).split(b"\n"):
                if event.startswith(b"data: {"):
                    yield json.loads(event[6:])["choices"][0]

    def test_a_late_system_message_neither_begins_the_answer_nor_changes_the_prefix(self):
        call = {"id": "c1", "type": "function", "function": {"name": "plan", "arguments": "{}"}}
        first = [{"role": "user", "content": "Hi"}, {"role": "system", "content": "LATE"}]
        second = [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "tool_call_id": "c1", "content": "ok"}, {"role": "developer", "content": "LATER"}]
        for model in MODELS:
            for thinking in (False, True):
                with self.subTest(model, thinking=thinking):
                    ask = {"model": model, "thinking": thinking, "tools": [{"type": "function", "function": {"name": "plan"}}]}
                    tokens = [self.post("/tokenize", messages=messages, **ask)["tokens"] for messages in (first, first + second)]
                    before, after = [self.post("/detokenize", model=model, tokens=each)["prompt"] for each in tokens]
                    self.assertRegex(before, "(?s)Hi.*LATE.*think>$")
                    self.assertRegex(after, "(?s)LATER.*think>$")
                    self.assertEqual(after[:len(before)], before)

    def test_prompts_are_those_of_the_reference_code(self):
        for model in MODELS:
            until(lambda: self.izar(f"models set {model} --exact-prompt true"))
            self.addCleanup(self.izar, f"models set {model} --exact-prompt false")
        for case in json.loads((GOLDEN / "prompts/prompts.json").read_text()):
            for model, prompt in case["prompts"].items():
                with self.subTest(case["name"], model=model):
                    expected = self.post("/tokenize", model=model, prompt=prompt, add_special_tokens=False)["tokens"]
                    self.assertEqual(self.post("/tokenize", model=model, **case["request"])["tokens"], expected)
                    usage = self.post("/v1/chat/completions", model=model, max_tokens=1, **case["request"])["usage"]
                    self.assertEqual(usage["prompt_tokens"], len(expected))

    def test_a_v4_without_dspark_is_told_to_think_hardest_only_with_max(self):
        self.izar(f"models import {self.folder / 'v4-preview'} --name v4-preview")
        self.deploy("v4-preview")
        self.addCleanup(self.izar, "models undeploy v4-preview")

        def tokens(model, **fields):
            return self.post("/tokenize", model=model, messages=[{"role": "user", "content": "Hello"}], **fields)["tokens"]

        plain = tokens("v4", reasoning_effort="low")
        self.assertEqual(tokens("v4-preview"), plain)
        self.assertEqual(tokens("v4-preview", reasoning_effort="high"), plain)
        self.assertEqual(tokens("v4-preview", reasoning_effort="max"), tokens("v4", reasoning_effort="high"))
        self.assertNotEqual(tokens("v4"), plain)

    def test_markers_in_messages_stay_text(self):
        for model in ("v3.2", "v4"):
            tokens = self.post("/tokenize", model=model, messages=[{"role": "user", "content": " ".join(MARKERS)}], return_token_strs=True)
            self.assertEqual([token for token in tokens["token_strs"] if token in MARKERS], [MARKERS[at] for at in (0, 2, 3, 4)])

    def test_a_required_call_is_streamed_with_valid_arguments(self):
        properties = {"due date": {"type": "string", "enum": ["today"]}, "days": {"$ref": "#/$defs/days"}}
        schema = {"type": "object", "properties": properties, "required": list(properties), "$defs": {"days": {"const": [3]}}}
        chat = {"messages": [{"role": "user", "content": "Plan it."}], "tools": [{"type": "function", "function": {"name": "plan", "parameters": schema}}]}
        for model in MODELS:
            with self.subTest(model):
                options = {"tool_choice": "required", "parallel_tool_calls": False, "thinking": False, "temperature": 0, "max_tokens": 500}
                choices = list(self.stream("/v1/chat/completions", model=model, **chat, **options))
                parts = [call["function"] for choice in choices for call in choice["delta"].get("tool_calls", [])]
                arguments = json.loads("".join(part["arguments"] for part in parts))
                self.assertEqual((parts[0]["name"], arguments, choices[-1]["finish_reason"]), ("plan", {"due date": "today", "days": [3]}, "tool_calls"))
                self.assertFalse(any(choice["delta"].get("content") for choice in choices))

                answer = self.post("/v1/chat/completions", model=model, temperature=0, max_tokens=8, **chat)
                self.assertTrue(answer["choices"][0]["message"]["reasoning_content"])

    def test_after_a_thinking_budget_comes_a_call_or_the_format(self):
        tools = [{"type": "function", "function": {"name": "plan", "strict": True}}]
        form = {"type": "json_schema", "json_schema": {"name": "done", "schema": {"const": {"done": True}}}}
        ask = {"messages": [{"role": "user", "content": "Plan it."}], "tools": tools, "response_format": form, "parallel_tool_calls": False}
        kinds = set()
        for model in ("v3.2", "v4"):
            # The thinking is noise, so some budgets end it inside a character.
            for budget in range(12):
                with self.subTest(model, budget=budget):
                    answer = self.post("/v1/chat/completions", model=model, thinking_budget=budget, seed=budget, temperature=2, max_tokens=400, **ask)
                    [choice] = answer["choices"]
                    self.assertLessEqual(answer["usage"]["completion_tokens_details"]["reasoning_tokens"], budget + len("</think>"))
                    kinds.add(choice["finish_reason"])
                    if choice["finish_reason"] == "stop":
                        self.assertEqual(json.loads(choice["message"]["content"]), {"done": True})
        self.assertEqual(kinds, {"stop", "tool_calls"})

    def test_a_stream_survives_the_death_of_one_process_of_a_split_model(self):
        self.assertIn("a single card", self.fails("models deploy v4.1 --name split --split 2 --device cuda:0 --kernels reference"))
        self.deploy("v4.1", "--split 4 --replicas 2", "split")
        self.addCleanup(self.izar, "models undeploy split")
        prompt = json.loads((GOLDEN / MODELS["v4.1"] / "golden.json").read_text())["cases"][-1]["prompt"]
        ask = {"prompt": prompt, "temperature": 0, "ignore_eos": True}

        def text(model, tokens):
            return "".join(choice["text"] for choice in self.stream("/v1/completions", model=model, max_tokens=tokens, **ask))

        self.assertEqual(text("split", 24), text("v4.1", 24))
        ticks = {worker["pid"]: int(stat(worker["pid"])[11]) for worker in self.deployment("split")["workers"]}
        with ThreadPoolExecutor() as pool:
            disturbed = pool.submit(text, "split", 600)
            busy = until(lambda: next((pid for pid, before in ticks.items() if int(stat(pid)[11]) > before + 5), None))
            others = [int(pid) for pid in os.listdir("/proc") if pid.isdigit() and stat(pid)[1:2] == [str(busy)]]
            self.assertEqual(len(others), 3)
            self.assertFalse(disturbed.done())
            os.kill(others[1], signal.SIGKILL)
            self.assertEqual(disturbed.result(), text("split", 600))
        until(lambda: not any(map(stat, [busy, *others])))
        until(lambda: self.deployment("split")["ready"] == 2)

    def test_a_replica_loads_its_tables_once_in_a_named_step_and_then_reads_no_file(self):
        folder = shutil.copytree(GOLDEN / MODELS["v4.1"], self.folder / "tables")
        table_bytes = enlarge_tables(folder, 200_000)
        self.izar(f"models import {folder} --name plain")
        self.izar(f"models import {folder} --name sealed --encrypt")
        self.assertEqual(self.izar("models plan sealed")["servers"][0]["layouts"][0]["ngram_table_bytes"], table_bytes)
        hold = self.folder / "hold-tables"
        self.addCleanup(hold.unlink, missing_ok=True)
        prompt = [10 + at * at % 397 for at in range(300)]
        answers = {}
        for split, model in itertools.product((1, 4), ("plain", "sealed")):
            name = f"{model}-{split}"
            hold.touch()
            self.assertFalse(self.izar(f"models deploy {model} --name {name} --split {split} --cache-mib 32 --quant f32").get("warnings"))
            step = f"loading the n-gram tables: 0 of {-(-table_bytes >> 20)} MiB"
            [worker] = until(lambda: [one for one in self.deployment(name)["workers"] if one["detail"] == step])
            pids = family(worker["pid"])
            self.assertEqual(len(pids), split)
            before_kib = counter(pids, "status", "RssAnon")
            hold.unlink()
            until(lambda: self.deployment(name)["ready"])
            self.assertEqual(round(1024 * (counter(pids, "status", "RssAnon") - before_kib) / table_bytes - 0.25), 1, name)

            # A token's rows have 264 bytes.
            before = counter(pids, "io", "rchar")
            answer = self.post("/v1/completions", model=name, prompt=prompt, max_tokens=4, temperature=0, logprobs=1)
            self.assertLess(counter(pids, "io", "rchar") - before, 33 * len(prompt), name)
            self.assertEqual(answer["choices"], answers.setdefault(split, answer["choices"]))
            self.izar(f"models undeploy {name}")

    def test_an_import_checks_the_hashes_that_came_with_the_files(self):
        folder = shutil.copytree(GOLDEN / "deepseek-v4", self.folder / "download")
        notes = folder / ".cache/huggingface/download/model.safetensors.metadata"
        notes.parent.mkdir(parents=True)
        notes.write_text(f"{'1' * 40}\n{'2' * 64}\n1790000000.0\n")
        self.assertIn(f"not {'2' * 64}", self.fails(f"models import {folder} --name download"))
        (folder / "SHA256SUMS").write_text(hashlib.sha256((folder / "model.safetensors").read_bytes()).hexdigest() + " *./model.safetensors\n")
        self.izar(f"models import {folder} --name download")

    def test_inspect_says_what_a_model_needs(self):
        for path in (MODELS["v4.1"], "ggml/deepseek-v4.1-fp4.gguf"):
            summary = self.izar(f"models inspect {GOLDEN / path}")
            # Two entries per token in all, each with 24 channels and an index key of 24.
            self.assertEqual((summary["cache_bytes_per_token"], summary["memory"][0]["fitting_agents"]), (2 * 48 * 2, 1))
            self.assertGreater(summary["table_bytes"], 0)
