"""Overload is not mistaken for a fault."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

from cluster import Cluster, until

SECONDS = 40
REPLICAS, TOKENS, TOKEN_MS = 3, 30, 100
# Until it hears of the others, each controller sends a worker two jobs. The echo model answers them all at once.
PLACES = 3 * 2
MOST_PER_SECOND = REPLICAS * PLACES * 1000 // (TOKENS * TOKEN_MS)
# Seconds after which a client gives up.
PATIENCE = 15


class Overload(Cluster):
    OPTIONS = f"--controllers 3 --agents {REPLICAS} --max-batch 1 --echo-next-ms {TOKEN_MS}"

    def verdicts(self):
        """For each controller: whether it leads, its term, the workers that it took out, and the jobs that it moved."""
        headers = {"Authorization": f"Bearer {(self.folder / 'cluster/metrics-token').read_text()}"}
        series = re.compile(r"(?m)^izar_(?:raft_leader|raft_term|worker_slow|worker_failing|placed_again_total)\b.*")
        pages = [self.http.get(f"{url}/metrics", headers=headers).raise_for_status() for url in self.endpoints]
        return [series.findall(page.text) for page in pages]

    def workers(self):
        [deployment] = self.izar("models list")["deployments"]
        return [one["pid"] for one in deployment["workers"] if one["state"] == "ready"]

    def test_twice_the_capacity_takes_no_worker_out_and_keeps_the_leader(self):
        self.recover()
        until(lambda: len(self.workers()) == REPLICAS)
        workers, verdicts = self.workers(), self.verdicts()
        # Plain connections, one for each request. On a busy machine, so many threads could miss the time limit of
        # a TLS handshake, and httpx's pool may close a connection that another thread has just taken.
        hosts = [one["plaintext_endpoint"].removeprefix("http://") for one in self.controllers()]
        headers = {"Authorization": f"Bearer {self.ready['key']}", "Content-Type": "application/json"}
        rate, asked = 2 * MOST_PER_SECOND, []

        def ask(n):
            """Whether the queue took the request, and the answer came before the client gave up."""
            body = json.dumps({"model": "echo", "prompt": f"{n} " * 20, "max_tokens": TOKENS})
            with closing(HTTPConnection(hosts[n % 3], timeout=PATIENCE)) as connection:
                connection.request("POST", "/v1/completions", body, headers)
                try:
                    answer = connection.getresponse()
                except TimeoutError:
                    return False
                self.assertIn(answer.status, (200, 429), answer.read())
                return answer.status == 200

        with ThreadPoolExecutor(rate * PATIENCE) as pool:
            began = time.monotonic()
            for n in range(rate * SECONDS):
                time.sleep(max(0, began + n / rate - time.monotonic()))
                asked.append(pool.submit(ask, n))
                if n % rate == 0:
                    self.assertEqual(self.verdicts(), verdicts)

        answered = sum(one.result() for one in asked)
        self.assertGreater(answered, 0)
        self.assertLess(answered, len(asked), "the cluster was not overloaded")
        self.assertEqual((self.workers(), self.verdicts()), (workers, verdicts))
