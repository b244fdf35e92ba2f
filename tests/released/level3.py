"""The steps of record.py that store what feature level 3 adds.

Archived usage needs 200,000 tallies, and the marks of a sweep last only while it runs. Golden rows cover those.
"""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from fixture import Query
from outside import BLOCKED_NAME
from recording import KEEP, LEVEL, TESTBED, Recording
from testbed import Testbed

# Longer than the fixture's CA is valid.
LIFETIME = {"anchor": "created_at", "seconds": 20 * 365 * 86400}


def install_site_b_long_ago(testbed: Testbed) -> None:
    """Issues the certificates too. Site b stops for a year, so confirming the date expires its first audit records."""
    testbed.configure("b", partner=None)
    config = testbed.folder / "b-c1.toml"
    config.write_text(config.read_text().replace("retention_days = 36500", "retention_days = 90"))
    library = testbed.run("faketime", "now", "printenv", "LD_PRELOAD").strip()
    present = testbed.environment
    testbed.environment = present | {"LD_PRELOAD": library, "FAKETIME": "-1y", "DONT_FAKE_MONOTONIC": "1"}
    testbed.issue_certificates()
    testbed.start("b-c1")
    testbed.environment = present
    testbed.until("the level", lambda: testbed.admin("level", "b-c1")["usable"] == LEVEL)
    testbed.until("the date", lambda: testbed.admin("clock", "b-c1")["confirmed"])
    # The other site's copy of a trail does not verify if it begins within the first checkpoint.
    testbed.until("a checkpoint", lambda: testbed.admin("audit search --event checkpoint", "b-c1")["records"])
    testbed.stop("b-c1")

    shutil.rmtree(testbed.folder / "tls")
    testbed.issue_certificates()
    testbed.start("b-c1")
    testbed.until("the long stop to be noticed", lambda: not testbed.admin("clock", "b-c1")["confirmed"])
    confirm = f"clock confirm {time.strftime('%Y-%m-%dT%H:%MZ', time.gmtime())} --yes"
    testbed.until("the confirmation", lambda: testbed.izar(confirm, "b-c1"))
    testbed.until("the expiry", lambda: testbed.admin("audit search --event trail_expired", "b-c1")["records"])
    testbed.stop("b-c1")


def take_back_a_site(recording: Recording) -> None:
    """Site a adopts a copy of site b, and then the real one again."""
    testbed = recording.testbed
    config = (testbed.folder / "b-c1.toml").read_text()
    config = config.replace('data_dir = "b-c1"', 'data_dir = "copy"').replace("b-c1.sock", "copy.sock")
    for purpose in ("quic", "api", "partner"):
        config = config.replace(testbed.address("b-c1", purpose), testbed.address("copy", purpose))
    (testbed.folder / "copy.toml").write_text(config)
    backup = testbed.admin(f"backup --to {TESTBED}/copied", "b-c1")["kept_as"]
    testbed.izar(f"restore {backup} --config copy.toml")

    def adopt(cause: str) -> bool:
        leader = testbed.admin("status")["leader"]
        problems = [one for one in testbed.admin("sites", leader)["partner"]["problems"] if cause in one]
        return bool(problems and testbed.izar(f"sites adopt {problems[0].split()[-1]}", leader))

    testbed.start("copy")
    testbed.until("the copy", lambda: adopt("two clusters are running as site b"))
    testbed.wait_for_partner("copy")
    testbed.until("the displaced site", lambda: adopt("a later life has replaced"))
    testbed.stop("copy")
    recording.settle()


def add_accounts(recording: Recording) -> None:
    """Display names, a name that another tenant has freed, an administrator's act, and a key's last use."""
    testbed = recording.testbed
    for line in (
        f"tenants set shop {KEEP} --display-name 商店",
        "projects set support --tenant shop --display-name 客服部",
        "projects set idle",
        "projects remove idle",
        "projects set idle --tenant shop",
    ):
        testbed.izar(line)
    recording.create_key("support", "--project support")
    officer = recording.create_key("officer", "--roles security,audit")
    idle = testbed.api(officer["key"], "POST /admin/v1/keys", {"project": "idle"})
    testbed.api(idle["key"], "POST /v1/chat/completions", chat("echo"))

    recording.fixture.both_sites.append(Query(f"keys identify {idle['key']}"))
    recording.fixture.site_a.append(Query(f"audit search --key {officer['id']}"))
    # The restore at the beginning has left a gap in site a's usage.
    recording.fixture.site_a.append(Query("usage --project idle --monthly --from 2020-01-01 --to 2100-01-01"))


def add_scaling(recording: Recording) -> None:
    """The deployment `busy` gets a second replica, and still has it when the fixture ends."""
    testbed, key = recording.testbed, recording.keys["support"]
    testbed.izar("models import --echo --name busy --next-ms 20")
    testbed.izar("models deploy busy --sites a --quant int4-experts --max-batch 1")
    testbed.izar("models set busy --max-replicas 2 --scale-up-after 1s --scale-down-after 1d --truncate-inputs true")
    testbed.wait_for_models("a-c1", key, "busy")
    search = "audit search --event scaled"

    def overload() -> Any:
        with ThreadPoolExecutor() as pool:
            bodies = [chat("busy", max_tokens=80)] * 4
            list(pool.map(lambda body: testbed.api(key, "POST /v1/chat/completions", body), bodies))
        return testbed.admin(search)["records"]

    testbed.until("a second replica", overload)
    end = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 2))
    recording.fixture.site_a.append(Query(f"{search} --until {end}"))


