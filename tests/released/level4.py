"""The steps of record.py that store what feature level 4 adds.

At this level, the other steps also store conditional changes, deployments field by field, proven settings, and
refused calls that name their route or guard.
"""

import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from fixture import Query
from level3 import chat, chat_query
from outside import BLOCKED_NAME, WITHOUT_USAGE
from recording import KEEP, Recording

ALL_DAYS = "--from 2020-01-01 --to 2100-01-01"


def revert_a_change(recording: Recording) -> None:
    """The deployment `reverted` runs its previous settings, because its change fits on no agent."""
    testbed = recording.testbed
    testbed.izar("models deploy echo --name reverted --sites a --wait")

    def deployment() -> Any:
        return next(one for one in testbed.admin("models list")["deployments"] if one["name"] == "reverted")

    # A previous worker would keep serving.
    testbed.izar("models scale reverted 0")
    testbed.until("the worker to stop", lambda: not deployment()["workers"])
    testbed.izar("models deploy reverted --replicas 1 --label room=nowhere")
    testbed.until("the previous settings", lambda: deployment().get("failed_change", {}).get("reverted"))
    testbed.wait_for_models("a-c1", recording.keys["desk"], "reverted")
    recording.fixture.site_a.append(chat_query(recording.keys["desk"], chat("reverted")))


def merge_changes_of_both_sites(recording: Recording) -> None:
    """Each site changes `merged` while the other is down. Both changes hold, except for one conflict."""
    testbed = recording.testbed
    testbed.izar("models deploy echo --name merged --replicas 0")
    recording.settle()

    testbed.stop("b-c1")
    testbed.izar("models deploy merged --max-batch 5")
    testbed.izar("models set merged --max-answer-tokens 7")
    testbed.stop("a-c1", "a-c2")
    testbed.start("b-c1")
    testbed.wait_for_quorum("b-c1")
    testbed.izar("models set merged --max-answer-tokens 9 --truncate-inputs true", "b-c1")

    testbed.start("a-c1", "a-c2")
    recording.settle()
    note_records(recording, "--event conflict")
    testbed.wait_for_models("a-c1", recording.keys["desk"], "echo", "tiny")
    testbed.wait_for_models("b-c1", recording.keys["desk"], "echo")


def add_hosted_models(recording: Recording) -> None:
    """Placeholders, a hosted model with a weight, and an estimated charge."""
    testbed = recording.testbed
    (testbed.folder / "hosted.txt").write_text("[personal] pseudonymize mobile-number\nAnn Lee\n")
    for line in (
        f"tenants set agency {KEEP}",
        "projects set travel --tenant agency",
        "projects set estimated --tenant agency",
        "providers allow cloud travel",
        "providers allow cloud estimated",
        "filters set travel hosted.txt",
        "routes set moving cloud/large=50 echo=50 --fallback cloud/large --fallback echo",
    ):
        testbed.izar(line)
    key = recording.create_key("travel", "--project travel")["key"]

    personal = chat("mixed", "Call Ann Lee at 13800138000.")
    turn = testbed.request(key, "POST /v1/chat/completions", personal).raise_for_status().headers["X-Request-Id"]
    note_records(recording, f"--request {turn} --event turn_closed")
    recording.fixture.both_sites += [Query("filters show travel"), chat_query(key, personal)]
    # Each user keeps the target that the release chose.
    for number in range(8):
        recording.fixture.site_a.append(chat_query(key, chat("moving", user=f"traveller-{number}")))

    key = recording.create_key("estimated", "--project estimated")["key"]
    testbed.api(key, "POST /v1/chat/completions", chat("mixed", WITHOUT_USAGE))
    note_records(recording, "--event usage_estimated")
    recording.fixture.site_a.append(Query(f"usage --project estimated {ALL_DAYS}"))


