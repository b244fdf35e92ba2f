"""A guard service and a hosted provider on loopback, for the projects and routes that name them."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from testbed import Testbed

SETTINGS = """
guards.names = {{ url = "{url}", timeout_ms = 120000 }}
providers.cloud = {{ url = "{url}", flavor = "openai", models = ["large"] }}
"""
# Released answers depend on both.
BLOCKED_NAME = "Marie Curie"
HOSTED_ANSWER = "From outside."
# The provider answers this prompt without its usage.
WITHOUT_USAGE = "Do not count this."


def connect(testbed: Testbed, *controllers: str) -> None:
    """Serves the guard `names` and the model `cloud/large` until the testbed ends. Call it after `configure`."""
    server = testbed.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.1}, daemon=True).start()
    testbed.callback(server.shutdown)
    for node in controllers:
        with (testbed.folder / f"{node}.toml").open("a") as config:
            config.write(SETTINGS.format(url=f"http://127.0.0.1:{server.server_port}"))


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/chat/completions":
            choice = {"index": 0, "delta": {"content": HOSTED_ANSWER}, "finish_reason": "stop"}
            chunk = {"choices": [choice], "usage": {"prompt_tokens": 5, "completion_tokens": 3}}
            if body["messages"][-1]["content"] == WITHOUT_USAGE:
                del chunk["usage"]
            self.reply("text/event-stream", f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n")
        elif any(BLOCKED_NAME in text for text in body["texts"]):
            self.reply("application/json", json.dumps({"action": "BLOCKED", "blocked_reason": "it names a person"}))
        else:
            self.reply("application/json", json.dumps({"action": "NONE"}))

    def reply(self, content_type: str, text: str) -> None:
        content = text.encode()
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: Any) -> None:
        """Keeps requests out of the tests' output."""
