"""Open WebUI, unmodified, with a real model and embedder.

`run` starts this in a network namespace that has only loopback, because the program also calls its vendor.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import httpx
from cluster import ROOT, Cluster, until

PORT = 8080
LEAFLET = ROOT / "docs/examples/pharmacy.pdf"


class OpenWebUI(Cluster):
    OPTIONS = "--agents 1"

    @classmethod
    def setUpClass(cls):
        assert not Path("/proc/net/route").read_text().splitlines()[1:], "it is not isolated"
        super().setUpClass()
        for name, variable in (("smol", "IZAR_MODEL"), ("minilm", "IZAR_EMBEDDER")):
            cls.izar(f"models import {os.environ[variable]} --name {name}")
            cls.serve(name, name)
        until(lambda: cls.izar("models set minilm --truncate-inputs true"))

    def test_it_connects_as_to_openai(self):
        url, key = self.ready["plaintext_endpoint"] + "/v1", self.ready["key"]
        connection = {"OPENAI_API_BASE_URL": url, "OPENAI_API_KEY": key, "ENABLE_OLLAMA_API": "false"}
        self.use("openai", "smol", connection | {"RAG_OPENAI_API_BASE_URL": url, "RAG_OPENAI_API_KEY": key})

    def test_it_connects_as_to_ollama(self):
        url, key = self.ready["plaintext_endpoint"], self.ready["key"]
        connection = {
            "OLLAMA_BASE_URL": url,
            "OLLAMA_API_CONFIGS": json.dumps({"0": {"key": key}}),
            "ENABLE_OPENAI_API": "false",
        }
        self.use("ollama", "smol:latest", connection | {"RAG_OLLAMA_BASE_URL": url, "RAG_OLLAMA_API_KEY": key})

    def use(self, kind, model, connection):
        page = self.open(kind, connection)
        self.assertIn(model, [one["id"] for one in page.get("/api/models").json()["data"]])

        def ask(question, earlier=(), **more):
            messages = [*earlier, {"role": "user", "content": question}]
            body = {"model": model, "messages": messages, "stream": True, **more}
            answer = page.post("/api/chat/completions", json=body | {"params": {"temperature": 0, "max_tokens": 60}})
            events = [
                json.loads(line[6:])
                for line in answer.raise_for_status().text.splitlines()
                if line.startswith("data: {")
            ]
            text = "".join(
                choice["delta"].get("content") or "" for event in events for choice in event.get("choices", [])
            )
            return text or answer.text

        self.assertIn("Paris", ask("What is the capital of France?"))

        long = [{"role": "user", "content": "tax law " * 9000}, {"role": "assistant", "content": "Noted."}]
        self.izar("models set smol --truncate-inputs false")
        self.assertIn(
            "--truncate-inputs", page.post("/api/chat/completions", json={"model": model, "messages": long[:1]}).text
        )
        self.izar("models set smol --truncate-inputs true")
        self.assertIn("Paris", ask("What is the capital of France?", long))

        question = "What is the daily dose of Velotrin?"
        self.assertNotIn("35 mg", ask(question))
        upload = page.post(
            "/api/v1/files/?process_in_background=false", files={"file": (LEAFLET.name, LEAFLET.read_bytes())}
        )
        answer = ask(question, files=[{"type": "file", "id": upload.raise_for_status().json()["id"]}])
        self.assertRegex(answer, r"^(?!data:).*\b35 ?mg")

        routes = ("/api/chat", "/api/embed") if kind == "ollama" else ("/v1/chat/completions", "/v1/embeddings")
        counted = json.dumps(self.izar("metrics"))
        self.assertTrue(all(route in counted for route in routes), counted)

    def open(self, kind, connection):
        """Starts the program, and signs up its first user."""
        folder = self.folder / kind
        folder.mkdir()
        settings = {
            "DATA_DIR": str(folder),
            "WEBUI_SECRET_KEY": "for a test " * 5,
            "OFFLINE_MODE": "true",
            "RAG_EMBEDDING_ENGINE": kind,
            "RAG_EMBEDDING_MODEL": "minilm",
            # The default template and rewritten queries are beyond so small a model.
            "RAG_TEMPLATE": "{{CONTEXT}}\n\n",
            "ENABLE_RETRIEVAL_QUERY_GENERATION": "false",
        }
        line = [Path(sys.executable).with_name("open-webui"), "serve", "--host", "127.0.0.1", "--port", str(PORT)]
        server = subprocess.Popen(line, cwd=folder, env=os.environ | settings | connection)
        self.addCleanup(server.wait, 60)
        self.addCleanup(server.terminate)

        page = self.enterContext(httpx.Client(base_url=f"http://127.0.0.1:{PORT}", timeout=300))
        until(lambda: server.poll() is not None or page.get("/health").is_success, 600)
        user = {"name": "Test", "email": "test@example.com", "password": f"Test-{time.time_ns()}!"}
        token = page.post("/api/v1/auths/signup", json=user).raise_for_status().json()["token"]
        page.headers["Authorization"] = f"Bearer {token}"
        return page
