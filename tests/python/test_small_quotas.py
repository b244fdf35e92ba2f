"""A quota that is smaller than the context serves requests that set no limit."""

import json
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster, until

HELLO = {"model": "echo", "messages": [{"role": "user", "content": "Hi"}]}


class SmallQuotas(Cluster):
    OPTIONS = "--echo-next-ms 1 --controllers 3"

    def chat(self, key, at=0, headers=None, **fields):
        headers = {"Authorization": f"Bearer {key['key']}", **(headers or {})}
        return self.http.post(f"{self.endpoints[at]}/v1/chat/completions", headers=headers, json=HELLO | fields)

    def test_two_requests_at_once_share_an_unused_quota(self):
        for _ in range(5):
            key = self.change("keys create --tokens-per-day 5000")
            with ThreadPoolExecutor() as pool:
                answers = list(pool.map(lambda at, key=key: self.chat(key, at, stop=" "), (0, 1)))
            self.assertEqual([one.status_code for one in answers], [200, 200], [one.text for one in answers])

    def test_a_retry_keeps_the_limit(self):
        key, once = self.change("keys create --tokens-per-day 200"), {"Idempotency-Key": "k"}
        first = self.chat(key, headers=once, ignore_eos=True)
        self.assertEqual(
            (first.json()["usage"]["total_tokens"], first.headers["x-izar-omitted"]), (200, "max_tokens=quota")
        )
        self.assertEqual(self.chat(key, 1, headers=once, ignore_eos=True).json(), first.json())
        self.assertEqual(self.chat(key).json()["error"]["code"], "insufficient_quota")

    def test_a_resumed_stream_keeps_the_limit(self):
        def events(answer):
            return [json.loads(line[6:]) for line in answer.text.splitlines() if line.startswith("data: {")]

        key = self.change("keys create --tokens-per-day 100")
        whole = [event for event in events(self.chat(key, stream=True, ignore_eos=True)) if "event_id" in event]
        resume = {"Last-Event-ID": whole[2]["event_id"]}
        rest = until(lambda: events(self.chat(key, 2, headers=resume, stream=True, ignore_eos=True)))
        self.assertEqual([event["choices"] for event in rest], [event["choices"] for event in whole[3:]])
