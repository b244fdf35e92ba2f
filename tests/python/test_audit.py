"""The audit trail of a real cluster: what it records, and that it survives kills, tampering and a full disk.

    KILLS=200 python -m unittest test_audit.Kills     the long form
"""

import collections
import csv
import datetime
import hashlib
import json
import os
import random
import shutil
import socket
import subprocess
import threading
import unittest
import zlib

import httpx
import openai
from cluster import IZAR, Cluster, until
from test_filter import Projects


def merkle_root(leaves):
    """RFC 9162, section 2.1.1."""
    if len(leaves) == 1:
        return hashlib.sha256(b"\0" + leaves[0]).digest()
    middle = 1 << (len(leaves) - 1).bit_length() - 1
    return hashlib.sha256(b"\1" + merkle_root(leaves[:middle]) + merkle_root(leaves[middle:])).digest()


class Audited(Projects):
    def search(self, options, at=0):
        return self.izar(f"audit search {options}", at)["records"]

    def export(self, at=0, options=""):
        folder = self.folder / f"export-{random.getrandbits(32)}"
        self.izar(f"audit export --to {folder} {options}", at)
        self.izar(self.verify(folder))
        return folder

    def verify(self, path):
        return f"audit verify {path} --key {self.izar('audit key')['public_key']}"

    def printed(self, words):
        return subprocess.check_output([IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()], text=True)

    def rows(self, options):
        return list(csv.DictReader(self.printed(f"audit search --csv {options}").lstrip("\ufeff").splitlines()))

    def digest(self, content):
        (self.folder / "content").write_bytes(content)
        return self.izar(f"audit digest {self.folder}/content --tenant {self.project}")["digest"]


