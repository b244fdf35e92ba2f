"""A guard service that blocks or masks the names of people in English texts. docs/filter.md shows its use.

pip install torch transformers
python3 name_guard.py [--port 8095] [--model NAME_OR_FOLDER]
"""

import argparse
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from transformers import pipeline  # type: ignore[import-not-found]

# The model reads 512 tokens at once. Longer texts are read in windows that share this many.
OVERLAP = 64
LEAST_SCORE = 0.6


class Guard(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, port: int, model: str) -> None:
        self.find = pipeline("ner", model=model, aggregation_strategy="first", stride=OVERLAP, device="cpu")
        self.lock = threading.Lock()
        super().__init__(("127.0.0.1", port), Handler)

    def judge(self, check: dict[str, Any]) -> dict[str, Any]:
        texts = check["texts"]
        masked = [self.mask(text) for text in texts]
        may_mask = check["additional_provider_specific_params"].get("mask", False)
        # A tool cannot work with a masked name, so calls and definitions are always blocked.
        others = [call["function"]["arguments"] for call in check["tool_calls"] or []]
        others += [json.dumps(tool, ensure_ascii=False) for tool in check["tools"] or []]
        if (masked != texts and not may_mask) or any(self.mask(text) != text for text in others):
            return {"action": "BLOCKED", "blocked_reason": "it names a person"}
        return {"action": "NONE"} if masked == texts else {"action": "GUARDRAIL_INTERVENED", "texts": masked}

    def mask(self, text: str) -> str:
        with self.lock:
            entities = self.find(text) if text.strip() else []
        for entity in reversed(entities):
            if entity["entity_group"] == "PER" and entity["score"] >= LEAST_SCORE:
                text = text[: entity["start"]] + "[name]" + text[entity["end"] :]
        return text


class Handler(BaseHTTPRequestHandler):
    server: Guard

    def do_POST(self) -> None:
        check = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        reply = json.dumps(self.server.judge(check)).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8095)
    parser.add_argument("--model", default="dslim/bert-base-NER")
    options = parser.parse_args()
    guard = Guard(options.port, options.model)
    print(f"listening on http://127.0.0.1:{guard.server_port}", flush=True)
    guard.serve_forever()
