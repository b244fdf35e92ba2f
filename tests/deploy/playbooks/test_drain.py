"""Tests what the module `agent_drain` decides, with scripted answers of a controller and a simulated clock."""

import importlib.util
import json
import pathlib
import sys
import unittest
from unittest import mock

sys.dont_write_bytecode = True
FILE = pathlib.Path(__file__).resolve().parents[3] / "ansible/roles/agent/library/agent_drain.py"
spec = importlib.util.spec_from_file_location("agent_drain", FILE)
agent_drain = importlib.util.module_from_spec(spec)
spec.loader.exec_module(agent_drain)
FULL = "1 without a place: a2: has no GPU left"


def replica(agent, state="ready", retiring=False, **more):
    return {"agent": agent, "state": state, "retiring": retiring, "immovable_answers": 0, **more}


def model(*workers, blocked="", **more):
    return {"name": "m", "wanted": 1, "blocked": blocked, "workers": list(workers), **more}


def agent(name, standing=None, running=0, **more):
    return {"agent": name, "connected": True, "standing": standing, "workers": [{"load": {"running": running}}], **more}


class Controller:
    """Shows each of `looks` once, and the last for good. `None` is a failure."""

    def __init__(self, looks, agents, check_mode):
        self.looks, self.agents, self.check_mode = list(looks), agents, check_mode
        self.params, self.orders = {"agent": "a1"}, []

    def run_command(self, command):
        words = command[2:]
        if words == ["models", "list"]:
            look = self.looks.pop(0) if len(self.looks) > 1 else self.looks[0]
            return (0, json.dumps({"deployments": [look]}), "") if look else (1, "", "no quorum")
        if words != ["agents", "list"]:
            self.orders.append(words[1])
        return 0, json.dumps({"agents": self.agents}), ""


class Drain(unittest.TestCase):
    def setUp(self):
        self.now = 0
        self.enterContext(mock.patch.object(agent_drain, "time", self))
        self.enterContext(mock.patch.object(agent_drain, "signal"))

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def drain(self, *looks, agents=None, check_mode=False):
        self.now = 0
        self.controller = Controller(looks, agents or [agent("a1"), agent("a2")], check_mode)
        return agent_drain.Drain(self.controller)

    def test_only_what_is_allowed_stays_and_the_answer_comes_at_once(self):
        sole = model(replica("a1"), blocked=FULL)
        spare = model(replica("a1"), replica("a2"), blocked=FULL)
        for look, may_stay, is_refused in (
            (sole, "all", False),
            (sole, "spare", True),
            (spare, "spare", False),
            (spare, "none", True),
            (model(replica("a1"), replica("a2", "backoff"), blocked=FULL), "spare", True),
            (model(replica("a1"), replica("a2", retiring=True), blocked=FULL), "spare", True),
            (model(replica("a2", members=[replica("a1")]), blocked=FULL), "spare", True),
            # What does not serve has no outage.
            (model(replica("a1", "backoff"), blocked=FULL), "spare", False),
            (model(replica("a1", "agent_away"), blocked=FULL), "spare", False),
        ):
            with self.subTest(look=look, may_stay=may_stay):
                found = self.drain(look).watch(may_stay, 600, 30)
                named = [f"m ({FULL})"]
                self.assertEqual(found, {"staying": named, "refused": named if is_refused else [], "late": []})
                self.assertLess(self.now, 10)

    def test_a_replica_that_can_move_is_waited_for_through_a_change_of_leader(self):
        loading = [model(replica("a1"), replica("a2", "loading"))] * 50
        retiring = [model(replica("a1", retiring=True), replica("a2"))] * 20
        drain = self.drain(model(replica("a1"), blocked=FULL), *loading, None, *retiring, model(replica("a2")))
        self.assertEqual(drain.watch("spare", 600, 30), {"staying": [], "refused": [], "late": []})
        self.assertEqual(self.now, 72)

    def test_a_restart_in_place_waits_for_the_other_replica_and_for_running_answers(self):
        loading = [model(replica("a1"), replica("a2", "loading"), blocked=FULL)] * 50
        drain = self.drain(*loading, model(replica("a1"), replica("a2"), blocked=FULL), agents=[agent("a1", running=1)])
        self.assertEqual(drain.watch("spare", 600, 30)["refused"], [])
        self.assertGreater(self.now, 80)

    def test_only_a_limit_of_the_operator_ends_the_wait_for_an_answer_that_cannot_move(self):
        looks = [model(replica("a1", retiring=True, immovable_answers=2), replica("a2"))] * 1800
        looks.append(model(replica("a2")))
        self.assertEqual(self.drain(*looks).watch("spare", None, None, announce=True)["awaited"], ["m (2)"])
        self.assertEqual(self.drain(*looks).watch("spare", None, None), {"staying": [], "refused": [], "late": []})
        self.assertEqual(self.now, 1800)
        self.assertEqual(self.drain(*looks).watch("spare", 600, None, announce=True)["late"], ["m"])

    def test_a_restart_in_place_gives_answers_that_cannot_move_fifteen_minutes(self):
        busy, idle = (model(replica("a1", immovable_answers=count), blocked=FULL) for count in (1, 0))
        for looks, within_s, expected_s in (
            ([idle], None, 30),
            ([*[busy] * 300, idle], None, 330),
            ([busy], None, 930),
            ([busy], 100, 100),
        ):
            self.drain(*looks, agents=[agent("a1", running=1)]).watch("all", None, within_s)
            self.assertAlmostEqual(self.now, expected_s, delta=5)

    def test_a_replacement_that_never_gets_ready_is_named_at_the_limit(self):
        drain = self.drain(model(replica("a1"), replica("a2", "backoff")))
        self.assertEqual(drain.watch("all", None, None)["late"], ["m"])
        self.assertEqual(self.now, 600)

    def test_a_trial_starts_no_drain_where_the_answer_is_known(self):
        alone = "m (no other agent is in service)"
        for look, others, refused in (
            (model(replica("a1")), [], [alone]),
            (model(replica("a1")), [agent("a2", "cordoned"), agent("a3", connected=False)], [alone]),
            (model(replica("a1"), engine={"name": "old"}), [agent("a2")], ["m (no other agent has the engine old)"]),
            (model(replica("a1"), replica("a2")), [agent("a2")], []),
        ):
            self.assertEqual(self.drain(look, agents=[agent("a1"), *others]).trial(), {"refused": refused})
            self.assertEqual(self.controller.orders, [])
        self.assertEqual(self.drain(model(replica("a1")), check_mode=True).trial(), {"refused": []})
        self.assertEqual(self.controller.orders, [])

    def test_a_trial_asks_the_planner_and_leaves_the_agent_as_it_was(self):
        sole, coming = model(replica("a1")), model(replica("a1"), replica("a2", "assigned"))
        for standing, orders in (
            (None, ["drain", "uncordon"]),
            ("cordoned", ["drain", "cordon"]),
            ({"draining": {}}, []),
        ):
            agents = [agent("a1", standing), agent("a2")]
            found = self.drain(sole, sole, model(replica("a1"), blocked=FULL), agents=agents).trial()
            self.assertEqual((found, self.controller.orders), ({"refused": [f"m ({FULL})"]}, orders))
            found = self.drain(sole, sole, coming, sole, agents=agents).trial()
            self.assertEqual((found, self.controller.orders), ({"refused": []}, orders))

    def test_a_trial_that_fails_cancels_its_drain(self):
        with self.assertRaisesRegex(agent_drain.Refused, "no quorum"):
            self.drain(model(replica("a1")), None).trial()
        self.assertEqual(self.controller.orders, ["drain", "uncordon"])
