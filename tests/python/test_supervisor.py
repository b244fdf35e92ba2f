"""Nothing fails unseen: a planted panic in each kind of task, damaged files, and a failing KMS."""

import json
import signal
import unittest
from functools import partial

from changing import CHAT, Changing
from fixture import unpack
from testbed import ROOT, TIMEOUT_S, Testbed

CONTROLLER, AGENT = "a-c1", "a-agent"
TURN = {"model": "echo", "input": "hi", "max_output_tokens": 16}
ENDS = {"failed", "completed", "incomplete"}


def wait_for_alert(bed, rule, words, node=CONTROLLER):
    def fires():
        alerts = bed.admin("alerts list", node)["alerts"]
        return any((one["rule"], one["status"]) == (rule, "firing") and words in one["detail"] for one in alerts)

    bed.until(f"{rule} with {words}", fires)


class Planted(unittest.TestCase):
    def setUp(self):
        self.bed = bed = self.enterContext(Changing())
        self.panics = bed.folder / "panics"
        self.panics.mkdir()
        bed.environment["IZAR_TEST_PANICS"] = str(self.panics)
        bed.begin(CONTROLLER, AGENT)
        self.key = bed.deploy()

    def plant(self, task):
        (self.panics / task).touch()

    def api(self, route, body=None, **options):
        return self.bed.api(self.key, route, body, **options)

    def upload(self, name, text, purpose):
        return self.api("POST /v1/files", data={"purpose": purpose}, files={"file": (name, text.encode())})["id"]

    def test_a_vital_task_ends_its_process(self):
        bed = self.bed
        for node, task in ((AGENT, "gpu-health"), (CONTROLLER, "agents")):
            self.plant(task)
            self.assertEqual(bed.daemons[node].wait(TIMEOUT_S), -signal.SIGABRT)
            self.assertRegex(bed.log(node), f"a vital task has ended.*task={task}")
            bed.stop(node)
        self.plant("gpu-reader")
        bed.start(AGENT)
        self.assertEqual(bed.daemons[AGENT].wait(TIMEOUT_S), -signal.SIGABRT)

    def test_a_loop_starts_again_and_raises_an_alert(self):
        bed = self.bed
        for task in ("planner", "monitor", "alerts", "troubles"):
            self.plant(task)
        for task in ("planner", "monitor", "alerts"):
            wait_for_alert(bed, "IzarTaskFails", task)
        wait_for_alert(bed, "IzarAgentTaskFails", "troubles")
        metrics = bed.izar("metrics")
        self.assertIn('izar_alarm{kind="task"} 1', metrics)
        self.assertIn('izar_agent_alarm{agent="a-agent",kind="task"} 1', metrics)

        bed.izar("models deploy echo --name later")
        bed.wait_for_models(CONTROLLER, self.key, "later")

    def test_a_request_or_a_session_fails_alone(self):
        bed = self.bed

        def refusal(task):
            # The end of the previous turn may take the panic instead.
            self.plant(task)
            answer = bed.request(self.key, "POST /v1/chat/completions", CHAT)
            return answer.is_error and (answer.status_code, answer.json()["error"]["code"])

        for task in ("request", "turn", "answer"):
            self.assertEqual(bed.until("a failure", partial(refusal, task)), (500, "internal_error"))
            self.api("POST /v1/chat/completions", CHAT)

        # In the middle of an answer, its turn must be closed.
        long = self.api("POST /v1/responses", TURN | {"max_output_tokens": 30_000, "background": True})
        bed.until("the answer", lambda: self.api(f"GET /v1/responses/{long['id']}")["status"] == "in_progress")
        self.plant("answer")
        bed.until("its record", lambda: "failed" in bed.izar("turns list"))

        self.plant("agent-session")
        wait_for_alert(bed, "IzarTaskFails", "agent-session")
        bed.until("a new session", lambda: self.api("POST /v1/chat/completions", CHAT))

    def test_a_job_fails_and_the_next_one_runs(self):
        store = self.api("POST /v1/vector_stores", {"model": "echo"})["id"]
        line = {"custom_id": "1", "method": "POST", "url": "/v1/chat/completions", "body": CHAT}
        lines = self.upload("lines.jsonl", json.dumps(line), "batch")
        batch = {"input_file_id": lines, "endpoint": line["url"], "completion_window": "24h"}

        def fails(path, body):
            route = f"GET {path}/{self.api(f'POST {path}', body)['id']}"
            return self.bed.until("its end", lambda: {self.api(route)["status"]} & ENDS) == {"failed"}

        def document():
            return {"file_id": self.upload("notes.txt", "Ward notes.", "assistants")}

        for task, path, body in (
            ("document", f"/v1/vector_stores/{store}/files", document),
            ("batch", "/v1/batches", lambda: batch),
            ("batch-line", "/v1/batches", lambda: batch),
            ("background-response", "/v1/responses", lambda: TURN | {"background": True}),
        ):
            self.plant(task)
            self.assertEqual([fails(path, body()), fails(path, body())], [True, False], task)


class Neighbours(unittest.TestCase):
    def test_what_the_scrub_finds_raises_an_alert(self):
        bed = self.enterContext(Changing())
        for node in (CONTROLLER, AGENT):
            bed.write(node, [CONTROLLER])
            with (bed.folder / f"{node}.toml").open("a") as config:
                config.write("scrub.pause_s = 1\n")
        bed.start(CONTROLLER, AGENT)
        bed.wait_for_quorum(CONTROLLER)
        bed.izar(f"models import {ROOT}/tests/golden/idefics3 --name tiny")
        bed.izar("models deploy tiny --quant f32 --cache-type f32 --cache-mib 16")
        bed.wait_for_models(CONTROLLER, bed.admin("keys create")["key"], "tiny")

        for node, rule in ((AGENT, "IzarAgentDataDamaged"), (CONTROLLER, "IzarDataDamaged")):
            weights = max((bed.folder / node / "blobs").iterdir(), key=lambda file: file.stat().st_size)
            weights.chmod(0o600)
            with weights.open("r+b") as file:
                file.write(b"rot")
            wait_for_alert(bed, rule, weights.name)

    def test_a_failing_kms_raises_an_alert_until_it_works_again(self):
        bed = self.enterContext(Testbed())
        fixture = unpack(bed, "0.2.0")
        (token,) = (bed.folder / "tokens").iterdir()
        removed = token.rename(bed.folder / "removed")
        with (bed.folder / "b-c1.toml").open("a") as config:
            config.write("alerts.rules.IzarKmsFails.for_s = 0\n")
        bed.start("b-c1")
        bed.wait_for_quorum("b-c1")
        bed.request(fixture.keys["desk"], f"GET /v1/responses/{fixture.ids['enveloped response']}", node="b-c1")
        wait_for_alert(bed, "IzarKmsFails", "key `bank`", "b-c1")

        removed.rename(token)
        bed.until("the recovery, without a request", lambda: "kms" not in bed.admin("status", "b-c1")["alarms"])
