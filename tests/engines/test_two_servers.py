"""One real vLLM on two servers, either of which fails under load.

Each server has its own network and shared memory. `run` gives this test a network too, in which it builds their switch.
KILLS says what dies in which half: the process of its `rank`, the `engine`, Izar's `worker`, or the whole `server`.
"""

import json
import os
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path

import pytest
from cluster import until
from engines import Agent
from test_engines import Engines
from test_vllm import FLAGS

KILLS = os.environ.get("KILLS", "head:worker follower:server").split()
START_S = 1200
CLIENTS = 3
PROMPT = "1, 2, 3, 4, 5, 6,"
TOKENS = 48
# A request that sees several crashes within its first tokens is refused as their cause.
TOKENS_BEFORE_KILL = 10
# vLLM overwrites its environment, so a shell notes it first.
NOTE_INTERFACES = ["sh", "-c", 'env | grep -e ^NCCL_ -e ^GLOO_ >>"$MOCK_LOG/variables"; exec "$@"', "sh"]
ENGINE = f"""[engines.vllm]
kind = "vllm"
command = {json.dumps(NOTE_INTERFACES + FLAGS.split())}
env = {{ OMP_NUM_THREADS = "1", TORCHDYNAMO_DISABLE = "1", VLLM_CPU_OMP_THREADS_BIND = "nobind" }}
"""


