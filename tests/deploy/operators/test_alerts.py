"""Alerts fire, reach real receivers once, and survive the failure of the leader and of the receivers."""

import json
import subprocess
import sys

from cluster import IZAR, until
from receivers import SECRET
from watched import HERE, Watched, free_port

KINDS = ("IzarFirstTokenSlow", "IzarErrorRateHigh", "IzarGpuBusy", "IzarWorkersFail", "IzarAgentDown")
MAIL, HOOK = "ops@example.org", "/json"


class Receivers(Watched):
    def setUp(self):
        self.ports, self.inbox = [free_port() for _ in range(3)], self.folder / "inbox"
        self.inbox.write_text("")
        self.start_receivers()

    def start_receivers(self):
        api = self.folder / "cluster/api"
        line = [sys.executable, HERE / "receivers.py", api / "api.pem", api / "api.key", self.inbox, *self.ports]
        self.receivers = self.launch(line, self.ports[2])

    def secret(self, name, text):
        (self.folder / name).write_text(text + "\n")
        return self.folder / name

    def mail(self, name, password="right", port=None, more=None):
        login = f'user = "izar"\npassword_file = "{self.secret(name, password)}"'
        return f"""
            [alerts.mail.{name}]
            host = "localhost"
            port = {port or self.ports[0]}
            ca = "{self.ready["ca"]}"
            from = "Izar <izar@example.org>"
            to = ["{name}@example.org"]
            {more or login}
        """

    def webhook(self, name, kind, secret=SECRET):
        url = f"https://localhost:{self.ports[2]}/{kind}?access_token=hidden"
        return f"""
            [alerts.webhooks.{name}]
            format = "{kind}"
            ca = "{self.ready["ca"]}"
            url_file = "{self.secret(f"{name}.url", url)}"
            {f'secret_file = "{self.secret(name, secret)}"' if secret else ""}
        """

    def received(self, to):
        return [one for one in map(json.loads, self.inbox.read_text().splitlines()) if one["to"] == to]

    def mentions(self, rule, to=MAIL):
        return sum(one["text"].count(rule) for one in self.received(to))


class Failover(Receivers):
    def alerts(self):
        return {alert["rule"]: alert for alert in self.izar("alerts list", self.leader())["alerts"]}

    def wait(self, rules, status, notified=0):
        def have_it():
            alerts = self.alerts()
            return all(alerts.get(r, {}).get("status") == status and len(alerts[r]["notified"]) >= notified for r in rules)

        until(have_it)

    def problems(self):
        return " ".join(self.izar("alerts list")["problems"])

    def kill_leader(self):
        term = self.izar("status")["term"]
        self.kill(self.leader())
        until(lambda: self.izar("status")["term"] > term)
        self.recover()

    def test_each_change_is_notified_once(self):
        rules = "\n".join(f"{rule} = {{ for_s = 3 }}" for rule in (*KINDS, "IzarNoLeader"))
        settings = f"[alerts]\nwindow_s = 6\nkeep_firing_s = 8\n[alerts.rules]\n{rules}\n"
        self.gpu("gpu0 utilization 10")
        self.configure(settings + self.mail("ops") + self.webhook("pager", "json"))
        self.izar("models import --echo --name slow --first-ms 700")
        self.izar("models deploy slow --replicas 2")
        until(lambda: self.ask("slow").is_success)

        # One alert of each kind fires.
        self.gpu("gpu0 utilization 97")
        self.izar(f"models import {HERE.parents[1] / 'golden/llama'} --name broken")
        self.izar("models deploy broken --device wgpu")
        with self.paused(self.pid("a2")), self.traffic("slow"), self.traffic("broken", headers={"X-Izar-Deadline-Ms": "200"}):
            self.wait(KINDS, "firing", notified=2)
            self.kill_leader()
            for rule in KINDS:
                self.izar(f"alerts silence {rule} --for 1h --reason test")
            self.kill_leader()
            self.wait(KINDS, "silenced")
        self.assertIn("WARNING: A GPU is nearly saturated (a1/gpu0)", str(self.received(MAIL)))

        # They resolve in silence, under another leader.
        self.gpu("gpu0 utilization 10")
        self.izar("models undeploy broken")
        self.kill_leader()
        self.wait(KINDS, "resolved")

        # Nothing is lost while the receivers hang and die.
        self.izar("alerts unsilence IzarGpuBusy")
        with self.paused(self.receivers.pid):
            self.gpu("gpu0 utilization 98")
            until(lambda: "did not answer within 10 s" in self.problems() and "webhooks.pager" in self.problems())
            self.assertTrue(self.ask().is_success)
            self.receivers.kill()
        until(lambda: "cannot talk to localhost" in self.problems())
        self.assertNotIn("hidden", self.problems())
        self.kill_leader()
        self.start_receivers()
        self.wait(["IzarGpuBusy"], "firing", notified=2)
        self.gpu("gpu0 utilization 10")
        self.wait(["IzarGpuBusy"], "resolved", notified=2)
        self.assertIn("RESOLVED: A GPU is nearly saturated", self.received(MAIL)[-1]["subject"])

        for to in (MAIL, HOOK):
            self.assertEqual([self.mentions(rule, to) for rule in KINDS], [1, 1, 3, 1, 1], self.received(to))

        # The last controller reports that there is no leader.
        with self.paused(self.pid("c1"), self.pid("c2")):
            until(lambda: self.mentions("IzarNoLeader") == 1)
        until(lambda: "RESOLVED: A controller sees no leader (c3)" in str(self.received(MAIL)))

        # A rule without data says so.
        self.gpu("gpu0 utilization none")
        until(lambda: "IzarGpuBusy cannot be evaluated for a1/gpu0" in self.problems())


