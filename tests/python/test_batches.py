"""The Batch API through the unmodified `openai` package: endpoints, bad input, keys, and shares."""

import json
import time
from collections import Counter

import openai
from cluster import Cluster, until
from waiting import LONG_WORK_LIMIT_S

CHAT = "/v1/chat/completions"


def chat(text="hello", tokens=4, **fields):
    return {"model": "echo", "messages": [{"role": "user", "content": text}], "max_tokens": tokens, **fields}


# It takes minutes, but could end within the limit of a wait. So a test that waits for it to be stopped also holds it.
ENDLESS = chat(tokens=30_000)


def lines(bodies, url=CHAT):
    requests = ({"custom_id": f"病历-{n}", "method": "POST", "url": url, "body": body} for n, body in enumerate(bodies))
    return "".join(json.dumps(request, ensure_ascii=False) + "\n" for request in requests)


def submit(client, bodies, url=CHAT, **fields):
    content = bodies if isinstance(bodies, bytes) else lines(bodies, url).encode()
    file = client.files.create(file=("requests.jsonl", content), purpose="batch")
    return client.batches.create(input_file_id=file.id, endpoint=url, completion_window="24h", **fields)


def ended(client, batch):
    final_statuses = ("completed", "failed", "expired", "cancelled")
    until(lambda: client.batches.retrieve(batch.id).status in final_statuses, LONG_WORK_LIMIT_S)
    return client.batches.retrieve(batch.id)


def has_answered(client, batch, count):
    until(lambda: client.batches.retrieve(batch.id).request_counts.completed >= count)


def results(client, batch):
    """Waits for the lines of both files. Returns them in the order of their requests, each of which has one."""
    batch = ended(client, batch)
    output, errors = (
        [json.loads(line) for line in client.files.content(file).content.splitlines()] if file else []
        for file in (batch.output_file_id, batch.error_file_id)
    )
    counts = batch.request_counts
    assert (len(output), len(errors)) == (counts.completed, counts.failed), batch
    assert set(codes(output)) <= {200} and 200 not in codes(errors)
    both = sorted(output + errors, key=lambda line: int(line["custom_id"].split("-")[1]))
    assert [line["custom_id"] for line in both] == [f"病历-{n}" for n in range(counts.total)], batch
    return both


def codes(results):
    errors = (line["error"] or line["response"]["body"].get("error") for line in results)
    return [error["code"] if error else 200 for error in errors]


