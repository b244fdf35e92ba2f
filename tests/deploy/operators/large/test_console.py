"""With 1,000 simulated agents and 10,000 keys, every page stays small, and its filter finds the rest.

It prints each page's processor time, which does not depend on what else the machine does.
"""

import os
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor

from browser import Single, expect
from cluster import until

AGENTS, KEYS = 1000, 10_000
# What a page shows must not grow with the cluster.
ELEMENTS = 3000


class Scale(Single):
    def test_every_page_stays_small(self):
        self.fill_cluster()
        user = self.changer("models")
        tools = user.page.context.new_cdp_session(user.page)
        tools.send("Performance.enable", {"timeDomain": "threadTicks"})

        def busy_ms():
            metrics = tools.send("Performance.getMetrics")["metrics"]
            return 1000 * next(one["value"] for one in metrics if one["name"] == "TaskDuration")

        sought = {"agents": f"gpu-{AGENTS - 1:04}", "gpus": f"gpu-{AGENTS - 1:04}", "keys": "application 4711"}
        for link in user.page.locator("nav a").all():
            name, before = link.get_attribute("href")[1:], busy_ms()
            user.visit(name)
            print(f"{name}: {busy_ms() - before:.0f} ms to open")
            self.assertLess(user.page.locator("*").count(), ELEMENTS, name)
            expect(user.page.locator(".error:visible")).to_have_count(0)
            self.photograph(user.page, f"large-{name}")
            if name in sought:
                before = busy_ms()
                user.page.fill("[type=search]", sought[name])
                expect(user.page.locator("tbody tr").first).to_contain_text(sought[name])
                print(f"{name}: {busy_ms() - before:.0f} ms to filter")
        counts = self.admin("GET", "overview").json()["counts"]
        self.assertEqual((counts["agents"][0], counts["workers"][0]), (AGENTS + 1, AGENTS + 1))

    def fill_cluster(self):
        def create(number):
            key = self.admin("POST", "keys", {"note": f"application {number}"}).raise_for_status().json()
            if number % 50 == 0:
                self.ask(key=key["key"]).raise_for_status()

        with ThreadPoolExecutor(16) as threads:
            list(threads.map(create, range(len(self.izar("keys list")["keys"]), KEYS)))
        quic = tomllib.loads(self.config(0).read_text())["quic"]["listen"]
        line = ["fleet", "--dir", self.folder / "cluster", "--controller", quic, "--agents", AGENTS]
        fleet = self.launch([os.environ["ACCEPTANCE"], *line])

        def are_connected():
            time.sleep(1)
            self.assertIsNone(fleet.poll(), "the simulated agents have ended")
            return self.admin("GET", "overview").json()["counts"]["agents"][0] > AGENTS

        until(are_connected)
        self.izar(f"models deploy echo --name large --replicas {AGENTS}")
