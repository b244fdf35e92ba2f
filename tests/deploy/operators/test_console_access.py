"""Who sees and may do what in the console, and the pages for keys, projects, word lists, usage and the audit trail."""

import datetime
import json
import re
import tarfile

from browser import Single, expect
from cluster import until

COMMON = "overview history models routes agents gpus alerts requests".split()
COMMON += "projects keys usage guards providers own chat documents".split()
# A role's further pages, its buttons by page, and the calls behind them.
PAGES = {"system": [], "security": ["words", "users"], "audit": ["audit", "users"]}
BUTTONS = {
    "system": {
        "models": {"Deploy a model", "Import", "Scale", "Edit", "Stop"},
        "agents": {"Cordon", "Drain"},
    },
    "security": {
        "projects": {"New project", "New tenant", "Edit"},
        "keys": {"New key", "New administrator key", "A key has leaked", "Edit", "Rotate", "Revoke"},
    },
    "audit": {"keys": {"Approve"}},
}
CALLS = {
    "system": """POST download, POST download/plan, DELETE download, POST models, DELETE models/x, POST deployments,
        PUT deployments/x/replicas, DELETE deployments/x, GET deployments/x/logs, PUT agents/x/standing,
        POST alerts/silence, POST alerts/unsilence, POST deployment-plan""",
    "security": """PUT tenants/x, DELETE tenants/x, PUT projects/x, DELETE projects/x, POST keys, PUT keys/x/policy,
        PUT keys/x/note, POST keys/x/rotate, POST keys/x/retire, POST keys/x/revoke, DELETE keys/x, GET filters/x,
        PUT filters/x, DELETE filters/x, POST filter-test""",
    "audit": "POST keys/x/approve, GET audit/records, GET audit/rows, GET audit/export",
}


def pages(user):
    return user.page.locator("nav a").evaluate_all("(all) => all.map((one) => one.hash.slice(1))")


class Roles(Single):
    def test_each_role_sees_only_what_it_may_do(self):
        self.izar("keys create --pending")
        # The overview is sampled every two seconds, so that of a new cluster can still be empty.
        until(lambda: self.admin("GET", "overview").json()["agents"]["rows"])
        for role in PAGES:
            user = self.user(self.izar(f"keys create --roles {role}"))
            self.assertCountEqual(pages(user), COMMON + PAGES[role])
            user.press("Allow changes", user.page.locator("header"))
            for name in ("models", "agents", "projects", "keys"):
                user.visit(name)
                shown = set(user.front.locator("button").all_inner_texts())
                self.assertEqual(shown, BUTTONS[role].get(name, set()), (role, name))
            for name in ("chat", "documents"):
                user.visit(name)
                expect(user.front).to_contain_text("This page needs a project's key")
                # Access to data takes the security role and the audit role together.
                expect(user.button("Create a key and continue")).to_have_count(0)
            user.fill({"API key": self.ready["key"]})
            user.press("Use this key")
            expect(user.button("New knowledge base")).to_be_visible()
            user.press("Sign out", user.page.locator("header"))
            expect(user.page.locator(".sign-in")).to_be_visible()
            self.assertEqual(user.page.evaluate("() => sessionStorage.length"), 0)
            user.page.close()

    def test_the_server_refuses_the_rest(self):
        for role in (*CALLS, None):
            key = self.izar(f"keys create --roles {role}" if role else "keys create")
            for owner, calls in CALLS.items():
                for call in calls.split(","):
                    self.assertEqual(self.admin(*call.split(), key=key).status_code == 403, owner != role, (role, call))


