"""End users who share one key are found, exported and erased apart (docs/encryption.md)."""

import base64
import csv
import json
import re
import secrets
import shutil
import subprocess
from urllib.parse import quote

import anthropic
import openai
import test_images
from cluster import HELLO, IZAR, Cluster, until
from drawn import noise
from sites import CHAT, A, B, Sites
from test_batches import chat, results, submit
from test_knowledge import add
from test_storage import read, sealed_texts

HEADER = "X-End-User"


class Users:
    """Put this before a cluster among the bases of a test class."""

    def setUp(self):
        self.api = self.openai(max_retries=5)

    def printed(self, words, user, at=A, **options):
        line = [IZAR, "--socket", self.config(at).with_name("admin.sock"), *words.split(), f"--user={user}"]
        return subprocess.check_output(line, text=True, **options)

    def found(self, user, at=A, options=""):
        records = json.loads(self.printed(f"--json audit search {options}", user, at))["records"]
        return [record["request"] for record in reversed(records)]

    def exported(self, user, at=A):
        return [json.loads(line) for line in self.printed("contexts export default", user, at).splitlines()]

    def assert_nothing_is_stored(self, words):
        self.assertIn("no stored turn of this user", self.fails(words))

    def respond(self, user, api=None, **fields):
        fields = {"model": "echo", "input": "hello", "max_output_tokens": 16, "user": user} | fields
        return (api or self.api).responses.create(**fields)

    def kept(self, *responses, at=A):
        headers = {"Authorization": f"Bearer {self.ready['key']}"}
        answers = (self.http.get(f"{self.endpoints[at]}/v1/responses/{one.id}", headers=headers) for one in responses)
        return [{200: True, 404: False}[answer.status_code] for answer in answers]

    def holders(self, *wanted):
        return [file for file in self.folder.glob("cluster/**/*") if any(one in read(file) for one in wanted)]


