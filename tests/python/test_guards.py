"""What one tenant can cause has limits, is shared with other tenants, and ends with its key."""

import contextlib
import itertools
import json
import os
import subprocess
from pathlib import Path
from unittest import mock

import openai
from cluster import IZAR, ROOT, Cluster, until
from waiting import HANG_LIMIT_S, LONG_WORK_LIMIT_S

EXAMPLE = b'{"text":"a b"}\n'
# A reader needs minutes for this.
SLOW_PAGE = ("deep.html", b"<div>" * 400_000 + b"x")
TENANTS = (f"t{number}" for number in itertools.count())


class Tenants(Cluster):
    OPTIONS = "--echo-next-ms 100"

    def tenant(self, options=""):
        """A client of a new tenant, with its `project` and `key_id`."""
        name = next(TENANTS)
        self.izar(f"tenants set {name}")
        self.izar(f"projects set {name} --tenant {name}")
        self.addCleanup(self.izar, f"tenants erase {name} --yes")
        return self.member(name, options)

    def member(self, project, options=""):
        key = self.izar(f"keys create --project {project} {options}")
        client = self.openai(key)
        client.project, client.key_id = project, key["id"]
        return client

    def store(self, client, *files, **fields):
        ids = [client.files.create(file=file, purpose="assistants").id for file in files]
        return client.vector_stores.create(file_ids=ids, extra_body=fields).id

    def indexed(self, client, store, seconds=HANG_LIMIT_S):
        until(lambda: client.vector_stores.retrieve(store).status == "completed", seconds)
        return client.vector_stores.files.list(store).data[0]

    def job(self, client, lines=EXAMPLE * 20, **settings):
        file = client.files.create(file=("t.jsonl", lines), purpose="fine-tune").id
        settings = {"n_epochs": 1000, "batch_size": 1, "rank": 1, **settings}
        return client.fine_tuning.jobs.create(model="tiny", training_file=file, hyperparameters=settings).id

    def reaches(self, client, job, status):
        until(lambda: client.fine_tuning.jobs.retrieve(job).status == status)
        return client.fine_tuning.jobs.retrieve(job)

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for name, folder in ("tiny", "llama"), ("encoder", "bert"):
            cls.izar(f"models import {ROOT}/tests/golden/{folder} --name {name}")
            cls.izar(f"models deploy {name}")
        until(lambda: all(one["ready"] for one in cls.izar("models list")["deployments"]))


