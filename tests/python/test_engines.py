"""External engines, against strict mocks of vLLM and SGLang. tests/engines has the tests with real ones."""

import fcntl
import hashlib
import os
import random
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import openai
from cluster import IZAR, Cluster, until
from drawn import TINY, gradient, user
from engines import MOCK, Agent, expected, mock, write_model

FAULTS = int(os.environ.get("FAULTS", 6))


def ids(text):
    return [int(word[1:]) for word in text.split()]


def network_interface():
    """The name and the IPv4 address of one of this machine's interfaces. It is `lo` only if there is no other."""
    get_address = 0x8915  # SIOCGIFADDR
    with socket.socket(type=socket.SOCK_DGRAM) as handle:
        for _, name in sorted(socket.if_nameindex(), key=lambda interface: interface[1] == "lo"):
            with suppress(OSError):
                return name, socket.inet_ntoa(fcntl.ioctl(handle, get_address, name.encode().ljust(40, b"\0"))[20:24])


def network_variables(agent):
    """What the agent's engine was told about NCCL and Gloo. Empty until it has started."""
    with suppress(FileNotFoundError):
        for start in agent.logged("start"):
            return {name: value for name, value in start["env"].items() if name.startswith(("NCCL_", "GLOO_"))}
    return {}


class Engines(Cluster):
    OPTIONS = "--api-port 0"

    @classmethod
    def join(cls, name, engines, gpus=0, env=None):
        agent = Agent(cls.folder / "cluster", name, engines, gpus, env)
        cls.addClassCleanup(agent.stop)
        until(lambda: any((one["agent"], one["gpus"]) == (name, gpus) for one in cls.izar("agents list")["agents"]))
        return agent

    def deploy(self, words):
        self.doCleanups()
        self.addCleanup(self.undeploy)
        return self.izar(f"models deploy {words} --name m --wait")

    def undeploy(self):
        for name, agent in self.agents.items():
            print(name, (agent.folder / "log").read_text()[-20_000:])
        self.izar("models undeploy m")
        until(lambda: not any(agent.descendants() for agent in self.agents.values()))

    def deployment(self):
        return next(one for one in self.izar("models list")["deployments"] if one["name"] == "m")

    def complete(self, prompt=(7, 8), key=None, stream=False, **fields):
        return self.openai(key).completions.create(model="m", prompt=prompt, stream=stream, extra_body=fields)

    def stranger(self):
        self.izar("tenants set other")
        self.izar("projects set other --tenant other")
        return self.izar("keys create --project other")

    def check_stream(self, client):
        prompt = [random.randrange(2, 5000)]
        chunks = list(client.completions.create(model="m", prompt=prompt, max_tokens=100, stream=True))
        self.assertEqual(ids("".join(chunk.choices[0].text for chunk in chunks)), expected(prompt, 100))
        return chunks[0].id

    @contextmanager
    def load(self, clients=6):
        """Streams run meanwhile. Each must be whole and in the audit trail, and some must have moved."""
        done = threading.Event()

        def stream(client):
            return [self.check_stream(client) for _ in iter(done.is_set, True)]

        with ThreadPoolExecutor(clients) as pool:
            streams = pool.map(stream, [self.openai() for _ in range(clients)])
            try:
                yield
            finally:
                done.set()
            names = [name for names in streams for name in names]

        def outcome(name):
            [closed] = until(lambda: self.izar(f"audit search --request {name} --event turn_closed")["records"])
            return closed["record"]["what"]["outcome"]

        moved = sum(outcome(name)["finished"]["inexact"] for name in names)
        print(f"{len(names)} streams, {moved} moved")
        self.assertGreater(moved, 0)

    def busy(self, replicas):
        """Waits until all replicas are ready, and returns the name of an agent that has jobs."""
        until(lambda: self.deployment()["ready"] == replicas or time.sleep(0.3))
        return random.choice(until(lambda: [one["agent"] for one in self.izar("agents list")["agents"] if one["jobs"]]))


class Mocked(Engines):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.model = write_model(cls.folder / "model")
        cls.izar(f"models import {cls.model} --name novel --engine vllm")


