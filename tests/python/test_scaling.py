"""The bounds of scaling, at one site and at two. test_routes.py has a load that rises and falls."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster, until
from sites import A, B, Sites


class Loaded(Cluster):
    def view(self, at=0):
        return next(one for one in self.izar("models list", at)["deployments"] if one["name"] == "echo")

    def reaches(self, replicas, at=0):
        until(
            lambda: (view := self.view(at))["scaling"]["replicas"] == view["ready"] == len(view["workers"]) == replicas
        )

    def grows_to(self, replicas, at=0):
        """Holds the answers meanwhile, so that every open stream counts as load, however slow its client is."""
        with self.hold(1):
            self.reaches(replicas, at)

    @contextlib.contextmanager
    def streams(self, count, at):
        """Keeps `count` streams open during a block, and yields the finished answers. Each must be whole."""
        client, stop, answers = self.openai(at=at), threading.Event(), []
        # Few and slow tokens: only a request that spends its time in a worker counts as load.
        request = {"model": "echo", "prompt": "hello", "max_tokens": 6, "temperature": 0}

        def ask():
            while not stop.is_set():
                chunks = list(client.completions.create(**request, stream=True))
                self.assertEqual(chunks[-1].choices[0].finish_reason, "length")
                answers.append("".join(chunk.choices[0].text for chunk in chunks))

        with ThreadPoolExecutor(count) as pool:
            asking = [pool.submit(ask) for _ in range(count)]
            try:
                yield answers
            finally:
                stop.set()
                for one in asking:
                    one.result()
        self.assertEqual(len(set(answers)), 1)


class Bounds(Cluster):
    OPTIONS = ""

    def test_wrong_bounds_are_refused_and_change_nothing(self):
        self.izar("models deploy echo --name other --replicas 2 --max-replicas 3")
        self.addCleanup(self.izar, "models undeploy other")
        for words, cause in [
            ("scale other 4", "replicas (4) is more than max_replicas (3)"),
            ("set other --max-replicas 1", "replicas (2) is more than max_replicas (1)"),
            ("deploy echo --name other --replicas 3 --max-replicas 2", "replicas (3) is more than max_replicas (2)"),
            ("deploy echo --name other --replicas 1 --max-replicas 1001", "max_replicas: 1001"),
            ("set other --scale-down-after 2d", "scale_down_after_s: 172800"),
        ]:
            self.assertIn(cause, self.fails(f"models {words}"))
        fixed = self.izar("models deploy echo --name other --max-replicas 0")
        self.assertEqual((fixed["wanted"], fixed["changes"]), (2, [{"setting": "max_replicas", "from": 3, "to": 0}]))
        self.assertNotIn("scaling", fixed)


class ScalingAtTwoSites(Loaded, Sites):
    OPTIONS = "--echo-next-ms 200 --sites 2 --max-batch 2"

    def test_each_site_follows_its_own_load_and_gives_room_back(self):
        # An agent has room for two such workers.
        memory = f"--memory-mib {self.izar('agents list')['agents'][0]['memory_bytes'] // 3 >> 20}"
        self.change(f"models deploy echo {memory} --max-replicas 3 --scale-up-after 2s", A)
        with self.streams(6, B):
            self.grows_to(2, B)
            self.assertTrue(self.view(B)["scaling"]["lacks_room"])
            self.izar(f"models deploy echo --name other {memory} --wait", B)
            self.reaches(1, B)
            self.assertEqual(self.view(B)["scaling"]["last"]["reason"], "other needs the room for its minimum")
        self.settle()
        self.assertIsNone(self.view(A)["scaling"]["last"])