def ip(*commands, wrapper=()):
    subprocess.run([*wrapper, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Server(Agent):
    controllers = "10.8.0.254"

    def __init__(self, cluster, number):
        self.name = f"g{number}"
        # It keeps the namespaces while the agent is dead.
        hold = ["unshare", "--net", "--ipc", "--mount", "sh", "-c", "mount -t tmpfs shm /dev/shm && echo && exec cat"]
        self.holder = subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout.readline(), "cannot create namespaces"
        self.wrapper = ("nsenter", "--net", "--ipc", "--mount", f"--target={self.holder.pid}")
        ip(
            f"link add {self.name} type veth peer name eth0 netns {self.holder.pid}",
            f"link set {self.name} master switch up",
        )
        ip("link set lo up", f"address add 10.8.0.{number}/24 dev eth0", "link set eth0 up", wrapper=self.wrapper)
        super().__init__(cluster, self.name, f'{ENGINE}address = "10.8.0.{number}"\n')

    def descendants(self):
        """Finds them by their network, because vLLM overwrites its environment with the titles of its processes."""
        network = os.readlink(f"/proc/{self.holder.pid}/ns/net")
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.readlink(process / "ns/net") == network:
                    found[int(process.name)] = (process / "cmdline").read_text().replace("\0", " ").strip()
        return {pid: line for pid, line in found.items() if pid not in (self.process.pid, self.holder.pid)}

    def shared_memory(self):
        """Its files, except the small marker that OpenMP leaves for each killed process."""
        return {name for name in os.listdir(f"/proc/{self.holder.pid}/root/dev/shm") if not name.startswith("__KMP")}

    def kill(self, what):
        if what == "server":
            # As in a power cut, the other half sees no connection close.
            ip(f"link set {self.name} down")
            self.kill_all()
        else:
            word = {"rank": "VLLM::Worker", "engine": "vllm serve", "worker": " worker --name"}[what]
            os.kill(self.pid(word), signal.SIGKILL)

    def kill_all(self):
        self.process.kill()
        for pid in self.descendants():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.communicate()

    def boot(self):
        subprocess.run([*self.wrapper, "mount", "-t", "tmpfs", "shm", "/dev/shm"], check=True)
        ip(f"link set {self.name} up")
        self.start()


@pytest.mark.timeout(START_S * (len(KILLS) + 1))
class TwoServers(Engines):
    @classmethod
    def setUpClass(cls):
        links = json.loads(subprocess.check_output(["ip", "-json", "link", "show", "up"]))
        assert [link["ifname"] for link in links if link] == ["lo"], "start this test with tests/engines/run"
        ip(
            "link add switch address 02:00:00:00:00:01 type bridge",
            f"address add {Server.controllers}/24 dev switch",
            "link set switch up",
        )
        super().setUpClass()
        limits = f"\n[limits]\nreplica_wait_ms = {START_S * 1000}\n"
        cls.reconfigure(
            0, lambda text: text.replace('[quic]\nlisten = "127.0.0.1', '[quic]\nlisten = "0.0.0.0') + limits
        )
        cls.agents = {}
        for number in (1, 2):
            server = Server(cls.folder / "cluster", number)
            cls.addClassCleanup(server.holder.communicate)
            cls.addClassCleanup(server.kill_all)
            cls.agents[server.name] = server
        until(lambda: set(cls.agents) <= {one["agent"] for one in cls.izar("agents list")["agents"]})

    def setUp(self):
        order = f"models import {os.environ['MODELS']}/gpt2 --name gpt2"
        self.assertIn("--engine", self.fails(order))
        self.izar(f"{order} --engine vllm")
        self.deploy("gpt2 --nodes 2 --max-context 256 --max-batch 4")
        self.check_answer()
        _, self.undisturbed = self.count(threading.Barrier(1))

    def test_the_replica_restarts_as_a_whole_and_leaves_nothing(self):
        for server in self.agents.values():
            variables = set((server.folder / "variables").read_text().split())
            self.assertEqual(variables, {"GLOO_SOCKET_IFNAME=eth0", "NCCL_SOCKET_IFNAME=eth0"})
        for kill in KILLS:
            self.survive(*kill.split(":"))

    def check_answer(self):
        self.assertEqual(self.complete(PROMPT, temperature=0, max_tokens=4).choices[0].text, " 7, 8,")
        # Each server computes its own layers.
        self.assertTrue(all(server.pid("VLLM::Worker") for server in self.agents.values()), self.processes())

    def processes(self):
        return {pid: line for server in self.agents.values() for pid, line in server.descendants().items()}

    def count(self, begun):
        """Streams an answer, and returns its id and text."""
        completions = self.openai().with_options(timeout=START_S).completions
        stream = completions.create(model="m", prompt=PROMPT, stream=True, temperature=0, max_tokens=TOKENS)
        chunks = list(islice(stream, TOKENS_BEFORE_KILL))
        begun.wait(START_S)
        return chunks[0].id, "".join(chunk.choices[0].text for chunk in (*chunks, *stream))

    def survive(self, half, what):
        [replica] = self.deployment()["workers"]
        victim = self.agents[{"head": replica, "follower": replica["members"][0]}[half]["agent"]]
        old = self.processes()
        memory = {server: server.shared_memory() for server in self.agents.values()}
        begun = threading.Barrier(CLIENTS + 1)

        with ThreadPoolExecutor(CLIENTS) as pool:
            streams = pool.map(self.count, [begun] * CLIENTS)
            begun.wait(START_S)
            victim.kill(what)
            killed = time.monotonic()
            until(lambda: not old.keys() & self.processes().keys() or time.sleep(0.5))
            print(f"{half}:{what}: all {len(old)} processes ended within {time.monotonic() - killed:.0f} s")
            if what == "server":
                victim.boot()
            for name, text in streams:
                self.assertEqual(text, self.undisturbed)
                [closed] = until(
                    lambda name=name: self.izar(f"audit search --request {name} --event turn_closed")["records"]
                )
                self.assertTrue(closed["record"]["what"]["outcome"]["finished"]["inexact"], "it ended before the kill")

        print(f"{half}:{what}: all streams were complete after {time.monotonic() - killed:.0f} s")
        self.check_answer()
        self.assertEqual(len(self.processes()), len(old), self.processes())
        for server, files in memory.items():
            self.assertTrue(files)
            self.assertEqual(files & server.shared_memory(), set(), server.name)
