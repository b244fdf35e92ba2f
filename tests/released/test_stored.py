"""This build opens what the release has stored, and answers as the release did. record.py describes the fixture."""

import shutil
import unittest

from fixture import differences, export_trails, job_events, losses_after, unpack
from level5 import ACCEPTED_LACK, RETIRED_SITE
from testbed import CONTROLLERS, OLDEST_SERVED_LEVEL, Failure, Testbed


class Unpacked(unittest.TestCase):
    """Each class has its own copy of the fixture."""

    maxDiff = None
    VERSION = "0.1.0"
    MODELS = ("echo", "tiny")

    @classmethod
    def setUpClass(cls):
        cls.testbed = cls.enterClassContext(Testbed())
        cls.fixture = unpack(cls.testbed, cls.VERSION)
        cls.keys = cls.fixture.keys
        cls.ids = cls.fixture.ids

    def check_answers(self, node, queries):
        found = []
        for query in queries:
            found += differences(query.answer, query.ask(self.testbed, node), f"{query.line} ")
        self.assertEqual(found, [])

    def replace_data(self, of_site):
        """Leaves site a only a backup's data, in two controllers. Returns what `izar restore` printed."""
        testbed = self.testbed
        for name in (*CONTROLLERS["a"], "a-agent", "volume"):
            shutil.rmtree(testbed.folder / name)
        (testbed.folder / "volume").mkdir()
        for node in ("a-c1", "a-c2"):
            restored = testbed.admin(f"restore {of_site} --config {node}.toml")
            self.assertEqual(restored["missing_segments"], 0)
        return restored

    def start_alone(self, *nodes):
        self.testbed.start(*nodes)
        self.testbed.until("site a to work alone", lambda: self.testbed.izar("sites declare-lost b"))

    def restore(self, of_site, of_tenant):
        """Starts site a from backups alone, and returns what `izar restore` printed."""
        testbed = self.testbed
        restored = self.replace_data(of_site)
        self.start_alone("a-c1", "a-c2", "a-agent")
        testbed.wait_for_models("a-c1", self.keys["desk"], *self.MODELS)
        testbed.izar(f"tenants restore clinic {of_tenant}")
        return restored

    def check_trail(self, node, site, records=None):
        """A controller's trail of a site begins with the bytes that the release exported."""
        released = (self.testbed.folder / f"export-{site}/{site}.jsonl").read_bytes().splitlines()[:records]
        export = export_trails(self.testbed, node, self.ids["audit key"])
        current = (export / f"{site}.jsonl").read_bytes().splitlines()
        self.assertTrue(released)
        for old, new in zip(released, current[: len(released)], strict=True):
            self.assertEqual(old.decode(), new.decode())


class Files(Unpacked):
    def test_exports_and_proofs_verify(self):
        for name in ("export-a", "export-b", "proof.json"):
            self.testbed.izar(f"audit verify {name} --key {self.ids['audit key']}")

    def test_backups_verify(self):
        backups = list(self.testbed.folder.glob("backups/*.izarbak"))
        self.assertEqual(len(backups), 2)
        for backup in backups:
            self.testbed.izar(f"backup verify backups/{backup.name} --config a-c1.toml")