class Access(Single):
    def test_a_projects_key_sees_its_own_quota_and_usage_and_no_administration(self):
        self.izar("projects set ward --calls-per-day 40 --tokens-per-month 90000")
        key = self.izar("keys create --project ward --requests-per-second 2 --calls-per-day 7")
        narrow = self.izar("keys create --project ward --operations chat")
        for one in (key, narrow, self.ready):
            self.ask(key=one["key"]).raise_for_status()
        user = self.user(key)
        user.page.goto(f"{self.endpoints[0]}/console#keys")
        self.assertEqual(pages(user), ["own", "chat", "documents"])
        expect(user.row("This key")).to_contain_text("1 / 7")
        expect(user.row("The whole project")).to_contain_text("2 / 40")
        expect(user.row("The whole project", "Monthly budget")).to_contain_text("/ 90,000")
        expect(user.row("echo", "Models")).to_contain_text("ready")
        self.assertEqual({row["project"] for row in user.sheet("Export each day (CSV)")[:-1]}, {"ward"})
        self.assertNotIn("/admin/", str(self.urls))
        self.izar(f"keys revoke {key['id']}")
        user.page.click("nav a[href='#chat']")
        expect(user.page.get_by_role("alert")).to_contain_text("Your session has ended")

        self.sign_in(user.page, narrow["key"])
        user.fill({"Deployment": "echo", "Token limit": "3"})
        expect(user.say("hello")).to_contain_text("3 tokens")
        self.assertEqual(pages(user), ["own", "chat"])
        user.visit("own")
        expect(user.row("The whole project")).not_to_contain_text("/ 40")

    def test_a_monthly_budget_is_set_and_lifted(self):
        self.izar("tenants set school")
        self.izar("projects set pupils --tenant school")
        key = self.izar("keys create --project pupils")["key"]
        user = self.changer("projects")
        for name, table in (("school", "Tenants"), ("pupils", "Projects")):
            for tokens, shown, status in (("1", "1 tokens a month", 429), ("", "unlimited", 200)):
                user.press("Edit", user.row(name, table))
                user.submit("Save", {"Tokens per month": tokens})
                expect(user.row(name, table)).to_contain_text(shown)
                self.assertEqual(self.ask(key=key).status_code, status)

    def test_a_key_of_the_security_role_works_once_an_auditor_approves_it(self):
        officer = self.changer("keys", self.izar("keys create --roles security"))
        officer.press("New key")
        officer.submit("Create", {"Note": "four eyes"})
        self.assertEqual(self.ask(key=officer.secret()).status_code, 403)
        key = self.izar("keys create --roles audit")
        auditor = self.changer("keys", key)
        auditor.press("Approve", auditor.row("four eyes"))
        auditor.submit("Approve")
        self.assertIn("choices", self.run_snippet(officer))
        self.assert_recorded(key, 1)

    def test_a_leaked_key_is_revoked_by_its_secret_and_its_acts_are_found(self):
        leaked = self.izar("keys create --roles security")
        headers = {"Authorization": f"Bearer {leaked['key']}"}
        self.http.get(f"{self.endpoints[0]}/admin/v1/acts", headers=headers)
        user = self.changer("keys")
        user.press("A key has leaked")
        user.submit("Revoke", {"Leaked secret": leaked["key"][:-1]}, refusal="it is incomplete")
        user.submit("Revoke", {"Leaked secret": leaked["key"]})
        expect(user.row(leaked["id"])).to_contain_text("revoked")

        user.visit("audit")
        user.unfold("More filters")
        user.fill({"Administrator": leaked["id"]})
        user.press("Search")
        expect(user.row("key_revoked")).to_have_count(0)
        expect(user.row(leaked["id"])).to_contain_text("127.0.0.1")

    def test_keys_are_scoped_rotated_and_removed(self):
        def keys(note):
            return [key for key in self.izar("keys list")["keys"] if key["note"] == note]

        user = self.changer("keys", timezone_id="Asia/Shanghai")
        user.press("New key")
        user.front.get_by_label("tuning").uncheck()
        user.submit("Create", {"Networks": "nowhere"}, refusal="networks")
        user.fill({"Note": "portal", "Networks": "127.0.0.1，192.0.2.0/24", "Expires": "2100-01-01T08:00"})
        user.button("Create").dblclick()
        user.press("Close")
        [first] = keys("portal")
        user.press("Edit", user.row("portal"))
        self.izar(f"keys set {first['id']} --tokens-per-day 900")
        user.submit("Save", {"Calls per day": "5", "Note": "intranet"})
        user.press("Rotate", user.row("intranet"))
        user.submit("Rotate")
        self.assertIn("choices", self.run_snippet(user))
        user.press("Close")
        wanted = first["policy"] | {"expires_ms": 4_102_444_800_000, "tokens_per_day": 900, "calls_per_day": 5}
        self.assertEqual([key["policy"] for key in keys("intranet")], [wanted] * 2)
        self.assertNotIn("tuning", wanted["operations"])
        for verb in ("Revoke", "Remove"):
            user.press(verb, user.row(first["id"]))
            user.submit(verb)
        self.assertEqual(len(keys("intranet")), 1)

        user.press("New key")
        user.submit("Create", {"Note": "signer", "Kind": "Key pair, for the signed API"})
        user.press("Close")
        user.press("Rotate", user.row("signer"))
        user.submit("Rotate")
        self.assertIn("context_id", self.run_snippet(user, "Python"))
        user.press("Close")
        user.press("Retire old secret")
        user.submit("Retire old secret")
        self.assertEqual(keys("signer")[0]["secrets"], 1)

        user.press("New administrator key")
        user.front.get_by_label("audit").check()
        user.submit("Create")
        self.assertEqual(json.loads(self.run_snippet(user))["roles"], ["audit"])
        self.assert_recorded(self.ready, 10)

    def test_usage_stays_with_a_removed_tenant(self):
        user = self.changer("projects")
        user.press("New tenant")
        user.submit("Create", {"Name": "bank", "Time zone": "Asia/Shanghai"})
        user.press("New project")
        user.submit("Create", {"Name": "default"}, refusal="exists already")
        user.submit("Create", {"Name": "risk", "Tenant": "bank", "Calls per day": "1"})
        key = self.izar("keys create --project risk")
        self.assertEqual([self.ask(key=key["key"]).status_code for _ in range(2)], [200, 429])
        user.press("Edit", user.row("risk"))
        user.submit("Save", {"Calls per day": ""})
        self.ask(key=key["key"]).raise_for_status()
        user.press("Edit", user.row("risk"))
        user.submit("Save", {"Models": "echo, ehco", "Expires": "2020-01-01T00:00"})
        expect(user.page.get_by_text("Saved risk. ehco is not deployed. It has already expired.")).to_be_visible()
        user.press("Remove", user.row("risk"))
        user.submit("Remove", refusal="it has keys")
        self.izar(f"keys revoke {key['id']}")
        user.submit("Remove")
        user.press("Remove", user.row("bank", "Tenants"))
        user.submit("Remove")
        self.assert_recorded(self.ready, 6)

        self.ask().raise_for_status()
        user.visit("usage")
        user.fill({"Group by": "Tenant"})
        for name in ("bank", "risk", key["id"]):
            user.press(name)
        rows = [(row["model"], row["calls"], row["completion_tokens"]) for row in user.sheet("Export totals (CSV)")]
        self.assertEqual(rows, [("echo", "2", "16"), ("total", "2", "16")])
        for first in ("2026-01-01", "0001-01-01"):
            user.fill({"From": first})
            expect(user.front.locator("rect")).to_have_count(2)
        user.fill({"To": "2001-01-01"})
        expect(user.front).to_contain_text("Nothing was used")
        user.fill({"From": "2002-01-01"})
        expect(user.front).to_contain_text("ends before it begins")

    def test_a_word_list_is_tried_before_it_is_saved(self):
        self.izar("projects set desk")
        question = {"key": self.izar("keys create --project desk")["key"]}
        question["messages"] = [{"role": "user", "content": "夜莺"}]
        user = self.user(self.ready)
        user.visit("words")
        user.follow("desk")
        user.fill({"Word list of desk": "[names] dance\n夜莺", "Text to try": "the 夜-鶯 sings"})
        user.press("Try")
        expect(user.front.get_by_role("alert")).to_contain_text("line 1")
        user.fill({"Word list of desk": "[names] block input\n夜莺"})
        user.press("Try")
        expect(user.row("a prompt")).to_contain_text("names: block × 1")
        expect(user.row("an answer")).to_contain_text("the 夜-鶯 sings")
        user.press("Allow changes")
        for verb, status in (("Save", 400), ("Remove", 200)):
            user.press(verb)
            user.submit(verb)
            self.assertEqual(self.ask(**question).status_code, status)
        self.assert_recorded(self.ready, 2)

    def test_the_audit_trail_is_paged_and_exported(self):
        user = self.user(self.ready, timezone_id="Asia/Kolkata")
        user.visit("audit")
        user.unfold("More filters")
        user.fill({"Event": "administered", "Site": "local", "Records per page": "2"})
        user.press("Search")
        user.press("Older records")
        records = self.izar("audit search --event administered --limit 1000")["records"]
        exact = rf":\d\d\.{records[2]['at_ms'] % 1000:03}\+05:30local #{records[2]['seq']}"
        expect(user.row("administered")).to_contain_text(re.compile(exact))
        exported = [int(row["seq"]) for row in user.sheet("Export matches (CSV)")]
        self.assertEqual(exported, [record["seq"] for record in records])
        user.press("Export the period, signed")
        expect(user.page.locator(".notice.bad")).to_contain_text("Clear the other filters")
        user.fill({"Event": "", "Site": ""})
        user.press("Search")
        expect(user.page.locator(".notice")).to_have_count(0)
        expect(user.front.get_by_text(re.compile("Times are in Asia/(Kolkata|Calcutta)"))).to_be_visible()
        self.assertIn(records[0]["record"], self.export_signed(user, "whole"))

    def export_signed(self, user, name):
        with tarfile.open(user.download("Export the period, signed")) as archive:
            archive.extractall(self.folder / name)
        folder = self.folder / name / "izar-audit"
        self.izar(f"audit verify {folder} --key {self.izar('audit key')['public_key']}")
        return [json.loads(line) for line in (folder / "local.jsonl").read_text().splitlines()]

    def test_an_auditor_gets_one_day_of_one_project(self):
        self.izar("projects set pharmacy")
        key = self.izar("keys create --project pharmacy")
        body = {"model": "echo", "prompt": "hello", "max_tokens": 3, "user": "ann"}
        for _ in range(2):
            headers = {"Authorization": f"Bearer {key['key']}"}
            self.http.post(f"{self.endpoints[0]}/v1/completions", json=body, headers=headers).raise_for_status()
        until(lambda: len(self.izar("audit search --project pharmacy --status 200")["records"]) == 2)
        self.izar(f"keys revoke {key['id']}")
        records = self.izar("audit search --project pharmacy")["records"]

        # It is about noon in this zone, so the records are all of one day.
        ahead = datetime.timedelta(hours=12 - datetime.datetime.now(datetime.UTC).hour)
        user = self.user(self.ready, timezone_id=f"Etc/GMT{-ahead // datetime.timedelta(hours=1):+}")
        user.visit("audit")
        user.fill({"Day": "2020-01-01", "Project": "pharmacy"})
        self.assertEqual(self.export_signed(user, "before"), [])
        user.fill({"Day": (datetime.datetime.now(datetime.UTC) + ahead).date().isoformat()})
        self.assertEqual(self.export_signed(user, "day"), [record["record"] for record in reversed(records)])
        sheet = [(row["kind"], row["model"], row["completion_tokens"]) for row in user.sheet("Export matches (CSV)")]
        self.assertEqual(sheet, [("change", "", "")] + [("request", "echo", "3")] * 2 + [("change", "", "")] * 2)

        user.press("Sum by end user")
        expect(user.front.locator("tbody tr")).to_have_text([re.compile("pharmacy.*answer 6")])
        for word, count in (("request", 2), ("change", 3), ("key_revoked", 1)):
            user.fill({"Event": word})
            user.press("Search")
            expect(user.front.locator("tbody .badge")).to_have_count(count)
        expect(user.row("key_revoked")).to_contain_text(re.compile(f"unix:.*Key {key['id']}"))

    def test_an_export_that_is_too_large_for_a_browser_is_refused(self):
        user = self.user(self.ready)
        user.visit("audit")
        # A trail without an end.
        user.page.evaluate("""() => {
            const [real, line] = [fetch, new TextEncoder().encode("x".repeat(2 ** 20) + "\\n")];
            window.fetch = async (url, options) =>
                url.includes("audit/export") ? new Response(new ReadableStream({pull: (out) => out.enqueue(line)}))
                : !url.includes("audit/rows") ? real(url, options)
                : Response.json({rows: Array(1000).fill({}), next: "1"});
        }""")
        for name, limit in (("Export matches (CSV)", "100,000"), ("Export the period, signed", "256 MiB")):
            user.press(name)
            expect(user.page.locator(".notice.bad")).to_contain_text(limit)


class Sites(Single):
    OPTIONS = "--sites 2 --api-port 0"

    @classmethod
    def config(cls, at):
        return cls.folder / f"cluster/{'ab'[at]}-c1/controller.toml"

    def test_a_lost_site_shows_at_the_top(self):
        page = self.open(self.ready["key"])
        expect(page.locator(".tile").first).to_have_text("Sites up2 / 2")
        with self.paused(self.pid("b-c1")):
            expect(page.locator(".banner").first).to_contain_text("Site b is unreachable")
            expect(page.locator(".tile.bad").first).to_have_text("Sites up1 / 2")
            self.photograph(page, "lost-site")
        expect(page.locator(".tile").first).to_have_text("Sites up2 / 2")
