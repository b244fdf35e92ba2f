"""An operator adds, moves and removes controllers."""

import shutil
import signal
import unittest

from changing import CHAT, Changing, Clients
from testbed import Failure

ALL = C1, C2, C3, C4, C5 = [f"a-c{number}" for number in range(1, 6)]
AGENT = "a-agent"


class Controllers(unittest.TestCase):
    def setUp(self):
        self.bed = Changing()
        self.addCleanup(self.bed.close)

    def refused(self, words, reason, at=C1):
        with self.assertRaisesRegex(Failure, reason):
            self.bed.izar(f"controllers {words}", at)

    def test_a_site_under_load_goes_to_five_controllers_and_back_while_leaders_are_killed(self):
        bed = self.bed
        bed.begin(C1, C2, C3, AGENT)
        key = bed.deploy()
        clients = Clients(bed, key, ALL)
        clients.wait_for_answers()

        bed.add(C4, C1)
        leader = bed.leader(C1)
        bed.start(C4)
        bed.until("the copy to begin", (bed.folder / C4 / "audit").exists)
        bed.kill(leader, C4)
        clients.wait_for_answers()
        bed.start(leader, C4)
        bed.wait_for_vote(C4)
        bed.wait_for_quorum(leader)
        bed.add(C5, C4)
        bed.start(C5)
        bed.wait_for_vote(C5)
        bed.wait_for_models(C5, key, "echo")
        clients.wait_for_answers()

        # The leader removes itself, and its successor is killed before it can complete that.
        removed = bed.leader(C5)
        left = [node for node in ALL if node != removed]
        successor = bed.admin(f"controllers remove {removed} --yes", removed)["leader"]
        bed.kill(successor)
        self.assertEqual(bed.wait_for_end(removed), 0)
        clients.wait_for_answers()
        bed.start(successor)
        bed.until("the removal", lambda: all(list(bed.stages(node)) == left for node in left))

        # This one does not know that it was removed when it returns.
        unaware = left.pop(0)
        bed.kill(unaware)
        bed.wait_for_quorum(left[0])
        bed.izar(f"controllers remove {unaware} --yes", left[0])
        bed.start(unaware, removed)
        self.assertEqual([bed.wait_for_end(unaware), bed.wait_for_end(removed)], [0, 1])
        clients.wait_for_answers()
        clients.stop()

        for answer in clients.stored:
            stored = bed.api(key, f"GET /v1/responses/{answer['id']}", node=left[-1])
            self.assertEqual(stored["output"], answer["output"])
        bed.izar("contexts remove default --all --yes", left[0])
        with bed.admin_client(left[0]) as client:
            bed.until("the purge", lambda: client.get("/v1/erasures").json()["log_purged"])
        bed.wait_for_agreement(*left)
        acts = {act["request"] for act in bed.admin("acts", left[0])["acts"]}
        for act in (f"POST /v1/controllers/{C5}", f"{C5} has caught up", f"{removed} has left"):
            self.assertIn(act, acts)

    def test_unsafe_changes_are_refused_and_a_controller_gets_a_new_address(self):
        bed = self.bed
        for node in (C1, C2, C3, AGENT):
            bed.write(node, [C1, C2, C3])
        bed.start(C1, C2, C3, AGENT)
        for node in (C1, C2, C3):
            bed.wait_for_quorum(node)
        free = bed.quic(C4)
        key = bed.deploy()

        self.refused(f"add {C2} {free}", f"{C2} already exists")
        self.refused(f"add {C4} {bed.quic(C2)}", f"already an address of controller {C2}")
        self.refused(f"set-address {C3} {bed.quic(C2)}", f"already an address of controller {C2}")
        self.refused(f"add {C4} 127.0.0.1:0", "cannot be dialled")
        self.refused(f"remove {C4}", "there is no controller")
        security = bed.admin("keys create --roles security")["key"]
        self.assertEqual(bed.request(security, f"DELETE /admin/v1/controllers/{C2}").status_code, 403)
        bed.add(C4, C1)
        self.refused(f"remove {C2} --yes", f"{C4} is still joining")
        bed.izar(f"controllers remove {C4} --yes")

        bed.kill(C3)
        bed.wait_for_quorum(C1)
        self.refused(f"remove {C2} --yes", f"lose its majority.*{C3}")
        self.refused(f"set-address {C2} {free}", "lose its majority")
        self.refused(f"add {C4} {free}", f"no answer from {C3}")
        self.assertIn("lose its majority", bed.izar("--json acts"))

        bed.izar(f"controllers set-address {C3} {free}")
        bed.addresses[C3, "quic"] = free
        bed.write(C3, [C1, C2, C3])
        bed.start(C3)
        bed.wait_for_models(C3, key, "echo")
        bed.api(key, "POST /v1/chat/completions", CHAT, C3)

        # Its file still has the old address.
        bed.kill(C2)
        shutil.rmtree(bed.folder / C2)
        bed.start(C2)
        bed.wait_for_agreement(C1, C2, C3)
        self.assertTrue(bed.admin("controllers list", C2)["file_differs"])

    def test_a_member_that_missed_a_change_follows_a_leader_that_it_has_never_heard_of(self):
        bed = self.bed
        bed.begin(C1, C2, C3)
        bed.wait_for_quorum(C3)
        # The disk that it would have if no later entry reached it.
        bed.daemons[C3].send_signal(signal.SIGSTOP)
        shutil.copytree(bed.folder / C3, bed.folder / "earlier")
        bed.daemons[C3].send_signal(signal.SIGCONT)
        for node in (C4, C5):
            bed.wait_for_quorum(C1)
            bed.add(node, C1)
            bed.start(node)
            bed.wait_for_vote(node)
        # Only a later entry makes sure that their disks know that the last change is committed.
        bed.izar("tenants set clinic", C5)
        bed.kill(*ALL)
        shutil.rmtree(bed.folder / C3)
        (bed.folder / "earlier").rename(bed.folder / C3)

        bed.start(C3, C4, C5)
        # With its vote, one of the others leads. Their logs begin too late for it, so it restarts and copies.
        bed.until("a restart", lambda: "controller restarts" in bed.log(C3))
        self.assertRegex(bed.log(C3), f"leader=({C4}|{C5})")
        bed.wait_for_quorum(C3)
        bed.izar("tenants set ward", C3)

        # A new life has the controllers that its configuration names.
        bed.kill(C3, C4, C5)
        bed.izar(f"recover --config {C3}.toml --to backups")
        [backup] = (bed.folder / "backups").glob("*.izarbak")
        bed.write("a-c6", ["a-c6"])
        bed.izar(f"restore {backup} --config a-c6.toml")
        bed.start("a-c6")
        bed.wait_for_quorum("a-c6")
        self.assertEqual(bed.stages("a-c6"), {"a-c6": "voting"})
        self.assertIn("ward", bed.izar("tenants list", "a-c6"))

    def test_an_agent_and_the_other_site_find_a_controller_that_their_files_do_not_name(self):
        bed, other = self.bed, "b-c1"
        # Only site b can dial.
        closed = ("b", bed.address("nobody", "partner"))
        bed.write(C1, [C1], closed)
        bed.write(AGENT, [C1])
        bed.write(other, [other], ("a", bed.address(C1, "partner")))
        bed.start(C1, AGENT, other)
        bed.wait_for_partner(C1)
        bed.wait_for_quorum(C1)
        key = bed.deploy()
        self.refused(f"remove {C1} --yes", "only voting controller")

        bed.write(C2, [C1, C2], closed)
        bed.start(C2)
        bed.until("a hint", lambda: "run izar controllers add" in bed.log(C2))
        bed.izar(f"controllers add {C2} {bed.quic(C2)} --partner-address {bed.address(C2, 'partner')}")
        bed.wait_for_vote(C2)
        bed.wait_for_models(C2, key, "echo")
        bed.wait_for_partner(C2)
        bed.izar(f"controllers remove {C1} --yes")
        self.assertEqual(bed.wait_for_end(C1), 0)

        bed.kill(C2, AGENT, other)
        bed.start(C2, AGENT, other)
        bed.wait_for_models(C2, key, "echo")
        bed.api(key, "POST /v1/chat/completions", CHAT, C2)
        bed.izar("tenants set ward", C2)
        bed.until("the tenant", lambda: "ward" in bed.izar("tenants list", other))
        bed.until("no problems", lambda: not bed.admin("sites", other)["partner"]["problems"])
