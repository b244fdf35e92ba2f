"""Stored and background responses through the unmodified `openai` package."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import openai
from cluster import HELLO, Cluster, until


class Responses(Cluster):
    def api(self, at=0, key=None):
        client = openai.OpenAI(base_url=f"{self.endpoints[at % 3]}/v1", api_key=key or self.ready["key"], http_client=self.http)
        return client.responses

    def create(self, at=0, key=None, **fields):
        return self.api(at, key).create(**{"model": "echo", "input": "hello", "max_output_tokens": 4, **fields})

    def reaches(self, status, id, at=0):
        until(lambda: self.api(at).retrieve(id).status == status)
        return self.api(at).retrieve(id)

    def test_a_response_continues_on_any_controller_without_its_instructions(self):
        first = self.create(instructions="Be brief.", metadata={"case": "7"})
        self.assertEqual(self.api(1).retrieve(first.id), first)
        said = [("user", "hello"), ("assistant", first.output_text), ("user", "more")]
        whole = self.create(input=[{"role": role, "content": text} for role, text in said], store=False)
        with ThreadPoolExecutor() as pool:
            forks = list(pool.map(lambda at: self.create(at, input="more", previous_response_id=first.id), range(3)))
        for fork in forks:
            self.assertEqual((fork.previous_response_id, fork.usage.input_tokens), (first.id, whole.usage.input_tokens))
        self.assertGreater(first.usage.input_tokens, self.create().usage.input_tokens)
        self.assertRaises(openai.NotFoundError, self.api().retrieve, whole.id)
        self.assertRaises(openai.BadRequestError, self.api().cancel, first.id)

    def test_deleting_a_response_erases_what_follows_it_and_nothing_else(self):
        once = {"extra_headers": {"Idempotency-Key": "left"}}
        root = self.create()
        left, right = self.create(previous_response_id=root.id, **once), self.create(previous_response_id=root.id)
        leaf = self.create(previous_response_id=left.id)
        self.api(1).delete(left.id)
        for gone in (left, leaf):
            self.assertRaises(openai.NotFoundError, self.api(2).retrieve, gone.id)
            self.assertRaises(openai.NotFoundError, self.create, previous_response_id=gone.id)
        self.assertRaises(openai.NotFoundError, self.create, previous_response_id=root.id, **once)
        self.create(previous_response_id=right.id)

    def test_other_projects_see_nothing_and_full_storage_refuses_what_should_be_stored(self):
        self.change("tenants set full --context-mib 0")
        self.change("projects set other --tenant full")
        key, ours = self.change("keys create --project other")["key"], self.create()
        for call in (self.api(0, key).retrieve, self.api(0, key).cancel, self.api(0, key).delete):
            self.assertRaises(openai.NotFoundError, call, ours.id)
        self.assertRaises(openai.NotFoundError, self.create, 0, key, previous_response_id=ours.id)
        self.assertFalse(self.create(0, key, store=False).store)
        self.assertRaisesRegex(openai.RateLimitError, "`store`", self.create, 0, key)
        self.assertRaises(openai.RateLimitError, self.create, 0, key, store=True)

    def test_a_bearer_key_cannot_erase_a_signed_conversation(self):
        client = self.client(self.pair())
        context = client.chat.complete(**HELLO)["data"]["context_id"]
        self.assertRaises(openai.NotFoundError, self.api().delete, context.replace("ctx", "resp"))
        client.contexts.get(context)

    def test_a_dry_run_counts_requests_without_an_answer(self):
        self.change("projects set drafts")
        key = self.change("keys create --project drafts")["key"]
        self.api(0, key).cancel(self.create(0, key, background=True, max_output_tokens=30_000).id)
        self.assertEqual(self.izar("contexts remove drafts --all --dry-run")["contexts"], 1)

    def test_the_result_of_a_tool_needs_a_stored_call(self):
        first = self.create(input=[{"type": "function_call", "call_id": "c1", "name": "f", "arguments": "{}"}])
        result = {"type": "function_call_output", "output": "sun"}
        self.create(previous_response_id=first.id, input=[{**result, "call_id": "c1"}])
        with self.assertRaisesRegex(openai.BadRequestError, "c2"):
            self.create(previous_response_id=first.id, input=[{**result, "call_id": "c2"}])

    def test_a_background_stream_outlives_its_client_and_its_controller(self):
        leader = self.leader()
        with self.hold(20):
            with self.create(leader, background=True, stream=True, max_output_tokens=800) as stream:
                events = list(itertools.islice(stream, 10))
            id = events[0].response.id
            self.assertEqual(self.api(leader + 1).retrieve(id).status, "in_progress")
            self.kill(leader)
        events += self.api(leader + 1).retrieve(id, stream=True, starting_after=9)
        self.assertEqual([event.sequence_number for event in events], list(range(len(events))))
        self.assertEqual(events[-1].response.usage.output_tokens, 800)
        self.recover()
        self.assertEqual(events, list(self.api(leader).retrieve(id, stream=True)))

    def test_a_background_request_outlives_all_controllers_and_counts_once(self):
        created = self.change("keys create --calls-per-day 1")
        fields = {"key": created["key"], "background": True, "max_output_tokens": 300, "extra_headers": {"Idempotency-Key": "job"}}
        with self.hold(10):
            accepted = self.create(**fields)
            self.assertIn(accepted.status, ("queued", "in_progress"))
            self.assertEqual(self.create(1, **fields).id, accepted.id)
            for at in range(3):
                self.kill(at)
        self.recover()
        self.assertEqual(self.reaches("incomplete", accepted.id), self.create(2, **fields))
        self.assertRaises(openai.RateLimitError, self.create, key=created["key"], background=True)

    def test_cancelling_stops_the_worker_and_a_revoked_key_fails_what_waits_or_runs(self):
        self.enterContext(self.hold(10))
        created = self.change("keys create --concurrent-requests 1")
        running = self.create(key=created["key"], background=True, max_output_tokens=30_000)
        self.reaches("in_progress", running.id)
        waiting = self.create(key=created["key"], background=True)
        self.change(f"keys revoke {created['id']}")
        self.assertIn("revoked", self.reaches("failed", waiting.id).error.message)
        self.assertIn("revoked", self.reaches("failed", running.id).error.message)

        running = self.create(background=True, max_output_tokens=30_000)
        self.reaches("in_progress", running.id)
        stream = self.api(2).retrieve(running.id, stream=True)
        self.assertEqual([self.api(at).cancel(running.id).status for at in (1, 2)], ["cancelled"] * 2)
        self.assertRaisesRegex(openai.APIError, "cancelled", list, stream)
        until(lambda: not self.izar("turns list --open")["turns"])
