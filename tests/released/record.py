"""Records a release: its fixture, the names that it offers, and the checksums of its golden bytes.

    IZAR=RELEASED_PROGRAM python record.py NEW_FOLDER

Run it once, in a checkout of the release. It needs softhsm2, opensc, faketime, httpx and `clients/python`.
The fixture ends in the middle of its work, as after a power cut:

- a-c1 and a-c2 have all rows, and a-c3 has none, so it must replay the log;
- site b has not received the last changes of site a;
- a tuning job has a checkpoint, but no result;
- a-c1 has answered a request without a quorum.
"""

import base64
import hashlib
import json
import shutil
import signal
import struct
import sys
from pathlib import Path

import level3
import level4
import level5
import outside
import surface
import tiny_model
from fixture import Fixture, Query, differences, export_trails, job_events, losses_after, pack
from recording import KEEP, LEVEL, TESTBED, Recording
from testbed import CONTROLLERS, ROOT, Failure, Testbed, hsm

PACKED = [
    *["a-c1", "a-c2", "a-c3", "a-agent", "b-c1", "b-agent", "volume"],
    *["pki", "pepper", "master.key", "pin", "tokens"],
    *["backups", "export-a", "export-b", "proof.json"],
]


def main(target: Path) -> None:
    if target.exists():
        sys.exit(f"{target} exists; a release is recorded only once")
    target.mkdir()
    with Testbed() as testbed:
        pack(testbed, PACKED, Recorder(testbed).record(), target)
    (target / "surface.txt").write_text("".join(f"{name}\n" for name in sorted(surface.discover())))

    files = [ROOT / "tests/golden/signatures.json", *target.iterdir()]
    for folder in ("backup", "rows", "wire"):
        files += (ROOT / "tests/golden" / folder).iterdir()
    sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.relative_to(ROOT)}\n" for file in sorted(files)]
    (target / "SHA256SUMS").write_text("".join(sums))


