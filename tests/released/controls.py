"""Routes, a hosted model, a guard, end users and documents that the release sets up, and rolling.py keeps using."""

import json
from typing import Any

import httpx
from outside import BLOCKED_NAME, HOSTED_ANSWER
from testbed import Testbed

# One controller of each site.
WITNESSES = ("a-c1", "b-c1")


class Controls:
    """They apply to the project `default`, so all of the load passes the route `chat` and the guard."""

    def __init__(self, testbed: Testbed, key: str) -> None:
        self.testbed = testbed
        self.key = key
        self.weight = 1
        (testbed.folder / "numbers.txt").write_text("[cards] block bank-card\n[personal] pseudonymize mobile-number\n")
        for line in (
            "models deploy echo --name stopped --replicas 0 --max-replicas 2",
            "routes set chat echo=1 stopped=1 --fallback echo",
            "routes set public cloud/large=1 stopped=1 --fallback cloud/large",
            "providers allow cloud default",
            "guards set default names",
            "filters set default numbers.txt",
        ):
            testbed.izar(line)
        self.kept = self.respond("regular", "a-c1")
        self.to_erase = self.respond("leaver", "a-c1")
        self.document = self.add_document()
        self.former_document = self.add_document()
        testbed.api(key, f"DELETE {self.former_document}")
        self.chat_key: str = testbed.admin("keys create --operations chat")["key"]
        testbed.wait_for_partner("a-c1")

    def add_document(self) -> str:
        """Returns the path of a document in a new knowledge base."""
        testbed, key = self.testbed, self.key
        store = "/v1/vector_stores/" + testbed.api(key, "POST /v1/vector_stores", {"model": "echo"})["id"]
        files = {"file": ("fees.txt", b"A transfer costs two euros.")}
        file = testbed.api(key, "POST /v1/files", data={"purpose": "assistants"}, files=files)["id"]
        testbed.api(key, f"POST {store}/files", {"file_id": file})
        document = f"{store}/files/{file}"
        testbed.until("the document", lambda: testbed.api(key, f"GET {document}")["status"] == "completed")
        return document

    def check(self, node: str) -> None:
        """A controller obeys the settings that the release has stored, and finds its user's turn."""
        for text in (BLOCKED_NAME, "4111 1111 1111 1111"):
            refusal = self.chat("chat", text, node)
            assert refusal.status_code == 400 and "content_filter" in refusal.text, (node, refusal.text)
        hosted = self.chat("public", "Call 13800138000.", node)
        assert HOSTED_ANSWER in hosted.text, (node, hosted.text)
        attachment = {"type": "file", "file": {"file_id": self.former_document.rpartition("/")[2]}}
        body = {"model": "echo", "messages": [{"role": "user", "content": [attachment]}]}
        refusal = self.testbed.request(self.chat_key, "POST /v1/chat/completions", body, node)
        assert refusal.status_code == 403 and "`documents`" in refusal.text, (node, refusal.text)
        exported = json.loads(self.testbed.izar("contexts export default --user regular", node))
        assert exported["messages"][-1]["content"] == self.kept["output"][0]["content"][0]["text"], (node, exported)

    def change(self, node: str) -> None:
        """Changes a route, a guard and a document, and erases the turn that a user stored before the last restart."""
        testbed = self.testbed
        erased = f"GET /v1/responses/{self.to_erase['id']}"
        testbed.api(self.key, erased, node=node)
        self.weight += 1
        fails_open = self.weight % 2 == 0
        is_withdrawn = self.weight % 2 == 0
        testbed.api(self.key, f"POST {self.document}/{'withdraw' if is_withdrawn else 'reinstate'}", node=node)
        testbed.izar(f"routes weights chat stopped={self.weight}", node)
        testbed.izar(f"guards set trial names --fail-open={str(fails_open).lower()}", node)
        # The provider counts five tokens, so every controller must record that it has truncated this prompt.
        # Only a controller of 0.5.0 delivers the answer.
        is_old = testbed.run(testbed.programs[node] / "izar-controller", "--version").split()[-1] == "0.5.0"
        assert self.chat("public", "A long story. " * 1500, node).status_code == (200 if is_old else 400), node
        testbed.izar("contexts remove default --user leaver --yes", node)
        testbed.wait_for_partner(node)

        for witness in WITNESSES:
            testbed.wait_for_quorum(witness)
            routes = {route["name"]: route for route in testbed.admin("routes list", witness)}
            assert [target["weight"] for target in routes["chat"]["targets"]] == [1, self.weight], (witness, routes)
            guards = {guard["project"]: guard for guard in testbed.admin("guards list", witness)["guards"]}
            assert guards["trial"]["fails_open"] == fails_open, (witness, guards)
            assert testbed.request(self.key, erased, node=witness).status_code == 404, witness
            assert testbed.api(self.key, f"GET {self.document}", node=witness)["withdrawn"] == is_withdrawn, witness
        self.to_erase = self.respond("leaver", node)
        testbed.wait_for_partner(node)

    def chat(self, model: str, text: str, node: str) -> httpx.Response:
        body = {"model": model, "messages": [{"role": "user", "content": text}], "max_tokens": 4}
        return self.testbed.request(self.key, "POST /v1/chat/completions", body, node)

    def respond(self, user: str, node: str) -> Any:
        body = {"model": "chat", "input": "hello", "max_output_tokens": 4, "user": user}
        return self.testbed.api(self.key, "POST /v1/responses", body, node)