class Requests(Mocked):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        with socket.create_server(("127.0.0.1", 0)) as free:
            cls.port = free.getsockname()[1]
        engines = mock("vllm") + mock("sglang") + mock("vllm", "broken", 'env = { MOCK_FAIL = "CUDA out of memory" }')
        engines += f'[engines.old]\nkind = "sglang"\nurl = "http://127.0.0.1:{cls.port}"\n'
        cls.agent = cls.join("g1", engines)
        cls.agents = {"g1": cls.agent}

    def test_each_engine_gets_token_ids_and_the_request_s_fields(self):
        answer, stranger = expected([7, 8], 16), self.stranger()
        for kind in ("vllm", "sglang"):
            self.deploy(f"novel --engine {kind} --engine-option dtype=float16")
            [start] = self.agent.logged("start")
            self.assertEqual(start["argv"][-2:], ["--dtype", "float16"])
            self.assertEqual((start["env"]["DO_NOT_TRACK"], start["env"]["CUDA_VISIBLE_DEVICES"]), ("1", ""))
            self.assertEqual(network_variables(self.agent), {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"})

            whole = self.complete(max_tokens=16, n=2, logprobs=2, top_k=5, logit_bias={"9": 3}, min_tokens=2, seed=1)
            self.assertEqual([ids(choice.text) for choice in whole.choices], [answer, answer])
            self.assertEqual(len(whole.choices[0].logprobs.token_logprobs), 16)
            self.assertEqual(whole.usage.completion_tokens, 32)
            [choice] = self.complete(key=stranger, stop_token_ids=[answer[3]], ignore_eos=True).choices
            self.assertEqual((ids(choice.text), choice.finish_reason), (answer[:3], "stop"))

            *_, first, second, other = (request["body"] for request in self.agent.logged("request"))
            self.assertEqual(first.get("sampling_params", first)["logit_bias"], {"9": 3})
            self.assertNotEqual(first, second, "each choice has its own seed")
            self.assertNotIn("seed", str(other), "without a client's seed, the engine keeps its fast sampler")
            self.assertEqual(first["cache_salt"], second["cache_salt"])
            self.assertNotEqual(first["cache_salt"], other["cache_salt"])

            with self.complete(stream=True, max_tokens=8000) as stream:
                next(stream)
            until(lambda: self.agent.logged("abort"))
            for field, value in [("bad_words", ["w5"])] + [("echo", True)] * (kind != "vllm"):
                with self.assertRaises(openai.BadRequestError) as refusal:
                    self.complete(logprobs=1, **{field: value})
                self.assertEqual(refusal.exception.param, field)

    def test_each_engine_gets_the_pixels_and_one_marker_for_each_image(self):
        self.izar(f"models import {TINY} --name sight")
        message, marker = user(gradient(150, 90), "and", gradient(30, 60)), 472
        for kind, prompt, images in (("vllm", "token_ids", "content_parts"), ("sglang", "input_ids", "image_data")):
            self.deploy(f"sight --engine {kind}")
            answer = self.openai().chat.completions.create(model="m", messages=[message], max_tokens=3, logprobs=True)
            self.assertEqual(len(answer.choices[0].logprobs.content), 3)
            body = self.agent.logged("request")[-1]["body"]
            self.assertEqual((body[prompt].count(marker), len(body[images])), (2, 2))
            self.assertGreater(answer.usage.prompt_tokens, len(body[prompt]) + 60)

    def test_an_answer_under_a_grammar_starts_over_unseen_or_fails(self):
        self.deploy("novel")
        fields = {"guided_regex": "[ w0-9]+", "max_tokens": 600}
        engine = self.agent.pid()
        with ThreadPoolExecutor() as pool:
            trials = len(self.agent.logged("request"))
            whole = pool.submit(self.complete, **fields)
            until(lambda: len(self.agent.logged("request")) > trials)
            stream = self.complete(stream=True, **fields)
            next(stream)
            os.kill(engine, signal.SIGKILL)
            with self.assertRaisesRegex(openai.APIError, "cannot continue structured output"):
                list(stream)
            self.assertEqual(ids(whole.result().choices[0].text), expected([7, 8], 600))
        self.assertEqual(self.agent.logged("request")[-1]["body"]["prompt"], [7, 8])

    def test_encrypted_weights_reach_the_engine_but_no_disk(self):
        self.izar(f"models import {self.model} --name secret --engine vllm --encrypt")
        self.deploy("secret")
        [start] = self.agent.logged("start")
        file = start["files"]["model.safetensors"]
        self.assertEqual(file["sha256"], hashlib.sha256((self.model / "model.safetensors").read_bytes()).hexdigest())
        self.assertTrue(file["path"].startswith("/memfd:"), file)
        self.assertEqual(Path(start["argv"][1]).parent.stat().st_mode & 0o777, 0o700)
        self.assertIn("cannot keep encrypted", self.fails("models deploy secret --engine old"))

    def test_a_running_server_is_attached_without_its_weights(self):
        folder = write_model(self.folder / "light")
        (folder / "model.safetensors").unlink()
        self.izar(f"models import {folder} --name light --engine old")
        self.assertIn("import its weights", self.fails("models deploy light --engine vllm"))
        flags = f"sglang --model-path {self.model} --port {self.port} --context-length 99"
        with subprocess.Popen([*MOCK, *flags.split()], stderr=subprocess.PIPE) as server:
            try:
                server.stderr.readline()
                self.assertIn("--max-context 99", self.fails("models deploy light --name m --wait"))
                self.deploy("light --max-context 99")
                self.assertEqual(ids(self.complete(max_tokens=9, logprobs=1).choices[0].text), expected([7, 8], 9))
            finally:
                server.terminate()
        until(lambda: not self.deployment()["ready"])

    def test_a_failure_shows_the_engine_s_last_lines(self):
        self.addCleanup(self.undeploy)
        self.assertIn("CUDA out of memory", self.fails("models deploy novel --name m --engine broken --wait"))
        self.assertIn("CUDA out of memory", self.izar("models logs m")["workers"][0]["lines"])

    def test_what_cannot_work_is_refused_with_its_cause(self):
        cut = write_model(self.folder / "cut")
        os.truncate(cut / "model.safetensors", (cut / "model.safetensors").stat().st_size - 1)
        for words, cause in {
            f"import {self.model} --name x": "--engine",
            f"import {cut} --name x --engine vllm": "model.safetensors",
            "deploy novel --engine tgi": "broken, izar, old, sglang, vllm",
            "deploy novel --engine izar": "imported for an external engine",
            "deploy novel --engine-option trust-remote-code": "does not allow",
            "deploy novel --engine-option enforce-eager=--trust-remote-code": "a number or a word",
            f"deploy novel --engine-option dtype={'x' * 1020}": "the limit is 1024",
            "deploy novel --quant int4": "quant:",
            "deploy novel --rounding calibrated": "rounding:",
            "deploy novel --nodes 2": "address",
            "deploy novel --nodes 17": "nodes:",
            "deploy echo --engine vllm": "only language models",
        }.items():
            self.assertIn(cause, self.fails(f"models {words}"))
        for more, cause in {
            '[engines.x]\nkind = "vllm"': "either command or url",
            '[engines.x]\nkind = "vllm"\ncommand = ["vllm serve"]': "its own string",
            mock("vllm", "x", "hang_timeout_s = 0"): "engines.x.hang_timeout_s",
            "".join(mock("vllm", f"e{number}") for number in range(29)): "at most 32",
        }.items():
            file = self.folder / "bad.toml"
            file.write_text((self.agent.folder / "agent.toml").read_text() + more)
            self.assertIn(cause, subprocess.getoutput(f"{IZAR}-agent --check-config --config {file}"))


class Faults(Mocked):
    def running(self):
        return {one["turn"] for one in self.izar("requests list")["requests"]}

    def test_no_token_is_lost_and_no_process_is_left(self):
        engines = mock("vllm", more="hang_timeout_s = 4\nenv = { MOCK_TOKEN_MS = '20' }")
        self.agents = {name: self.join(name, engines) for name in ("g1", "g2")}
        self.deploy("novel --replicas 2 --apart")
        faults = [("mock.py", "SIGKILL"), ("mock.py", "SIGSTOP"), ("mock.py", "SIGUSR1"), ("sleep", "SIGKILL")]
        faults += [(" worker ", "SIGKILL"), (" worker ", "SIGSTOP")]
        with self.load():
            for number in range(FAULTS):
                agent = self.agents[self.busy(2)]
                word, name = faults[number % len(faults)]
                before = set(agent.descendants())
                os.kill(agent.pid(word), signal.Signals[name])
                until(lambda agent=agent, before=before: not before & set(agent.descendants()) and agent.pid())
                # A stream that was in two crashes would not get the last replica, after the agent's end below.
                hit = self.running()
                until(lambda hit=hit: not hit & self.running())
            agent = self.agents[self.busy(2)]
            agent.process.kill()
            until(lambda: not agent.descendants())

        # Neither the agent nor its worker gets the time to end the engine.
        [other] = (one for one in self.agents.values() if one is not agent)
        other.process.send_signal(signal.SIGSTOP)
        os.kill(other.pid(" worker "), signal.SIGKILL)
        other.process.kill()
        until(lambda: not other.descendants())


class Drains(Mocked):
    def test_a_drain_waits_for_structured_output_unless_it_has_a_limit(self):
        engines = mock("vllm", more='env = { MOCK_TOKEN_MS = "50" }')
        self.agents = {name: self.join(name, engines) for name in ("g1", "g2")}
        self.deploy("novel")
        stream = self.complete(stream=True, guided_regex="[ w0-9]+", max_tokens=8000)
        next(stream)
        [old] = self.deployment()["workers"]

        self.izar(f"agents drain {old['agent']} --no-wait")
        until(lambda: any("answers that cannot move: 1" in one["detail"] for one in self.deployment()["workers"]))

        self.izar(f"agents drain {old['agent']} --within 0")
        with self.assertRaisesRegex(openai.APIError, "planned work .* reached its time limit"):
            list(stream)


class Groups(Mocked):
    def replicas(self):
        return [[part["agent"] for part in (one, *one["members"])] for one in self.deployment()["workers"]]

    def test_a_replica_on_two_servers_is_placed_restarted_and_moved_as_a_whole(self):
        more = f"address = '127.{random.randrange(1, 255)}.0.1'\nport = 19000\nenv = {{ MOCK_TOKEN_MS = '20' }}"
        engines = mock("vllm", more=more) + mock("sglang", more=more)
        self.agents = {name: self.join(name, engines, gpus=2) for name in ("g1", "g2", "g3")}
        self.deploy("novel --nodes 2 --split 2")
        blocked = self.izar("models scale m 2")["blocked"]
        self.assertIn("needs 2 servers, and there is room on 1", blocked)
        self.assertEqual(self.replicas(), [["g1", "g2"]])
        [start] = self.agents["g2"].logged("start")
        self.assertEqual((start["env"]["CUDA_VISIBLE_DEVICES"], start["argv"][-1]), ("0,1", "--headless"))
        token = (self.folder / "cluster/metrics-token").read_text()
        metrics = self.http.get(f"{self.endpoints[0]}/metrics", headers={"Authorization": f"Bearer {token}"})
        self.assertEqual(metrics.text.count('izar_worker_running{deployment="m"'), 1)

        self.agents |= {name: self.join(name, engines, gpus=2) for name in ("g4", "g5", "g6")}
        with self.load():
            for rank in (0, 1):
                head = self.busy(2)
                members = next([self.agents[name] for name in one] for one in self.replicas() if one[0] == head)
                before = [member.pid() for member in members]
                os.kill(before[rank], signal.SIGKILL)
                for member, pid in zip(members, before, strict=True):
                    until(lambda member=member, pid=pid: member.pid() not in (pid, None))

            self.busy(2)
            self.izar("agents drain g2")
            until(lambda: sorted(self.replicas()) == [["g3", "g4"], ["g5", "g6"]])
            self.busy(2)
            self.agents["g4"].happen("gpu1 lost")
            until(lambda: sorted(self.replicas()) == [["g1", "g3"], ["g5", "g6"]])
            self.busy(2)
            self.agents["g6"].happen("gpu0 lost")
            until(lambda: self.replicas() == [["g1", "g3"]] and not self.agents["g5"].descendants())

        # Only its own cards have room for its successor.
        self.izar("models deploy novel --name m --engine sglang --nodes 2 --replicas 1 --wait")
        self.check_stream(self.openai())

    def test_an_engine_on_two_servers_gets_the_interface_of_its_address_unless_the_operator_names_one(self):
        interface, address = network_interface()
        engines = mock("vllm", "wide", f"address = '{address}'\nport = {random.randrange(19_200, 29_000, 16)}")
        self.agents = {
            "w1": self.join("w1", engines, gpus=1),
            "w2": self.join("w2", engines, gpus=1, env={"NCCL_SOCKET_IFNAME": "ib0"}),
        }
        self.deploy("novel --engine wide --nodes 2 --split 1")
        for name, for_nccl in (("w1", interface), ("w2", "ib0")):
            variables = until(lambda name=name: network_variables(self.agents[name]))
            self.assertEqual(variables.pop("NCCL_SOCKET_IFNAME").removeprefix("="), for_nccl)
            self.assertEqual(variables, {"GLOO_SOCKET_IFNAME": interface})
