"""One user's script does not make other projects and users wait."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from cluster import Cluster, until


class OnePlace(Cluster):
    OPTIONS = "--echo-next-ms 20 --max-batch 1"

    def chat(self, key, user, max_tokens=3, **fields):
        body = {
            "model": "echo",
            "messages": [{"role": "user", "content": "Hi"}],
            "user": user,
            "max_tokens": max_tokens,
        }
        headers = {"Authorization": f"Bearer {key['key']}"}
        url = f"{self.endpoints[0]}/v1/chat/completions"
        return self.http.stream("POST", url, headers=headers, json=body | fields)

    def wait_for(self, count):
        until(lambda: len(self.izar("requests list")["requests"]) == count)

    def test_another_project_and_another_user_overtake_a_script(self):
        self.izar("projects set other")
        other = self.izar("keys create --project other")
        finished = []

        def ask(key, user):
            with self.chat(key, user) as answer:
                finished.append(user)
                return answer.status_code

        # With the second key, the script's requests wait for the key's limit instead of the worker.
        for key in (self.ready, self.izar("keys create --max-concurrent 2")):
            finished.clear()
            with ThreadPoolExecutor(32) as pool, ExitStack() as blocker:
                # Long answers take the place in the batch, and the one behind it, until all requests have arrived.
                blocker.enter_context(self.hold(10))
                for _ in range(2):
                    blocker.enter_context(self.chat(key, "script", 4000, stream=True))
                asked = [pool.submit(ask, key, "script") for _ in range(30)]
                self.wait_for(32)
                asked += [pool.submit(ask, other, "neighbour"), pool.submit(ask, key, "colleague")]
                self.wait_for(34)

            self.assertEqual([one.result() for one in asked], [200] * 32)
            for user in ("neighbour", "colleague"):
                self.assertLessEqual(finished[: finished.index(user)].count("script"), 6, finished)
