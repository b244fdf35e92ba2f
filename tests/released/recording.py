"""What the steps of record.py share: the fixture so far, and ways to store something and note its query."""

from typing import Any

from fixture import Fixture, Query
from testbed import Testbed

# Some absolute paths are stored. For every daemon, this one leads to the testbed, wherever that is.
TESTBED = "/proc/self/cwd"
# The longest time for which a tenant may keep conversations: ten years.
KEEP = "--context-hours 87600"
# The feature level of the release that is recorded.
LEVEL = 5


class Recording:
    def __init__(self, testbed: Testbed) -> None:
        self.testbed = testbed
        self.fixture = Fixture()
        self.keys = self.fixture.keys
        self.ids = self.fixture.ids

    def settle(self) -> None:
        self.testbed.wait_for_partner("a-c1")
        self.testbed.wait_for_partner("b-c1")
        self.testbed.wait_for_quorum("a-c1")

    def read(self, key: str, path: str) -> None:
        self.fixture.both_sites.append(Query(f"GET {path}", self.keys[key]))

    def create_key(self, name: str, options: str) -> Any:
        created = self.testbed.admin(f"keys create {options}")
        self.keys[name] = created["key"]
        self.ids[name] = created["id"]
        return created

    def respond(self, key: str, node: str = "a-c1", **fields: Any) -> str:
        body = {"model": "echo", "input": f"A question to {node}.", "max_output_tokens": 4, **fields}
        response: str = self.testbed.api(self.keys[key], "POST /v1/responses", body, node)["id"]
        self.read(key, f"/v1/responses/{response}")
        return response

    def upload(self, key: str, name: str, text: str, purpose: str, **form: str) -> str:
        form["purpose"] = purpose
        files = {"file": (name, text.encode())}
        file: str = self.testbed.api(self.keys[key], "POST /v1/files", data=form, files=files)["id"]
        self.read(key, f"/v1/files/{file}/content")
        return file
