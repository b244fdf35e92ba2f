"""The steps of record.py that store what feature level 5 adds.

At this level, the other steps also store how the sites met, the recovery point, the partner's revoked certificates, the
audit records that a restored site gets back, load times, previous revisions, and which weights a backup holds.
"""

import shutil
import struct

from fixture import Query
from level3 import chat
from level4 import note_records
from recording import KEEP, TESTBED, Recording
from testbed import CONTROLLERS, ROOT, Testbed

RETIRED_SITE = "closed"
ACCEPTED_LACK = "b/capacity/echo"


def retire_a_site(testbed: Testbed) -> None:
    """Site a gives up its first partner, before it has met site b."""
    testbed.configure("a", partner="b")
    for node in CONTROLLERS["a"]:
        config = testbed.folder / f"{node}.toml"
        config.write_text(config.read_text().replace('site = "b"', f'site = "{RETIRED_SITE}"'))
    testbed.start("a-c1", "a-c2")
    testbed.until("the retirement", lambda: testbed.izar(f"sites retire {RETIRED_SITE} --yes"))
    testbed.stop("a-c1", "a-c2")


def accept_a_lack(recording: Recording) -> None:
    """The acceptance outlasts the lack, which ends when the agent returns."""
    testbed = recording.testbed
    testbed.stop("b-agent")
    testbed.until("the lack", lambda: testbed.izar(f"sites accept {ACCEPTED_LACK}"))
    testbed.start("b-agent")
    testbed.wait_for_models("b-c1", recording.keys["desk"], "echo")
    recording.settle()


def leave_and_return(recording: Recording) -> None:
    """Site b stops for maintenance, and site a takes over its quotas meanwhile."""
    testbed = recording.testbed
    testbed.until("site b to leave", lambda: testbed.izar("sites leave --grace-s 0", "b-c1"))
    testbed.stop("b-c1")
    recording.respond("billing")
    testbed.start("b-c1")
    testbed.until("site b to return", lambda: testbed.admin("sites")["standing"] == "joined")
    testbed.wait_for_models("b-c1", recording.keys["desk"], "echo")
    recording.settle()
    note_records(recording, "--event site_loss")


def add_calibrated_rounding(recording: Recording) -> None:
    """The agent keeps the result of calibrating, encrypted like the weights."""
    testbed, key = recording.testbed, recording.keys["research"]
    testbed.izar("models deploy tiny --name rounded --sites a --quant int4 --rounding calibrated --cache-mib 8")
    testbed.wait_for_models("a-c1", key, "rounded")
    assert list(testbed.folder.glob("a-agent/**/*.derived.calibration-*")), "the agent has not calibrated"
    # The text is left out, because a later release may calibrate in another way.
    body = {"model": "rounded", "prompt": "Branch 3", "max_tokens": 1}
    recording.fixture.site_a.append(Query("POST /v1/completions", key, body, ["model"]))


def add_early_v4_prompts(recording: Recording) -> None:
    """The first V4 has no text for the effort `high`, unlike later ones, so the number of tokens shows its format."""
    testbed = recording.testbed
    shutil.copytree(ROOT / "tests/golden/deepseek-v4-fp4", testbed.folder / "early")
    # The model never runs, and zeros take no room in the archive.
    for file in testbed.folder.glob("early/*.safetensors"):
        content = file.read_bytes()
        header_end = 8 + struct.unpack_from("<Q", content)[0]
        file.write_bytes(content[:header_end].ljust(len(content), b"\0"))
    with testbed.admin_client("a-c1") as client:
        client.post("/v1/models", json={"name": "early", "path": f"{TESTBED}/early"}).raise_for_status()
    testbed.izar("models deploy early --sites a --replicas 0")

    for effort in ("high", "max"):
        body = {"model": "early", "messages": [{"role": "user", "content": "hello"}], "reasoning_effort": effort}
        recording.fixture.site_a.append(Query("POST /tokenize", recording.keys["research"], body, ["count"]))


def add_former_documents(recording: Recording) -> None:
    """One file has left its knowledge base and still needs `documents`. Another was deleted, and restored."""
    testbed = recording.testbed
    for line in (f"tenants set archive {KEEP}", "projects set records --tenant archive"):
        testbed.izar(line)
    key = recording.create_key("records", "--project records")["key"]
    chatter = recording.create_key("chatter", "--project records --operations chat")["key"]
    store = "/v1/vector_stores/" + testbed.api(key, "POST /v1/vector_stores", {"model": "echo"})["id"]
    former, unused, deleted = (
        recording.upload("records", f"{name}.txt", f"This file is {name}.", "assistants")
        for name in ("former", "unused", "deleted")
    )
    testbed.api(key, f"POST {store}/files", {"file_id": former})
    testbed.until("the document", lambda: testbed.api(key, f"GET {store}/files/{former}")["status"] == "completed")
    testbed.api(key, f"DELETE {store}/files/{former}")
    for file, status in ((former, 403), (unused, 200)):
        message = {"role": "user", "content": [{"type": "file", "file": {"file_id": file}}]}
        query = Query("POST /v1/chat/completions", chatter, chat("echo", messages=[message]), ["model"])
        assert query.ask(testbed, "a-c1")["status"] == status, file
        recording.fixture.both_sites.append(query)

    backup = testbed.admin(f"backup --to {TESTBED}/undo")["kept_as"]
    testbed.api(key, f"DELETE /v1/files/{deleted}")
    testbed.izar(f"projects restore records {backup} --yes")
    files = testbed.api(key, "GET /v1/files")["data"]
    (restored,) = (file["id"] for file in files if file["filename"] == "deleted.txt")
    for path in ("/v1/files", f"/v1/files/{restored}/content"):
        recording.read("records", path)


def note_a_truncated_prompt(recording: Recording) -> None:
    """The provider counts five tokens in every prompt."""
    body = chat("mixed", "A long story. " * 1500)
    refusal = recording.testbed.request(recording.keys["support"], "POST /v1/chat/completions", body)
    assert refusal.status_code == 400, refusal.text
    note_records(recording, "--event prompt_truncated")