class Restarted(Unpacked):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.testbed.start(*CONTROLLERS["a"], "b-c1")
        cls.testbed.wait_for_quorum("a-c1")
        # The job would keep a core busy; `CancelTurnOnDrop` tests it.
        cls.testbed.api(cls.keys["research"], f"POST /v1/fine_tuning/jobs/{cls.ids['unfinished job']}/cancel")
        cls.testbed.start("a-agent", "b-agent")
        for node in ("a-c1", "b-c1"):
            cls.testbed.wait_for_partner(node)
        for node in CONTROLLERS["a"]:
            cls.testbed.wait_for_models(node, cls.keys["desk"], *cls.MODELS)
        cls.testbed.wait_for_models("b-c1", cls.keys["desk"], "echo")

    def test_keys_are_created_as_in_the_release(self):
        self.assertEqual(self.testbed.admin("keys separation")["enabled"], self.VERSION != "0.1.0")

    def test_stored_rows_give_the_released_answers(self):
        self.check_answers("a-c1", self.fixture.both_sites + self.fixture.site_a)
        self.check_trail("a-c1", "a")

    def test_cached_tokens_of_its_days_are_unknown(self):
        lines = self.testbed.admin("usage --project billing")["usage"]
        self.assertIsNone(next(line for line in lines if line["prompt_tokens"])["cached_tokens"])
        self.assertTrue(self.testbed.izar("usage --project billing --csv").strip().endswith(",unknown"))

    def test_the_replayed_log_gives_the_released_answers_and_audit_trail(self):
        self.check_answers("a-c3", self.fixture.both_sites + self.fixture.site_a)
        self.check_trail("a-c3", "a")

    def test_the_other_site_keeps_its_data_and_receives_what_was_queued(self):
        self.check_answers("b-c1", self.fixture.both_sites)
        self.check_trail("b-c1", "b")
        self.testbed.until("the sites to agree", lambda: self.testbed.admin("sites compare")["differing"] == 0)

    def test_a_conversation_goes_on_and_reaches_every_controller(self):
        body = {"model": "echo", "input": "Still there?", "max_output_tokens": 4}
        body["previous_response_id"] = self.ids["enveloped response"]
        created = self.testbed.api(self.keys["desk"], "POST /v1/responses", body, "a-c3")
        self.testbed.wait_for_partner("a-c3")
        for node in ("a-c1", "a-c2", "b-c1"):
            self.assertEqual(
                self.testbed.api(self.keys["desk"], f"GET /v1/responses/{created['id']}", node=node), created
            )

    def test_an_answer_without_a_quorum_is_recorded(self):
        search = f"audit search --request {self.ids['provisional turn']}"
        self.testbed.until("the provisional turn", lambda: self.testbed.admin(search)["records"])


class Reindexed(Unpacked):
    def test_new_readings_are_replicated_restored_and_erased_and_keep_conversations(self):
        testbed, key = self.testbed, self.keys["desk"]
        testbed.start(*CONTROLLERS["a"], "b-c1")
        testbed.wait_for_quorum("a-c1")
        testbed.api(self.keys["research"], f"POST /v1/fine_tuning/jobs/{self.ids['unfinished job']}/cancel")
        testbed.start("a-agent", "b-agent")
        for node in ("a-c1", "b-c1"):
            testbed.wait_for_models(node, key, "echo")
        (store,) = testbed.api(key, "GET /v1/vector_stores")["data"]
        path = f"/v1/vector_stores/{store['id']}"
        by_words = {"ranking_options": {"hybrid_search": {"embedding_weight": 0, "text_weight": 1}}}

        def found(query, node="a-c1"):
            hits = testbed.api(key, f"POST {path}/search", {"query": query, **by_words}, node)["data"]
            return [hit["content"][0]["text"] for hit in hits]

        def knowledge(words):
            access = f"--endpoint https://{testbed.address('a-c1', 'api')} --ca pki/ca.pem --key {key}"
            return testbed.admin(f"knowledge {words} {access}")

        def add(name, text):
            (testbed.folder / name).write_text(text)
            return knowledge(f"add {store['id']} {name}")[0]["id"]

        # The fixture has a fees.md too, whose name counts once it is reindexed.
        by_name = "A transfer costs two euros."

        def check_fees(node):
            self.assertEqual(found("fees", node), ["Fees\n5 yuan.", by_name])
            self.assertEqual(found("開門", node), ["柜台九点开门。"])
            document = testbed.api(key, f"GET {path}/files/{fees}", node=node)
            self.assertEqual(document["reindexing"]["status"], "completed")
            self.assertEqual([warning["code"] for warning in document["warnings"]], ["struck_text"])

        fees = add("fees.md", "# Fees\n~~2~~5 yuan.")
        loans = add("loans.md", "# Loans\nAsk first.")
        tool = {"type": "file_search", "vector_store_ids": [store["id"]], **by_words}
        body = {"model": "echo", "input": "loans", "tools": [tool], "max_output_tokens": 4}
        before = testbed.api(key, "POST /v1/responses", body)
        self.assertEqual((found("loans"), found("開門")), (["Ask first."], []))

        testbed.api(key, f"POST {path}/files/{loans}/reindex")
        with self.assertRaisesRegex(Failure, "(?s)broken.pdf.*1 of 5 files"):
            knowledge(f"reindex {store['id']}")
        add("cards.md", "# Cards\nFree.")
        self.assertEqual(found("loans") + found("cards"), ["Loans\nAsk first.", "Cards\nFree."])
        testbed.until("the other site", lambda: found("cards", "b-c1"))
        check_fees("b-c1")
        self.assertEqual(len(knowledge(f"list {store['id']}")), 6)
        self.assertEqual(testbed.api(key, f"GET /v1/responses/{before['id']}"), before)

        after = testbed.api(key, "POST /v1/responses", body)
        backups = testbed.folder / "later"
        of_site = testbed.admin(f"backup --to {backups} --with-models")["kept_as"]
        of_tenant = testbed.admin(f"tenants backup clinic --to {backups}")["kept_as"]
        testbed.api(key, f"DELETE {path}/files/{loans}")
        testbed.until("the removal", lambda: found("loans") + found("loans", "b-c1") == [])
        for response in (before, after):
            self.assertEqual(testbed.request(key, f"GET /v1/responses/{response['id']}").status_code, 404)

        # This puts the removal on the list of erasures beside the older backup.
        testbed.izar(f"backup --to {backups}")
        testbed.stop("a-agent", "b-agent", "b-c1", *CONTROLLERS["a"])
        self.restore(of_site, of_tenant)
        check_fees("a-c1")
        self.assertEqual(found("loans"), [])
        testbed.api(key, f"DELETE /v1/files/{fees}")
        self.assertEqual(found("fees"), [by_name])


