"""Alerts about traffic, workers, agents and GPUs. The engines and NVIDIA's library are mocks."""

import itertools
import signal
import time
import unittest

from engines import mock, write_model
from testbed import PROGRAMS

from monitored import AGENT, C1, Site

SECOND = "a-second-agent"
# The first token of a prompt that crashes a mock engine.
CRASH = 901


class Serving(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site())

    def test_traffic(self):
        site = self.site
        site.launch(C1, AGENT)
        site.izar("models import --echo --name slow --first-ms 1500")
        site.izar("models deploy slow --max-batch 1 --wait")
        site.izar("projects set hurried --deadline-ms 300")
        hurried = site.admin("keys create --project hurried")["key"]
        with site.proving("IzarFirstTokenSlow", "IzarQueueRefuses") as fired:
            crowd = site.repeating(lambda: site.ask("slow"), threads=4)
            with crowd, site.repeating(lambda: site.ask("slow", hurried)):
                fired()

        with site.repeating(site.ask, 1, threads=3), site.proving("IzarErrorRateHigh") as fired:
            site.izar("models scale echo 0")
            fired("a")
            site.izar("models scale echo 1")

        # It is about noon in this zone, so the quota does not reset.
        site.izar(f"tenants set default --time-zone Etc/GMT{time.gmtime().tm_hour - 12:+}")
        site.izar("projects set desk --calls-per-day 5")
        key = site.admin("keys create --project desk")["key"]
        with site.proving("IzarQuotaNearlyUsed") as fired:
            self.assertEqual([site.ask(key=key) for _ in range(4)], [200] * 4)
            fired("desk")
            site.izar("projects set desk --calls-per-day 50")

    def test_workers(self):
        site, settings = self.site, {}
        for agent in (AGENT, SECOND):
            folder = site.folder / f"{agent}-mock"
            folder.mkdir()
            (folder / "fault").touch()
            settings[agent] = mock("vllm", more=f'env = {{ MOCK_LOG = "{folder}", MOCK_TOKEN_MS = "40" }}')
            settings[agent] += mock("vllm", "broken", 'env = { MOCK_FAIL = "CUDA out of memory" }')
        site.launch(C1, AGENT, SECOND, settings=settings)
        site.izar("models undeploy echo")
        site.izar(f"models import {write_model(site.folder / 'novel')} --name m --engine vllm")
        site.izar("models deploy m --engine vllm --replicas 2 --wait")
        fault, serial = folder / "fault", itertools.count(1000)

        def ask():
            site.ask("m", prompt=[next(serial), *[8] * 9], max_tokens=20)

        with site.repeating(ask, threads=3):
            with site.proving("IzarWorkerSlow") as fired:
                fault.write_text("slow")
                fired()
                fault.write_text("")
            with site.proving("IzarWorkerFailsRequests") as fired:
                fault.write_text("long")
                fired()
                fault.write_text("")

        key = site.admin("keys create")
        with site.proving("IzarRequestCrashesWorkers") as fired:
            site.wait("a refusal", lambda: site.ask("m", key["key"], prompt=[CRASH, 8]) == 400)
            fired(key["id"])
            site.restart(AGENT, SECOND)

        with site.proving("IzarChangeFailed", "IzarServerAvoided") as fired:
            site.izar("models deploy m --engine broken")
            site.izar("models deploy m --name new --engine broken")
            fired()
            site.izar("models deploy m --engine vllm")
            site.izar("models undeploy new")

    def test_agents(self):
        site = self.site
        site.launch(C1, AGENT)
        with site.proving("IzarAgentDown", "IzarReplicasMissing", "IzarDeploymentDown") as fired:
            site.kill(AGENT)
            fired()
            site.restart(C1)
            site.wait("a controller that never saw it", lambda: f'down{{agent="{AGENT}"}} 1' in site.izar("metrics"))
            site.start(AGENT)

        def hang():
            site.daemons[AGENT].send_signal(signal.SIGSTOP)
            time.sleep(6)
            site.daemons[AGENT].send_signal(signal.SIGCONT)

        # Only an agent with jobs is given up so soon.
        traffic = site.repeating(site.ask)
        with site.proving("IzarAgentDown", "IzarAgentGivenUp") as fired, traffic, site.repeating(hang, 4):
            fired()
        with site.proving("IzarAgentDown") as fired, site.repeating(lambda: site.restart(AGENT), 4):
            fired(AGENT)

        config = (site.folder / f"{AGENT}.toml").read_text()
        (site.folder / f"{SECOND}.toml").write_text(config.replace(f'data_dir = "{AGENT}"', 'data_dir = "clone"'))
        with site.proving("IzarAgentCloned") as fired:
            site.start(SECOND)
            fired()
            site.kill(SECOND)


class Gpus(unittest.TestCase):
    def launch(self, settings):
        self.site = site = self.enterContext(Site())
        site.environment["IZAR_FAKE_NVML"] = str(site.folder / "gpus")
        self.happen("gpus 4", "uuids")
        probe = site.folder / "probe"
        probe.write_text("#!/bin/sh\necho ok\n")
        probe.chmod(0o700)
        paths = f'nvml = "{PROGRAMS}/libizar_fake_nvml.so"\nprobe = "{probe}"\nhelper = "{site.folder}/absent.sock"'
        site.launch(C1, AGENT, settings={AGENT: f'[gpu]\n{paths}\nkernel_log = "/dev/null"\n{settings}\n'})
        return site

    def happen(self, *lines):
        with (self.site.folder / "gpus").open("a") as scenario:
            print(*lines, sep="\n", file=scenario)

    def test_states(self):
        site = self.launch("limits.degraded_minutes = 1")
        with site.proving("IzarGpuBusy", "IzarGpuDegraded", "IzarGpuCordoned", "IzarGpuQuarantined") as fired:
            self.happen("gpu0 utilization 97", "gpu1 process 1", "gpu2 xid 95", "gpu3 xid 54")
            fired()
            subjects = {one["rule"]: one["subject"] for one in site.notified()}
            for gpu, state in enumerate(["Busy", "Degraded", "Cordoned", "Quarantined"]):
                self.assertEqual(subjects[f"IzarGpu{state}"], f"{AGENT}/gpu{gpu}")
                self.assertTrue(site.query(f'ALERTS{{alertname="IzarGpu{state}", gpu="{gpu}"}}'), state)
            self.happen("gpu0 utilization 50", "gpu1 process none")
            for gpu in (2, 3):
                site.izar(f"gpus release {AGENT} {gpu} --reason replaced")

    def test_a_missing_card_and_a_failed_repair(self):
        site = self.launch('mode = "act"\nexpected = 4')
        site.izar("models undeploy echo")
        with site.proving("IzarGpuServerFault") as fired:
            self.happen("gpus 3")
            site.restart(AGENT)
            fired(AGENT)
            self.happen("gpus 4")
            site.restart(AGENT)
        with site.proving("IzarGpuRepairFailed") as fired:
            self.happen("gpu0 field 230 1", "gpu0 xid 95")
            fired("reset")
            self.happen("gpu0 field 230 0")
