"""An operator's small mistakes are noticed, and an order to deploy can be tried first."""

import json
import os
import shutil
import time
from typing import Any
from unittest import mock

import test_command_line
from cluster import ROOT, until
from test_operating import Site

GOLDEN = ROOT / "tests/golden"


class Operator(Site):
    def said(self, words: str, warning: str = "") -> str:
        """The output of a command that succeeds, with this warning or with none."""
        done = self.typed(words)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertRegex(done.stderr, warning or r"\A\Z", words)
        return done.stdout


class Names(Operator):
    def test_a_command_says_what_it_did_and_refuses_a_similar_name(self) -> None:
        self.izar("models deploy echo --name spare --replicas 0")
        for noun, command, first, second in (
            ("tenant", "tenants set", "--weight 2", "--weight 3"),
            ("project", "projects set", "--tokens-per-day 5", "--tokens-per-day 6"),
            ("route", "routes set", "echo=1 spare=1", "echo=2 spare=1"),
        ):
            self.assertIn(f"created {noun} risk\n", self.said(f"{command} risk {first}"))
            self.assertIn(f"{noun} risk is unchanged\n", self.said(f"{command} risk {first}"))
            self.assertIn(f"changed {noun} risk\n", self.said(f"{command} risk {second}"))
            self.assertIn(f"does not change {noun} risk", self.fails(f"{command} rsik {first}"))
            self.assertIn(f"created {noun} rsik\n", self.said(f"{command} rsik {first} --yes"))
            self.said(f"{command} rsik {second}")

    def test_a_hold_grows_freely_and_must_keep_something(self) -> None:
        for since in ("--since 2020-06-01", "--since 2020-01-01", "", ""):
            self.said(f"audit hold inquiry --reason a {since}")
        self.assertIn("in the future", self.fails("audit hold later --reason a --since 2099-01-01"))
        self.izar("audit release inquiry --yes")

    def test_inspect_and_import_find_the_same_file_in_a_folder(self) -> None:
        folder = self.folder / "downloads"
        folder.mkdir()
        file = shutil.copy(GOLDEN / "quantized/k-quants/model.gguf", folder)
        self.assertEqual(self.izar(f"models inspect {folder}"), self.izar(f"models inspect {file}"))
        self.assertIn(f"importing {file}", self.typed(f"models import {folder} --name stray").stderr)

    def test_an_empty_key_is_noticed(self) -> None:
        with mock.patch.dict(os.environ, IZAR_KEY=""):
            chat = f"chat --ready-file {self.folder}/ready.json --model echo --max-tokens 8"
            self.said(f"{chat} --once hi", "IZAR_KEY is empty")

    def test_a_replaced_word_list_and_a_moved_alias_are_reported(self) -> None:
        file = self.folder / "words.txt"
        for verb in ("created", "changed"):
            file.write_text(f"[secrets] block\n{verb}\n")
            self.assertIn(f"{verb} the word list of default", self.said(f"filters set default {file} --yes"))
        self.izar("models deploy echo --name next --replicas 0")
        self.said("models alias assistant echo")
        self.assertIn("nothing changed", self.said("models alias assistant echo"))
        self.assertIn("no longer of echo", self.said("models alias assistant next"))
        self.assertIn("does not change alias assistant", self.fails("models alias asistant next"))

    def test_a_name_that_is_plainly_new_and_a_repeat_need_no_consent(self) -> None:
        for kind, option in (("tenants", "--weight 2"), ("projects", "--models echo --expires never")):
            for words in ("create ward1", "create ward1", "set ward2", "set team-a", "set team-b"):
                self.said(f"{kind} {words} {option}")
            self.said(f"{kind} create taem-a {option}", "did you mean team-a")
            self.said(f"{kind} set wrad1", "did you mean ward1")

    def test_a_refusal_suggests_the_name_that_was_meant(self) -> None:
        key = self.izar("keys create")["id"]
        self.izar("models alias front echo")
        self.izar("audit hold lawsuit --reason a")
        for typo, meant, commands in (
            ("defualt", "default", "projects remove, projects erase, tenants remove, tenants erase, cache clear"),
            ("defualt", "default", "keys create --project, projects set new --tenant, contexts list"),
            ("defualt", "default", "filters show, filters remove, guards remove, providers deny any"),
            ("defualt", "default", "audit search --project, usage --tenant, history --project"),
            ("ehco", "echo", "models deploy, models undeploy, models remove, models plan, models logs"),
            ("ehco", "echo", "models alias new, routes set new, models set --idle-after 0"),
            ("fornt", "front", "models unalias, routes remove"),
            ("a11", "a1", "agents cordon, agents drain, agents remove"),
            ("c11", "c1", "controllers remove"),
            ("lawsiut", "lawsuit", "audit release"),
            ("izargpubusy", "IzarGpuBusy", "alerts silence"),
            (key[:-1], key, "keys revoke, keys revoke --dry-run, keys set --note a"),
        ):
            for command in commands.split(", "):
                with self.subTest(command):
                    self.assertIn(f"did you mean {meant}?", self.fails(f"{command} {typo}"))
        for words in ("projects remove unrelated", "guards remove default"):
            self.assertNotIn("did you mean", self.fails(words))

    def test_a_warning_suggests_the_name_that_was_meant(self) -> None:
        self.said("keys create --models ehco", "did you mean echo")
        self.said("models import --echo --name tester")
        self.said("models import --echo --name tetser", "did you mean tester")

    def test_knowledge_bases_get_suggestions_and_state_a_lifetime(self) -> None:
        def errors(words: str, code: int = 0) -> str:
            access = {"IZAR_ADDRESS": self.endpoints[0], "IZAR_KEY": self.ready["key"], "IZAR_CA": self.ready["ca"]}
            return test_command_line.izar(f"knowledge {words}", code, **access).stderr

        self.assertEqual(errors("create 药品目录 --model echo"), "")
        self.assertIn("did you mean 药品目录?", errors("list 药品目路", 1))
        self.assertIn("did you mean 药品目录?", errors("create 药品目路 --model echo"))
        file = self.folder / "note.txt"
        file.write_text("Visitors leave at eight.")
        self.assertIn("erased 6 min 0 s after", errors(f"add 药品目录 {file} --expires-after 6m"))

    def test_the_resulting_expiry_is_printed(self) -> None:
        key = self.izar("keys create --expires 1y")
        self.assertEqual(round((key["policy"]["expires_ms"] / 1000 - time.time()) / 86400), 365)
        for command in ("keys create", "keys create --pair", f"keys set {key['id']}", "projects set brief"):
            self.assertNotIn("expires", self.said(f"{command} --expires never"))
            self.assertRegex(self.said(f"{command} --expires 6m"), r"It expires at .* UTC, in \d min")
        self.assertRegex(self.said("keys create --project brief --expires 1y"), r"Its project expires .* in \d min")
        self.assertIn("no unit for months", self.typed("keys create --expires 6mo").stderr)


