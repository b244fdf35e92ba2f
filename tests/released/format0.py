"""Records the fixture of format 0, with a build of commit de988c2.

    IZAR=OLD_PROGRAM python format0.py FOLDER

Its two sites are not linked. They end as after a power cut:

- a-c1 has all rows, and has answered a request without a quorum;
- a-c2 stopped early, and lacks the end of the log;
- a-c3 has the log of a-c1, but only the rows of an empty site;
- b-c1 is a single controller that was restored once. Its last changes are only in its log.

The fixture has no certificates and no conversations, so it does not expire. The files golden* in its folder are
the golden backup, rows and batches of that commit.
"""

import re
import shutil
import signal
import ssl
import sys
from pathlib import Path
from typing import Any

import httpx
import tiny_model
from fixture import Fixture, Query, pack
from testbed import CONTROLLERS, TIMEOUT_S, Testbed

# The place of a backup is stored. This path leads to the testbed, wherever that is.
TESTBED = "/proc/self/cwd"
PACKED = ["a-c1", "a-c2", "a-c3", "a-agent", "b-c1", "pepper", "master.key", "backups"]
LISTINGS = ["tenants list", "projects list", "keys list", "models list"]


def main(target: Path) -> None:
    if (target / "data.tar.xz").exists():
        sys.exit(f"{target} has a fixture; a release is recorded only once")
    with Testbed() as testbed:
        recorder = Recorder(testbed)
        recorder.record_site_b()
        recorder.begin_site_a()
        recorder.add_turns()
        recorder.end_site_a()
        pack(testbed, PACKED, recorder.fixture, target)


def configure(testbed: Testbed, without: str) -> None:
    """Configures both sites, without the settings that match a pattern."""
    testbed.issue_certificates()
    for site, nodes in CONTROLLERS.items():
        testbed.configure(site, partner=None)
        for node in nodes:
            file = testbed.folder / f"{node}.toml"
            file.write_text(re.sub(f"(?m)^({without}).*\n", "", file.read_text()))


