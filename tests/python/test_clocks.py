"""Real controllers whose clocks are wrong, and sites that were stopped for long."""

import time
import unittest
import uuid

import clocks
from changing import Changing
from clocks import DAY, YEAR
from cluster import IZAR, Cluster, until
from consent import assert_needs_consent
from testbed import Failure
from waiting import LONG_WORK_LIMIT_S

C1, C2, C3, AGENT = "a-c1", "a-c2", "a-c3", "a-agent"
UNCONFIRMED, WRONG = "IzarDateUnconfirmed", "IzarControllerClockWrong"


class Site(unittest.TestCase):
    def setUp(self):
        self.bed = self.enterContext(Changing())
        self.bed.environment |= clocks.environment()

    def begin(self, *controllers):
        for node in (*controllers, AGENT):
            self.bed.write(node, list(controllers))
        for node in controllers:
            with (self.bed.folder / f"{node}.toml").open("a") as file:
                file.write("alerts.keep_firing_s = 4\n")
        self.bed.start(*controllers, AGENT)
        self.wait_for_date(True)
        self.key = self.bed.deploy()

    def shift(self, seconds, *nodes):
        clocks.shift(seconds, *(self.bed.folder / f"{node}.toml" for node in nodes))

    def restart(self, seconds, *nodes):
        self.bed.stop(*nodes)
        self.shift(seconds, *nodes)
        self.bed.start(*nodes)

    def wait_for_date(self, is_confirmed, node=C1):
        self.bed.until("the date", lambda: self.bed.admin("clock", node)["confirmed"] == is_confirmed)

    def alerts(self):
        return self.bed.admin("alerts list")["alerts"]

    def wait_for_alert(self, is_firing, rule=UNCONFIRMED, subject="a"):
        def fires():
            return (rule, subject, "firing") in [(one["rule"], one["subject"], one["status"]) for one in self.alerts()]

        self.bed.until(rule, lambda: fires() == is_firing)

    def confirm(self, ahead_s, options="", node=C1):
        stated = time.strftime("%Y-%m-%dT%H:%MZ", time.gmtime(time.time() + ahead_s))
        return self.bed.admin(f"clock confirm {stated} {options} --yes", node)

    def say(self, node=C1, headers=None, **more):
        body = {"model": "echo", "input": "hello", "max_output_tokens": 4, **more}
        answer = self.bed.until(
            "an answer", lambda: self.bed.api(self.key, "POST /v1/responses", body, node, headers=headers)
        )
        return answer["id"]

    def reads(self, response, node=C1):
        self.bed.wait_for_quorum(node)
        status = self.bed.request(self.key, f"GET /v1/responses/{response}", node=node).status_code
        self.assertIn(status, (200, 404))
        return status == 200

    def stored(self, node=C1):
        with self.bed.admin_client(node) as admin:
            return admin.get("/v1/projects/default/contexts").json()["contexts"]

    def assert_expire_in(self, seconds, count, node=C1):
        self.bed.until(f"{count} conversations", lambda: len(self.stored(node)) == count)
        for context in self.stored(node):
            self.assertAlmostEqual(context["expires_ms"] / 1000, time.time() + seconds, delta=600)

    def trail(self, node=C1):
        folder = uuid.uuid4().hex
        self.bed.izar(f"audit export --to {folder}", node)
        key = self.bed.izar("audit key", node).strip()
        return self.bed.admin(f"audit verify {folder} --key {key}")["trails"][0]

    def events(self, name):
        return self.bed.admin(f"audit search --event {name}")["records"]


class OneController(Site):
    def test_a_jump_loses_nothing_and_heals_when_the_clock_is_right(self):
        self.begin(C1)
        once = {"Idempotency-Key": "first"}
        before = self.say(headers=once)
        brief = self.bed.admin("keys create --expires 1d")["key"]

        self.shift(YEAR, C1)
        self.say(previous_response_id=before)
        self.say()
        self.wait_for_alert(True)
        self.assertEqual(self.say(headers=once), before)
        self.assertEqual(self.bed.request(brief, "GET /v1/models").status_code, 401)
        with self.assertRaisesRegex(Failure, "nothing was confirmed"):
            self.confirm(0)
        with self.assertRaisesRegex(Failure, "with its offset"):
            self.bed.izar("clock confirm now --yes")
        self.bed.izar("models import --echo --name other --next-ms 1")

        self.shift(-2 * DAY, C1)
        self.say()
        self.shift(0, C1)
        self.wait_for_alert(False)
        self.assertLess(max(one["since_ms"] for one in self.alerts()) / 1000, time.time())
        newest = self.bed.admin("models import --echo --name other --next-ms 2")["revision"]
        self.assertEqual(self.bed.admin("models deploy other")["revision"], newest)
        self.assert_expire_in(DAY, 3)
        self.assertEqual(self.trail()["first"], 1)
        self.assertLess(self.bed.admin("status")["latest_ms"] / 1000, time.time() + 1)
        self.bed.api(brief, "GET /v1/models")
        self.bed.until("a new segment", lambda: self.events("segment_begun"))

    def test_small_jumps_add_up_and_data_expires_on_time_after_a_short_stop(self):
        self.begin(C1)
        self.bed.izar("tenants set default --context-hours 1")
        response = self.say()
        for minutes in range(4, 80, 4):
            self.shift(minutes * 60, C1)
            self.bed.wait_for_quorum(C1)
        self.wait_for_date(False)
        self.assertTrue(self.reads(response))

        self.restart(40 * 60, C1)
        self.wait_for_date(False)
        self.confirm(40 * 60)
        self.assertTrue(self.reads(response))

        expires_s = self.stored()[0]["expires_ms"] / 1000
        ahead_s = int(expires_s - time.time()) - 10
        self.restart(ahead_s, C1)
        self.wait_for_date(True)
        self.bed.until("the expiry", lambda: not self.stored())
        self.assertGreaterEqual(time.time() + ahead_s, expires_s)

    def test_a_first_start_with_a_wrong_year_is_corrected_without_changing_retention(self):
        self.shift(YEAR, C1)
        self.begin(C1)
        self.say()
        self.shift(0, C1)
        self.wait_for_date(False)
        self.assertEqual(self.confirm(0)["expiring_conversations"], 0)
        self.say()
        self.assert_expire_in(DAY, 2)

        self.shift(3 * DAY, C1)
        self.wait_for_date(False)
        self.confirm(3 * DAY, "--keep-ages")
        self.assert_expire_in(4 * DAY, 2)