class OneSite(Users, Cluster):
    OPTIONS = "--echo-next-ms 1"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.reconfigure(A, lambda text: f'{text}\n[audit]\nuser_header = "{HEADER}"\n')

    def test_every_kind_of_request_has_its_user_from_its_field_or_else_the_header(self):
        store = self.api.vector_stores.create()
        add(self.api, store, ("menu.txt", b"Fridays bring herring."))
        search = [{"type": "file_search", "vector_store_ids": [store.id]}]

        def background(api, user):
            response = self.respond(user, api, background=True)
            until(lambda: api.responses.retrieve(response.id).usage)

        def post(path, **body):
            return lambda api, user: api.post(path, body={"model": "echo", "user": user, **body}, cast_to=object)

        kinds = [
            (1, lambda api, user: list(api.chat.completions.create(**CHAT, safety_identifier=user, stream=True))),
            (1, lambda api, user: self.respond("", api, safety_identifier=user)),
            (2, lambda api, user: self.respond(user, api, tools=search)),
            (2, lambda api, user: results(api, submit(api, [chat(user=user)] * 2))),
            (1, background),
            (2, post("/completions", prompt=["a", "b"], max_tokens=1)),
            (1, post("/embeddings", input="a")),
            (1, post("/rerank", query="a", documents=["b"])),
        ]
        for number, (turns, send) in enumerate(kinds):
            with self.subTest(number):
                field, header = f"field-{number}", f"张伟 {number}"
                send(self.api, field)
                send(self.api.with_options(default_headers={HEADER: quote(header)}), field)
                self.assertEqual((len(self.found(field)), len(self.found(header))), (turns, turns))

        pair = self.izar("keys create --pair")
        for route, body in (("chat/complete", HELLO), ("embeddings", {"model": "echo", "input": "a"})):
            self.send(self.signed(pair, json.dumps(body | {"user": 4711}).encode(), f"POST {route}")).raise_for_status()
        self.api.conversations.create(items=[{"role": "user", "content": "hi"}], extra_headers={HEADER: "4711"})
        self.assertEqual((len(self.found("4711")), len(self.exported("4711"))), (3, 2))

    def test_bad_names_and_searches_are_refused_with_their_cause(self):
        def refusal(headers=(), **fields):
            headers = [("Authorization", f"Bearer {self.ready['key']}"), *headers]
            answer = self.http.post(f"{self.endpoints[A]}/v1/chat/completions", headers=headers, json=CHAT | fields)
            self.assertEqual(answer.status_code, 400)
            return answer.json()["error"]["message"]

        self.assertEqual([self.respond("x" * 1024)._request_id], self.found("x" * 1024))
        self.assertRegex(refusal(user="x" * 1025), "user.*1 to 1024 bytes")
        self.assertRegex(refusal(safety_identifier={"id": 1}), "safety_identifier.*a string")
        self.assertRegex(refusal([(HEADER, "x" * 1025)]), f"{HEADER}.*1 to 1024 bytes")
        self.assertIn("only once", refusal([(HEADER, "a"), (HEADER, "b")]))
        self.assertIn("UTF-8", refusal([(HEADER, b"\xff")]))
        self.assertIn("1 to 1024 bytes", self.fails("contexts remove default --user= --yes"))
        self.assertIn("nowhere", self.fails("contexts export nowhere --user a"))
        self.assertIn("cannot be combined", self.fails("audit search --user a --status 200 --records"))
        self.assert_nothing_is_stored("contexts remove default --user=-x --yes")
        line = [f"{IZAR}-controller", "--check-config", "--config", "/dev/stdin"]
        for header in ("Authorization", "X-API-Key", "cookie"):
            config = self.config(A).read_text().replace(HEADER, header)
            done = subprocess.run(line, input=config, capture_output=True, text=True)
            self.assertTrue(done.returncode and "carries credentials" in done.stderr, done.stderr)

    def test_a_beginning_without_a_user_goes_with_its_only_user_or_is_listed(self):
        talks = self.api.conversations
        own, shared = (
            talks.create(items=[{"role": "user", "content": text}], metadata={"title": text})
            for text in ("first secret", "agenda")
        )
        early = self.respond(None, conversation=own.id)
        aside = self.respond(None, previous_response_id=early.id)
        colleague = self.respond("colleague", conversation=shared.id)
        start, preamble = self.respond(None), self.respond(None)
        stranger = self.respond(None, previous_response_id=preamble.id)
        named = [self.respond("cv", conversation=one.id) for one in (own, shared)]
        named += [self.respond("cv", previous_response_id=one.id) for one in (start, preamble)]
        gone = [early, aside, start, *named]

        first, *turns = self.exported("cv")
        self.assertEqual((first["messages"][0]["content"], first["metadata"]), ("first secret", own.metadata))
        self.assertCountEqual([turn["request"] for turn in turns], [one._request_id for one in gone])
        for options, is_kept in (("--dry-run", True), ("--yes", False)):
            printed = self.printed(f"contexts remove default {options}", "cv")
            self.assertIn("in 4 conversations", printed)
            self.assertEqual(re.findall(r"ctx_(\w+)", printed), [shared.id[5:], preamble.id[5:]])
            self.assertEqual(self.kept(*gone), [is_kept] * 7)
        self.assertRaises(openai.NotFoundError, talks.retrieve, own.id)
        self.assertEqual(self.kept(colleague, preamble, stranger), [True] * 3)
        self.izar(f"contexts remove default {printed.split()[-2]} --yes")
        self.assertRaises(openai.NotFoundError, talks.retrieve, shared.id)

    def test_a_repeat_after_an_erasure_needs_the_whole_request_and_stores_nothing(self):
        create = self.api.with_options(default_headers={"Idempotency-Key": "once"}).chat.completions.create
        first = create(**CHAT, user="repeater")
        self.assert_nothing_is_stored("contexts remove default --user repeater --yes")
        again = create(**CHAT, user="repeater")
        self.assertEqual((again.id, again.choices), (first.id, first.choices))
        self.assert_nothing_is_stored("contexts export default --user repeater")
        guess = CHAT | {"messages": [{"role": "user", "content": "a guess"}]}
        self.assertRaises(openai.UnprocessableEntityError, create, **guess, user="repeater")

    def test_refusals_name_their_user_and_route_and_an_erased_user_is_no_request(self):
        self.izar("routes set desk echo")
        requests = [self.respond("refused", model="desk")._request_id]
        for user, headers in (("refused", {}), ("overruled", {HEADER: "refused"})):
            with self.assertRaises(openai.APIStatusError) as refusal:
                self.respond(user, model="desk", previous_response_id="resp_" + "1" * 32, extra_headers=headers)
            requests.append(refusal.exception.request_id)
        with self.assertRaises(openai.BadRequestError) as invalid:
            self.respond("invalid", temperature=99)
        until(lambda: self.found("invalid") == [invalid.exception.request_id])
        self.izar("contexts remove default --user refused --yes")
        until(lambda: self.found("refused") == requests)

        [erased] = json.loads(self.printed("--json audit search --event erased", "refused"))["records"]
        self.assertIsNone(erased["request"])
        self.assertEqual(erased["summary"], f"project default, end user {erased['user']}, count 1")
        rows = csv.DictReader(self.printed("audit search --csv", "refused").splitlines())
        named = [(row["user"], row["route"], row["provider"]) for row in rows]
        self.assertEqual(named, [(erased["user"], "desk", "")] * 3)
        self.izar("routes remove desk")

    def test_a_tenant_cannot_delete_by_a_reserved_id(self):
        api, signed = self.api, self.client(self.izar("keys create --pair"))
        self.assert_nothing_is_stored("contexts remove default --user returned --yes")
        stored = [self.respond(user) for user in ("returned", "stayed")]
        records = "".join(self.printed("--json audit search", user) for user in ("returned", "stayed"))
        digests = set(re.findall(r"user=(\w{28})", records))
        self.assertEqual(len(digests), 2)
        file = api.files.create(file=("a.txt", b"a"), purpose="user_data")
        kinds = {"resp_": api.responses, "conv_": api.conversations, file.id[:-32]: api.files, "vs_": api.vector_stores}
        for digits in (kind + rest for kind in ("fffd", "fffe", "ffff") for rest in (*digests, "f" * 28)):
            for prefix, objects in kinds.items():
                self.assertRaises(openai.NotFoundError, objects.delete, prefix + digits)
            self.refused(40401, signed.contexts.delete, f"ctx_{digits}")
        self.assertEqual((self.kept(*stored), api.files.content(file.id).text), ([True, True], "a"))

    def test_an_export_has_all_pages_and_images_needs_the_audit_role_and_is_recorded(self):
        test_images.deploy(self)
        image = noise(1, 40, 40)
        own = [test_images.respond(self.api, image, "\x1b[2J", user="exported")]
        own += [self.respond("", previous_response_id=own[0].id, max_output_tokens=1) for _ in range(101)]
        self.respond("colleague", previous_response_id=own[0].id)
        turns = self.exported("exported")
        self.assertEqual([turn["request"] for turn in turns], [one._request_id for one in own])
        question, answer = turns[0]["messages"]
        self.assertEqual(question, {"role": "user", "content": "\x1b[2J", "images": [base64.b64encode(image).decode()]})
        self.assertEqual(answer["content"], own[0].output_text)
        digest = re.search(r"user=(\w+)", self.printed("--json audit search", "exported"))[1]
        records = self.izar("audit search --event administered")["records"]
        self.assertEqual(sum(f"conversations of user {digest}" in str(one) for one in records), 2)

        for role, statuses in (("audit", [200, 200, 403]), ("security", [403, 403, 200])):
            headers = {"Authorization": f"Bearer {self.izar(f'keys create --roles {role}')['key']}"}
            for path, status in zip(
                ("audit/records", "projects/default/users/export", "projects/default/users/erase"),
                statuses,
                strict=True,
            ):
                answer = self.http.post(
                    f"{self.endpoints[A]}/admin/v1/{path}", headers=headers, json={"user": "exported"}
                )
                self.assertEqual(answer.status_code, status, answer.text)
        self.assert_nothing_is_stored("contexts export default --user exported")

    def test_an_erasure_reaches_the_disk_and_unanswered_requests_but_no_other_project(self):
        self.izar("projects set ward --audit-texts true")
        ward = self.openai(self.izar("keys create --project ward"))
        namesake = self.respond("leaver", ward)
        self.izar("contexts erasures")  # It waits for the disk.
        others = sealed_texts(self.folder)
        stored = self.respond("leaver")
        self.enterContext(self.hold(100))
        running, cancelled = (self.respond("leaver", background=True, max_output_tokens=30_000) for _ in range(2))
        self.api.responses.cancel(cancelled.id)
        tags = until(lambda: sealed_texts(self.folder) - others)

        self.assertEqual(self.izar("contexts remove default --user leaver --dry-run")["contexts"], 3)
        self.assertEqual(self.kept(stored, running, cancelled), [True] * 3)
        self.izar("contexts remove default --user leaver --yes")
        self.assertEqual(self.kept(stored, running, cancelled), [False] * 3)
        until(lambda: self.izar("contexts erasures")["log_purged"] and not self.holders(*tags))

        ward.responses.retrieve(namesake.id)
        self.assertIn("the full texts in the audit trail remain", self.printed("contexts remove ward --yes", "leaver"))
        self.assertRaises(openai.NotFoundError, ward.responses.retrieve, namesake.id)
        self.assertEqual(self.found("leaver", options="--project ward"), [namesake._request_id])
        self.assertIn("hello", self.izar(f"audit texts {namesake._request_id}")["request"])