def add_routes(recording: Recording) -> None:
    for line in (
        "models deploy echo --name stopped --replicas 0",
        "routes set canary echo=60 busy=40",
        "routes set ladder stopped --fallback echo",
        "routes set mixed stopped --fallback cloud/large",
        "routes set removed echo --fallback busy",
        "routes remove removed",
        "providers allow cloud support --documents",
        "providers allow cloud research",
        "providers deny cloud research",
    ):
        recording.testbed.izar(line)

    fixture = recording.fixture
    fixture.both_sites += [Query("routes list", ignored=["traffic"]), Query("providers list", ignored=["url"])]
    for key, route in (("support", "ladder"), ("support", "mixed"), ("support", "removed"), ("research", "mixed")):
        fixture.both_sites.append(chat_query(recording.keys[key], chat(route)))
    # Each user keeps the target that the release chose.
    for number in range(8):
        fixture.site_a.append(chat_query(recording.keys["support"], chat("canary", user=f"visitor-{number}")))


def add_guards(recording: Recording) -> None:
    testbed, key = recording.testbed, recording.keys["support"]
    (testbed.folder / "numbers.txt").write_text("[cards] block bank-card\n[personal] mask id-number mobile-number\n")
    for line in (
        "filters set support numbers.txt",
        "guards set support names --answers",
        "guards set idle names --fail-open",
        "guards set research names",
        "guards remove research --yes",
    ):
        testbed.izar(line)

    queries = recording.fixture.both_sites
    queries += [Query("guards list"), Query("filters show support")]
    for text in (f"Who is {BLOCKED_NAME}?", "Charge 4111 1111 1111 1111.", "Call 138 0013 8000."):
        queries.append(chat_query(key, chat("echo", text)))


def add_end_users(recording: Recording) -> None:
    """Of the user `leaver`, only what came after the erasure must stay."""
    testbed, key = recording.testbed, recording.keys["support"]
    first = {"metadata": {"topic": "returns"}, "items": [{"role": "user", "content": "我想退货。"}]}
    conversation = testbed.api(key, "POST /v1/conversations", first)["id"]
    path = f"/v1/conversations/{conversation}"
    recording.ids["user's response"] = recording.respond("support", user="顾客", conversation=conversation)
    testbed.api(key, f"POST {path}", {"metadata": {"topic": "refunds"}})
    recording.read("support", path)
    recording.read("support", f"{path}/items")

    background = recording.respond("support", user="顾客", background=True)
    recording.ids["user's background response"] = background
    testbed.until("the background response", lambda: testbed.api(key, f"GET /v1/responses/{background}")["usage"])

    recording.respond("support", user="leaver")
    testbed.izar("contexts remove support --user leaver --yes")
    recording.respond("support", user="leaver")
    recording.fixture.both_sites.append(Query("contexts export support --user leaver"))
    recording.fixture.site_a.append(Query("audit search --user 顾客"))


def add_document_versions(recording: Recording) -> None:
    """A renamed knowledge base has a document that replaced another, expires, and got new attributes."""
    testbed, key = recording.testbed, recording.keys["support"]
    store = "/v1/vector_stores/" + testbed.api(key, "POST /v1/vector_stores", {"model": "echo"})["id"]

    def add(price: int, **fields: Any) -> str:
        table = f"# Prices\n\n| service | yuan |\n| --- | --- |\n| delivery | {price} |\n"
        expiry = {f"expires_after[{name}]": str(value) for name, value in LIFETIME.items()}
        file = recording.upload("support", "prices.md", table, "assistants", **expiry)
        testbed.api(key, f"POST {store}/files", {"file_id": file, **fields})
        testbed.until("the document", lambda: testbed.api(key, f"GET {store}/files/{file}")["status"] == "completed")
        return file

    newest = add(8, replaces=add(6, attributes={"state": "draft"}))
    testbed.api(key, f"POST {store}/files/{newest}", {"attributes": {"state": "final"}})
    testbed.api(key, f"POST {store}", {"name": "价目表", "metadata": {"owner": "sales"}})
    for path in ("/v1/files", store, f"{store}/files"):
        recording.read("support", path)
    recording.fixture.both_sites.append(Query(f"POST {store}/search", key, {"query": "delivery"}, ["data"]))


def erase_a_project(recording: Recording) -> None:
    """The erasure interrupts an answer, and spares the tenant's other projects."""
    testbed = recording.testbed
    testbed.izar("projects set survey --tenant shop")
    key = recording.create_key("survey", "--project survey")["key"]
    recording.respond("survey")
    recording.upload("survey", "before.txt", "Erased.", "assistants")
    with ThreadPoolExecutor() as pool:
        body = {"model": "busy", "input": "?", "max_output_tokens": 200}
        pool.submit(testbed.request, key, "POST /v1/responses", body)
        search = "audit search --project survey --event turn_opened"
        testbed.until("the answer to begin", lambda: len(testbed.admin(search)["records"]) == 2)
        testbed.izar("projects erase survey -y")
    recording.settle()
    recording.respond("survey")


def chat_query(key: str, body: dict[str, Any]) -> Query:
    return Query("POST /v1/chat/completions", key, body, ["model", "choices"])


def chat(model: str, text: str = "hello", **fields: Any) -> dict[str, Any]:
    return {"model": model, "messages": [{"role": "user", "content": text}], "max_tokens": 4, **fields}
