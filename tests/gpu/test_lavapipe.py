"""The kernels at work, on lavapipe: the ledger of a model of real size, and answers of the real small model."""

import contextlib
import json
import pathlib
import re
import signal
import subprocess
import tempfile
import time
import unittest
import urllib.request

from cards import GOLDEN, PROGRAMS, bench, llama_7b

QUESTIONS = ("What is the capital of France?", "Name three colours.", "Write a Python function that adds two numbers.")

# Two tokens are nearly tied if their log-probabilities are this close. The CPU rounds activations to 16 bits.
NEAR_TIE = 0.1


class Ledger(unittest.TestCase):
    def test_a_decode_step_has_few_kernels_reads_little_more_than_it_must_and_waits_once(self):
        options = "--device wgpu --quant f16 --ledger --prompt 4 --tokens 3 --batch 1 --cache-mb 64"
        ours = bench(llama_7b(4, "F16"), options)
        step = ours["ledger"][0]
        print("\n", step)
        self.assertLessEqual(step["kernels_per_layer"], 8)
        self.assertTrue(0.99 <= (step["read_bytes"] + step["written_bytes"]) / step["needed_bytes"] <= 1.05)
        self.assertEqual((step["syncs"], step["returned_bytes"]), (1, 4))

    def test_the_kernels_need_a_twentieth_of_the_launches_and_half_the_memory_of_burns_operations(self):
        options = "--device wgpu --quant f16 --ledger --prompt 4 --tokens 3 --batch 1,8 --cache-mb 8"
        ours, burns = (bench(GOLDEN / "llama", f"{options} --kernels {kernels}") for kernels in ("auto", "reference"))
        for own, other in zip(ours["ledger"], burns["ledger"]):
            print(f"\n{own['streams']} streams: {own['kernels']} kernels in {own['launches']} launches, and {other['launches']}")
            self.assertLessEqual(20 * own["launches"], other["launches"])
        self.assertLess(ours["weights_bytes"], 0.501 * burns["weights_bytes"])


class Serving(unittest.TestCase):
    def test_greedy_answers_are_those_of_the_cpu_except_at_near_ties(self):
        with self.cluster("cpu") as (ready, _):
            expected = [self.ask(ready, question) for question in QUESTIONS]
        with self.cluster("wgpu") as (ready, folder):
            answers = [self.ask(ready, question) for question in QUESTIONS]
            log = "".join(path.read_text() for path in folder.glob("logs/*"))
        for answer, cpus in zip(answers, expected):
            print("\n", repr("".join(token["token"] for token in answer)))
            for token, wanted in zip(answer, cpus):
                best, second = wanted["top_logprobs"]
                if token["token"] != wanted["token"]:
                    self.assertEqual(token["token"], second["token"])
                    self.assertLess(best["logprob"] - second["logprob"], NEAR_TIE)
                    break
                self.assertAlmostEqual(token["logprob"], wanted["logprob"], delta=NEAR_TIE)
            else:
                self.assertEqual(len(answer), len(cpus))
        ledger = re.search(r"ledger of the card.*", log)[0]
        print(ledger)
        counts = {name: int(count) for name, count in re.findall(r"(\w+)=(\d+)", ledger)}
        # With drafts, a step can yield several tokens, but the host waits for the draw of each.
        self.assertGreaterEqual(counts["syncs"], len(answers[0]))
        self.assertGreater(counts["kernels"], 7 * 30 * counts["steps"])

    @contextlib.contextmanager
    def cluster(self, device):
        with tempfile.TemporaryDirectory() as folder:
            folder = pathlib.Path(folder)
            line = [PROGRAMS / "izar", "dev", "--device", device, "--embeddings", "false", "--api-port", "0", "--dir", folder]
            # Each device has another default.
            with subprocess.Popen([*line, "--quant", "int4"], stdout=subprocess.DEVNULL) as dev:
                try:
                    while not (folder / "ready.json").exists():
                        self.assertIsNone(dev.poll())
                        time.sleep(0.2)
                    yield json.loads((folder / "ready.json").read_text()), folder
                finally:
                    dev.send_signal(signal.SIGINT)

    def ask(self, ready, question):
        body = {"model": "smollm2-135m", "messages": [{"role": "user", "content": question}], "temperature": 0}
        body |= {"max_tokens": 24, "logprobs": True, "top_logprobs": 2}
        headers = {"Authorization": f"Bearer {ready['key']}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"{ready['plaintext_endpoint']}/v1/chat/completions", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=600) as response:
            return json.load(response)["choices"][0]["logprobs"]["content"]