class Deployments(Operator):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.izar(f"models import {GOLDEN}/drafts/qwen3.5 --name qwen")

    def plan(self, words: str) -> dict[str, Any]:
        done = self.typed(f"--json models deploy {words} --dry-run")
        self.assertTrue(done.stdout, done.stderr)
        plan = json.loads(done.stdout)
        self.assertEqual(done.returncode, 0 if plan["fits"] else 1, plan)
        return plan

    def test_a_label_that_no_agent_has_is_no_success(self) -> None:
        self.assertIn("has no label rack=r9", self.fails("models deploy echo --label rack=r9 --wait"))
        self.assertRegex(self.said("models list"), r"(?s)1 of 1 \(1 outdated\).*ready, outdated.*has no label rack=r9")
        self.assertIn("echo: 1 of 1 replicas are ready (1 outdated)", self.typed("doctor").stdout)
        self.assertTrue(self.openai().completions.create(model="echo", prompt="a", max_tokens=2).choices[0].text)
        self.assertEqual(self.izar("models deploy echo --no-label --wait")["ready"], 1)

    def test_a_second_value_of_a_label_is_no_alternative(self) -> None:
        done = self.typed("models deploy echo --label rack=r1 --label rack=r2 --dry-run")
        self.assertIn("takes one value", done.stderr)

    def test_a_deployment_is_changed_by_its_name_and_keeps_its_revision(self) -> None:
        first = self.izar("models import --echo --name base")["revision"]
        self.assertIn("created deployment prod", self.said("models deploy base --name prod --replicas 0"))
        self.assertNotEqual(self.izar("models import --echo --name base --first-ms 1")["revision"], first)
        self.izar("models alias live prod")
        for size, words in enumerate(("prod", "live", "prod --name prod"), 2):
            now = self.izar(f"models deploy {words} --max-batch {size}")
            self.assertEqual((now["name"], now["revision"], now["max_batch"]), ("prod", first, size))
        self.assertIn("there is no prod", self.fails("models deploy prod --name copy"))
        self.assertIn("did you mean prod?", self.fails("models deploy prdo"))
        self.said("models deploy base --replicas 0", "did you mean --name prod")
        self.said("models deploy base --name prdo --replicas 0", "did you mean prod")

    def test_a_dry_run_plans_every_option_and_changes_nothing(self) -> None:
        acts = self.izar("acts")
        self.assertRegex(self.said("models deploy qwen --dry-run"), r"(?s)would be created.*it fits.*Nothing was")
        self.assertIn("idle_after_s: 0 -> 60", self.said("models deploy echo --idle-after 1m --dry-run"))
        for options, reason in (
            ("--device cuda:63", "without a place"),
            ("--cache-mib 9000000", "free memory"),
            ("--memory-mib 9000000", "free memory"),
            ("--label rack=r9", "has no label"),
            ("--replicas 2 --apart", "has one already"),
            ("--split 16 --cache-mib 1", "will not start"),
        ):
            plan = self.plan(f"qwen {options}")
            self.assertIs(plan["fits"], False, options)
            self.assertIn(reason, plan["blocked"] + str(plan["notes"]))
        self.assertEqual(self.izar("acts"), acts)

    def test_a_dry_run_is_refused_like_the_order(self) -> None:
        self.izar("models alias second echo")
        self.izar("routes set mixed echo --fallback echo")
        for options in ("--name second", "--name mixed", "--draft echo", "--replicas 3 --max-replicas 2"):
            order = f"models deploy qwen {options}"
            self.assertEqual(self.fails(f"{order} --dry-run"), self.fails(order))

    def test_a_dry_run_counts_the_memory_of_other_deployments_but_not_its_own(self) -> None:
        half = f"--memory-mib {self.agent()['memory_bytes'] >> 21}"
        self.izar(f"models deploy echo --name large {half} --wait")
        self.assertFalse(self.plan(f"qwen {half}")["fits"])
        self.assertTrue(self.plan("large --max-batch 2")["fits"])
        self.izar("models undeploy large")
        until(lambda: self.plan(f"qwen {half}")["fits"])

    def test_plans_count_drafts(self) -> None:
        def cache_tokens(model: str, draft: str) -> int:
            plan = self.izar(f"models plan {model} --draft {draft}")
            return plan["servers"][0]["layouts"][0]["cache_tokens"]

        folder = f"{GOLDEN}/drafts/qwen3.5"
        for imported, local in (("mtp", "mtp"), ("qwen", folder)):
            self.assertGreater(self.plan(f"qwen --draft {imported}")["least_bytes"], self.plan("qwen")["least_bytes"])
            self.assertLess(cache_tokens("qwen", imported), cache_tokens("qwen", "none"))
            self.assertEqual(cache_tokens(folder, local), cache_tokens("qwen", imported))
        self.assertIn("no draft layers", self.fails(f"models plan {GOLDEN}/llama --draft mtp"))