class Records(Audited):
    def test_a_request_is_recorded_with_who_what_and_how_and_can_be_proved(self):
        raw = self.api().chat.completions.with_raw_response.create(
            model="echo", messages=[{"role": "user", "content": "my secret"}], max_tokens=5, top_p=0.5, seed=7)
        answer = raw.parse()
        until(lambda: self.search(f"--request {answer.id} --status 200", 1))
        closed, opened = [entry["record"]["what"] for entry in self.search(f"--request {answer.id}", 2)]
        details, course = opened["opening"]["details"], closed["outcome"]["finished"]["course"]
        self.assertEqual((opened["opening"]["tenant"], details["address"], details["route"]), (self.project, "127.0.0.1", "/v1/chat/completions"))
        self.assertRegex(details["parameters"], r"^temperature=\S+ top_p=0.5 seed=7$")
        self.assertEqual(details["request_digest"], self.digest(raw.http_request.content))
        self.assertEqual(course["answers"], [self.digest(answer.choices[0].message.content.encode())])
        self.assertEqual((len(course["agents"]), course["moves"]), (1, 0))
        self.assertLessEqual(course["first_token_ms"], course["total_ms"])
        self.assertIn("no texts", self.fails(f"audit texts {answer.id}"))

        proof, file = self.izar(f"audit prove {answer.id}"), self.folder / "proof.json"
        file.write_text(json.dumps(proof))
        self.assertEqual(len(self.izar(self.verify(file))["records"]), 2)
        self.assertIn("--key", self.fails(f"audit verify {file}"))
        file.write_text(json.dumps(proof).replace("seed=7", "seed=8"))
        self.assertIn("is not what its checkpoint signs", self.fails(f"audit verify {file}"))

    def test_refusals_and_calls_without_a_model_are_recorded_and_a_flood_is_counted(self):
        self.api().models.list()
        self.assertRaises(openai.NotFoundError, self.chat, model="missing")
        until(lambda: len(self.search(f"--project {self.project} --event called")) == 2)
        self.assertEqual([(entry["status"], entry["summary"]) for entry in self.search(f"--project {self.project} --event called")],
                         [(404, "POST /v1/chat/completions: model_not_found"), (200, "GET /v1/models")])
        for _ in range(300):
            self.http.get(f"{self.endpoints[0]}/v1/models", headers={"Authorization": "Bearer guess"})
        omitted = lambda: sum(entry["record"]["what"]["count"] for entry in self.search("--event calls_omitted"))
        until(lambda: len(self.search("--status 401 --limit 400")) + omitted() == 300)
        self.assertIn("not an HTTP status", self.fails("audit search --status refused"))
        self.assertIn("not a time", self.fails("audit search --since yesterday"))

    def test_full_texts_are_sealed_held_and_erased_and_the_trail_stays_valid(self):
        self.change(f"projects set {self.project} --audit-texts true")
        answer = self.chat("the diagnosis of Ann", user="x" * 200, metadata={"case": "7"})
        texts = self.izar(f"audit texts {answer.id}", 1)
        self.assertEqual(json.loads(texts["request"])["messages"][0]["content"], "the diagnosis of Ann")
        self.assertEqual(json.loads(texts["answers"][0])[0]["content"], answer.choices[0].message.content)
        self.assertIn("/v1/audit/texts/", self.izar("acts")["acts"][0]["request"])
        self.assertEqual(subprocess.run(["grep", "-rl", "diagnosis of Ann", self.folder], capture_output=True).stdout, b"")

        self.izar("audit hold case-7 --reason subpoena")
        self.assertIn("legal hold case-7", self.fails(f"tenants erase {self.project} --yes"))
        self.izar("audit release case-7 --yes")
        with self.hold(10):
            running = self.chat(stream=True)
            self.change(f"tenants erase {self.project} --yes")
        list(running)
        self.assertEqual(len(self.search(f"--request {running.response.headers['x-request-id']} --event text")), 1, "only its request")
        self.assertIn("have been erased", self.fails(f"audit texts {answer.id}", 2))
        several = self.api().completions.create(model="echo", prompt=["one", "two"], max_tokens=2)
        self.assertIn("two", self.izar(f"audit texts {several.id}")["request"])
        self.export()

    def test_an_export_is_a_standard_merkle_tree_and_shows_tampering(self):
        self.chat()
        folder = self.export(options="--cef")
        lines = (folder / "local.jsonl").read_bytes().splitlines()
        checkpoint = [what for line in lines if (what := json.loads(line)["what"])["event"] == "checkpoint"][-1]
        self.assertEqual(merkle_root(lines[:checkpoint["last"]]).hex(), checkpoint["root"])
        self.assertEqual([line[:16] for line in (folder / "local.cef").read_text().splitlines()], ["CEF:0|Izar|Izar|"] * len(lines))
        self.assertIn("not empty", self.fails(f"audit export --to {folder}"))

        (folder / "local.jsonl").write_bytes(b"\n".join(lines[:2] + lines[3:]) + b"\n")
        done = subprocess.run([IZAR, "audit", "verify", folder], capture_output=True, text=True)
        self.assertEqual(done.returncode, 1)
        self.assertIn("record 4 is where record 3 belongs", done.stdout)

    def test_an_export_has_only_the_period_and_the_tenant_that_were_asked_for(self):
        def ask(**options):
            request = self.chat(max_tokens=1, **options)._request_id
            return until(lambda: self.search(f"--request {request} --status 200") and self.search(f"--request {request}"))

        def moment(record):
            return datetime.datetime.fromtimestamp(record["at_ms"] / 1000, datetime.UTC).isoformat(timespec="milliseconds")

        earlier, wanted, foreign, later = ask(), ask(), ask(key=self.ready["key"]), ask()
        period = f"--since {moment(wanted[1])} --until {moment(later[1])}"
        for owner in ("tenant", "project"):
            folder = self.export(options=f"{period} --{owner} {self.project} --cef")
            records = [json.loads(line) for line in (folder / "local.jsonl").read_text().splitlines()]
            self.assertEqual(records, [entry["record"] for entry in reversed(wanted)])
            content = b"".join(file.read_bytes() for file in folder.iterdir())
            for entry in (earlier[0], foreign[0], later[0]):
                self.assertNotIn(entry["request"].encode(), content)
            self.assertRegex(self.printed(self.verify(folder)), rf"filter: {owner} {self.project}, from .* UTC, before (?s:.*) is intact")

        manifest = folder / "manifest.json"
        manifest.write_text(manifest.read_text().replace(self.project, "default"))
        self.assertIn("manifest.json was changed", self.fails(self.verify(folder)))
        self.assertEqual((self.export(options="--since 2020-01-01 --until 2020-01-02") / "local.jsonl").read_text(), "")

    def test_an_export_or_a_key_that_cannot_be_meant_is_refused(self):
        for options, error in (
            ("--project nowhere", "there is no project nowhere"),
            ("--tenant nobody", "there is no tenant nobody"),
            (f"--tenant default --project {self.project}", "does not belong to tenant default"),
            ("--since 1h --until 2h", "ends before it begins"),
            ("--since 2027-13", "2027-13"),
        ):
            for command in (f"export --to {self.folder}/refused/day", "search"):
                self.assertIn(error, self.fails(f"audit {command} {options}"))
            self.assertFalse((self.folder / "refused").exists())
        (self.folder / "prepared").mkdir()
        self.fails(f"audit export --to {self.folder}/prepared --project nowhere")
        self.assertTrue((self.folder / "prepared").exists())

        folder, file = self.export(), self.folder / "audit.pub"
        self.assertIn("--key", self.fails(f"audit verify {folder}"))
        self.assertIn(str(file), self.fails(f"audit verify {folder} --key {file}"))
        file.write_bytes(b"\xff no key")
        self.assertIn(f"{file} holds no public key", self.fails(f"audit verify {folder} --key {file}"))
        file.write_text(self.printed("audit key"))
        self.izar(f"audit verify {folder} --key {file}")

    def test_a_request_has_one_row_and_the_rows_add_up_by_end_user(self):
        self.change(f"projects set {self.project} --audit-texts true")
        answers = [self.chat(max_tokens=tokens, user=user) for user, tokens in (("ann", 2), ("bob", 3), ("ann", 4))]
        self.assertRaises(openai.NotFoundError, self.chat, model="missing", user="bob")
        project = f"--project {self.project}"
        until(lambda: len(self.rows(f"{project} --status 200")) == 3 and self.rows(f"{project} --kind refused"))

        rows = [row for row in self.rows(project) if row["kind"] != "change"]
        self.assertCountEqual([(row["kind"], row["status"]) for row in rows], [("request", "200")] * 3 + [("refused", "404")])
        shown = {row["request"]: (row["model"], row["prompt_tokens"], row["completion_tokens"]) for row in rows}
        for answer in answers:
            self.assertEqual(shown[answer._request_id], ("echo", str(answer.usage.prompt_tokens), str(answer.usage.completion_tokens)))
        self.assertEqual([row["request"] for row in self.rows(f"{project} --user bob --status 200")], [answers[1]._request_id])
        self.assertEqual(len(self.rows(f"{project} --model echo")), 3)
        self.assertEqual(len(self.rows(f"--request {answers[0].id}")), 4, "its two records and its two texts")

        users = self.izar(f"audit search {project} --by-user")["users"]
        self.assertCountEqual([(user["requests"], user["completion_tokens"]) for user in users], [(2, 6), (1, 3)])
        (ann,) = self.rows(f"{project} --by-user --user ann")
        self.assertEqual(ann["prompt_tokens"], str(2 * answers[0].usage.prompt_tokens))

    def test_a_change_has_one_row_that_names_it_and_its_author(self):
        key = self.izar(f"keys create --project {self.project}")["id"]
        self.izar(f"keys revoke {key}")
        self.izar(f"keys remove {key}")
        rows = self.rows(f"--key {key}")
        self.assertEqual([(row["kind"], row["target"], row["project"], row["actor"][:5]) for row in rows],
                         [("change", f"key {key}", self.project, "unix:")] * 3)
        self.assertIn('status "active" -> "revoked"', rows[1]["summary"])
        for owner in ("project", "tenant"):
            (revocation,) = self.search(f"--{owner} {self.project} --event key_revoked")
            self.assertEqual((revocation["key"], revocation["changed_project"]), (key, self.project))
        self.assertIn("key_revoked", (self.export(options=f"--project {self.project}") / "local.jsonl").read_text())

        name = self.project
        self.izar(f"models import --echo --name {name}-files")
        self.izar(f"models deploy {name}-files --name {name} --replicas 0")
        self.izar(f"models deploy {name}-files --name {name} --max-context 2048")
        self.izar(f"models undeploy {name}")
        self.izar(f"models remove {name}-files --yes")
        rows = self.rows(f"--deployment {name}")
        self.assertEqual([row["target"] for row in rows], [f"deployment {name}"] * 3)
        self.assertIn(f"(deployment {name}): engine.max_context 0 -> 2048", rows[1]["summary"])
        self.assertIn(f"{name}-files", self.rows(f"--model {name}-files --kind change")[0]["summary"])

    def test_a_disk_that_was_tampered_with_fails_the_export_of_its_controller(self):
        request = self.chat()._request_id.encode()
        self.export(1)
        (segment,) = self.config(1).parent.glob("data/audit/*.audit")
        content = segment.read_bytes()
        begin = content.rindex(b'{"site"', 0, content.index(request))
        record = content[begin:][:int.from_bytes(content[begin - 8:begin - 4])]

        def write(record):
            with segment.open("r+b") as file:
                file.seek(begin - 4)
                file.write(zlib.crc32(record).to_bytes(4) + record)

        self.addCleanup(write, record)
        write(record.replace(b"127.0.0.1", b"127.0.0.2"))
        self.izar(f"audit export --to {self.folder}/forged", 1)
        self.assertIn("not intact", self.fails(f"audit verify {self.folder}/forged"))
        write(record.replace(b'"local"', b'"other"', 1))
        self.assertIn("was changed", self.fails(f"audit export --to {self.folder}/renamed", 1))
        self.export(0)

    def test_tail_shows_new_records(self):
        line = [IZAR, "--socket", self.config(1).with_name("admin.sock"), "audit", "tail", "--project", self.project]
        with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as tail:
            try:
                tail.stdout.readline()
                request = self.chat()._request_id
                self.assertIn("turn_opened", next(line for line in tail.stdout if request in line))
                self.assertIn(f"turn_closed  {request}", tail.stdout.readline())
            finally:
                tail.kill()

    def test_a_full_disk_stops_answers_unless_the_project_prefers_availability(self):
        original = self.config(2).read_text()
        self.config(2).write_text(original + "\n[audit]\nreserve_mib = 1000000000\n")
        self.kill(2)
        self.addCleanup(self.config(2).write_text, original)
        until(lambda: "disk is full" in self.http.get(f"{self.endpoints[2]}/readyz", headers={"Authorization": f"Bearer {self.key}"}).text)
        until(lambda: "make room" in str(self.izar("alerts list")["problems"]))
        with self.assertRaisesRegex(openai.InternalServerError, "audit trail's disk is full"):
            self.chat(at=2)
        self.change(f"projects set {self.project} --available true")
        answer = self.api(2).chat.completions.with_raw_response.create(model="echo", messages=[{"role": "user", "content": "hi"}], max_tokens=2)
        self.assertEqual(answer.headers["x-izar-audit"], "deferred")
        request = answer.headers["x-request-id"]
        self.assertEqual(self.search(f"--request {request}"), [])
        self.reconfigure(2, lambda _: original)
        until(lambda: len(self.search(f"--request {request}")) == 2)