class WithoutKms(Unpacked):
    def test_an_envelope_opens_only_with_the_key_in_the_hsm(self):
        (token,) = (self.testbed.folder / "tokens").iterdir()
        removed = token.rename(self.testbed.folder / "removed")
        self.testbed.start("b-c1")
        self.testbed.wait_for_quorum("b-c1")
        route = f"GET /v1/responses/{self.ids['enveloped response']}"
        self.assertIn("key for stored conversations", self.testbed.request(self.keys["desk"], route, node="b-c1").text)

        removed.rename(token)
        (query,) = (query for query in self.fixture.both_sites if query.line == route)
        self.check_answers("b-c1", [query])


class Unfinished(Unpacked):
    def test_a_tuning_job_continues_from_its_checkpoint_with_the_released_losses(self):
        step = self.fixture.checkpoint_step

        def resumed_losses():
            events = job_events(self.testbed, self.fixture)
            # Until the job reports its new start, the losses are the stored ones.
            return f"start-{step}" in events and losses_after(events, step)

        self.testbed.start("a-c1", "a-c2", "a-agent")
        losses = self.testbed.until(f"the job to resume at step {step}", resumed_losses)
        self.assertEqual(list(differences(self.fixture.losses, losses)), [])


class Restored(Unpacked):
    def test_the_backups_alone_give_the_released_answers(self):
        restored = self.restore(f"backups/{self.ids['backup']}", f"backups/{self.ids['tenant backup']}")
        self.check_answers("a-c1", self.fixture.both_sites + self.fixture.site_a)
        # The last record is that of the restore.
        self.check_trail("a-c1", "a", restored["records"] - 1)


class RestoredWithAHold(Unpacked):
    def test_the_first_request_is_served_at_the_oldest_level_although_no_agent_runs(self):
        testbed = self.testbed
        self.replace_data(f"backups/{self.ids['backup']}")
        for node in ("a-c1", "a-c2"):
            (testbed.folder / node / "hold-level").touch()
        self.start_alone("a-c1", "a-c2")

        testbed.until("the first answer", lambda: testbed.api(self.keys["research"], "GET /v1/files"))
        level = testbed.admin("level")
        self.assertEqual((level["level"], level["usable"]), (OLDEST_SERVED_LEVEL, OLDEST_SERVED_LEVEL))
        testbed.until("the hold", lambda: "a-c1" in testbed.admin("level")["held_by"])


class ErasedLater(Unpacked):
    def test_a_later_erasure_of_a_tenant_applies_to_the_backup_although_the_agents_are_gone(self):
        testbed, key = self.testbed, self.keys["research"]
        route = f"GET /v1/files/{self.ids['examples']}/content"
        self.start_alone("a-c1", "a-c2")
        testbed.until("the file", lambda: testbed.request(key, route).is_success)
        testbed.izar("tenants erase default --yes")
        # This puts the erasure on the list beside the released backup.
        testbed.izar(f"backup --to {testbed.folder}/backups")
        testbed.stop("a-c1", "a-c2")

        self.replace_data(f"backups/{self.ids['backup']}")
        self.start_alone("a-c1", "a-c2")
        self.assertTrue(testbed.until("an answer", lambda: testbed.api(self.keys["desk"], "GET /v1/files"))["data"])
        self.assertEqual(testbed.request(key, route).status_code, 404)


