"""An operator with only the console and the system role finds out why a model has been slow since yesterday."""

import re
from concurrent.futures import ThreadPoolExecutor

import clocks
from browser import Single, expect
from cluster import until


class Yesterday(clocks.Shiftable, Single):
    def test_a_lowered_batch_and_a_flood_are_found(self):
        refused = self.live_through_a_day()
        system = self.izar("keys create --roles system")
        for locale in ("en-GB", "zh-CN"):
            with self.subTest(locale):
                self.investigate(self.user(system, locale=locale), locale, refused)

    def test_an_audit_row_says_what_changed(self):
        self.izar("projects set cardio")
        self.izar("projects set cardio --audit-texts true")
        for locale in ("en-GB", "zh-CN"):
            user = self.user(self.ready, locale=locale)
            user.visit("audit")
            user.fill({"Project": "cardio", "Event": "administered"})
            user.press("Search")
            expect(user.front.locator("summary")).to_contain_text(["audit_texts false → true", "cardio"])
            self.assertEqual(user.flaws(f"{locale}-audit-change"), [])

    def live_through_a_day(self):
        """Returns how many requests of the flood were refused."""
        self.izar("models import --echo --name chat --first-ms 150 --next-ms 10")
        self.serve("chat", "chat", "--max-batch 16")
        keys = {}
        for project, options in {"ward": "", "crawler": "--calls-per-day 20"}.items():
            self.izar(f"projects set {project}")
            keys[project] = self.izar(f"keys create --project {project} {options}")["key"]

        def ask(project, count):
            with ThreadPoolExecutor(16) as pool:
                return sum(pool.map(lambda _: self.ask("chat", key=keys[project]).is_error, range(count)))

        for hour in (1, 2, 3, 4, 5, 6, 29):
            clocks.shift(hour * clocks.HOUR, self.config(0))
            if hour == 3:
                self.serve("chat", "chat", "--max-batch 1 --wait")
            if hour == 4:
                refused = ask("crawler", 400)
            ask("ward", 6)
        until(lambda: self.izar("history --project crawler")["total"]["refused"] == refused)
        self.kill(0)
        self.recover()
        return refused

    def investigate(self, user, locale, refused):
        user.visit("history")
        change = user.row("max_batch 16 → 1", "Changes of deployments and routes")
        expect(change).to_contain_text("chat")
        busiest = user.row("", "By project")
        expect(busiest.locator("td")).to_contain_text(["crawler", "400", str(refused)])
        # The echo model has no KV cache.
        expect(busiest.locator("td").last).to_have_text("0 %")
        hit_rate = user.front.locator("figure", has_text=user.t("Prefix cache hit rate (%)"))
        expect(hit_rate.locator(".legend b")).to_have_text("0")
        expect(user.row("", "Refusals by cause")).to_contain_text("insufficient_quota")
        self.assertEqual(user.flaws(f"{locale}-history"), [])
        self.photograph(user.page, f"{locale}-week")

        user.press("Zoom in", change)
        expect(user.front.locator("figure").first.locator(".mark")).to_have_count(1)
        self.photograph(user.page, f"{locale}-change")
        user.press("crawler")
        expect(user.row("", "By model").locator("td")).to_contain_text(["chat", "400"])

        user.press("List these requests")
        rows = user.front.locator("tbody tr")
        expect(rows).to_have_text([re.compile("chatcrawler")] * (400 - refused))
        user.activate(rows.first.get_by_role("link"))
        expect(user.front.locator("section").first).to_contain_text("crawler")
        self.assertEqual(user.flaws(f"{locale}-requests"), [])
        user.fill({"Minimum duration (s)": "600"})
        user.press("Search")
        expect(user.front).to_contain_text(user.t("No record matches. Names must be spelled exactly."))

        user.visit("history")
        user.press("Last day")
        expect(busiest).to_contain_text("ward")
        expect(change).to_have_count(0)
