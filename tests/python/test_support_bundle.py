"""A support bundle explains a crash loop on another server, and holds nothing that an engine has quoted."""

import json
import os
import re
import tarfile
from unittest.mock import patch

import openai
from cluster import until
from engines import ROOT, mock
from test_engines import Mocked
from test_sick_workers import CRASH, ERROR

PROMPT = [4321, 1234, 4321]
QUOTE = "4321, 1234"
CAUSE = "ERROR | libcudart.so.12: cannot open shared object file"


class Bundle(Mocked):
    def bundle(self, name, options=""):
        """What the command says, and the archive's files."""
        to, settings = self.folder / name, self.agents["g1"].folder / "agent.toml"
        with patch.dict(os.environ, PATH=f"{self.folder}:{os.environ['PATH']}"):
            made = self.izar(f"support-bundle --to {to} --agent-config {settings} {options}")
        with tarfile.open(to) as archive:
            return made, {one.name.split("/", 1)[1]: archive.extractfile(one).read().decode() for one in archive}

    def workers(self, agent):
        return next(one["workers"] for one in self.izar("agents list")["agents"] if one["agent"] == agent)

    def test_it_has_the_cause_and_no_prompt(self):
        report = self.folder / "kernels"
        report.write_text("FAILED attention\n")
        settings = self.folder / "cluster/a1/agent.toml"
        settings.write_text(settings.read_text().replace("[engine]", f'[engine]\nkernel_report = "{report}"'))
        self.agents = {
            "g1": self.join("g1", mock("vllm") + "# vllm --api-key hunter2\n"),
            "g2": self.join("g2", mock("sglang"), env={"MOCK_FAIL": CAUSE}),
            "g3": self.join("g3", ""),
        }
        self.agents.pop("g3").process.kill()
        journalctl = self.folder / "journalctl"
        journalctl.write_text(f"#!/bin/sh\ncat {self.agents['g1'].folder}/log\n")
        journalctl.chmod(0o755)

        self.izar("models deploy novel --engine sglang --name broken")
        self.deploy("novel --engine vllm")
        self.izar("routes set front m")
        self.addCleanup(self.izar, "routes remove front")
        (self.agents["g1"].folder / "fault").touch()
        for poison in (ERROR, CRASH):
            with self.assertRaises(openai.APIStatusError):
                self.complete([poison, *PROMPT])
        until(lambda: self.workers("g2")[0]["restarts"] > 1)
        self.izar("models undeploy broken")
        until(lambda: not self.workers("g2"))

        made, files = self.bundle("plain")
        self.assertIn(CAUSE, files["agents/g2/workers.txt"])
        self.assertEqual(files["agents/g2/kernels.txt"], report.read_text())
        self.assertRegex(files["agents/g1/workers.txt"], r"exit status: 1.*\(engine output left out\)")
        self.assertIn("front", files["routes.json"])
        self.assertIn("broken", files["changes.json"])
        self.assertEqual([gap.split(":")[0] for gap in made["missing"]], ["agents/g3/"])
        self.assertIn("agents/g3/", files["missing.txt"])
        page = (ROOT / "docs/operating.md").read_text().split('<a id="support-bundle">')[1]
        for name, text in files.items():
            with self.subTest(name):
                self.assertNotRegex(text, f"{QUOTE}|hunter2|sk-izar-")
                self.assertIn(re.sub(r"^(config/|explained/).*|^agents/\w+", r"\1", name) + "`", page)
                if name.endswith(".json"):
                    json.loads(text)

        _, files = self.bundle("whole", "--engine-output")
        quoting = {name.split("/")[0] for name, text in files.items() if QUOTE in text}
        self.assertLessEqual({"agents", "journal.txt", "explained"}, quoting)
        self.assertIn("may quote prompts", files["about.txt"])
