"""The manners of the command line: help, completion, another machine, JSON and CSV."""

import codecs
import csv
import json
import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from cluster import IZAR, ROOT, Cluster, until


def izar(words, code=0, **variables):
    done = subprocess.run([IZAR, *words.split()], capture_output=True, env=os.environ | variables, encoding="utf-8")
    assert done.returncode == code, done
    return done


class Alone(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def shell(self, name, line):
        if not shutil.which(name):
            self.skipTest(f"install {name}")
        (self.folder / "_izar").write_text(izar(f"completions {name}").stdout)
        return subprocess.check_output([name, "-c", line], cwd=self.folder, text=True).split()

    def test_help_begins_with_dev_and_keeps_global_options_apart(self):
        self.assertEqual(re.findall(r"(?m)^  (\w+)", izar("--help").stdout)[0], "dev")
        shared = izar("keys create --help").stdout.partition("Global options:")[2].partition("\n\n")[0]
        self.assertEqual(re.findall(r"(?m)^ +--(\w+)", shared), ["json", "stale", "socket", "address", "ca", "key"])

    def test_bash_completes(self):
        line = "source ./_izar; COMP_WORDS=(izar keys rev) COMP_CWORD=2; _izar izar rev keys; echo $COMPREPLY"
        self.assertEqual(self.shell("bash", line), ["revoke"])

    def test_fish_completes(self):
        self.assertEqual(self.shell("fish", "source _izar; complete -C 'izar usage --cs'")[0], "--csv")

    def test_zsh_loads_its_completion(self):
        line = "autoload compinit; compinit -uD; source ./_izar && echo $_comps[izar]"
        self.assertEqual(self.shell("zsh", line), ["_izar"])

    def test_every_command_has_a_man_page(self):
        izar(f"man-pages {self.folder}")
        commands = re.findall(r"(?m)^#+ (izar(?: .*)?)$", (ROOT / "docs/reference/commands.md").read_text())
        self.assertEqual({page.stem for page in self.folder.iterdir()}, {one.replace(" ", "-") for one in commands})

    def test_dev_prints_its_ready_file_as_json(self):
        line = [IZAR, "dev", "--json", "--model", "echo", "--api-port", "0"]
        with subprocess.Popen(line, stdout=subprocess.PIPE) as dev:
            printed = dev.stdout.readline()
            dev.terminate()
        self.assertEqual(json.loads(printed)["model"], "echo")


class Remote(Cluster):
    OPTIONS = ""

    def remote(self, words, code=0, **variables):
        usual = {"IZAR_ADDRESS": self.endpoints[0], "IZAR_KEY": self.ready["key"], "IZAR_CA": self.ready["ca"]}
        return izar(words, code, **usual | {"IZAR_SOCKET": str(self.folder / "none")} | variables)

    def sheet(self, words):
        text = self.remote(f"{words} --csv").stdout
        self.assertTrue(text.encode().startswith(codecs.BOM_UTF8))
        return list(csv.DictReader(text[1:].splitlines()))

    def test_a_key_acts_under_its_own_name_and_roles(self):
        key = self.izar("keys create --roles security")
        flags = f"--address {self.endpoints[0].removeprefix('https://')} --key {key['key']} --ca {self.ready['ca']}"
        izar(f"{flags} projects create ward --deadline-ms 30s")
        self.assertRegex(self.remote("acts").stdout, f"key:{key['id']} from 127.0.0.1 +PUT /v1/projects/ward")
        self.assertIn("needs the system role", izar(f"models scale echo 2 {flags}", 1).stderr)

    def test_mistakes_in_the_connection_name_their_fix(self):
        izar(f"pki init --dir {self.folder}/other --cluster other")
        self.assertIn("IZAR_CA", self.remote(f"status --ca {self.folder}/other/ca.pem", 1).stderr)
        self.assertIn("IZAR_KEY", self.remote("status", 1, IZAR_KEY="").stderr)
        plain = self.endpoints[0].replace("https://", "http://")
        self.assertIn("use https://", self.remote("status", 1, IZAR_ADDRESS=plain).stderr)
        self.assertIn("add --address", self.remote("status --key k", 1, IZAR_ADDRESS="").stderr)
        self.assertIn("either", self.remote(f"--address {self.endpoints[0]} status --socket s", 2).stderr)
        self.assertIn("absolute path", self.remote("models import here --name m", 1).stderr)

    def test_files_travel_in_both_directions(self):
        self.remote(f"backup --to {self.folder}/backups")
        self.remote(f"audit export --to {self.folder}/export")
        self.remote(f"audit verify {self.folder}/export --key {self.izar('audit key')['public_key']}")
        kept = json.loads(self.remote(f"tenants backup default --to {self.folder}/tenant --json").stdout)
        self.remote(f"tenants restore default {kept['kept_as']}")

    def test_json_is_json(self):
        for words in ("status", "top", "doctor", "sites", "gpus", "level", "completions bash", "knowledge list"):
            json.loads(self.remote(f"{words} --json").stdout)
        answer = json.loads(self.remote("chat --json --once hello --max-tokens 3").stdout)
        self.assertEqual((answer["finish_reason"], answer["usage"]["completion_tokens"]), ("length", 3))
        self.assertEqual(answer["content"] + "\n", self.remote("chat --once hello --max-tokens 3").stdout)
        sample = {"name": "izar_replicas_missing", "labels": {"deployment": "echo"}, "value": 0}
        self.assertIn(sample, self.izar("metrics")["metrics"])
        self.remote("--json usage --csv", 2)

    def test_exports_are_whole_and_hold_no_formula(self):
        self.izar("tenants create bank --context-hours 2d")
        self.izar("projects create risk --tenant bank")
        for note in ("药房", "=1+1"):
            pair = self.izar(f"keys create --pair --project risk --note {note}")
            for _ in range(30):
                self.send(self.signed(pair)).raise_for_status()
            self.izar(f"keys revoke {pair['id']}")
        until(lambda: len(self.sheet("audit search --project risk --event turn_closed")) == 60)
        self.assertIn("药房", str(self.sheet("audit search --records --since 1h")))
        self.assertEqual(len(self.sheet("audit search --limit 3")), 3)

        self.izar("contexts remove risk --all --yes")
        self.izar("projects remove risk")
        *rows, total = self.sheet("usage --tenant bank --model echo --from 2d")
        self.assertEqual({(row["tenant"], row["note"]) for row in rows}, {("bank", "药房"), ("bank", "'=1+1")})
        self.assertEqual((total["day"], total["calls"], total["completion_tokens"]), ("total", "60", "240"))
        self.assertRegex(self.remote(f"usage --key {pair['access_key']}").stdout, r"\ntotal +30 ")

    def test_only_unknown_names_are_refused(self):
        for command, kind, known in (
            ("audit search --until 1d", "site", self.izar("sites")["site"]),
            ("usage --to 3d", "model", "echo"),
            ("usage --to 3d", "tenant", "default"),
            ("usage --to 3d", "key", self.ready["access_key"]),
        ):
            self.assertIn(f"no such {kind}", self.remote(f"{command} --{kind} typo", 1).stderr)
            self.assertEqual(self.remote(f"{command} --{kind} {known}").stderr, "")

    def test_a_reversed_period_is_refused(self):
        for command in ("usage --from 2026-12-30 --to 2026-12-01", "audit search --since 1h --until 2d"):
            self.assertIn("ends before it begins", self.remote(command, 1).stderr)

    def test_a_result_that_covers_less_than_was_meant_says_so(self):
        self.izar("keys create")
        for command, said in (
            ("audit search --since 2026-12-01 --until 2026-12-01", "--until is not included"),
            ("audit search --since 2999-01-01", "in the future"),
            ("history --since 2999-01-01", "in the future"),
            ("usage --from 2999-01", "in the future"),
            ("usage --from 1m", "counts minutes"),
        ):
            self.assertIn(said, self.remote(command, 1).stderr)
        for _ in range(2):
            self.remote("chat --once hello --max-tokens 1")
        for command in ("audit search", "acts", "turns list"):
            self.assertIn("only the newest 1", self.remote(f"{command} --limit 1").stderr)
            self.assertEqual([self.izar(f"{command} --limit {n}")["truncated"] for n in (1, 1000)], [True, False])
        for command in ("usage --from 2020-02-01 --to 2020-02-01", "usage --to 2020-02", "audit search --limit 9999"):
            self.assertEqual(self.remote(command).stderr, "")

    def test_a_key_whose_project_allows_none_of_its_operations_gets_a_warning(self):
        self.izar("projects set narrow --operations chat")
        create = "keys create --project narrow --operations"
        self.assertIn("allows none of its operations", self.remote(f"{create} embeddings").stderr)
        self.assertEqual(self.remote(f"{create} chat,embeddings").stderr, "")

    def test_a_path_in_the_wrong_place_is_explained(self):
        self.assertIn(f"- < {self.ready['ca']}", self.remote(f"keys revoke {self.ready['ca']}", 1).stderr)
        self.assertIn("is a folder", izar(f"backup verify {self.folder} --config {self.config(0)}", 1).stderr)