class Afterwards(Users, Cluster):
    OPTIONS = ""

    def replace_secrets(self, **settings):
        lines = "".join(f'{name} = "{path}"\n' for name, path in settings.items())
        self.reconfigure(A, lambda text: re.sub(r"(\w*(master_key|pepper) = .*\n)+", lines, text))

    def test_search_and_erasure_survive_a_restore_a_new_master_key_and_a_new_pepper(self):
        ann, bob, eve = (self.respond(user) for user in ("ann", "bob", "eve"))
        backups = self.folder / "backups"
        of_cluster = self.izar(f"backup --to {backups}")["kept_as"]
        old = self.izar(f"tenants backup default --to {backups}")["kept_as"]
        self.izar("contexts remove default --user ann --yes")
        returned = self.respond("ann")
        new = self.izar(f"tenants backup default --to {backups}")["kept_as"]
        self.izar(f"backup --to {backups}")

        self.stop()
        shutil.rmtree(self.config(A).with_name("data"))
        self.izar(f"restore {of_cluster} --config {self.config(A)}")
        self.start()
        self.recover()
        for backup in (old, new):
            self.izar(f"tenants restore default {backup}")
        self.assertEqual(self.kept(ann, returned, bob, eve), [False, True, True, True])

        first = dict(re.findall(r'(master_key|pepper) = "(.*)"', self.config(A).read_text()))
        second = {name: self.folder / name for name in first}
        for file in second.values():
            file.touch(0o600)
            file.write_text(secrets.token_hex(32))
        self.replace_secrets(**first, next_master_key=second["master_key"])
        until(lambda: self.izar("master-key")["stage"] == "switching")
        self.replace_secrets(**second, previous_master_key=first["master_key"], previous_pepper=first["pepper"])
        later = self.respond("bob")
        until(lambda: self.izar("master-key")["stage"] == "removable")
        until(lambda: all(key["pepper"] == "current" for key in self.izar("keys list")["keys"] if not key["roles"]))
        self.replace_secrets(**second)

        both = [bob._request_id, later._request_id]
        self.assertEqual((self.found("bob"), [turn["request"] for turn in self.exported("bob")]), (both, both))
        self.izar("contexts remove default --user bob --yes")
        self.assertEqual(self.kept(bob, later, eve), [False, False, True])


