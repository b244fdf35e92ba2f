"""A batch of 1,000 lines through the `openai` package. `tests/clients/run openai-batch`."""

import json
import os
import time

from openai import OpenAI
from openai.types import Batch
from openai.types.chat import ChatCompletion

LINES = 1000


def line(number: int) -> str:
    messages = [{"role": "user", "content": f"What follows {number}?"}]
    body = {"model": os.environ["IZAR_MODEL"], "messages": messages, "max_tokens": 2}
    return json.dumps({"custom_id": str(number), "method": "POST", "url": "/v1/chat/completions", "body": body})


api = OpenAI(base_url=f"{os.environ['IZAR_URL']}/v1", api_key=os.environ["IZAR_KEY"])
file = api.files.create(file=("questions.jsonl", "\n".join(map(line, range(LINES))).encode()), purpose="batch")
batch = api.batches.create(input_file_id=file.id, endpoint="/v1/chat/completions", completion_window="24h")
while batch.status in ("validating", "in_progress", "finalizing"):
    time.sleep(1)
    batch = Batch.model_validate(api.batches.retrieve(batch.id).to_dict())

assert batch.status == "completed" and batch.output_file_id and not batch.error_file_id, batch
assert batch.request_counts and batch.request_counts.completed == LINES and batch in api.batches.list().data, batch
results = [json.loads(result) for result in api.files.content(batch.output_file_id).content.splitlines()]
assert sorted(int(result["custom_id"]) for result in results) == list(range(LINES))
assert len({ChatCompletion.model_validate(result["response"]["body"]).id for result in results}) == LINES
print("ok thousand_lines")
