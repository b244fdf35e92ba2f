"""Measures the console with 1,000 simulated agents and 100 deployments. See docs/console.md."""

import os
import pathlib
import statistics
import time
import tomllib

from browser import Browser, expect
from cluster import until

AGENTS, DEPLOYMENTS = 1000, 100
# One page costs less than the noise of a thousand agents' reports, so this many are imitated.
PAGES, ROUNDS, SECONDS = 20, 3, 10
# As in controller/console/main.js.
REFRESH_S = 2


class Scale(Browser):
    OPTIONS = "--api-port 0"

    def test_measure(self):
        with self.traffic("echo"):
            time.sleep(5)
        quic = tomllib.loads(self.config(0).read_text())["quic"]["listen"]
        program = os.environ["ACCEPTANCE"]
        self.launch([program, "fleet", "--dir", self.folder / "cluster", "--controller", quic, "--agents", AGENTS])
        until(lambda: self.izar("top")["counts"]["agents"][0] == AGENTS + 1)
        for number in range(1, DEPLOYMENTS):
            self.izar(f"models deploy echo --name model-{number:03} --replicas {AGENTS // DEPLOYMENTS}")
        until(lambda: self.izar("top")["counts"]["workers"][0] > 0.99 * AGENTS)
        print(f"\n{self.izar('top')['counts']}")

        page = self.open(self.ready["key"])
        self.first_view(page)
        self.updates(page)
        page.close()
        self.cost()

    def first_view(self, page):
        page.add_init_script("""new MutationObserver(() => {
            if (document.querySelector(".tiles")) requestAnimationFrame(() => (window.shownMs ??= performance.now()));
        }).observe(document, {childList: true, subtree: true})""")
        times = []
        for _ in range(5):
            page.reload()
            times.append(until(lambda: page.evaluate("() => window.shownMs")))
        size = page.evaluate("() => performance.getEntries().reduce((sum, one) => sum + (one.transferSize ?? 0), 0)")
        points = len(self.izar("top")["points"])
        print(f"first view: median {statistics.median(times):.0f} ms, at most {max(times):.0f} ms")
        print(f"transferred: {size / 1000:.0f} KB, with {points} of 300 points")

    def updates(self, page):
        tools = page.context.new_cdp_session(page)
        tools.send("Performance.enable")

        def busy_ms():
            return 1000 * next(m["value"] for m in tools.send("Performance.getMetrics")["metrics"] if m["name"] == "TaskDuration")

        def after_update():
            page.wait_for_event("requestfinished")
            page.wait_for_timeout(500)
            return busy_ms()

        for name in ("overview", "models", "agents", "gpus", "alerts"):
            self.visit(page, name)
            expect(page.locator("table").first).to_be_visible()
            totals = [after_update() for _ in range(4)]
            print(f"update of {name}: at most {max(b - a for a, b in zip(totals, totals[1:])):.0f} ms of the main thread")
            self.photograph(page, f"large-{name}")

    def cost(self):
        stat, headers = pathlib.Path(f"/proc/{self.pid('c1')}/stat"), {"Authorization": f"Bearer {self.ready['key']}"}

        def percent(pages):
            def cpu_s():
                return sum(map(int, stat.read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")

            before, begin, calls = cpu_s(), time.monotonic(), pages * SECONDS // REFRESH_S
            for call in range(calls):
                time.sleep(max(0, begin + call * SECONDS / calls - time.monotonic()))
                query = {"after_ms": int(1000 * (time.time() - REFRESH_S))}
                self.http.get(f"{self.endpoints[0]}/admin/v1/overview", params=query, headers=headers).raise_for_status()
            time.sleep(max(0, begin + SECONDS - time.monotonic()))
            return 100 * (cpu_s() - before) / (time.monotonic() - begin)

        for without, with_pages in ((percent(0), percent(PAGES)) for _ in range(ROUNDS)):
            print(f"controller: {without:.1f} % of a core, and {(with_pages - without) / PAGES:.2f} % for each page")
