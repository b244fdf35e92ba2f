"""With the shipped waits and windows, crash loops fire, and a healthy site or a single failure does not."""

import json
import os
import signal
import time
import unittest

from engines import MOCK, write_model
from testbed import Failure

from monitored import AGENT, C1, CONTROLLERS, Site


class Defaults(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site(is_shipped=True))

    def kill_workers(self, deployment):
        for pid in self.site.worker_pids(deployment):
            os.kill(pid, signal.SIGKILL)

    def test_crash_loops_fire_whether_workers_fail_at_once_while_loading_or_when_ready(self):
        site, engines = self.site, ""
        broken = site.folder / "broken"
        for name, load_s in (("early", 0), ("late", 15)):
            command = ["/bin/sh", "-c", f'[ -e {broken} ] && sleep {load_s} && exit 1; exec "$@"', "sh", *MOCK, "vllm"]
            engines += f'engines.{name} = {{ kind = "vllm", command = {json.dumps(command)} }}\n'
        site.launch(C1, AGENT, settings={AGENT: engines})
        site.izar(f"models import {write_model(site.folder / 'novel')} --name novel --engine early")

        with site.proving("IzarWorkersFail") as fired:
            broken.touch()
            for name in ("early", "late"):
                site.izar(f"models deploy novel --name {name} --engine {name}")
            with site.repeating(lambda: self.kill_workers("echo"), 15):
                fired("early", "late", "echo")
                self.assertRaisesRegex(Failure, "FAILURE +workers: late", site.izar, "doctor")
            broken.unlink()
        statuses = [one["status"] for one in site.notified() if one["rule"] == "IzarWorkersFail"]
        self.assertEqual(statuses, ["firing"] * 3 + ["resolved"] * 3)

    def test_nothing_fires_when_idle_at_half_capacity_or_after_single_failures(self):
        site = self.site
        site.launch(*CONTROLLERS, AGENT)
        site.izar("models import --echo --name paced --next-ms 250")
        site.izar("models deploy paced --max-batch 4 --wait")
        site.izar("models deploy echo --name stopped --replicas 0")
        site.izar("backup --to backups")

        def is_calm():
            statuses = {one["status"] for one in site.admin("alerts list")["alerts"]}
            return statuses <= {"resolved"} and not site.query("ALERTS") and not site.firing()

        # On a busy machine, a controller may have started minutes after the others.
        site.wait("calm", is_calm)
        began, before = time.monotonic(), site.notified()

        def stays_calm():
            """What is not even pending after two scrapes would not fire however long this went on."""
            time.sleep(35)
            site.wait("calm", is_calm)
            self.assertEqual(site.notified(), before)
            seconds = int(time.monotonic() - began)
            self.assertEqual(site.query(f'max_over_time(ALERTS{{alertstate="firing"}}[{seconds}s])'), [])

        stays_calm()
        with site.repeating(lambda: self.assertEqual(site.ask("paced"), 200), 0, threads=2):
            stays_calm()

        self.kill_workers("echo")
        site.restart(site.leader(C1))
        site.wait_for_models(C1, site.key, "echo")
        site.restart(AGENT)
        # Prometheus sees a counter rise only from its second sample on.
        site.ask("stopped")
        site.wait("a scrape", lambda: site.query('izar_requests_total{dialect="openai", code="503"}'))
        with site.repeating(lambda: self.assertEqual(site.ask("stopped"), 503), threads=5):
            time.sleep(4)
        site.wait("the burst", lambda: site.query('ALERTS{alertname="IzarErrorRateHigh"}'))
        stays_calm()
