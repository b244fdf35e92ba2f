"""Alerts about the other site."""

import itertools
import shutil
import unittest

import clocks

from monitored import AGENT, C1, STORED, Failure, Site

OTHER, COPY = "b-c1", "copy"


class Partner(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site())
        self.site.environment |= clocks.environment()

    def shift(self, seconds, *nodes):
        clocks.shift(seconds, *(self.site.folder / f"{node}.toml" for node in nodes))

    def test_lag_absence_and_conflict(self):
        site = self.site
        set_full = site.small_disk(OTHER)
        site.launch(C1, OTHER)
        site.wait_for_partner(C1)
        with site.proving("IzarPartnerLags") as fired:
            set_full(True)
            site.wait("a full disk", lambda: "no_room" in site.admin("status", OTHER)["alarms"])
            site.upload()
            fired()
            set_full(False)

        with site.proving("IzarPartnerUnreachable", "IzarPartnerMissesWithdrawals") as fired:
            site.kill(OTHER)
            self.assertRaisesRegex(Failure, "has not confirmed", site.izar, f"keys revoke {site.key}")
            fired()
            site.start(OTHER)

        weights = itertools.count(2)

        def cause_conflict():
            site.kill(C1)
            site.izar(f"tenants set default --weight {next(weights)}", OTHER)
            site.kill(OTHER)
            site.start(C1)
            site.wait("the change", lambda: site.izar(f"tenants set default --weight {next(weights)}"))
            site.wait("a scrape", lambda: site.query("izar_partner_connected == 0"))
            site.start(OTHER)
            site.wait_for_partner(C1)
            return site.admin("sites")["partner"]["conflicts"]

        with site.proving("IzarPartnerConflict") as fired:
            # Only the site that merges first may count it, and this Prometheus does not scrape the other.
            site.wait("a conflict that site a finds", cause_conflict)
            fired()
            self.shift(clocks.HOUR, C1, OTHER)

    def test_restores(self):
        site = self.site
        site.launch(C1, OTHER)
        site.wait_for_partner(C1)
        config = (site.folder / f"{OTHER}.toml").read_text()
        config = config.replace(f'data_dir = "{OTHER}"', f'data_dir = "{COPY}"').replace(f"{OTHER}.sock", "copy.sock")
        for purpose in ("quic", "api", "partner"):
            config = config.replace(site.address(OTHER, purpose), site.address(COPY, purpose))
        (site.folder / f"{COPY}.toml").write_text(config)
        with site.proving("IzarPartnerLifeUnconfirmed") as fired:
            site.izar(f"restore {site.admin('backup --to west', OTHER)['kept_as']} --config {COPY}.toml")
            site.start(COPY)
            fired("a")
            site.kill(COPY)

        backup = site.admin("backup --to east")["kept_as"]
        with site.proving("IzarPartnerAwaited") as fired:
            site.kill(C1, OTHER)
            shutil.rmtree(site.folder / C1)
            site.izar(f"restore {backup} --config {C1}.toml")
            site.start(C1)
            fired()
            site.start(OTHER)

    def test_a_site_without_an_agent(self):
        site = self.site
        site.launch(C1, OTHER)
        site.wait_for_partner(C1)
        site.izar("models import --echo --name echo")
        with site.proving("IzarSiteCannotCarryOn") as fired:
            site.izar("models deploy echo")
            fired("a")
            site.izar("sites accept a/capacity/echo")
            site.izar("sites accept b/capacity/echo")

    def test_a_wrong_clock_that_expires_a_conversation(self):
        site = self.site
        site.launch(C1, AGENT, OTHER)
        stored = site.api(site.key, "POST /v1/responses", STORED)["id"]
        site.wait_for_partner(C1)
        with site.proving("IzarPartnerClockDiffers", "IzarPartnerDiffered") as fired:
            self.shift(2 * clocks.DAY, OTHER)
            site.confirm_date(2 * clocks.DAY, OTHER)
            fired()
            self.shift(0, OTHER)
            site.confirm_date(0, OTHER)
            site.api(site.key, f"DELETE /v1/responses/{stored}")