class TwoSites(Users, Sites):
    def test_three_users_of_one_key_stay_apart_through_a_partition_and_a_restore(self):
        users = ["teller-0042", "teller-00421", '=王芳 "<b>\x1b[2J\n&user=%41']
        claude = self.enterContext(anthropic.Anthropic(base_url=self.endpoints[B], api_key=self.ready["key"]))
        self.settle()
        stored = [self.respond(user) for user in users]
        turns = {
            user: [
                response._request_id,
                self.api.chat.completions.create(**CHAT, user=user)._request_id,
                claude.messages.with_raw_response.create(**CHAT, metadata={"user_id": user}).headers["x-request-id"],
            ]
            for user, response in zip(users, stored, strict=True)
        }
        stored.append(self.respond(None))
        self.settle()
        backup = self.izar(f"backup --to {self.folder}/backups", B)["kept_as"]

        with self.fault(cut=True):
            stored.append(self.respond(users[0], self.openai(at=B)))
            self.printed("contexts remove default --yes", users[0])
            stored.append(self.respond(users[0]))
        turns[users[0]] += [one._request_id for one in stored[-2:]]

        def check(at):
            self.assertEqual(self.kept(*stored, at=at), [False, True, True, True, False, True])
            for user in users:
                self.assertCountEqual(self.found(user, at), turns[user])
                self.assertEqual(len(self.exported(user, at)), 1)

        check(A)
        check(B)
        with self.fault(off="b"):
            shutil.rmtree(self.config(B).with_name("data"))
            self.izar(f"restore {backup} --config {self.config(B)}")
        check(A)
        # The records that it wrote after its backup come back from the partner.
        until(lambda: stored[-2]._request_id in self.found(users[0], B))
        check(B)

        self.izar(f"audit export --to {self.folder}/cluster/evidence")
        self.assertEqual(self.holders(b"teller-0042", "王芳".encode()), [])