@unittest.skipUnless(shutil.which("rsyslogd"), "rsyslog is not installed")
class Syslog(Audited):
    def start_rsyslog(self):
        server = subprocess.Popen(["rsyslogd", "-n", "-iNONE", "-f", self.folder / "rsyslog.conf"])
        self.addCleanup(server.wait)
        self.addCleanup(server.kill)
        return server

    def test_rsyslog_gets_every_record_although_it_and_the_leader_are_killed(self):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        certificate, key, log = self.folder / "syslog.pem", self.folder / "syslog.key", self.folder / "syslog"
        subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=syslog", "-out", certificate, "-keyout", key,
                        "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"], check=True, capture_output=True)
        (self.folder / "rsyslog.conf").write_text(f"""
            global(maxMessageSize="1m" DefaultNetstreamDriverCAFile="{certificate}"
                   DefaultNetstreamDriverCertFile="{certificate}" DefaultNetstreamDriverKeyFile="{key}")
            module(load="imtcp" StreamDriver.Name="gtls" StreamDriver.Mode="1" StreamDriver.AuthMode="anon" gnutlsPriorityString="NORMAL")
            input(type="imtcp" address="127.0.0.1" port="{port}")
            template(name="bare" type="string" string="%msg%\\n")
            if $app-name == "izar" then action(type="omfile" file="{log}" template="bare")
        """)
        server = self.start_rsyslog()
        for at in range(3):
            self.reconfigure(at, lambda text: f'{text}\n[audit]\nsyslog = {{ host = "127.0.0.1", port = {port}, ca = "{certificate}" }}\n')
        request = self.chat()._request_id
        until(lambda: log.exists() and request in log.read_text())

        server.kill()
        self.chat()
        until(lambda: "cannot send audit records" in str(self.izar("alerts list")["problems"]))
        self.kill(self.leader())
        self.recover()
        self.chat()
        self.start_rsyslog()
        records = set((self.export() / "local.jsonl").read_text().splitlines())
        until(lambda: records <= set(log.read_text().splitlines()))


