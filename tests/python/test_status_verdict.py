"""The first line of `izar status`, while parts of a real cluster fail and recover."""

import contextlib
import json
import os
import re
import signal
import subprocess

from cluster import IZAR, Cluster, until

HEALTHY = "Healthy: 3 of 3 controllers, 1 of 1 models ready\n\nc1 (leads|follows)"


class Verdict(Cluster):
    def setUp(self):
        self.wait_for(HEALTHY)

    def wait_for(self, pattern):
        """Every verdict exits with 0."""
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "status"]

        def matches():
            done = subprocess.run(line, capture_output=True, text=True)
            self.assertEqual(done.returncode, 0, done.stderr)
            return re.match(pattern, done.stdout)

        until(matches)

    @contextlib.contextmanager
    def paused(self, process):
        os.kill(process["pid"], signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(process["pid"], signal.SIGCONT)

    def test_a_lost_controller_degrades_and_a_lost_quorum_is_critical(self):
        _, second, third = self.controllers()
        with self.paused(third):
            self.wait_for("Degraded: 2 of 3 controllers, .*; controllers unreachable: c3")
            with self.paused(second):
                self.wait_for("Critical: 1 of 3 controllers, .*; no leader; controllers unreachable: c2, c3")
        self.wait_for(HEALTHY)

    def test_without_a_quorum_only_commands_that_can_use_stale_suggest_it(self):
        _, second, third = self.controllers()
        with self.paused(second), self.paused(third):
            self.wait_for("Critical: 1 of 3 controllers, .*; no leader")
            for listing in ("keys list", f"audit export --to {self.folder}/export"):
                self.assertIn("--stale", self.fails(listing))
                self.izar(f"{listing} --stale")
            self.assertNotIn("--stale", self.fails("models undeploy echo"))
        self.wait_for(HEALTHY)

    def test_a_lost_agent_and_its_model_are_named(self):
        agent = next(one for one in json.loads(self.file.read_text())["processes"] if one["role"] == "agent")
        with self.paused(agent):
            self.wait_for(r"Degraded: .* 0 of 1 models ready.*; agents disconnected: a1; replicas missing: echo \(0 of")
        self.wait_for(HEALTHY)