class Restart(Receivers):
    OPTIONS = "--agents 2 --replicas 1 --api-port 0"

    def test_a_dead_agent_stays_reported_until_it_is_forgotten(self):
        def statuses():
            return {alert["rule"]: alert["status"] for alert in self.izar("alerts list")["alerts"]}

        self.configure("[alerts]\nkeep_firing_s = 4\n[alerts.rules]\nIzarAgentDown = { for_s = 2 }\n")
        until(lambda: self.izar("top")["counts"]["agents"] == [2, 2])
        with self.paused(self.pid("a2")):
            until(lambda: statuses().get("IzarAgentDown") == "firing")
            self.kill(0)
            self.recover()
            # Twice as long as an alert takes to resolve.
            until(lambda: len(self.izar("top")["points"]) > 4)
            self.assertEqual(statuses()["IzarAgentDown"], "firing")
            self.izar("agents remove a2")
            self.assertEqual(statuses()["IzarAgentDown"], "resolved")


class Formats(Receivers):
    OPTIONS = "--api-port 0"

    def test_each_receiver_gets_its_format_or_says_what_is_wrong(self):
        self.assertIn("has no receivers", self.fails("alerts test"))
        self.assertIn("izar alerts rules", self.fails("alerts silence GpuBusy"))
        self.assertIn("no such silence", self.fails("alerts unsilence IzarGpuBusy"))

        good = [self.mail("ops"), self.mail("tls", port=self.ports[1], more="implicit_tls = true")]
        good += [self.webhook(kind, kind, kind != "wecom" and SECRET) for kind in ("json", "dingtalk", "wecom", "feishu")]
        wrong = {
            "check user, password_file": self.mail("password", "wrong"),
            "check host, port": self.mail("plain", more="implicit_tls = true"),
            "refused gone@example.org": self.mail("team").replace('to = [', 'to = ["gone@example.org", '),
            "status 401": self.webhook("unsigned", "json", "A" * 32),
            "sign not match": self.webhook("robot", "dingtalk", "wrong"),
        }
        self.configure('[alerts]\nlanguage = "zh-CN"\n' + "".join([*good, *wrong.values()]))
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "alerts", "test"]
        tested = subprocess.run(line, capture_output=True, text=True)
        self.assertIn("5 of 11 receivers failed", tested.stderr, tested.stdout)
        for advice in wrong:
            self.assertIn(advice, tested.stdout)
        for to in (MAIL, "tls@example.org", "team@example.org", HOOK, "/dingtalk", "/wecom", "/feishu"):
            (message,) = self.received(to)
            self.assertIn("[Izar dev/local] 测试通知", message.get("subject") or message["text"])
        self.assertRegex(self.received(MAIL)[0]["id"], r"^<[0-9a-f]{32}@example.org>$")
