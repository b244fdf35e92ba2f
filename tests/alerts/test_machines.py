"""Alerts about disks, certificates, tasks, backups and the date."""

import shutil
import signal
import unittest

import clocks
from testbed import ROOT

from monitored import AGENT, C1, STORED, Site

BOTH = (C1, AGENT)


class Machines(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site())

    def test_disks_and_certificates(self):
        site = self.site
        set_full = site.small_disk(*BOTH)
        site.launch(*BOTH)

        def renew(days):
            for node in BOTH:
                request = f"-x509toreq -in tls/{node}.pem -key tls/{node}.key -out request"
                signing = f"-req -in request -CA pki/ca.pem -CAkey pki/ca.key -days {days} -out tls/{node}.pem"
                for words in (request, signing):
                    site.run("openssl", "x509", "-copy_extensions", "copy", *words.split())
                site.daemons[node].send_signal(signal.SIGHUP)

        with (
            site.proving("IzarDiskNearlyFull", "IzarAgentDiskNearlyFull", "IzarStorageRefused") as full,
            site.proving("IzarCertificateExpires", "IzarAgentCertificateExpires") as expiring,
        ):
            set_full(True)
            renew(13)
            full()
            expiring()
            set_full(False)
            renew(15)

    def test_panics_and_damage(self):
        """A process reports these for 15 minutes, or until it restarts."""
        site = self.site
        panics = site.folder / "panics"
        panics.mkdir()
        site.environment["IZAR_TEST_PANICS"] = str(panics)
        site.launch(*BOTH, settings=dict.fromkeys(BOTH, "scrub.pause_s = 3\n"))
        with site.proving("IzarTaskFails", "IzarAgentTaskFails") as fired:
            (panics / "planner").touch()
            (panics / "troubles").touch()
            fired()
            site.restart(*BOTH)

        importing = f"models import {ROOT}/tests/golden/idefics3 --name tiny"
        site.izar(importing)
        site.izar("models deploy tiny --quant f32 --cache-type f32 --cache-mib 16 --wait")
        with site.proving("IzarDataDamaged", "IzarAgentDataDamaged") as fired:
            files = [max((site.folder / node / "blobs").iterdir(), key=lambda one: one.stat().st_size) for node in BOTH]
            intact = files[0].read_bytes()
            for weights in files:
                weights.chmod(0o600)
                with weights.open("r+b") as file:
                    file.write(b"rot")
            fired()
            site.izar(importing)
            site.wait("the repair", lambda: all(one.exists() and one.read_bytes() == intact for one in files))
            site.restart(*BOTH)

    def test_backups(self):
        site = self.site
        site.launch(C1)
        site.izar("backup --to backups")
        with site.proving("IzarBackupOld") as fired:
            fired("a")
            site.izar("backup --to backups")

        with site.proving("IzarBackupsForeign") as fired:
            site.kill(C1)
            shutil.rmtree(site.folder / C1)
            site.start(C1)
            site.wait("a quorum", lambda: site.izar("tenants list"))
            site.izar("backup --to backups --keep 2")
            fired("a")
            site.izar("backup --to backups --keep 2 --remove-foreign")

    def test_an_unconfirmed_date_is_critical_only_while_data_is_overdue(self):
        site = self.site
        site.environment |= clocks.environment()
        site.launch(*BOTH)
        config = site.folder / f"{C1}.toml"
        site.api(site.key, "POST /v1/responses", STORED)
        with site.proving("IzarDateUnconfirmed") as fired:
            clocks.shift(8 * clocks.HOUR, config)
            fired("a")
            self.assertEqual({one["severity"] for one in site.notified() if "IzarDat" in one["rule"]}, {"warning"})
            self.assertNotIn("data_overdue", site.admin("status")["alarms"])
            with site.proving("IzarDataOverdue") as overdue:
                clocks.shift(2 * clocks.DAY, config)
                overdue("a")
                clocks.shift(0, config)

        site.upload(**{"expires_after[anchor]": "created_at", "expires_after[seconds]": "3600"})
        with site.proving("IzarDataOverdue") as fired:
            clocks.shift(8 * clocks.HOUR, config)
            fired("a")
            site.confirm_date(8 * clocks.HOUR)