class Batches(Cluster):
    OPTIONS = "--echo-next-ms 5"

    def tenant(self, name, options=""):
        self.izar(f"tenants set {name} {options}")
        self.izar(f"projects set {name} --tenant {name}")
        return self.openai(self.izar(f"keys create --project {name}"))

    def open_turns(self):
        return len(self.izar("turns list --open --limit 1000")["turns"])

    def configure(self, limits):
        before = self.config(0).read_text()
        self.addCleanup(self.reconfigure, 0, lambda _: before)
        self.reconfigure(0, lambda text: f"{text}\n[limits]\n{limits}\n")

    def test_each_endpoint_answers_as_it_answers_a_request(self):
        client, created = self.tenant("endpoints"), []
        for url, body, field in [
            (CHAT, chat(seed=1), "choices"),
            ("/v1/completions", {"model": "echo", "prompt": ["a", "b"], "seed": 1}, "choices"),
            ("/v1/responses", {"model": "echo", "input": "a", "max_output_tokens": 4}, "usage"),
            ("/v1/embeddings", {"model": "echo", "input": ["a", "b"]}, "data"),
        ]:
            direct = client.post(url.removeprefix("/v1"), body=body, cast_to=object)
            batch = ended(client, submit(client, [body] * 3, url, metadata={"ward": "7"}))
            self.assertEqual([line["response"]["body"][field] for line in results(client, batch)], [direct[field]] * 3)
            self.assertEqual((batch.status, batch.metadata, batch.error_file_id), ("completed", {"ward": "7"}, None))
            self.assertEqual(batch.usage.total_tokens, 3 * direct["usage"]["total_tokens"])
            self.assertTrue(batch.created_at <= batch.in_progress_at <= batch.finalizing_at <= batch.completed_at)
            created.insert(0, batch)
        self.assertEqual(list(client.batches.list(limit=3)), created)
        self.assertEqual(len(client.files.list(purpose="batch_output").data), 4)
        self.assertRaisesRegex(openai.BadRequestError, "completed", client.batches.cancel, batch.id)
        for call in (self.openai().batches.retrieve, self.openai().batches.cancel):
            self.assertRaises(openai.NotFoundError, call, batch.id)
        self.assertRaises(openai.NotFoundError, self.openai().files.content, batch.output_file_id)

        order = {"input_file_id": batch.input_file_id, "endpoint": CHAT, "completion_window": "24h"}
        for wrong in ({"endpoint": "/v1/files"}, {"completion_window": "1h"}, {"input_file_id": batch.output_file_id}):
            with self.assertRaises(openai.BadRequestError) as refused:
                client.batches.create(**order | wrong)
            self.assertIn(refused.exception.param, wrong)

    def test_a_bad_request_fails_alone_and_a_bad_file_runs_nothing(self):
        client = self.openai()
        search = {"vector_store_ids": [client.vector_stores.create().id]}
        bodies = [chat(), chat(model="none"), chat(temperature=-1), chat(stream=True), chat(file_search=search)]
        expected = [200, "model_not_found", "invalid_value", "unsupported_parameter", "unsupported_parameter"]
        windows = lines(bodies).replace("\n", "\r\n\r\n").encode("utf-8-sig")
        self.assertEqual(codes(results(client, submit(client, windows))), expected)

        good, newest = lines([chat()]), self.izar("turns list --limit 1")
        for file, faults in [
            (good.encode("utf-16"), [(1, "invalid_encoding")]),
            (good.encode() + good.encode("gbk"), [(2, "invalid_encoding")]),
            (f"{good}\n{good}{{".encode(), [(3, "duplicate_custom_id"), (4, "invalid_json_line")]),
        ]:
            batch = ended(client, submit(client, file))
            self.assertEqual((batch.status, [(one.line, one.code) for one in batch.errors.data]), ("failed", faults))
        self.assertEqual(self.izar("turns list --limit 1"), newest)

    def test_lines_obey_scopes_quotas_and_the_word_list(self):
        def run(options, bodies):
            batch = submit(self.openai(self.izar(f"keys create {options}"), max_retries=5), bodies)
            return Counter(codes(results(self.openai(), batch)))

        self.assertRaises(openai.PermissionDeniedError, run, "--operations files,embeddings", [chat()])
        self.assertEqual(run("--models other", [chat()]), {"out_of_scope": 1})
        self.assertEqual(run("--calls-per-day 3", [chat()] * 5), {200: 3, "insufficient_quota": 2})
        self.assertEqual(run("--requests-per-second 4 --networks 127.0.0.0/8", [chat()] * 10), {200: 10})

        client = self.tenant("filtered")
        word = max(client.chat.completions.create(**chat(seed=1)).choices[0].message.content.split(), key=len)
        (self.folder / "words").write_text(f"[a] block input\nnightingale\n[b] mask output\n{word}\n")
        self.izar(f"filters set filtered {self.folder / 'words'}")
        blocked, masked = results(client, submit(client, [chat("nightingale"), chat(seed=1)]))
        self.assertEqual(codes([blocked, masked]), ["content_filter", 200])
        self.assertNotIn(word, masked["response"]["body"]["choices"][0]["message"]["content"])

    def test_a_batch_leaves_its_key_enough_of_the_rate_to_watch_and_cancel_it(self):
        client = self.openai(self.izar("keys create --requests-per-second 6"), max_retries=0)
        batch = submit(client, [chat()] * 600)
        for _ in range(8):
            time.sleep(0.7)
            client.batches.retrieve(batch.id)
        self.assertIn(client.batches.cancel(batch.id).status, ("cancelling", "cancelled"))

    def test_a_key_that_loses_access_stops_its_batch_and_the_answers_stay(self):
        self.enterContext(self.hold(10))
        client = self.openai()
        for commands, code in [
            (["revoke {}", "remove {}"], "invalid_api_key"),
            (["set {} --expires 2020-01-01T00:00:00Z"], "expired_api_key"),
            (["set {} --operations files"], "out_of_scope"),
            (["set {} --networks 192.0.2.0/24"], "out_of_scope"),
        ]:
            key = self.izar("keys create")
            batch = submit(self.openai(key), [ENDLESS, chat()])
            has_answered(client, batch, 1)
            for command in commands:
                self.izar("keys " + command.format(key["id"]))
            self.assertEqual(codes(results(client, batch)), ["batch_failed", 200])
            self.assertEqual(ended(client, batch).errors.data[0].code, code)
            until(lambda: not self.open_turns())

    def test_cancelling_or_deleting_stops_the_workers(self):
        self.enterContext(self.hold(10))
        client = self.openai()
        cancelled, orphan, erased = batches = [submit(client, [chat(), ENDLESS]) for _ in range(3)]
        for batch in batches:
            has_answered(client, batch, 1)
        self.assertIn(client.batches.cancel(cancelled.id).status, ("cancelling", "cancelled"))
        self.assertEqual(codes(results(client, cancelled)), [200, "batch_cancelled"])
        self.assertEqual(client.batches.cancel(cancelled.id).status, "cancelled")
        client.files.delete(orphan.input_file_id)
        self.assertEqual(ended(client, orphan).errors.data[0].message, "the input file was deleted")
        client.delete(f"/batches/{erased.id}", cast_to=object)
        until(lambda: not self.open_turns())

    def test_a_batch_expires_with_the_answers_that_it_has(self):
        self.enterContext(self.hold(10))
        self.configure("batch_window_ms = 10000")
        client = self.openai()
        batch = submit(client, [ENDLESS, chat()])
        self.assertEqual(codes(results(client, batch)), ["batch_expired", 200])
        self.assertGreaterEqual(ended(client, batch).expired_at, batch.expires_at)

    def test_full_storage_fails_a_batch_and_the_saved_answers_stay(self):
        client = self.tenant("small")
        batch = submit(client, [chat(), ENDLESS, *(chat(tokens=200 * n) for n in range(1, 40))])
        has_answered(client, batch, 1)
        self.izar("tenants set small --context-mib 0")
        batch = ended(client, batch)
        self.assertEqual((batch.status, batch.errors.data[0].code), ("failed", "storage_full"))
        self.assertIn('"病历-0"', client.files.content(batch.output_file_id).text)

    def test_no_tenant_takes_all_places_and_no_batch_all_those_of_its_key(self):
        self.enterContext(self.hold(10))
        self.configure("batch_lines = 8")
        greedy, narrow = self.tenant("greedy"), self.openai(self.izar("keys create --concurrent-requests 2"))
        running = [(greedy, submit(greedy, [ENDLESS] * 20)) for _ in range(6)]
        running.append((narrow, submit(narrow, [ENDLESS] * 20)))
        until(lambda: self.open_turns() == 4 + 1)
        narrow.chat.completions.create(**chat())
        modest = self.tenant("modest")
        self.assertEqual(codes(results(modest, submit(modest, [chat()] * 20))), [200] * 20)
        until(lambda: self.open_turns() == 4 + 1)
        for client, batch in reversed(running):
            client.batches.cancel(batch.id)
            self.assertEqual(codes(results(client, batch)), ["batch_cancelled"] * 20)

    def test_lines_wait_for_workers_as_class_batch(self):
        self.izar("models deploy echo --name single --max-batch 1")
        client = self.openai()
        answered = results(client, submit(client, [chat(model="single", tokens=20)] * 30))
        self.assertEqual(codes(answered), [200] * 30)
        traces = (json.dumps(self.izar(f"explain {line['response']['request_id']}")) for line in answered)
        self.assertTrue(any('"class": "batch"' in trace for trace in traces))

    def test_an_output_may_be_larger_than_the_memory_of_its_key(self):
        self.configure(f"memory_bytes = {64 << 20}")
        client = self.openai()
        body = {"model": "echo", "input": ["a"] * 2048, "note": "x" * 9000}
        batch = submit(client, [body] * 2 + [{}] + [body] * 148, "/v1/embeddings")
        self.assertEqual(Counter(codes(results(client, batch))), {200: 150, "invalid_value": 1})
        self.assertGreater(client.files.retrieve(ended(client, batch).output_file_id).bytes, 32 << 20)
