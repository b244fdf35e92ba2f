"""Displayed quantiles, the week of history, and what audit rows say about changes."""

import math
import re
import ssl
import subprocess
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import httpx
from changing import Changing
from cluster import HELLO, IZAR, ROOT, Cluster, until
from sites import A, B, Sites
from waiting import HANG_LIMIT_S


class Traffic(Cluster):
    OPTIONS = ""

    def ask(self, model="echo", key=None, at=0, **fields):
        headers = {"Authorization": f"Bearer {(key or self.ready)['key']}"}
        body = {**HELLO, "model": model, **fields}
        return self.http.post(f"{self.endpoints[at]}/v1/completions", json=body, headers=headers)

    def get(self, path, key=None):
        headers = {"Authorization": f"Bearer {(key or self.ready)['key']}"}
        return self.http.get(f"{self.endpoints[0]}/admin/{path}", headers=headers)

    def text(self, words, at=0):
        line = [IZAR, "--socket", self.config(at).with_name("admin.sock"), *words.split()]
        return subprocess.check_output(line, text=True)

    def project(self, name, options=""):
        self.izar(f"projects set {name}")
        return self.izar(f"keys create --project {name} {options}")

    def echo(self, name, first_ms):
        self.izar(f"models import --echo --name {name} --first-ms {first_ms}")
        self.serve(name, name)


class OneController(Traffic):
    def test_refusals_count_by_cause_for_the_deployment_behind_any_name(self):
        key = self.project("refused", "--calls-per-day 2")
        self.izar("models alias nickname echo")
        self.izar("routes set way echo")
        (self.folder / "words").write_text("[secrets] block\nnightingale\n")
        self.izar(f"filters set refused {self.folder}/words")
        answers = [self.ask(key=key, prompt="nightingale"), self.ask(key=key, user="planted-user")]
        answers += [self.ask(model, key) for model in ("echo", "nickname", "way") * 40 + ("planted-name",)]
        codes = Counter(answer.json()["error"]["code"] for answer in answers if answer.is_error)
        self.assertEqual(len(codes), 3, codes)

        until(lambda: self.izar("history --project refused")["total"]["refusals"] == codes)
        report = self.izar("history --project refused")
        self.assertEqual(
            [(row["name"], row["requests"]) for row in report["models"]["rows"]], [("echo", 122), (None, 1)]
        )
        counted = self.izar("audit search --event refusals_counted")
        self.assertNotRegex(f"{report} {counted}", f"planted|nightingale|hello|{key['id']}")
        self.assertRegex(self.text("history"), r"\nrefused +123 +122 +0 ")

    def test_the_system_role_sees_changes_of_deployments_and_routes_and_no_other_act(self):
        system = self.izar("keys create --roles system")
        self.izar("models deploy echo --name tuned --max-batch 16")
        self.izar("models deploy echo --name tuned --max-batch 1 --idle-after 1h")
        self.izar("routes set canary echo=95 tuned=5")
        self.izar("routes set canary echo=95 tuned=50")
        self.izar("projects set unseen --audit-texts true")
        self.fails("models undeploy tuned")

        changes = self.get("v1/changes", system).json()["changes"]
        said = [(one["name"], *difference.values()) for one in changes for difference in one["differences"]]
        self.assertEqual(said[0], ("canary", "targets.tuned", "5", "50"))
        self.assertEqual(
            said[2:4], [("tuned", "idle_after_s", None, "3600"), ("tuned", "engine.max_batch", "16", "1")]
        )
        self.assertEqual(self.get("v1/history", system).json()["changes"], changes)
        self.assertRegex(self.text("history --model tuned"), "deployment tuned .* engine.max_batch 16 -> 1")
        self.assertIn("route canary", self.text("history --model tuned"))
        for nothing in ("model=absent", "since=2999-01-01"):
            self.assertEqual(self.get(f"v1/history?{nothing}", system).json()["changes"], [])
        self.assertEqual(self.get("v1/acts", system).status_code, 403)
        self.assertEqual(self.get("v1/history", self.izar("keys create")).status_code, 403)
        for wrong in ("steps=0", "steps=9999", "since=soon", "user=x"):
            self.assertEqual(self.get(f"v1/history?{wrong}", system).status_code, 400)

    def test_a_search_by_project_finds_its_changes_and_says_what_changed(self):
        key = self.project("cardio")
        self.izar("projects set cardio --audit-texts true")
        self.izar("projects set cardio-2 --audit-texts true")
        self.izar(f"keys revoke {key['id']}")
        search = "audit search --project cardio --event administered"
        self.assertEqual([one["changed_project"] for one in self.izar(search)["records"]], ["cardio"] * 4)
        for form in ("", "--csv"):
            self.assertIn("PUT /v1/projects/cardio: audit_texts false -> true", self.text(f"{search} {form}"))

    def test_requests_are_filtered_by_time_model_project_and_duration(self):
        key = self.project("sought")
        self.echo("slow", 500)
        slow, fast = (self.ask(model, key).headers["x-request-id"] for model in ("slow", "echo"))
        self.ask()
        until(lambda: not self.izar("turns list --open")["turns"])
        took = next(one["duration_ms"] for one in self.izar("turns list")["turns"] if one["turn"] == slow)
        for options, expected in {
            "--project sought --since 1h": [fast, slow],
            "--project sought --limit 1": [fast],
            "--project sought --until 1h": [],
            f"--model slow --min-duration {took}ms": [slow],
            f"--model slow --min-duration {took + 1}ms": [],
        }.items():
            self.assertEqual([one["turn"] for one in self.izar(f"turns list {options}")["turns"]], expected, options)


