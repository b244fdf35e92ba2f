# mypy: allow-untyped-calls
"""Stores one of every kind of data in a site, and reads it back at any controller, for comparison."""

import hashlib
import json
import secrets
import shlex
from typing import Any

from engine import docker
from releases import ROOT
from servers import CLIENTS, Failed, Servers, address, name, until

# Generous, for a busy machine.
WAIT_S = 600
RULES = ("The loan limit is 40000 yuan.", "The branch opens at nine.")
BLOCKED = "nightingale"
CA = "/etc/izar/pki/ca.pem"
# The servers have no curl. This reads a request as JSON, and prints the status and the body.
CLIENT = f"""
import http.client, json, ssl, sys
host, request = json.load(sys.stdin)
connection = http.client.HTTPSConnection(host, 8443, context=ssl.create_default_context(cafile="{CA}"))
connection.request(**request)
response = connection.getresponse()
print(json.dumps([response.status, response.read().decode()]))
"""
LISTINGS = ("tenants list", "projects list", "filters show branch", "audit holds")


class SiteData:
    def __init__(self, servers: Servers) -> None:
        self.servers = servers

    def add_models(self, node: str) -> None:
        for model in ("bert", "llama"):
            docker("cp", ROOT / "tests/golden" / model, f"{name(node)}:/srv/{model}")
        self.servers.sh(node, "chmod -R a+rX /srv/bert /srv/llama")
        self.izar(node, "models import --echo --name echo")
        self.izar(node, "models import /srv/bert --name embed")
        self.izar(node, "models import /srv/llama --name private --encrypt")
        for model in ("echo", "embed", "private"):
            self.izar(node, f"models deploy {model}")
        self.wait_for_models(node)

    def wait_for_models(self, node: str) -> None:
        def ready() -> bool:
            return all(deployment["ready"] for deployment in self.izar(node, "status")["deployments"])

        until("the models are ready", ready, WAIT_S)

    def fill(self, node: str) -> None:
        self.izar(node, "tenants set bank --context-hours 720")
        self.izar(node, "projects set risk --tenant bank")
        self.key = self.izar(node, "keys create --project risk --note tellers")["key"]
        revoked = self.izar(node, "keys create --project risk --note leaked")
        self.revoked_key = revoked["key"]
        self.izar(node, f"keys revoke {revoked['id']}")
        self.izar(node, "routes set desk private")
        self.servers.sh(node, "cat > /root/words", stdin=f"[projects] block\n{BLOCKED}\n")
        # In a project of its own, because a filtered one gets no log-probabilities, which tell weights apart.
        self.izar(node, "projects set branch --tenant bank")
        self.filtered_key = self.izar(node, "keys create --project branch")["key"]
        self.izar(node, "filters set branch /root/words")
        self.izar(node, "audit hold case-7 --reason court --since 2026-06-01")

        self.conversation = self.api(node, "/v1/conversations", {})["id"]
        turn = {"model": "echo", "input": "Is my loan approved?", "max_output_tokens": 8}
        self.api(node, "/v1/responses", turn | {"conversation": self.conversation})
        self.response = self.api(node, "/v1/responses", turn)["id"]

        self.files = [self.upload(node, text) for text in (*RULES, secrets.token_hex(800_000))]
        base = self.api(node, "/v1/vector_stores", {"name": "loans", "model": "embed"})
        self.base = f"/v1/vector_stores/{base['id']}"
        for file in self.files[: len(RULES)]:
            self.api(node, f"{self.base}/files", {"file_id": file})
        until("indexing", lambda: self.api(node, self.base)["file_counts"]["completed"] == len(RULES), WAIT_S)

        client = f"--endpoint https://{address(node, CLIENTS)}:8443 --ca {CA} --key {self.key}"
        self.servers.sh(node, "cat > /root/examples.jsonl", stdin='{"text": "the limit is forty"}\n' * 3)
        self.servers.sh(node, f"izar tune create --model private --data /root/examples.jsonl --epochs 1 {client}")
        self.adapter = self.izar(node, f"tune list {client}")[0]["fine_tuned_model"]

    def items(self, node: str) -> dict[str, object]:
        """What is stored, without the figures of recent use, which controllers keep only in memory."""
        keys = self.izar(node, "keys list")["keys"]
        items = {
            "keys": [{field: value for field, value in key.items() if "used" not in field} for key in keys],
            "routes": [route | {"traffic": None} for route in self.izar(node, "routes list")],
            "conversation": self.api(node, f"/v1/conversations/{self.conversation}/items"),
            "response": self.api(node, f"/v1/responses/{self.response}"),
            "files": self.api(node, "/v1/files"),
            "knowledge base": self.api(node, f"{self.base}/files"),
            "tuning jobs": self.api(node, "/v1/fine_tuning/jobs"),
            "revisions": {model["name"]: model["revision"] for model in self.izar(node, "models list")["models"]},
        }
        for number, file in enumerate(self.files, 1):
            content = self.expect(200, node, f"/v1/files/{file}/content")
            items[f"file {number}"] = hashlib.sha256(content.encode()).hexdigest()
        return items | {listing: self.izar(node, listing) for listing in LISTINGS}

    def answers(self, node: str) -> dict[str, object]:
        """What the stored data makes the site say."""

        def chat(model: str) -> dict[str, object]:
            messages = [{"role": "user", "content": "the limit is"}]
            return {"model": model, "messages": messages, "max_tokens": 4, "temperature": 0, "logprobs": True}

        path = "/v1/chat/completions"
        forbidden = {"model": "echo", "messages": [{"role": "user", "content": BLOCKED}]}
        blocked = self.expect(400, node, path, json.dumps(forbidden), key=self.filtered_key)
        models = {"encrypted model": "private", "route": "desk", "adapter": self.adapter}
        return {what: self.api(node, path, chat(model))["choices"] for what, model in models.items()} | {
            "search": self.api(node, f"{self.base}/search", {"query": "loan limit"})["data"],
            "word list": json.loads(blocked)["error"]["code"],
            "revoked key": json.loads(self.expect(401, node, "/v1/models", key=self.revoked_key))["error"]["code"],
        }

    def usage(self, node: str) -> list[str]:
        """Without the last column, in which a restore marks its day as incomplete."""
        return [row.rpartition(",")[0] for row in self.servers.sh(node, "izar usage --csv").splitlines()]

    def audit_records(self, node: str) -> list[object]:
        return list(self.izar(node, "audit search --limit 1000")["records"])

    def izar(self, node: str, words: str) -> Any:
        return self.servers.json(node, f"izar --json {words}")

    def upload(self, node: str, text: str) -> str:
        part = "--part\r\nContent-Disposition: form-data; name={}\r\n\r\n{}\r\n"
        body = part.format('"purpose"', "assistants")
        body += part.format('"file"; filename="rule.txt"', text) + "--part--\r\n"
        return str(json.loads(self.expect(200, node, "/v1/files", body, "multipart/form-data; boundary=part"))["id"])

    def api(self, node: str, path: str, body: object = None) -> Any:
        return json.loads(self.expect(200, node, path, None if body is None else json.dumps(body)))

    def expect(
        self, status: int, node: str, path: str, body: str | None = None, kind: str = "application/json", key: str = ""
    ) -> str:
        """The body of a response that must have this status. A request with a body is a POST."""
        headers = {"Authorization": f"Bearer {key or self.key}", "Content-Type": kind}
        request = {"method": "GET" if body is None else "POST", "url": path, "body": body, "headers": headers}
        sent = json.dumps([address(node, CLIENTS), request])
        got, text = json.loads(self.servers.sh(node, f"python3 -c {shlex.quote(CLIENT)}", stdin=sent))
        if got != status:
            raise Failed(f"{node}: {path} answers {got} instead of {status}: {text}")
        return str(text)
