"""An operator's everyday commands, and what they say when something is wrong."""

import json
import os
import shutil
import signal
import subprocess
import time

from cluster import HELLO, IZAR, ROOT, Cluster, until


class Site(Cluster):
    OPTIONS = ""

    def typed(self, words):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()]
        return subprocess.run(line, capture_output=True, text=True)

    def warnings(self, words):
        done = self.typed(words)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stderr

    def agent(self):
        return self.izar("agents list")["agents"][0]


class Names(Site):
    def test_a_pair_is_found_by_its_access_key(self):
        pair = self.izar("keys create --pair")
        self.send(self.signed(pair)).raise_for_status()
        search = f"audit search --key {pair['access_key']} --event turn_opened"
        self.assertEqual(len(until(lambda: self.izar(f"{search} --since 1h")["records"])), 1)
        self.assertEqual(self.izar(f"{search} --until 1h")["records"], [])
        self.assertEqual(self.warnings(f"{search} --until 1h"), "")

    def test_mistyped_names_are_noticed(self):
        self.assertRegex(self.fails("audit search --event turn_close"), "no event `turn_close`.*`turn_closed`")
        self.assertIn("no such key", self.fails("audit search --key AK_0123456789abcdef"))
        self.assertIn("no project defualt", self.fails("audit search --project defualt"))
        for command in ("keys create", "projects set scoped"):
            self.assertIn("allows ehco", self.warnings(f"{command} --models echo,ehco"))
            self.assertEqual(self.warnings(f"{command} --models echo"), "")
            self.assertIn("already expired", self.warnings(f"{command} --expires 2020-01-01"))
            self.assertIn("all of 0.0.0.0/0", self.fails(f"{command} --networks 10.0.0.1/0"))
            self.assertNotIn("all of", self.warnings(f"{command} --networks 10.0.0.1,10.1.0.0/16"))

    def test_an_expiry_may_be_a_duration(self):
        expires = self.izar("keys create --expires 90d")["policy"]["expires_ms"] / 1000
        self.assertEqual(round((expires - time.time()) / 86400), 90)

    def test_only_empty_projects_are_removed_and_their_usage_stays(self):
        self.izar("tenants set bank")
        self.izar("projects set risk --tenant bank")
        key = self.izar("keys create --project risk")
        client = self.openai(key)
        file = client.files.create(file=("a.txt", b"a"), purpose="assistants")
        client.responses.create(model="echo", input="a", max_output_tokens=2, store=True)
        self.assertIn("projects remove risk", self.fails("tenants remove bank"))
        self.assertIn("it has files", self.fails("projects remove risk"))
        client.files.delete(file.id)
        for content in ("conversations", "keys"):
            advice = self.fails("projects remove risk").split(f"it has {content}; run izar ")[1]
            self.izar(advice.replace("--all", "--all --yes"))
        self.izar("projects remove risk")
        self.izar("tenants remove bank")

        self.assertNotIn("bank", self.typed("projects list").stdout + self.typed("tenants list").stdout)
        self.assertIn("risk", self.fails("keys create --project risk"))
        self.assertIn("bank", self.fails("projects set new --tenant bank"))
        self.assertIn(key["id"], json.dumps(self.izar("usage --project risk")))
        self.assertIn("cannot remove default", self.fails("projects remove default"))


class TwoSites(Site):
    OPTIONS = "--sites 2"

    @classmethod
    def config(cls, at):
        return cls.folder / f"cluster/{'ab'[at]}-c1/controller.toml"

    def test_removals_and_notes_reach_the_other_site(self):
        def is_listed(at):
            return any(project["id"] == "old" for project in self.izar("projects list", at)["projects"])

        self.izar("projects set old")
        until(lambda: is_listed(1))
        until(lambda: self.izar("projects remove old"))
        until(lambda: not is_listed(1))
        self.izar("projects set old", 1)
        until(lambda: is_listed(0))

        key = self.izar("keys create --project old --note first")["id"]
        self.izar(f"keys set {key} --note 心内科")
        until(lambda: any(one["note"] == "心内科" for one in self.izar("keys list", 1)["keys"]))


class Agents(Site):
    def test_logs_outlive_a_worker(self):
        os.kill(until(lambda: [one["pid"] for one in self.agent()["workers"] if one["numerics"]])[0], signal.SIGKILL)
        until(lambda: "SIGKILL" in self.typed("models logs echo").stdout)
        self.assertEqual(len(self.izar("models logs echo -n 1")["workers"][0]["lines"]), 1)
        self.assertIn("1..=200", self.fails("models logs echo -n 201"))
        self.assertIn("no worker of ehco", self.fails("models logs ehco"))

    def test_a_drain_without_room_ends(self):
        self.addCleanup(self.serve, "echo", "echo")
        self.addCleanup(self.izar, "agents uncordon a1")
        self.assertRegex(self.fails("agents drain a1 --timeout 1"), "is not empty: .*cannot be replaced.*--force")
        self.openai().completions.create(**HELLO)
        self.assertEqual(self.izar("agents drain a1 --force --within 0")["planned"], 0)
        until(lambda: not self.agent()["workers"])


class Clone(Site):
    def test_a_cloned_agent_is_refused_and_reported(self):
        original = self.folder / "cluster/a1/agent.toml"
        copy = original.with_name("clone.toml")
        copy.write_text(original.read_text().replace("a1/data", "a1/clone"))
        clone = self.enterContext(subprocess.Popen([f"{IZAR}-agent", "--config", copy]))
        self.addCleanup(clone.terminate)
        until(lambda: self.agent()["cloned"])
        kept = until(lambda: self.agent()["pid"])
        self.assertIn("FAILURE  agent: two agents have the name a1", self.typed("doctor").stdout)
        until(lambda: "IzarAgentCloned" in self.typed("alerts list").stdout)
        self.assertEqual(self.agent()["pid"], kept)
        clone.terminate()
        until(lambda: self.agent()["connected"] and not self.agent()["cloned"])


class Restore(Site):
    def test_a_restored_controller_says_who_restored_it_and_what_it_lacks(self):
        self.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        self.izar("projects set old")
        self.izar("projects remove old")
        backup = self.izar(f"backup --to {self.folder}")["kept_as"]
        self.stop()
        doctor = self.typed(f"doctor --config {self.config(0)}")
        self.assertEqual(doctor.returncode, 1)
        self.assertIn("FAILURE  controller", doctor.stdout)

        shutil.rmtree(self.config(0).with_name("data"))
        self.izar(f"restore {backup} --config {self.config(0)}")
        self.start()
        until(lambda: "izar restore" in self.typed("acts").stdout)
        self.assertRegex(self.typed("acts").stdout, rf"unix:\S+ \({os.getuid()}\).*izar restore")
        self.assertRegex(self.typed("status").stdout, r"life 2, term \d, applied \d{1,4};")
        self.assertIn("of the weights of tiny", self.typed("doctor").stdout)
        self.assertNotIn("old", self.typed("projects list").stdout)