class ThreeControllers(Site):
    def test_one_clock_is_outvoted_and_a_long_stop_ages_data_only_once_it_is_confirmed(self):
        nodes = (C1, C2, C3)
        self.begin(*nodes)
        old = self.say()
        leader = self.bed.leader(C1)
        follower = next(node for node in nodes if node != leader)
        misdated = []
        for change, node in ((self.shift, leader), (self.restart, follower)):
            change(YEAR, node)
            misdated.append(self.say(node))
            self.wait_for_alert(True, WRONG, node)
            self.wait_for_date(True, node)
            self.assertEqual(self.trail(node)["first"], 1)
            self.assertTrue(self.reads(old, node))
            self.shift(0, node)
        self.assert_expire_in(DAY, 3)
        # Their deadlines are provisional for a few more seconds, and a stop would not age them meanwhile.
        for response in misdated:
            self.bed.api(self.key, f"DELETE /v1/responses/{response}")

        self.restart(300 * DAY, *nodes)
        new = self.say()
        self.wait_for_alert(True)
        self.assertTrue(self.reads(old))
        stated = time.strftime("%Y-%m-%dT%H:%MZ", time.gmtime(time.time() + 300 * DAY))
        assert_needs_consent([IZAR, "--socket", self.bed.folder / f"{C1}.sock", "clock", "confirm", stated])
        confirmed = self.confirm(300 * DAY)
        self.assertEqual(confirmed["expiring_conversations"], 1)
        self.assert_expire_in(301 * DAY, 1)
        self.assertTrue(self.reads(new))
        self.assertIn("POST /v1/clock/confirm", self.bed.izar("acts"))

        last = confirmed["expiring_audit_records"]
        self.bed.until("the record of the expiry", lambda: self.events("trail_expired"))
        for node in nodes:
            self.bed.until("the removal", lambda node=node: "removed expired audit" in self.bed.log(node))
            self.assertEqual(self.trail(node)["beginning"], {"first": last + 1, "expired": last, "unrecorded": 0})


class TwoSites(Site):
    def test_a_wrong_date_at_one_site_changes_no_retention_at_the_other(self):
        bed, other = self.bed, "b-c1"
        bed.write(C1, [C1], ("b", bed.address(other, "partner")))
        bed.write(other, [other], ("a", bed.address(C1, "partner")))
        bed.write(AGENT, [C1])
        self.shift(100 * DAY, C1)
        bed.start(C1, other, AGENT)
        for node in (C1, other):
            self.wait_for_date(True, node)
        self.key = bed.deploy()
        self.say()
        self.assert_expire_in(DAY, 1, other)

        for count, node in ((2, other), (3, C1)):
            self.shift(YEAR, node)
            self.wait_for_date(False, node)
            self.say()
            self.assert_expire_in(DAY, count, other)


class RealModel(clocks.Shiftable, Cluster):
    MODEL = "smollm2-135m"
    OPTIONS = "--controllers 3"

    @classmethod
    def start(cls):
        super().start(seconds=LONG_WORK_LIMIT_S)

    def test_a_conversation_continues_after_the_leaders_clock_was_a_year_ahead(self):
        leader = self.leader()
        client = self.openai(at=leader, max_retries=3)
        options = {"model": self.MODEL, "temperature": 0, "max_output_tokens": 20}
        first = client.responses.create(input="What is the capital of France?", **options)
        self.assertIn("Paris", first.output_text)

        clocks.shift(YEAR, self.config(leader))
        until(lambda: WRONG in str(self.izar("alerts list", leader)["alerts"]))
        date_ms = self.izar("clock")["date_ms"]
        until(lambda: self.izar("clock")["date_ms"] > date_ms)
        self.assertEqual(client.responses.retrieve(first.id).output_text, first.output_text)
        clocks.shift(0, self.config(leader))

        second = client.responses.create(input="And of Italy?", previous_response_id=first.id, **options)
        self.assertIn("Rome", second.output_text)
        self.assertGreater(second.usage.input_tokens, first.usage.total_tokens)
        self.assertTrue(self.izar("clock")["confirmed"])
