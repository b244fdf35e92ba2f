"""Alerts about a site's group of controllers."""

import secrets
import shutil
import signal
import unittest

import clocks

from monitored import AGENT, C1, CONTROLLERS, Site

_, C2, C3 = CONTROLLERS


class Members(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site())

    def follower(self):
        return max(set(CONTROLLERS) - {self.site.leader(C1)})

    def copy(self, source, target):
        shutil.rmtree(self.site.folder / target, ignore_errors=True)
        shutil.copytree(self.site.folder / source, self.site.folder / target)

    def test_lost_controllers(self):
        site = self.site
        site.launch(*CONTROLLERS, AGENT)
        site.izar("models import --echo --name slow --next-ms 5000")
        site.izar("models deploy slow --wait")
        with site.proving("IzarControllerDown", "IzarTurnsStayOpen") as fired:
            with site.repeating(lambda: site.ask("slow", node=C3)):
                site.wait("an open turn", lambda: site.query("izar_open_turns > 0"))
                site.kill(C3)
            fired()
            site.start(C3)
        with site.proving("IzarNoLeader") as fired:
            site.kill(C2, C3)
            fired()
            site.start(C2, C3)
        with site.proving("IzarNobodyAnswers") as fired:
            site.kill(*CONTROLLERS)
            fired("a")
            site.start(*CONTROLLERS)

    def test_recurring_elections_and_restarts(self):
        site = self.site
        site.launch(*CONTROLLERS)

        def depose():
            leader = site.leader(C1)
            other = min(set(CONTROLLERS) - {leader})
            site.daemons[leader].send_signal(signal.SIGSTOP)
            site.wait("an election", lambda: site.admin("status", other)["leader"] not in (leader, None))
            site.daemons[leader].send_signal(signal.SIGCONT)

        with site.proving("IzarElectionsRecur") as fired, site.repeating(depose, 3):
            fired("a")
        node = self.follower()
        with site.proving("IzarControllerDown") as fired, site.repeating(lambda: site.restart(node), 6):
            fired(node)

    def test_a_hung_disk_a_wrong_secret_and_a_wrong_clock(self):
        site = self.site
        site.environment |= clocks.environment()
        site.launch(*CONTROLLERS)
        node, leader = self.follower(), site.leader(C1)
        with site.proving("IzarControllerBehind", "IzarControllerNotReady") as fired, site.hanging_disk(node):
            for _ in range(25):
                site.izar("keys create", leader)
            fired(node)

        config = site.folder / f"{node}.toml"
        right = config.read_text()
        (site.folder / "wrong").touch(0o600)
        (site.folder / "wrong").write_text(secrets.token_hex(32))
        with site.proving("IzarControllerSecretWrong") as fired:
            config.write_text(right.replace('"pepper"', '"wrong"'))
            site.restart(node)
            fired("a")
            config.write_text(right)
            site.restart(node)

        with site.proving("IzarClocksApart", "IzarControllerClockWrong") as fired:
            clocks.shift(600, config)
            fired()
            clocks.shift(0, config)

    def test_old_and_foreign_data(self):
        site = self.site
        site.launch(*CONTROLLERS)
        site.stop(*CONTROLLERS)
        for node in CONTROLLERS:
            self.copy(node, f"{node}.old")

        def run_from_the_copies(keys):
            for node in CONTROLLERS:
                self.copy(f"{node}.old", node)
            site.start(*CONTROLLERS)
            for _ in range(keys):
                site.wait("a key", lambda: site.izar("keys create", C3))

        run_from_the_copies(1)
        site.stop(*CONTROLLERS)
        self.copy(C3, "drill")
        run_from_the_copies(15)
        with site.proving("IzarControllersDiffer") as fired:
            # It keeps its log, and gets the rows of another run.
            site.stop(C3)
            shutil.copy(site.folder / "drill/state.redb", site.folder / C3)
            self.copy("drill/audit", f"{C3}/audit")
            site.start(C3)
            fired("a")
            site.kill(C3)
            shutil.rmtree(site.folder / C3)
            site.start(C3)

        with site.proving("IzarControllerRolledBack") as fired:
            site.kill(C2)
            self.copy(f"{C2}.old", C2)
            site.start(C2)
            fired(C2)
            site.wait("its recovery", lambda: "has rejoined" in site.log(C2))
            # It would report the accident for ten more minutes.
            site.restart(C2)