class Second:
    VERSION = "0.2.0"
    MODELS = ("echo", "tiny", "sight")


class SecondFiles(Second, Files):
    pass


class SecondRestarted(Second, Restarted):
    pass


class SecondUnfinished(Second, Unfinished):
    pass


class SecondRestored(Second, Restored):
    pass


class Third:
    VERSION = "0.3.0"
    MODELS = ("echo", "tiny", "sight", "busy")


class ThirdFiles(Third, Files):
    pass


class ThirdRestarted(Third, Restarted):
    pass


class ThirdUnfinished(Third, Unfinished):
    pass


class ThirdRestored(Third, Restored):
    def test_the_backups_alone_give_the_released_answers(self):
        super().test_the_backups_alone_give_the_released_answers()
        # An end user's name must still find what the release stored under its digest.
        self.testbed.izar("contexts remove support --user 顾客 --yes")
        for name in ("user's response", "user's background response"):
            response = self.testbed.request(self.keys["support"], f"GET /v1/responses/{self.ids[name]}")
            self.assertEqual(response.status_code, 404, name)


class Fourth:
    VERSION = "0.4.0"
    MODELS = (*Third.MODELS, "reverted")


class FourthFiles(Fourth, Files):
    pass


class FourthRestarted(Fourth, Restarted):
    pass


class FourthUnfinished(Fourth, Unfinished):
    pass


class FourthRestored(Fourth, ThirdRestored):
    pass


class FourthDocuments(Fourth, Unpacked):
    def test_a_document_s_file_stays_closed_after_its_knowledge_base_is_deleted(self):
        testbed, key = self.testbed, self.keys["desk"]
        self.start_alone("a-c1", "a-c2")
        testbed.api(self.keys["research"], f"POST /v1/fine_tuning/jobs/{self.ids['unfinished job']}/cancel")
        testbed.start("a-agent")
        testbed.wait_for_models("a-c1", key, "echo")
        chat_key = testbed.admin("keys create --project desk --operations chat")["key"]

        stores = [f"/v1/vector_stores/{store['id']}" for store in testbed.api(key, "GET /v1/vector_stores")["data"]]
        file, *_ = (file for store in stores for file in testbed.api(key, f"GET {store}/files")["data"])
        for store in stores:
            testbed.api(key, f"DELETE {store}")

        body = {"model": "echo", "messages": [{"role": "user", "content": [{"type": "file", "file_id": file["id"]}]}]}
        refusal = testbed.request(chat_key, "POST /v1/chat/completions", body)
        self.assertEqual(refusal.status_code, 403)
        self.assertIn("`documents`", refusal.text)


class Fifth:
    VERSION = "0.5.0"
    MODELS = (*Fourth.MODELS, "rounded")


class FifthFiles(Fifth, Files):
    pass


class FifthRestarted(Fifth, Restarted):
    pass


class FifthUnfinished(Fifth, Unfinished):
    pass


class FifthRestored(Fifth, ThirdRestored):
    pass


class FifthSites(Fifth, Unpacked):
    def test_a_retired_site_stays_retired_and_an_accepted_lack_stays_accepted(self):
        testbed = self.testbed
        testbed.start("a-c1", "a-c3", "b-c1")
        testbed.wait_for_partner("a-c1")
        for node in ("a-c1", "a-c3"):
            testbed.wait_for_quorum(node)
            self.assertEqual([one["site"] for one in testbed.admin("sites", node)["retired_sites"]], [RETIRED_SITE])

        # The lack returns once site a serves, because site b has no agent.
        testbed.api(self.keys["research"], f"POST /v1/fine_tuning/jobs/{self.ids['unfinished job']}/cancel")
        testbed.start("a-agent")

        def accepted_lacks(node):
            verdicts = testbed.admin("sites", node)["alone"]
            return [lack["name"] for verdict in verdicts for lack in verdict["lacks"] if lack["accepted"]]

        for node in ("a-c3", "b-c1"):
            self.assertEqual(testbed.until("the lack", lambda at=node: accepted_lacks(at)), [ACCEPTED_LACK])
