"""Two sites serve as one, and carry on while the link between them is cut."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

from cluster import HELLO, IZAR, ROOT, until
from sites import A, B, Sites


class Together(Sites):
    def test_the_ready_file_names_the_sites(self):
        self.assertEqual([(site["id"], site["endpoint"]) for site in self.ready["sites"]], list(zip("ab", self.endpoints)))
        self.assertEqual(len({(process["site"], process["role"]) for process in self.ready["processes"]}), 6)

    def test_a_revoked_key_is_refused_at_the_other_site_when_the_command_returns(self):
        key = self.change("keys create")
        self.assertEqual(self.chat(B, key).status_code, 200)
        with self.fault(round_trip_ms=200):
            self.assertNotIn("pending_at", self.izar(f"keys revoke {key['id']}"))
            self.assertEqual(self.chat(B, key).status_code, 401)

    def test_nonces_and_idempotency_keys_count_at_both_sites(self):
        signed, once = self.signed(self.pair()), {"Idempotency-Key": "order-17"}
        self.assertEqual(self.send(signed, A).status_code, 200)
        first = self.chat(A, headers=once)
        self.settle()
        self.assertIn("Nonce", self.send(signed, B).text.title())
        again = self.chat(B, headers=once)
        self.assertEqual((again.headers["idempotent-replayed"], again.json()["id"]), ("true", first.json()["id"]))
        self.assertEqual(self.chat(B, headers=once, max_tokens=5).status_code, 422)

    def test_one_site_can_use_exactly_the_whole_quota(self):
        key = self.change("keys create --calls-per-day 21")
        statuses = [self.chat(at, key).status_code for at in [A] + [B] * 21 + [A]]
        self.assertEqual(statuses, [200] * 21 + [429] * 2)
        self.settle()
        self.assertEqual([line["calls"] for line in self.izar("usage")["usage"] if line["key"] == key["id"]], [21])

    def test_display_names_and_the_last_use_reach_the_other_site(self):
        self.change("projects set cardio --display-name 心内科")
        key = self.change("keys create --project cardio")
        self.chat(A, key).raise_for_status()
        until(lambda: key["id"] in [one["id"] for one in self.izar("keys list", B)["keys"] if "last_used_ms" in one])
        report = self.izar("usage --monthly", B)
        self.assertEqual((report["project_names"], report["incomplete"]), ({"cardio": "心内科"}, []))

    def test_turns_and_the_audit_trail_can_be_read_at_the_other_site(self):
        turn = self.chat(A).headers["x-request-id"]
        until(lambda: (turn, "a", "finished") in [(t["turn"], t["site"], t["outcome"]) for t in self.izar("turns list", B)["turns"]])
        self.assertEqual([story["node"] for story in self.izar(f"explain {turn}", B)["stories"]], ["a-c1"])

        original = self.izar("sites audit")["trails"][0]
        self.settle()
        copy = self.izar(f"sites audit --last {original['last']} --export {self.folder}/export", B)["trails"][1]
        self.assertEqual({**copy, "trail": "a"}, original)
        self.assertIn(turn, (self.folder / f"export/{copy['trail']}.jsonl").read_text())

        self.assertIn("nothing was checked", self.fails("sites audit --first 999999", B))

    def test_weights_cross_the_link_when_the_other_site_needs_them(self):
        def has_weights():
            return next(model["here"] for model in self.izar("models list", B)["models"] if model["name"] == "tiny")

        def workers():
            tiny = next(one for one in self.izar("models list", B)["deployments"] if one["name"] == "tiny")
            return {worker["pid"] for worker in tiny["workers"]}

        self.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        self.assertIn("use a or b", self.fails("models deploy tiny --sites c"))
        self.change("models deploy tiny --sites a")
        until(lambda: self.chat(A, model="tiny").is_success)
        self.assertEqual((self.chat(B, model="tiny").status_code, has_weights()), (404, False))
        self.change("models deploy tiny --all-sites", B)
        until(lambda: self.chat(B, model="tiny").is_success)

        # A stream is not continued with other numerics.
        stream = {"model": "tiny", "stream": True, "temperature": 0, "ignore_eos": True}
        texts = [self.chat(A, headers={"X-Izar-Event-Ids": "true"}, **stream).text for _ in range(2)]
        resume, resume_later = [{"Last-Event-ID": re.search("id: (.*)", text)[1]} for text in texts]
        until(lambda: not self.izar("turns list --open")["turns"])
        self.settle()
        self.assertEqual(self.chat(B, headers=resume, **stream).status_code, 200)
        old_workers = workers()
        self.change("models deploy tiny --cache-type f32")
        # An old worker would answer, and its agent would keep those tokens.
        until(lambda: not workers() & old_workers and self.chat(B, model="tiny").is_success)
        refusal = self.chat(B, headers=resume_later, **stream)
        self.assertEqual(refusal.status_code, 409, refusal.text)
        self.change("models undeploy tiny")

    def test_a_draft_model_crosses_the_link_and_outlives_its_removal_at_the_other_site(self):
        def has_weights():
            return [model["here"] for model in self.izar("models list", B)["models"] if model["name"] == "small"]

        self.izar(f"models import {ROOT}/tests/golden/qwen3 --name large")
        self.change(f"models import {ROOT}/tests/golden/qwen3-moe --name small")
        with self.fault(cut=True):
            self.izar("models deploy large --draft small", A)
            self.izar("models remove small --yes", B)
        until(lambda: self.chat(B, model="large").is_success)
        self.assertEqual(has_weights(), [True])
        self.change("models undeploy large")
        until(lambda: not has_weights())

    def test_a_worker_waits_for_weights_that_cannot_cross_yet(self):
        def worker():
            deployments = self.izar("models list", B)["deployments"]
            return next((one["workers"][0] for one in deployments if one["name"] == "late" and one["workers"]), {})

        self.izar(f"models import {ROOT}/tests/golden/qwen2 --name late")
        self.change("models deploy late --sites a")
        with self.fault(cut=True):
            self.izar("models deploy late --all-sites", B)
            until(lambda: "waiting for a controller" in worker().get("detail", ""))
            self.assertEqual(worker()["state"], "fetching")
        until(lambda: worker()["state"] == "ready")
        self.assertEqual(worker()["restarts"], 0)
        self.change("models undeploy late")

    def test_a_partition_undoes_no_change_to_a_deployment_and_a_conflict_raises_an_alert(self):
        self.izar("models deploy echo --name prod --replicas 0")
        self.change("models deploy echo --name spare")
        with self.fault(cut=True):
            self.izar("models deploy prod --max-batch 7", A)
            self.izar("models scale prod 1", B)
            self.izar("routes set desk spare", A)
            self.izar("models undeploy spare", B)
        for at in (A, B):
            prod = next(one for one in self.izar("models list", at)["deployments"] if one["name"] == "prod")
            self.assertEqual((prod["max_batch"], prod["wanted"]), (7, 1))
            until(lambda at=at: self.chat(at, model="desk").is_success)
            until(lambda at=at: "deployment/spare" in str(self.izar("alerts list", at)))
            self.assertNotIn("deployment/prod", str(self.izar("alerts list", at)))
        self.izar("models undeploy prod")
        self.change("routes remove desk")
        self.assertEqual(self.chat(B, model="spare").status_code, 404)

    def test_word_lists_apply_at_both_sites_and_the_last_one_wins(self):
        def set_list(term, at):
            (self.folder / "list.txt").write_text(f"[secret] block\n{term}\n")
            return self.izar(f"filters set listed {self.folder}/list.txt --yes", at)["version"]

        def statuses(prompt):
            return [self.chat(at, key, messages=[{"role": "user", "content": prompt}]).status_code for at in (A, B)]

        self.izar("projects set listed")
        set_list("merger", A)
        key = self.change("keys create --project listed")
        self.assertEqual(statuses("merger"), [400, 400])
        with self.fault(cut=True):
            lost, kept = set_list("layoffs", A), set_list("lawsuit", B)
        self.assertEqual([statuses(prompt) for prompt in ("merger", "layoffs", "lawsuit")], [[200, 200], [200, 200], [400, 400]])
        conflicts = [record["what"]["conflict"] for record in self.izar("sites audit")["conflicts"]]
        self.assertIn({"field": "list", "kept": kept, "lost": lost}, conflicts)
        self.change("filters remove listed --yes", B)
        self.assertEqual(statuses("lawsuit"), [200, 200])

    def test_a_project_name_that_two_tenants_took_shares_no_quota(self):
        self.izar("tenants set clinic")
        self.change("tenants set lab")
        with self.fault(cut=True):
            self.izar("projects set shared --tenant clinic", A)
            loser = self.izar("keys create --project shared", A)
            self.assertEqual([self.chat(A, loser).status_code for _ in range(4)], [200] * 4)
            self.izar("projects set shared --tenant lab --calls-per-day 4", B)
            winner = self.izar("keys create --project shared", B)
        self.assertEqual([self.chat(at, key).status_code for key in (loser, winner) for at in (A, B)], [401, 401, 200, 200])

    def test_both_sites_work_during_a_partition_and_agree_afterwards(self):
        keys = {}
        for replicated in ("strict", "available"):
            self.izar(f"projects set {replicated} --replicated {replicated}")
            keys[replicated] = self.izar(f"keys create --project {replicated}")
            self.assertEqual(self.chat(A, keys[replicated]).status_code, 200)
        self.izar("tenants set ward --replicated strict")
        self.izar("projects set ward --tenant ward")
        ward, pair = self.client(self.pair("--project ward")), self.pair()
        clients = [self.client(pair, at) for at in (A, B)]
        forked, erased = [clients[A].chat.complete(**HELLO)["data"]["context_id"] for _ in range(2)]
        limited, doomed = self.izar("keys create --calls-per-day 4"), self.change("keys create")

        with self.fault(cut=True):
            unconfirmed = self.chat(A, keys["available"])
            self.assertEqual((unconfirmed.status_code, self.chat(A, keys["strict"]).status_code), (200, 503))
            self.refused(50301, ward.chat.complete, **HELLO)
            self.assertIn("site b has not confirmed", self.fails(f"keys revoke {doomed['id']}"))
            certificate = self.folder / "cluster/pki/a-c1.pem"
            self.assertIn("site b has not confirmed", self.fails(f"pki revoke {certificate}"))
            self.izar(f"keys set {doomed['id']} --calls-per-day 9", B)
            self.izar("tenants set ward --weight 3 --context-hours 48", A)
            self.izar("tenants set ward --weight 5", B)
            clients[A].contexts.delete(erased)
            clients[B].chat.complete(**HELLO, context_id=erased)
            for client, site in zip(clients, "ab"):
                client.chat.complete(**{**HELLO, "prompt": site}, context_id=forked)
            for at in (A, B):
                self.assertEqual([self.chat(at, limited).status_code for _ in range(3)], [200, 200, 429])

            partner = self.partner(A)
            self.assertEqual((partner["pending_revocations"], partner["pending_erasures"]), ([doomed["id"]], 1))
            self.assertGreater(min(partner["outgoing"]["lag_ms"], partner["incoming"]["lag_ms"]), 4000)
            self.assertFalse(self.izar("contexts erasures")["confirmed_by_partner"])
            socket = self.config(A).with_name("admin.sock")
            for command, words in (("doctor", "b is disconnected"), ("metrics", 'izar_partner_connected{partner="b"} 0')):
                self.assertIn(words, subprocess.run([IZAR, "--socket", socket, command], capture_output=True, text=True).stdout)

        for at in (A, B):
            tenant = self.izar("tenants list", at)["tenants"][-1]
            self.assertEqual((tenant["weight"], tenant["context_hours"]), (5, 48))
            self.assertEqual([self.chat(at, key).status_code for key in (doomed, keys["strict"])], [401, 200])
            self.refused(40401, clients[at].contexts.get, erased)
            messages = clients[at].contexts.get(forked)["data"]["messages"]
            self.assertEqual((len(messages), messages[-2]["content"]), (6, "ab"[at]))
        conflicts = self.izar(f"sites audit --export {self.folder}/cut")["conflicts"]
        self.assertIn({"field": "weight", "kept": 5, "lost": 3}, [one["what"]["conflict"] for one in conflicts])
        events = [json.loads(line)["what"] for line in (self.folder / "cut/a.jsonl").read_text().splitlines()]
        self.assertIn({"event": "turn_unacknowledged", "turn": unconfirmed.headers["x-request-id"]}, events)
        until(lambda: all(self.izar("contexts erasures").values()))
        until(lambda: self.izar("sites compare") == {"differing": 0, "unsettled": 0})

    def strict_key(self, project):
        self.izar(f"projects set {project} --replicated strict")
        return self.change(f"keys create --project {project}")

    def test_strict_answers_wait_for_a_slow_site(self):
        key, messages = self.strict_key("patient"), [{"role": "user", "content": "a river " * 50}]
        # The answers end one after another, so a record queues behind a shipment and needs two round trips.
        with self.fault(round_trip_ms=1200), ThreadPoolExecutor(4) as pool:
            asked = [pool.submit(self.chat, A, key, messages=messages, max_tokens=tokens) for tokens in (4, 24, 44, 64)]
            answers = [one.result() for one in asked]
            self.assertEqual([answer.status_code for answer in answers], [200] * 4)
        self.izar(f"sites audit --export {self.folder}/slow")
        events = [json.loads(line)["what"] for line in (self.folder / "slow/a.jsonl").read_text().splitlines()]
        for answer in answers:
            self.assertNotIn({"event": "turn_unacknowledged", "turn": answer.headers["x-request-id"]}, events)

    def test_izar_chat_resumes_an_answer_whose_end_was_not_acknowledged(self):
        key = self.strict_key("resuming")
        options = f"--ready-file {self.file} --endpoint {','.join(self.endpoints)} --key {key['key']} --model echo"
        line = [IZAR, "chat", *options.split(), "--max-tokens", "20", "--once", "a river " * 50]
        expected = subprocess.check_output(line)

        release = self.enterContext(self.hold(10))
        command = self.enterContext(subprocess.Popen(line, stdout=subprocess.PIPE))
        self.addCleanup(command.kill)
        printed = command.stdout.read(1)
        with self.fault(cut=True):
            release()
            until(lambda: not self.partner(A)["synchronous"])
            self.assertIsNone(command.poll())
        self.assertEqual((printed + command.stdout.read(), command.wait()), (expected, 0))

    def test_each_site_verifies_the_others_audit_and_shares_its_holds_and_texts(self):
        self.izar("projects set watched --audit-texts true")
        request = self.chat(A, self.change("keys create --project watched")).headers["x-request-id"]
        until(lambda: self.izar(f"audit search --request {request} --status 200")["records"])
        proof = self.change(f"audit prove {request}")
        self.assertEqual(self.izar(f"audit prove {request}", B), proof)
        self.assertIn("hello", self.izar(f"audit texts {request}", B)["request"])
        self.izar(f"audit export --to {self.folder}/signed", B)
        copy, own = self.izar(f"audit verify {self.folder}/signed --key {proof['public_key']}")["trails"]
        self.assertEqual((copy["name"][:2], own["name"]), ("a.", "b"))
        self.assertGreaterEqual(copy["checkpointed"][1], proof["proofs"][-1]["checkpoint"]["last"])

        self.change("audit hold case-7 --reason subpoena")
        self.assertIn("legal hold", self.fails("contexts remove watched --all --yes", B))
        self.change("audit release case-7 --yes", B)
        self.change("contexts remove watched --all --yes", B)
        self.assertIn("have been erased", self.fails(f"audit texts {request}"))

    def test_a_text_that_cannot_be_read_follows_later(self):
        volume, away = self.folder / "volume", self.folder / "away"
        volume.mkdir()
        self.izar(f"tenants set clinic --storage {volume}")
        self.izar("projects set care --tenant clinic")
        pair = self.pair("--project care")
        with self.fault(cut=True):
            context = self.client(pair).chat.complete(**HELLO)["data"]["context_id"]
            self.izar("contexts erasures")  # It waits for the disk.
            (file,) = volume.rglob("*.texts")
            file.rename(away)
            self.set_faults()
            self.reported(A, context)
            away.rename(file)
        self.client(pair, B).contexts.get(context)
        self.change("tenants erase clinic --yes")

    def test_a_backlog_of_many_shipments_arrives_whole(self):
        pair = self.pair()
        clients = [self.client(pair, at) for at in (A, B)]
        with self.fault(cut=True):
            # Over 4 MiB in all, so each conversation is spread over shipments.
            contexts = [None] * 150
            for _ in range(3):
                for number, context in enumerate(contexts):
                    turn = {**HELLO, "prompt": f"{number} {'river' * 2000}", "context_id": context}
                    contexts[number] = clients[A].chat.complete(**turn)["data"]["context_id"]
        for context in contexts:
            ours, theirs = (client.contexts.get(context)["data"]["messages"] for client in clients)
            self.assertEqual((len(theirs), theirs), (6, ours))