class Kills(Cluster):
    OPTIONS = "--echo-next-ms 1 --controllers 3"

    def test_every_answered_request_is_recorded_exactly_once(self):
        answered, done = [], threading.Event()

        def ask():
            body = {"model": "echo", "prompt": "hello", "max_tokens": 20, "stream": True}
            with httpx.Client(headers={"Authorization": f"Bearer {self.ready['key']}"}) as http:
                while not done.is_set():
                    try:
                        with http.stream("POST", f"{random.choice(self.endpoints)}/v1/completions", json=body) as response:
                            if response.is_success:
                                answered.append(response.headers["x-request-id"])
                            response.read()
                    except httpx.TransportError:
                        done.wait(0.02)

        clients = [threading.Thread(target=ask) for _ in range(4)]
        kills = int(os.environ.get("KILLS", 6))
        try:
            for client in clients:
                client.start()
            for number in range(kills):
                before, at = len(answered), self.leader() if number % 2 else random.randrange(3)
                until(lambda: len(answered) > before + 30)
                pid = self.controllers()[at]["pid"]
                self.kill(at)
                until(lambda: all(process["pid"] != pid for process in self.controllers()))
                self.recover()
        finally:
            done.set()
            for client in clients:
                client.join()

        until(lambda: not self.izar("turns list --open")["turns"])
        for at in range(3):
            folder = self.folder / f"export-{at}"
            self.izar(f"audit export --to {folder}", at)
            self.izar(f"audit verify {folder} --key {self.izar('audit key')['public_key']}")
            events = [json.loads(line)["what"] for line in (folder / "local.jsonl").read_bytes().splitlines()]
            opened = collections.Counter(what["opening"]["turn"] for what in events if what["event"] == "turn_opened")
            closed = collections.Counter(what["turn"] for what in events if what["event"] == "turn_closed")
            self.assertEqual({(opened[request], closed[request]) for request in answered}, {(1, 1)})
        print(f"{kills} kills, {len(answered)} answered requests, {len(events)} records")