class PrefixCache(Traffic):
    OPTIONS = "--controllers 3"

    def test_the_hit_rate_sums_the_answers_that_workers_computed_for_all_controllers(self):
        for name in ("llama", "bert"):
            self.izar(f"models import {ROOT}/tests/golden/{name} --name {name}")
            self.serve(name, name, "--cache-mib 32" if name == "llama" else "")
        self.izar("projects set default --cache repeatable")
        self.recover()

        def complete(at, length):
            answer = self.ask("llama", at=at, prompt=list(range(100, 100 + length)), temperature=0, ignore_eos=True)
            return answer.raise_for_status()

        lengths = (40, 60, 100)
        usages = [complete(at, length).json()["usage"] for at, length in enumerate(lengths)]
        hits = sum(usage["prompt_tokens_details"]["cached_tokens"] for usage in usages)
        misses = sum(lengths) - hits
        self.assertGreater(hits, 0)
        self.assertEqual(complete(0, lengths[0]).headers["x-izar-cache"], "hit")
        self.openai().embeddings.create(model="bert", input="hello")
        until(lambda: not self.izar("turns list --open")["turns"])

        for at in range(3):
            report = self.izar("history", at)
            total = report["total"]
            self.assertEqual((total["prefix_cache_hit_tokens"], total["prefix_cache_miss_tokens"]), (hits, misses))
            rates = {row["name"]: row["prefix_cache_hit_rate"] for row in report["models"]["rows"]}
            self.assertAlmostEqual(rates["llama"], hits / sum(lengths))
            self.assertIsNone(rates["bert"])
        self.assertRegex(self.text("history"), rf"\nllama .* {100 * hits / sum(lengths):.1f} %\n")
        self.assertRegex(self.text("history"), r"\nbert .* -\n")

        counted = Counter()
        for at in range(3):
            page = self.text("metrics", at)
            for result, count in re.findall(r'izar_prefix_cache_tokens_total\{result="(\w+)".* (\d+)', page):
                counted[result] += int(count)
        self.assertEqual(counted, {"hit": hits, "miss": misses})


