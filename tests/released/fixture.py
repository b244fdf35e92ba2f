"""A fixture: the files that a release has stored, and what that release answered about them."""

import dataclasses
import hashlib
import json
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import outside
from testbed import CONTROLLERS, ROOT, Failure, Testbed

RELEASES = {version: ROOT / "tests/released" / version for version in ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0")}
# Fields that describe running processes, what they can read now, or a single request, not stored data.
TRANSIENT = {"workers", "ready", "unplaced", "unmet", "here", "bytes_here", "stored_in_4_bits"}
# Losses, scores and log probabilities depend a little on the processor and the kernels.
TOLERANCE = 0.01
# The echo model's answers to prompts that Izar writes differently since that release: a masked number is a label.
CHANGED_PROMPTS = {("0.3.0", "Call 138 0013 8000."): " boy would own form"}


@dataclasses.dataclass
class Query:
    """A command of `izar`, or with a `key` a request to the API, and the release's answer."""

    line: str
    key: str | None = None
    body: Any = None
    # If set, only these fields of the response count.
    fields: list[str] | None = None
    answer: Any = None
    # Fields of a command's answer, at any depth, that differ between runs or sites.
    ignored: list[str] = dataclasses.field(default_factory=list)

    def ask(self, testbed: Testbed, node: str) -> Any:
        if self.key is None:
            return json.loads(testbed.izar(f"--json {self.line}", node), object_hook=self.stored_part)
        response = testbed.request(self.key, self.line, self.body, node)
        if not response.is_success:
            return {"status": response.status_code}
        if response.headers["Content-Type"] != "application/json":
            return {"status": response.status_code, "sha256": hashlib.sha256(response.content).hexdigest()}
        body = {name: value for name, value in response.json().items() if self.fields is None or name in self.fields}
        return {"status": response.status_code, "body": body}

    def stored_part(self, fields: dict[str, Any]) -> dict[str, Any]:
        if "incomplete" in fields:
            # Usage has this gap only while the other site is out of reach.
            fields["incomplete"] = [gap for gap in fields["incomplete"] if gap["reason"] != "other_site"]
        if self.line.startswith("audit search --key ") and "records" in fields:
            # Up to 0.5.0, this search left out what other administrators had done to the key.
            fields["records"] = [record for record in fields["records"] if record["key"] == self.line.split()[3]]
        return {name: value for name, value in fields.items() if name not in self.ignored}


@dataclasses.dataclass
class Fixture:
    """The content of answers.json."""

    # API keys and ids, by the names that record.py gives them.
    keys: dict[str, str] = dataclasses.field(default_factory=dict)
    ids: dict[str, str] = dataclasses.field(default_factory=dict)
    # What both sites answer alike, and what is asked of site a alone.
    both_sites: list[Query] = dataclasses.field(default_factory=list)
    site_a: list[Query] = dataclasses.field(default_factory=list)
    # The step of the unfinished job's checkpoint, and the losses of the steps after it.
    checkpoint_step: int = 0
    losses: list[float] = dataclasses.field(default_factory=list)


def unpack(testbed: Testbed, version: str) -> Fixture:
    """Puts the release's files into the testbed, ready to start."""
    testbed.run("tar", "--extract", "--no-same-owner", "--file", RELEASES[version] / "data.tar.xz")
    testbed.issue_certificates()
    testbed.configure("a", partner="b")
    testbed.configure("b", partner="a")
    outside.connect(testbed, *CONTROLLERS["a"], *CONTROLLERS["b"])

    fields = json.loads((RELEASES[version] / "answers.json").read_bytes())
    for name in ("both_sites", "site_a"):
        fields[name] = [Query(**query) for query in fields[name]]
    for query in fields["both_sites"]:
        match query.body:
            case {"messages": [{"content": str(prompt)}]} if (version, prompt) in CHANGED_PROMPTS:
                query.answer["body"]["choices"][0]["message"]["content"] = CHANGED_PROMPTS[version, prompt]
    return Fixture(**fields)


def pack(testbed: Testbed, names: list[str], fixture: Fixture, target: Path) -> None:
    """Writes the named files of the testbed and the answers to `target`."""
    # These reports name local paths, and the next start replaces them.
    for file in [*testbed.folder.glob("*/endpoints.json"), *testbed.folder.glob("*/scrub.json")]:
        file.unlink()

    answers = json.dumps(dataclasses.asdict(fixture), ensure_ascii=False, indent=1).encode() + b"\n"
    files = [file for name in names for file in (testbed.folder / name).rglob("*") if file.is_file()]
    contents = {"answers.json": answers} | {str(file): file.read_bytes() for file in files}
    for name, content in contents.items():
        for path in (testbed.folder, ROOT):
            assert bytes(path) not in content, f"{name} contains the local path {path}"

    (target / "answers.json").write_bytes(answers)
    with tarfile.open(target / "data.tar.xz", "w:xz") as archive:
        for name in names:
            archive.add(testbed.folder / name, name)


def differences(released: Any, current: Any, path: str = "") -> Iterator[str]:
    """Where an answer lacks or contradicts something that the release answered. New fields are allowed."""
    match released, current:
        case dict(), dict():
            for name in sorted(released.keys() - TRANSIENT):
                yield from differences(released[name], current.get(name, "<missing>"), f"{path}.{name}")
        case list(), list() if len(released) == len(current):
            for index, element in enumerate(released):
                yield from differences(element, current[index], f"{path}[{index}]")
        case float(), float() if abs(released - current) <= TOLERANCE:
            pass
        case _ if released != current:
            yield f"{path}: {released!r:.300} has become {current!r:.300}"


def export_trails(testbed: Testbed, node: str, audit_key: str) -> Path:
    """Exports a controller's audit trails to a new folder, and verifies them."""
    folder = Path(tempfile.mkdtemp(dir=testbed.folder))
    testbed.izar(f"audit export --to {folder.name}", node)
    verify_unchanged(testbed, folder.name, audit_key)
    return folder


def verify_unchanged(testbed: Testbed, path: str, audit_key: str) -> None:
    """Accepts an export that names missing records: the fixtures have lost sites, and records that are in transit."""
    try:
        testbed.izar(f"audit verify {path} --key {audit_key}")
    except Failure as failure:
        if "is unchanged, but incomplete" not in str(failure):
            raise


def job_events(testbed: Testbed, fixture: Fixture) -> dict[str, Any]:
    """The data of the unfinished job's events, by their names: `7`, `saved-7` or `start-7` for step 7."""
    route = f"GET /v1/fine_tuning/jobs/{fixture.ids['unfinished job']}/events?limit=10000"
    events = testbed.api(fixture.keys["research"], route)["data"]
    return {event["id"].removeprefix("ftevent-"): event["data"] for event in events}


def losses_after(events: dict[str, Any], step: int) -> list[float] | None:
    """The losses of the next twenty steps, once they are known. They depend on the optimizer's state too."""
    names = [str(step + offset) for offset in range(1, 21)]
    return [events[name]["train_loss"] for name in names] if names[-1] in events else None