class Recorder(Recording):
    """Stores something of every kind, and notes the queries that read it."""

    def record(self) -> Fixture:
        self.create_hsm()
        self.start_sites()
        level3.take_back_a_site(self)
        self.add_tenants()
        self.add_models()
        level4.merge_changes_of_both_sites(self)
        level5.accept_a_lack(self)
        level5.leave_and_return(self)
        level4.revert_a_change(self)
        self.add_conversations()
        self.add_documents()
        self.add_adapter()
        self.add_batch()
        self.add_image()
        self.add_removals()
        level3.add_accounts(self)
        level3.add_scaling(self)
        level3.add_routes(self)
        level3.add_guards(self)
        level3.add_end_users(self)
        level3.add_document_versions(self)
        level3.erase_a_project(self)
        level4.add_hosted_models(self)
        level4.add_withdrawals(self)
        level4.add_validation(self)
        level4.release_a_reservation(self)
        level4.count_refusals(self)
        level5.add_calibrated_rounding(self)
        level5.add_early_v4_prompts(self)
        level5.add_former_documents(self)
        level5.note_a_truncated_prompt(self)
        self.add_refusals()
        self.leave_site_b_behind()
        self.back_up()
        self.record_answers()
        self.leave_work_unfinished()
        return self.fixture

    def create_hsm(self) -> None:
        self.testbed.create_secrets()
        (self.testbed.folder / "tokens").mkdir()
        pin = (self.testbed.folder / "pin").read_text()
        self.testbed.run(*f"softhsm2-util --init-token --free --label izar --so-pin {pin} --pin {pin}".split())
        tool = f"pkcs11-tool --module {hsm()} --token-label izar --login --pin {pin}"
        for label in ("models", "bank"):
            self.testbed.run(*f"{tool} --keygen --key-type AES:32 --sensitive --label {label}".split())

    def start_sites(self) -> None:
        """Site a begins with a restore. That seals an audit segment, and makes a-c3 a member without starting it."""
        testbed = self.testbed
        level3.install_site_b_long_ago(testbed)
        testbed.configure("a", partner=None)
        testbed.start(*CONTROLLERS["a"])
        testbed.until("the level", lambda: testbed.admin("level")["usable"] == LEVEL)
        testbed.izar("audit hold inquiry --reason 'an inquiry' --since 2020-01-01")
        backup = testbed.admin(f"backup --to {TESTBED}/first")["kept_as"]
        testbed.stop(*CONTROLLERS["a"])
        for node in CONTROLLERS["a"]:
            shutil.rmtree(testbed.folder / node)
            testbed.izar(f"restore {backup} --config {node}.toml")
        level5.retire_a_site(testbed)

        testbed.configure("a", partner="b")
        testbed.configure("b", partner="a")
        outside.connect(testbed, *CONTROLLERS["a"], *CONTROLLERS["b"])
        testbed.start("a-c1", "a-c2", "a-agent", "b-c1", "b-agent")
        self.settle()
        testbed.until("the level at both sites", lambda: testbed.admin("level")["usable"] == LEVEL)
        testbed.izar("keys separation on")
        self.ids["audit key"] = testbed.izar("audit key").strip()

    def add_tenants(self) -> None:
        """Texts of `bank` are in a KMS envelope, and those of `clinic` on its own storage."""
        testbed = self.testbed
        (testbed.folder / "volume").mkdir()
        (testbed.folder / "words.txt").write_text('[deals] block\n并购计划\n[loans] refuse input "Ask us."\nmortgage\n')
        for line in (
            f"tenants set default {KEEP}",
            f"tenants set bank {KEEP} --kms-key bank --weight 4 --time-zone Europe/Berlin --context-mib 99",
            f"tenants set clinic {KEEP} --storage {TESTBED}/volume",
            "projects set desk --tenant bank --audit-texts true --class urgent --deadline-ms 300000",
            "projects set triage --tenant clinic --available true --cache repeatable",
            "projects set billing --tokens-per-day 900000 --replicated available",
            "projects set research",
            "filters set triage words.txt",
            "pki issue --cluster fixture --site a --role agent --node stolen --out tls",
            "pki revoke tls/stolen.pem",
            "alerts silence IzarBackupOld --reason 'no schedule yet'",
        ):
            testbed.izar(line)

        for project in ("desk", "triage", "billing", "research"):
            self.create_key(project, f"--project {project} --note 测试")
        self.create_key("scoped", "--operations models --networks 127.0.0.0/24 --expires 2100-01-01T00:00:00Z")
        self.create_key("revoked", "--calls-per-day 11 --requests-per-second 12 --burst 13 --concurrent-requests 14")
        pair = self.create_key("pair", "--project desk --pair --requests-per-second unlimited")
        self.keys["pair"] = f"{pair['access_key']}:{pair['key']}"
        rotated = testbed.admin(f"keys rotate {pair['id']}")
        self.keys["rotated pair"] = f"{pair['access_key']}:{rotated['key']}"

        for line in ("tenants list", "projects list", "keys list", "filters show triage"):
            self.fixture.both_sites.append(Query(line, ignored=["last_used_ms"]))
        self.fixture.site_a += [Query("audit holds"), Query("audit key"), Query("pki revoked")]

    def add_models(self) -> None:
        testbed = self.testbed
        tiny_model.write(testbed.folder / "tiny")
        # The command would resolve the path.
        with testbed.admin_client("a-c1") as client:
            order = {"name": "tiny", "path": f"{TESTBED}/tiny", "encrypt": True}
            client.post("/v1/models", json=order).raise_for_status()
        testbed.izar("models deploy tiny --sites a --quant f32 --cache-type f32 --cache-mib 8 --max-batch 3")
        testbed.izar("models import --echo --name echo")
        testbed.izar("models deploy echo")
        testbed.izar("models alias assistant echo")
        self.settle()
        testbed.wait_for_models("a-c1", self.keys["desk"], "echo", "tiny")
        testbed.wait_for_models("b-c1", self.keys["desk"], "echo")

        # An extra replica is given up if its agent starts late.
        self.fixture.site_a.append(Query("models list", ignored=["scaling"]))
        for key, text in (("triage", "a mortgage"), ("triage", "并购计划"), ("scoped", "hello")):
            body = {"model": "assistant", "messages": [{"role": "user", "content": text}], "max_tokens": 20}
            self.fixture.both_sites.append(Query("POST /v1/chat/completions", self.keys[key], body, ["choices"]))

    def add_refusals(self) -> None:
        """Each controller writes the reason for a refusal into its own audit trail, so the wording is a format."""
        for line in (
            f"keys remove {self.ids['desk']}",
            f"keys rotate {self.ids['desk']}",
            f"keys rotate {self.ids['pair']}",
            "keys revoke key-0000000000000000",
            "projects set desk --tenant clinic",
            "models alias tiny echo",
            "models alias other missing",
            "models deploy echo --name assistant",
            "models unalias missing",
            "models undeploy echo --yes",
            "models remove tiny --yes",
            "filters remove desk",
            "audit release missing",
            "models undeploy stopped --yes",
            "routes set echo busy",
            "routes set circle canary",
            "routes remove missing",
            "guards set missing names",
            "providers allow cloud missing",
            "models scale busy 3",
        ):
            try:
                self.testbed.izar(line)
            except Failure:
                continue
            raise AssertionError(f"izar {line} was not refused")

    def add_conversations(self) -> None:
        body = {"model": "echo", "prompt": "我的余额是多少？", "max_tokens": 4}
        turn = self.testbed.api(self.keys["pair"], "POST /api/v1/chat/complete", body)["data"]
        self.ids["audited turn"] = turn["request_id"]
        for key in ("pair", "rotated pair"):
            self.read(key, f"/api/v1/contexts/{turn['context_id']}")

        self.ids["enveloped response"] = first = self.respond("desk", instructions="Be exact.", metadata={"till": "3"})
        self.settle()
        second = self.respond("desk", node="b-c1", previous_response_id=first)
        self.respond("triage", store=True)
        background = f"GET /v1/responses/{self.respond('billing', background=True)}"
        self.testbed.until(
            "the background response", lambda: self.testbed.api(self.keys["billing"], background)["usage"]
        )
        self.respond("billing", node="b-c1")
        self.ids["erased response"] = self.respond("desk")

        # The number of input tokens shows that the whole conversation was read.
        more = {"model": "echo", "input": "And?", "max_output_tokens": 4, "previous_response_id": second}
        self.fixture.both_sites.append(
            Query("POST /v1/responses", self.keys["desk"], more | {"store": False}, ["usage"])
        )
        usage = "usage --project billing --from 2020-01-01 --to 2100-01-01"
        self.fixture.both_sites.append(Query(usage, ignored=["incomplete"]))
        self.fixture.site_a.append(Query(f"audit texts {turn['request_id']}"))
        self.fixture.site_a.append(Query(f"audit search --request {turn['request_id']}"))

    def add_documents(self) -> None:
        testbed = self.testbed
        key = self.keys["desk"]
        store = "/v1/vector_stores/" + testbed.api(key, "POST /v1/vector_stores", {"model": "echo"})["id"]
        documents = {"fees.md": "A transfer costs two euros.", "hours.txt": "柜台九点开门。", "broken.pdf": "%PDF-1.4"}
        for name, text in documents.items():
            file = self.upload("desk", name, text, "assistants")
            testbed.api(key, f"POST {store}/files", {"file_id": file, "attributes": {"name": name}})
        testbed.until("the documents", lambda: testbed.api(key, f"GET {store}")["status"] == "completed")

        for path in ("/v1/files", store, f"{store}/files"):
            self.read("desk", path)
        # Once by words, and once by the stored vectors.
        for weight in (0, 1):
            ranking = {"hybrid_search": {"embedding_weight": weight, "text_weight": 1 - weight}}
            body = {"query": "cost of a transfer", "ranking_options": ranking}
            self.fixture.both_sites.append(Query(f"POST {store}/search", key, body, ["data"]))

    def add_adapter(self) -> None:
        key = self.keys["research"]
        examples = [json.dumps({"text": f"Branch {n} closes at {n + 7}. " * 10}) for n in range(10)]
        self.ids["examples"] = self.upload("research", "examples.jsonl", "\n".join(examples), "fine-tune")
        job = f"/v1/fine_tuning/jobs/{self.tune(epochs=2)}"
        adapter = self.testbed.until("the adapter", lambda: self.testbed.api(key, f"GET {job}")["fine_tuned_model"])
        self.read("research", job)
        self.read("research", f"{job}/events")

        body = {"prompt": "Branch 3", "max_tokens": 1, "temperature": 0, "logprobs": 1}
        base = Query("POST /v1/completions", key, body | {"model": "tiny"}, ["choices"])
        tuned = Query("POST /v1/completions", key, body | {"model": adapter}, ["choices"])
        assert any(differences(base.ask(self.testbed, "a-c1"), tuned.ask(self.testbed, "a-c1"))), "nothing was learned"
        self.fixture.site_a += [base, tuned]

    def add_batch(self) -> None:
        key = self.keys["research"]
        line = {"method": "POST", "url": "/v1/completions", "body": {"model": "echo", "prompt": "hi", "max_tokens": 4}}
        lines = "\n".join(json.dumps(line | {"custom_id": name}) for name in ("first", "第二"))
        file = self.upload("research", "requests.jsonl", lines, "batch")
        body = {"input_file_id": file, "endpoint": line["url"], "completion_window": "24h"}
        body["output_expires_after"] = level3.LIFETIME
        batch = "/v1/batches/" + self.testbed.api(key, "POST /v1/batches", body)["id"]
        output = self.testbed.until("the batch", lambda: self.testbed.api(key, f"GET {batch}")["output_file_id"])
        self.read("research", batch)
        self.read("research", f"/v1/files/{output}")
        self.read("research", f"/v1/files/{output}/content")

    def add_image(self) -> None:
        testbed = self.testbed
        shutil.copytree(ROOT / "tests/golden/idefics3", testbed.folder / "sight")
        with testbed.admin_client("a-c1") as client:
            client.post("/v1/models", json={"name": "sight", "path": f"{TESTBED}/sight"}).raise_for_status()
        testbed.izar("models deploy sight --sites a --quant f32 --cache-type f32 --cache-mib 16")
        testbed.izar("models set sight --max-answer-tokens 2")
        testbed.wait_for_models("a-c1", self.keys["desk"], "sight")

        # 8 x 8 pixels.
        bitmap = struct.pack("<2sI4xIIiiHH24x", b"BM", 246, 54, 40, 8, 8, 1, 24) + bytes(range(192))
        image = {"type": "input_image", "image_url": f"data:image/bmp;base64,{base64.b64encode(bitmap).decode()}"}
        shown = self.respond("desk", model="sight", input=[{"role": "user", "content": [image]}], temperature=0)
        more = {"model": "sight", "input": "And?", "previous_response_id": shown, "store": False, "temperature": 0}
        self.fixture.site_a.append(Query("POST /v1/responses", self.keys["desk"], more, ["status"]))

    def add_removals(self) -> None:
        """Data that was stored after its tenant's erasure must stay."""
        for line in (f"tenants set pilot {KEEP}", "projects set trial --tenant pilot", "projects set unused"):
            self.testbed.izar(line)
        self.testbed.izar("projects remove unused")
        self.create_key("trial", "--project trial")
        self.respond("trial")
        self.upload("trial", "before.txt", "Erased.", "assistants")
        self.testbed.izar("tenants erase pilot -y")
        self.settle()
        self.respond("trial")
        self.upload("trial", "after.txt", "Kept.", "assistants")

    def leave_site_b_behind(self) -> None:
        self.settle()
        export_trails(self.testbed, "b-c1", self.ids["audit key"]).rename(self.testbed.folder / "export-b")
        self.testbed.stop("b-agent", "b-c1")
        try:
            self.testbed.izar(f"keys revoke {self.ids['revoked']}")
        except Failure as failure:
            assert "site b has not confirmed" in str(failure), failure
        self.read("revoked", "/v1/models")
        self.respond("desk")
        self.testbed.izar("routes weights canary echo=50 busy=50")

    def back_up(self) -> None:
        """The backup is older than two erasures, which a restore must repeat from the list beside it."""
        testbed = self.testbed
        self.respond("support", user="late")
        self.ids["backup"] = Path(testbed.admin(f"backup --to {TESTBED}/backups --with-models")["kept_as"]).name
        self.ids["tenant backup"] = Path(testbed.admin(f"tenants backup clinic --to {TESTBED}/backups")["kept_as"]).name
        testbed.api(self.keys["desk"], f"DELETE /v1/responses/{self.ids['erased response']}")
        testbed.izar("contexts remove support --user late --yes")
        testbed.izar(f"backup --to {TESTBED}/backups --incremental")

    def record_answers(self) -> None:
        testbed = self.testbed
        for query in self.fixture.both_sites + self.fixture.site_a:
            query.answer = query.ask(testbed, "a-c1")
        proof = testbed.until("a signed checkpoint", lambda: testbed.izar(f"audit prove {self.ids['audited turn']}"))
        (testbed.folder / "proof.json").write_text(proof)
        export_trails(testbed, "a-c1", self.ids["audit key"]).rename(testbed.folder / "export-a")

    def leave_work_unfinished(self) -> None:
        testbed = self.testbed
        self.ids["unfinished job"] = self.tune(epochs=900)

        def find_checkpoint() -> tuple[int, list[float]] | None:
            events = job_events(testbed, self.fixture)
            for name, data in events.items():
                if name.startswith("saved") and (losses := losses_after(events, data["step"])):
                    return data["step"], losses
            return None

        self.fixture.checkpoint_step, self.fixture.losses = testbed.until("a checkpoint", find_checkpoint)
        testbed.stop("a-c2", how=signal.SIGKILL)
        testbed.until("the loss of the quorum", lambda: testbed.admin("status")["leader"] is None)
        body = {"model": "echo", "prompt": "Anyone there?", "max_tokens": 4}
        response = testbed.request(self.keys["triage"], "POST /v1/completions", body).raise_for_status()
        self.ids["provisional turn"] = response.headers["X-Request-Id"]
        testbed.stop("a-agent")
        testbed.stop("a-c1", how=signal.SIGKILL)

    def tune(self, epochs: int) -> str:
        settings = {"n_epochs": epochs, "batch_size": 1, "rank": 2, "learning_rate_multiplier": 8}
        body = {"model": "tiny", "training_file": self.ids["examples"], "seed": 7, "hyperparameters": settings}
        return str(self.testbed.api(self.keys["research"], "POST /v1/fine_tuning/jobs", body)["id"])


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