def add_withdrawals(recording: Recording) -> None:
    """A knowledge base has records, a withdrawn and a reinstated document, and a reader."""
    testbed, key = recording.testbed, recording.keys["travel"]
    store = "/v1/vector_stores/" + testbed.api(key, "POST /v1/vector_stores", {"model": "echo"})["id"]

    def add(name: str, text: str) -> str:
        file = recording.upload("travel", name, text, "assistants")
        path = f"{store}/files/{file}"
        testbed.api(key, f"POST {store}/files", {"file_id": file})
        testbed.until("the document", lambda: testbed.api(key, f"GET {path}")["status"] == "completed")
        return path

    tours = (f"<tour><city>{city}</city><fare>{fare}</fare></tour>" for city, fare in (("Lhasa", 90), ("Xi'an", 40)))
    add("tours.xml", f"<tours>{''.join(tours)}</tours>")
    wrong = add("wrong.md", "# Ferries\n\nThe fare is 3 yuan.")
    right = add("right.md", "# Trains\n\nThe fare is 7 yuan.")
    for path in (f"{wrong}/withdraw", f"{right}/withdraw", f"{right}/reinstate"):
        testbed.api(key, f"POST {path}")

    reader = recording.create_key("reader", "--project travel --operations search,documents")["key"]
    original = f"/v1/files/{wrong.rpartition('/')[2]}/content"
    for path in (f"{store}/files", wrong, original, "/v1/files"):
        recording.read("reader", path)
    recording.fixture.both_sites.append(Query(f"POST {store}/search", reader, {"query": "fare"}, ["data"]))


def add_validation(recording: Recording) -> None:
    testbed, key = recording.testbed, recording.keys["research"]
    file = recording.upload("research", "held-out.jsonl", json.dumps({"text": "Branch 12 closes at 19."}), "fine-tune")
    files = {"training_file": recording.ids["examples"], "validation_file": file}
    body = {"model": "tiny", "seed": 7, "hyperparameters": {"n_epochs": 1, "rank": 2}, **files}
    job = "/v1/fine_tuning/jobs/" + testbed.api(key, "POST /v1/fine_tuning/jobs", body)["id"]
    testbed.until("the validated adapter", lambda: testbed.api(key, f"GET {job}")["fine_tuned_model"])
    recording.read("research", job)
    recording.read("research", f"{job}/events")


def release_a_reservation(recording: Recording) -> None:
    """A controller is killed during an answer, and the quota gets back what was not computed."""
    testbed = recording.testbed
    testbed.izar("projects set interrupted --tenant agency --tokens-per-day 9000")
    key = recording.create_key("interrupted", "--project interrupted")["key"]
    usage = f"usage --project interrupted {ALL_DAYS}"

    with ThreadPoolExecutor() as pool:
        pool.submit(testbed.request, key, "POST /v1/chat/completions", chat("busy", max_tokens=3000), "a-c2")
        search = "audit search --project interrupted --event turn_opened"
        testbed.until("the answer to begin", lambda: testbed.admin(search)["records"])
        testbed.stop("a-c2", how=signal.SIGKILL)
    testbed.start("a-c2")

    def is_released() -> bool:
        return any(0 < line["reserved_tokens"] < 3000 for line in testbed.admin(usage)["usage"])

    testbed.until("the reservation to be released", is_released)
    recording.settle()
    recording.fixture.site_a.append(Query(usage))


def count_refusals(recording: Recording) -> None:
    """A blocked request is found by its end user, and refusals are counted for the traffic history."""
    body = chat("ladder", f"Who is {BLOCKED_NAME}?", user="curious")
    refusal = recording.testbed.request(recording.keys["support"], "POST /v1/chat/completions", body)
    assert refusal.status_code == 400, refusal.text
    note_records(recording, "--user curious")
    note_records(recording, "--event refusals_counted")


def note_records(recording: Recording, options: str) -> None:
    """Waits until a search of the audit trail finds something, and notes a query that later records do not change."""

    def search() -> Any:
        return recording.testbed.admin(f"audit search {options}")["records"]

    recording.testbed.until(f"records of {options}", search)
    end = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 2))
    recording.fixture.site_a.append(Query(f"audit search {options} --until {end}"))