class Quantiles(Traffic):
    OPTIONS = "--controllers 3"
    REQUESTS = 21

    def test_every_displayed_quantile_is_within_a_tenth_of_the_recorded_one(self):
        for first_ms in (30, 50, 2600, 4600):
            name = f"m{first_ms}"
            key = self.project(name)
            self.echo(name, first_ms)
            self.izar(f"routes set to-{name} {name}")
            self.recover()
            times = self.recorded(name, key, at_once=self.REQUESTS if first_ms > 1000 else 1)
            for place, (percent, ms) in self.displayed(name, first_ms > 500).items():
                exact = times[math.ceil(percent * len(times) / 100) - 1]
                print(f"{name}, {place}: {ms:.0f} ms, recorded {exact} ms")
                self.assertAlmostEqual(ms, exact, delta=exact / 10, msg=f"{name}, {place}")

    def recorded(self, name, key, at_once):
        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(lambda i: self.ask(f"to-{name}", key, i % 3).raise_for_status(), range(self.REQUESTS)))
        until(lambda: not self.izar("turns list --open")["turns"])
        ends = self.izar(f"audit search --event turn_closed --project {name}")["records"]
        return sorted(end["record"]["what"]["outcome"]["finished"]["course"]["first_token_ms"] for end in ends)

    def displayed(self, name, is_slow):
        def routed():
            return next(one["traffic"][0] for one in self.get("v1/routes").json() if one["name"] == f"to-{name}")

        def alert():
            alerts = self.izar("alerts list")["alerts"]
            return [one["detail"] for one in alerts if (one["rule"], one["subject"]) == ("IzarFirstTokenSlow", name)]

        def last_time(line):
            number, unit = re.findall(r"([\d.]+) (m?s)\b", line)[-1]
            return float(number) * (1000 if unit == "s" else 1)

        until(lambda: routed()["requests"] == self.REQUESTS)
        [row] = self.get(f"v1/overview?find={name}").json()["deployments"]["rows"]
        shown = {"overview": (95, row["p95_ms"])}
        for place, figures in {"route": routed(), "history": self.izar(f"history --model {name}")["total"]}.items():
            shown |= {f"{place} p{percent}": (percent, figures[f"first_token_p{percent}_ms"]) for percent in (50, 95)}
        for command in ("routes list", "history"):
            shown[f"izar {command}"] = (95, last_time(re.search(f"{name} .*", self.text(command))[0]))
        if is_slow:
            shown["alert"] = (95, last_time(until(alert)[0]))
        return shown


class Flood(unittest.TestCase):
    def test_ten_thousand_refusals_outlive_their_controller_and_a_restart(self):
        bed, nodes = self.enterContext(Changing()), ["a-c1", "a-c2", "a-c3"]
        for node in (*nodes, "a-agent"):
            bed.write(node, nodes)
        bed.start(*nodes, "a-agent")
        bed.wait_for_quorum(nodes[0])
        bed.deploy()
        bed.admin("projects set flood")
        key = bed.admin("keys create --project flood --calls-per-day 1")["key"]
        bed.until("an answer", lambda: bed.api(key, "POST /v1/completions", HELLO))
        trust = ssl.create_default_context(cafile=bed.folder / "pki/ca.pem")
        url = f"https://{bed.address(nodes[2], 'api')}/v1/completions"
        bed.wait_for_models(nodes[2], key, "echo")
        client = httpx.Client(verify=trust, headers={"Authorization": f"Bearer {key}"}, timeout=HANG_LIMIT_S)
        with client, ThreadPoolExecutor(8) as pool:
            statuses = pool.map(lambda _: client.post(url, json=HELLO).status_code, range(10_000))
            self.assertEqual(Counter(statuses), {429: 10_000})

        def counted(node):
            total = bed.admin("history --project flood --model echo", node)["total"]
            return total["refusals"].get("insufficient_quota"), total["tokens"]

        bed.stop(nodes[2])
        bed.until("the exact count", lambda: counted(nodes[0]) == (10_000, 4))
        self.assertLess(len(bed.admin("audit search --status 429 --limit 5000")["records"]), 5_000)
        bed.stop(*nodes[:2])
        bed.start(*nodes[:2])
        bed.until("the same after a restart", lambda: counted(nodes[1]) == (10_000, 4))


class TwoSites(Sites):
    def test_each_site_counts_its_own_requests_and_shows_the_changes_of_both(self):
        self.change("projects set far")
        key = self.change("keys create --project far")
        self.chat(A, key)
        self.change("models alias other echo")
        until(lambda: "other" in [change["name"] for change in self.izar("history", B)["changes"]])
        self.assertEqual([self.izar("history --project far", at)["total"]["requests"] for at in (A, B)], [1, 0])
        self.assertEqual(len(self.izar("turns list --project far", B)["turns"]), 1)
