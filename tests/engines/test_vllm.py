"""A real vLLM on the CPU. It listens on all interfaces when it spans servers, so `run` gives it its own network."""

import json
import os

from test_llama import Real

# With --enforce-eager, the CPU build skips a warm-up that its second rank needs.
FLAGS = "vllm serve -cc.mode=1 --dtype float32 --kv-cache-memory-bytes 200000000 --gpu-memory-utilization 0.1"
ENGINE = f"""[engines.vllm]
kind = "vllm"
command = {json.dumps(FLAGS.split())}
address = "127.0.0.1"
[engines.vllm.env]
GLOO_SOCKET_IFNAME = "lo"
OMP_NUM_THREADS = "1"
TORCHDYNAMO_DISABLE = "1"
VLLM_CPU_OMP_THREADS_BIND = "nobind"
"""


class Vllm(Real):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.agents = {name: cls.join(name, ENGINE) for name in ("g1", "g2")}

    def test_an_encrypted_model_that_was_imported_for_izar_chats(self):
        self.izar(f"models import {os.environ['MODELS']}/smollm2 --name smol --encrypt")
        self.deploy("smol --engine vllm --max-context 512 --max-batch 4")
        self.check_chats()

    def test_an_architecture_that_izar_lacks_serves_from_two_agents(self):
        order = f"models import {os.environ['MODELS']}/gpt2 --name gpt2"
        self.assertIn("--engine", self.fails(order))
        self.izar(f"{order} --engine vllm")
        self.deploy("gpt2 --nodes 2 --max-context 256 --max-batch 4")
        answer = self.complete("1, 2, 3, 4, 5, 6,", temperature=0, max_tokens=4)
        self.assertEqual(answer.choices[0].text, " 7, 8,")
