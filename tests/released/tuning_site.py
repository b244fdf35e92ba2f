"""A site with one controller for tests of tuning jobs, whose daemons may be of any version."""

import json
import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from changing import Changing
from testbed import PROGRAMS, ROOT

JOBS = "/v1/fine_tuning/jobs"
WARDS = [f"Ward {number} has the extension 583{number}." for number in range(10)]


class TuningSite(Changing):
    """Serves the model in `folder` as `base`."""

    # Training gets only idle time, so a step of a real model crawls on a busy machine.
    timeout_s = 900

    def __init__(self, programs: Path = PROGRAMS, folder: Path = ROOT / "tests/golden/llama") -> None:
        super().__init__()
        self.launch("a-c1", programs)
        self.launch("a-agent", programs)
        self.wait_for_quorum("a-c1")
        self.key: str = self.admin("keys create")["key"]
        self.izar(f"models import {folder} --name base")
        self.izar("models deploy base --wait")

    def launch(self, node: str, programs: Path = PROGRAMS, wrapper: Sequence[str] = ()) -> None:
        """Starts a daemon, and first kills it if it runs."""
        if node in self.daemons:
            self.stop(node, how=signal.SIGKILL)
        self.write(node, ["a-c1"])
        program = programs / ("izar-agent" if node.endswith("agent") else "izar-controller")
        line = [*wrapper, str(program), "--config", str(self.folder / f"{node}.toml"), "--stdin-lifeline"]
        with (self.folder / f"{node}.log").open("ab") as log:
            self.daemons[node] = subprocess.Popen(
                line, cwd=self.folder, env=self.environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            )

    def print_logs(self) -> None:
        """Only the problems, because scripts show them after a success too."""
        for file in sorted(self.folder.glob("*.log")):
            for line in re.findall(r"(?im)^.*\b(?:warn|error)\b.*", file.read_text())[-10:]:
                print(file.name, line)

    def wait_for_level(self, level: int) -> None:
        self.until(f"level {level}", lambda: self.admin("level")["usable"] >= level)

    def tune(self, words: str) -> subprocess.CompletedProcess[str]:
        """Runs `izar tune`."""
        access = {"IZAR_ENDPOINT": f"https://{self.address('a-c1', 'api')}", "IZAR_CA": "pki/ca.pem"}
        line = [str(PROGRAMS / "izar"), "tune", *words.split()]
        variables = self.environment | access | {"IZAR_KEY": self.key}
        return subprocess.run(line, cwd=self.folder, env=variables, capture_output=True, text=True)

    def upload(self, texts: list[str], purpose: str = "fine-tune", key: str = "") -> str:
        files = {"file": ("a.jsonl", lines(texts).encode())}
        return str(self.api(key or self.key, "POST /v1/files", files=files, data={"purpose": purpose})["id"])

    def create(self, texts: list[str], validation_file: str | None = None, **hyperparameters: float) -> str:
        files = {"training_file": self.upload(texts), "validation_file": validation_file}
        body = {"model": "base", "seed": 1, "hyperparameters": {"n_epochs": 1} | hyperparameters, **files}
        return str(self.api(self.key, f"POST {JOBS}", body)["id"])

    def job(self, job: str) -> Any:
        return self.api(self.key, f"GET {JOBS}/{job}")

    def events(self, job: str, words: str = "") -> list[Any]:
        """Those whose message has these words, oldest first."""
        events = self.api(self.key, f"GET {JOBS}/{job}/events?limit=10000")["data"]
        return [event for event in reversed(events) if words in event["message"]]

    def wait_for_event(self, job: str, words: str, count: int = 1) -> None:
        self.until(words, lambda: len(self.events(job, words)) >= count)

    def ended(self, job: str, status: str = "succeeded") -> Any:
        """Waits for as long as the job makes progress, and returns it."""
        newest = None

        def has_moved() -> bool:
            return bool(self.job(job)["finished_at"] or self.events(job)[-1] != newest)

        while self.until("progress", has_moved) and not (found := self.job(job))["finished_at"]:
            newest = self.events(job)[-1]
        assert found["status"] == status, found
        return found

    def weights(self, job: str) -> bytes:
        route = f"GET /v1/fine_tuning/adapters/{self.ended(job)['fine_tuned_model']}/content"
        return self.request(self.key, route).raise_for_status().content


def lines(texts: list[str]) -> str:
    return "".join(json.dumps({"text": text}) + "\n" for text in texts)