class Recorder:
    """Stores something of every kind, and notes the queries that read it."""

    def __init__(self, testbed: Testbed) -> None:
        self.testbed = testbed
        self.fixture = Fixture()
        self.keys = self.fixture.keys
        testbed.create_secrets()
        configure(testbed, without="kms|audit")

    def record_site_b(self) -> None:
        testbed = self.testbed
        self.start("b-c1")
        testbed.izar("tenants set stored --weight 2", "b-c1")
        revoked = self.create_key("b revoked", "", "b-c1")
        backup = testbed.admin(f"backup --to {TESTBED}/first", "b-c1")["kept_as"]
        testbed.stop("b-c1")
        shutil.rmtree(testbed.folder / "b-c1")
        testbed.izar(f"restore {backup} --config b-c1.toml")

        rows = (testbed.folder / "b-c1/state.redb").read_bytes()
        self.start("b-c1")
        testbed.izar("tenants set logged --weight 3", "b-c1")
        testbed.izar(f"keys revoke {revoked}", "b-c1")
        self.create_key("b", "", "b-c1")
        testbed.stop("b-c1")
        (testbed.folder / "b-c1/state.redb").write_bytes(rows)

    def begin_site_a(self) -> None:
        testbed = self.testbed
        self.start(*CONTROLLERS["a"])
        testbed.stop("a-c3")
        shutil.copy(testbed.folder / "a-c3/state.redb", testbed.folder / "empty.redb")
        self.start("a-c3")
        testbed.start("a-agent")
        tiny_model.write(testbed.folder / "tiny")
        for line in (
            "tenants set clinic --weight 7",
            "projects set desk --tenant clinic --class batch --deadline-ms 600000",
            "projects set triage --tenant clinic --available true",
            "models import --echo --name echo --next-ms 20",
            f"models import {TESTBED}/tiny --name tiny",
            "models deploy echo",
            "models deploy tiny --quant f32 --max-batch 3 --max-context 64 --cache-mib 5 --memory-mib 9 --apart",
            "models deploy echo --name elsewhere --replicas 2 --gpus 1 --label rack=r7",
            "models deploy echo --name gone",
            "models undeploy gone",
            "models alias parrot echo",
        ):
            testbed.izar(line)
        self.create_key("desk", "--project desk --max-concurrent 5 --note 前台")
        self.create_key("triage", "--project triage")
        for node in CONTROLLERS["a"]:
            testbed.wait_for_models(node, self.keys["desk"], "echo", "tiny")
        testbed.izar("agents cordon a-agent")
        testbed.izar("agents uncordon a-agent")

    def add_turns(self) -> None:
        """Turns that finish, are cancelled, are resumed, and lose their controller."""
        testbed = self.testbed
        body = {"model": "echo", "prompt": "hello", "max_tokens": 4}
        for _ in range(2):
            testbed.api(self.keys["desk"], "POST /v1/completions", body, headers={"Idempotency-Key": "once"})

        body |= {"prompt": "word " * 100, "max_tokens": 300, "stream": True}
        trust = ssl.create_default_context(cafile=testbed.folder / "pki/ca.pem")
        headers = {"Authorization": f"Bearer {self.keys['desk']}"}
        url = f"https://{testbed.address('a-c2', 'api')}/v1/completions"
        with httpx.Client(verify=trust, headers=headers, timeout=TIMEOUT_S, trust_env=False) as client:
            with client.stream("POST", url, json=body) as response:
                event = next(line for line in response.iter_lines() if line.startswith("id:"))
            self.wait_for_turns()
            resumed = {"Last-Event-ID": event.removeprefix("id:").strip()}
            testbed.request(self.keys["desk"], "POST /v1/completions", body, headers=resumed).raise_for_status()
            with client.stream("POST", url, json=body):
                testbed.stop("a-c2", how=signal.SIGKILL)
        self.start("a-c2")
        self.wait_for_turns()

    def end_site_a(self) -> None:
        testbed = self.testbed
        revoked = self.create_key("revoked", "")
        testbed.stop("a-c2")
        testbed.wait_for_models("a-c1", self.keys["desk"], "echo", "tiny")
        testbed.izar(f"keys revoke {revoked}")

        requests = [Query("GET /v1/models", self.keys["revoked"])]
        for model in ("parrot", "tiny"):
            body = {"model": model, "prompt": "Good morning", "max_tokens": 6, "temperature": 0}
            requests.append(Query("POST /v1/completions", self.keys["desk"], body, ["choices"]))
        self.fixture.site_a = requests + [Query(line) for line in LISTINGS]
        for query in self.fixture.site_a:
            query.answer = query.ask(testbed, "a-c1")
        self.wait_for_turns()
        testbed.izar(f"backup --with-models --to {TESTBED}/backups")

        testbed.wait_for_quorum("a-c3")
        testbed.stop("a-c3", how=signal.SIGKILL)
        shutil.copy(testbed.folder / "empty.redb", testbed.folder / "a-c3/state.redb")
        testbed.until("the loss of the quorum", lambda: testbed.admin("status")["leader"] is None)
        body = {"model": "echo", "prompt": "Anyone there?", "max_tokens": 4}
        response = testbed.request(self.keys["triage"], "POST /v1/completions", body).raise_for_status()
        self.fixture.ids["provisional turn"] = response.headers["X-Request-Id"]
        testbed.stop("a-agent")
        testbed.stop("a-c1", how=signal.SIGKILL)

    def start(self, *nodes: str) -> None:
        self.testbed.start(*nodes)
        for node in nodes:
            self.testbed.wait_for_quorum(node)

    def wait_for_turns(self) -> None:
        self.testbed.until("all turns to end", lambda: not self.testbed.admin("turns list --open")["turns"])

    def create_key(self, name: str, options: str, node: str = "a-c1") -> Any:
        created = self.testbed.admin(f"keys create {options}", node)
        self.keys[name] = created["key"]
        return created["id"]


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
