"""A controller's failure does not use up the day's quota."""

import os
import signal

from cluster import Cluster, until


class LostReservations(Cluster):
    OPTIONS = "--echo-next-ms 250 --controllers 3"

    def begin(self, at):
        """Starts two choices that reserve nearly all of a new key's quota. Returns the key's headers, and the lines."""
        headers = {"Authorization": f"Bearer {self.change('keys create --tokens-per-day 8000')['key']}"}
        body = {"model": "echo", "prompt": "Hi", "max_tokens": 3900, "n": 2, "stream": True}
        request = self.http.build_request("POST", f"{self.endpoints[at]}/v1/completions", headers=headers, json=body)
        answer = self.http.send(request, stream=True)
        self.addCleanup(answer.close)
        self.assertEqual(answer.status_code, 200)
        return headers, (line for line in answer.iter_lines() if line)

    def reserved(self):
        return sorted(line["reserved_tokens"] for line in self.izar("usage")["usage"] if line["reserved_tokens"])

    def test_the_quota_gets_back_what_was_not_computed(self):
        (running, _), (restarted, _), (frozen, rest) = streams = [self.begin(at) for at in range(3)]
        for _, lines in streams:
            for _ in range(20):
                next(lines)

        self.kill(1)
        self.recover()
        pid = self.controllers()[2]["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            until(lambda: self.reserved()[1] < 3000)
        finally:
            os.kill(pid, signal.SIGCONT)
        self.assertGreaterEqual(until(self.reserved)[0], 20)

        # The controller that seemed dead does not continue without its reservation.
        self.assertIn('"error"', "".join(rest))
        self.recover()
        body = {"model": "echo", "prompt": "Hi", "max_tokens": 4000, "stream": True}
        # It would wait until the running answer returns its reservation.
        hurried = running | {"X-Izar-Deadline-Ms": "500"}
        for headers, status in (hurried, 429), (restarted, 200), (frozen, 200):
            with self.http.stream("POST", f"{self.endpoints[0]}/v1/completions", headers=headers, json=body) as answer:
                self.assertEqual(answer.status_code, status)