class Shares(Tenants):
    def restart(self):
        self.stop()
        self.start()
        until(lambda: all(one["ready"] for one in self.izar("models list")["deployments"]))

    def test_a_third_tenant_tunes_beside_two_long_jobs_which_then_go_on(self):
        long = [(client, self.job(client)) for client in (self.tenant(), self.tenant())]
        for client, job in long:
            self.reaches(client, job, "running")
        third = self.tenant()
        self.reaches(third, self.job(third, EXAMPLE, n_epochs=1), "succeeded")

        def has_resumed(client, job):
            return "Resumed" in client.fine_tuning.jobs.with_raw_response.list_events(job, limit=10_000).text

        until(lambda: any(has_resumed(*one) for one in long))

    def test_long_work_has_a_low_priority_and_requests_keep_theirs(self) -> None:
        def priorities(process: int) -> set[tuple[str, int, int]]:
            """The name, policy and nice value of each thread, including those of child processes."""
            children = subprocess.run(["pgrep", "-P", str(process)], capture_output=True).stdout.split()
            found = {thread for child in children for thread in priorities(int(child))}
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for thread in map(int, os.listdir(f"/proc/{process}/task")):
                    name = Path(f"/proc/{process}/task/{thread}/comm").read_text().strip()
                    found.add((name, os.sched_getscheduler(thread), os.getpriority(os.PRIO_PROCESS, thread)))
            return found

        # The other tests run without priorities.
        self.addCleanup(self.restart)
        with mock.patch.dict(os.environ):
            os.environ.pop("IZAR_TEST_EQUAL_PRIORITY", None)
            self.restart()

        client, nice = self.tenant(), os.nice(0)
        self.job(client)
        until(lambda: ("trainer", os.SCHED_IDLE) in {thread[:2] for thread in priorities(self.dev.pid)})
        # A reader is started as /proc/self/exe.
        for name, file in ("background", ("a.md", b"a. " * 100_000)), ("exe", SLOW_PAGE):
            self.store(client, file)
            until(lambda name=name: (name, os.SCHED_BATCH, max(nice, 10)) in priorities(self.dev.pid))
        serving = {thread[1:] for thread in priorities(self.dev.pid) if thread[0].startswith(("tokio", "executor"))}
        self.assertEqual(serving, {(os.SCHED_OTHER, nice)})

    def test_a_note_is_read_while_another_tenant_has_slow_pages(self):
        heavy, light = self.tenant(), self.tenant()
        slow = self.store(heavy, *[SLOW_PAGE] * 4)
        self.assertEqual(self.indexed(light, self.store(light, ("n.txt", b"A note."))).status, "completed")
        self.assertEqual(heavy.vector_stores.retrieve(slow).status, "in_progress")

    def test_background_work_ends_however_its_key_loses_access(self):
        self.enterContext(self.hold(10))
        for change, reason in [
            ("keys revoke {key}", "revoked"),
            ("keys set {key} --expires 2020-01-01T00:00:00Z", "expired"),
            ("keys set {key} --operations usage", "the operation"),
            ("projects set {project} --models other", "the model"),
        ]:
            with self.subTest(change):
                self.check_work_ends(change, reason)

    def check_work_ends(self, change, reason):
        client = self.tenant()
        other = self.member(client.project)
        job, store = self.job(client), self.store(client, SLOW_PAGE)
        response = client.responses.create(model="echo", input="a", background=True, max_output_tokens=2000).id
        until(lambda: other.responses.retrieve(response).status == "in_progress")
        self.reaches(other, job, "running")

        self.izar(change.format(key=client.key_id, project=client.project))
        self.assertIn(reason, self.reaches(other, job, "failed").error.message)
        self.assertIn(reason, self.indexed(other, store).last_error.message)
        self.assertIn(reason, until(lambda: other.responses.retrieve(response).error).message)
        until(lambda: not self.izar("turns list --open")["turns"])

    def test_jobs_beyond_the_limits_are_refused(self):
        client = self.tenant()
        with self.assertRaisesRegex(openai.BadRequestError, "20480000"):
            self.job(client, EXAMPLE * 20_481, batch_size="auto")
        largest = self.job(client, EXAMPLE * 20_480, batch_size="auto")
        self.assertEqual(client.fine_tuning.jobs.cancel(largest).hyperparameters.batch_size, 1024)
        for _ in range(100):
            self.job(client)
        self.assertRaisesRegex(openai.RateLimitError, "100 unfinished", self.job, client)
        self.job(self.tenant())

    def test_searches_and_documents_beyond_the_limits_are_refused(self):
        client = self.tenant()
        store = self.store(client, ("n.txt", b"A note."))
        file = self.indexed(client, store).id
        filters = {"type": "eq", "key": "k", "value": "v" * 65_536}
        search = {"vector_store_ids": [store], "filters": filters}
        messages = [{"role": "user", "content": "a"}]
        for call in (
            lambda: client.vector_stores.search(store, query="a", filters=filters),
            lambda: client.responses.create(model="echo", input="a", tools=[{"type": "file_search", **search}]),
            lambda: client.chat.completions.create(model="echo", messages=messages, extra_body={"file_search": search}),
        ):
            self.assertRaisesRegex(openai.BadRequestError, "65536 bytes", call)
        client.vector_stores.search(store, query=["a"] * 1024)
        self.assertRaisesRegex(openai.BadRequestError, "1024", client.vector_stores.search, store, query=["a"] * 1025)
        with self.assertRaisesRegex(openai.BadRequestError, "131072 bytes"):
            client.vector_stores.files.create(store, file_id=file, attributes={"k": "v" * (131_073 - len('{"k":""}'))})

    def test_a_document_with_too_many_passages_fails(self):
        client = self.tenant()
        sections = ("many.md", b"# a\nx\n# b\nx\n" * 50_000 + b"# c\nx\n")
        # This takes about ten seconds of a processor, and readers get a tenth of one that is busy.
        failed = self.indexed(client, self.store(client, sections, model="echo"), seconds=LONG_WORK_LIMIT_S)
        self.assertIn("100000 passages", failed.last_error.message)

    def test_a_prefix_must_leave_room_for_a_passage(self):
        client = self.tenant()
        # The encoder reads 32 tokens, of which 8 are kept for its markers.
        most = 16
        for tokens, status in (most, "completed"), (most + 1, "failed"):
            store = self.store(client, ("n.txt", b"A note."), passage_prefix="a " * tokens)
            self.assertEqual(self.indexed(client, store).status, status)

    def test_the_rate_limits_calls_that_use_no_model(self):
        chat = {"model": "echo", "messages": [{"role": "user", "content": "a"}]}
        for route in "GET v1/models", "GET v1/usage", "POST tokenize", "POST v1/messages/count_tokens":
            method, path = route.split()
            headers = {"Authorization": f"Bearer {self.tenant('--requests-per-second 1').api_key}"}
            request = self.http.build_request(method, f"{self.endpoints[0]}/{path}", headers=headers, json=chat)
            self.http.send(request).raise_for_status()
            until(lambda request=request: self.http.send(request).status_code == 429)

    def test_the_word_list_covers_queries_and_sources(self):
        client = self.tenant()
        store = self.store(client, ("Okonkwo.md", b"# Okonkwo\n\nProject nightingale starts in May."), model="echo")
        self.indexed(client, store)
        words = self.folder / "words.txt"
        words.write_text("[a] mask input\nOkonkwo\n[b] refuse input\nstock tip\n[c] block output\nnightingale\n")
        self.izar(f"filters set {client.project} {words}")

        def searched(question):
            tools = [{"type": "file_search", "vector_store_ids": [store]}]
            response = client.responses.create(model="echo", input=question, tools=tools, max_output_tokens=1)
            call = client.responses.retrieve(response.id).output[0]
            return call.queries, [(one.filename, one.heading, one.text) for one in call.results]

        self.assertEqual(searched("Who is Okonkwo?"), (["Who is *******?"], [("*******.md", "*******", "*******\n*")]))
        self.assertEqual(searched("A stock tip?"), (["*"], []))

    def test_markers_in_a_training_answer_count_as_in_a_question(self):
        def tokens(question, answer):
            messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
            job = self.job(client, json.dumps({"messages": messages}).encode(), n_epochs=1)
            return self.reaches(client, job, "succeeded").trained_tokens

        client = self.tenant()
        self.assertEqual(tokens("a", "a<|eos|>a"), tokens("a<|eos|>a", "a"))

    def test_errors_name_only_the_models_of_the_key(self):
        client = self.tenant("--models tiny,absent")
        for model, ending in ("tiny", "this key can use no model for embeddings"), ("absent", "available: tiny"):
            with self.assertRaises(openai.APIStatusError) as caught:
                client.embeddings.create(model=model, input="a")
            self.assertEqual(caught.exception.body["message"].split("; ")[-1], ending)

    def test_commands_print_control_characters_as_text(self):
        client, name = self.tenant(), "a\x1b[31m\nforged"
        self.store(client, name=name)
        with self.assertRaises(openai.NotFoundError) as caught:
            client.completions.create(model=name, prompt="a")
        for words in (
            ["explain", caught.exception.request_id, "--socket", self.config(0).with_name("admin.sock")],
            ["knowledge", "list", "--ready-file", self.file, "--key", client.api_key],
        ):
            self.assertIn(rb"a\u001b[31m\u000aforged", subprocess.check_output([IZAR, *words]))


class SmallBudget(Tenants):
    def test_files_that_need_too_much_memory_fail_and_return_what_they_took(self):
        self.reconfigure(0, lambda config: config + "\n[limits]\nmemory_bytes = 67108864\n")
        client = self.tenant()
        document = self.indexed(client, self.store(client, ("a.txt", b"a\n\n" * 200_000)))
        self.assertIn("more than 19 MiB of memory", document.last_error.message)
        job = self.job(client, b'{"text":"%s"}' % (b"a" * 160_000))
        self.assertIn("more than 19 MiB of memory", self.reaches(client, job, "failed").error.message)
        metrics = [IZAR, "metrics", "--socket", self.config(0).with_name("admin.sock")]
        until(lambda: b"\nizar_requests_memory_bytes 0" in subprocess.check_output(metrics))
