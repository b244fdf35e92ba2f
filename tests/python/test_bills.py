"""A department gets its bill by month and under its own name, and is warned before its quota runs out."""

import csv
import time
from datetime import datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

from changing import CHAT

from cluster import until
from test_operating import Site


class Bills(Site):
    def call(self, key: dict[str, Any], path: str = "chat/completions") -> Any:
        method, body = ("POST", CHAT) if path == "chat/completions" else ("GET", None)
        headers = {"Authorization": f"Bearer {key['key']}"}
        answer = self.http.request(method, f"{self.endpoints[0]}/v1/{path}", json=body, headers=headers)
        return answer.raise_for_status().json()

    def test_a_monthly_bill_has_display_names_and_outlasts_its_project(self) -> None:
        self.izar("tenants set clinic --display-name =第一医院")
        self.izar("projects set cardio --tenant clinic --display-name 心内科")
        self.assertIn("心内科", self.typed("projects set cardio --class batch").stdout)
        key = self.izar("keys create --project cardio")
        self.call(key)
        own = self.call(key, "usage?by=month")
        self.assertEqual(own["incomplete"], [])
        for words in (f"keys revoke {key['id']}", "tenants erase clinic --yes", "projects remove cardio"):
            self.izar(words)

        row, total = csv.DictReader(self.typed("usage --tenant clinic --monthly --csv").stdout[1:].splitlines())
        self.assertRegex(row["month"], r"^\d{4}-\d\d$")
        self.assertEqual(row["month"], own["data"][0]["day"])
        self.assertEqual((row["tenant_name"], row["project_name"]), ("'=第一医院", "心内科"))
        self.assertEqual((total["calls"], total["incomplete"]), ("1", ""))
        self.assertIn("belongs to tenant clinic", self.fails("projects set cardio --tenant default"))

    def test_a_display_name_is_one_short_line(self) -> None:
        for name in ("科" * 101, "a\x1b[2J", "a\u202eb"):
            self.assertIn("at most 100 characters", self.fails(f"projects set named --display-name {name}"))
        self.assertNotIn("named", self.typed("projects list").stdout)
        for name in ("科" * 100, "درمان\u200cگاه", None):
            self.assertEqual(self.izar(f"projects set named --display-name={name or ''}").get("display_name"), name)

    def test_an_unused_project_frees_its_name(self) -> None:
        self.izar("tenants set bank")
        self.izar("projects set risk --calls-per-day 5 --display-name 旧")
        self.izar(f"keys revoke {self.izar('keys create --project risk')['id']}")
        self.fails("projects set risk --tenant bank")
        self.izar("projects remove risk")
        new = self.izar("projects set risk --tenant bank")
        self.assertEqual((new["tenant"], new["policy"]["calls_per_day"], new.get("display_name")), ("bank", None, None))
        self.call(self.izar("keys create --project risk"))
        self.assertIn("belongs to tenant bank", self.typed("usage --tenant default --project risk").stderr)

    def test_a_chat_and_a_listing_both_count_as_a_use(self) -> None:
        def last_use() -> int | None:
            return next(one for one in self.izar("keys list")["keys"] if one["id"] == key["id"]).get("last_used_ms")

        for path in ("chat/completions", "models"):
            key = self.izar("keys create")
            self.assertIsNone(last_use())
            before_ms = int(time.time()) * 1000
            self.call(key, path)
            self.assertGreaterEqual(until(last_use), before_ms)

    def test_meters_and_an_alert_show_a_quota_that_is_nearly_used(self) -> None:
        def alerts() -> list[tuple[str, str]]:
            listed = self.izar("alerts list")["alerts"]
            return [(one["subject"], one["detail"]) for one in listed if one["subject"].startswith("desk")]

        self.izar("projects set desk --calls-per-day 100")
        key = self.izar("keys create --project desk --calls-per-day 5")
        for _ in range(4):
            self.call(key)
        quotas = self.izar("usage --quotas --project desk")["quotas"]
        meters = [(one["key"], one["used"], one["limit"]) for one in quotas]
        self.assertEqual(meters, [(None, 4, 100), (key["id"], 4, 5)])
        self.assertEqual(until(alerts), [(f"desk/{key['id']}", "calls_per_day: 4 / 5")])
        self.assertRegex(self.typed("metrics").stdout, r"izar_quota_used_ratio.*desk.* 0\.8")

    def test_a_tenants_budget_binds_all_its_projects_until_the_months_end(self) -> None:
        def ask(key: dict[str, Any], **fields: Any) -> Any:
            headers = {"Authorization": f"Bearer {key['key']}"}
            body = {"model": "echo", "messages": CHAT["messages"], "ignore_eos": True, **fields}
            return self.http.post(f"{self.endpoints[0]}/v1/chat/completions", json=body, headers=headers)

        self.izar("tenants set school --time-zone Asia/Shanghai --tokens-per-month 300")
        self.izar("projects set pupils --tenant school --tokens-per-month 100 --tokens-per-day 100")
        self.izar("projects set staff --tenant school")
        self.assertIn("tenant school may use 300 tokens/month", self.typed("tenants set school --weight 2").stdout)
        pupil, teacher = (self.izar(f"keys create --project {name}") for name in ("pupils", "staff"))
        now = datetime.now(ZoneInfo("Asia/Shanghai"))
        reset = (now.replace(day=1) + timedelta(days=32)).replace(day=1, hour=0, minute=0, second=0, microsecond=0)

        for key, owner, limit, tokens in ((pupil, "project pupils", 100, 100), (teacher, "tenant school", 300, 200)):
            self.assertEqual(ask(key).json()["usage"]["total_tokens"], tokens)
            refusal = until(lambda key=key: "insufficient_quota" in (answer := ask(key)).text and answer)
            self.assertRegex(refusal.text, f"{owner} has 0 tokens left this month.*resets at {reset:%FT%T}.08:00")
            limits = [refusal.headers[f"x-ratelimit-{name}-tokens"] for name in ("limit", "remaining", "reset")]
            self.assertEqual((refusal.status_code, *limits[:2]), (429, str(limit), "0"))
            for seconds in (limits[2].removesuffix("s"), refusal.headers["retry-after"]):
                self.assertAlmostEqual(int(seconds), reset.timestamp() - time.time(), delta=120)

        budget = {"of": "tenant", "tokens_per_month": 300, "used": 300, "resets_ms": 1000 * reset.timestamp()}
        self.assertEqual(self.call(teacher, "key")["budgets"], [budget])
        quotas = self.izar("usage --quotas --project pupils")["quotas"]
        meters = [(one["project"], one["period"], one["used"]) for one in quotas]
        self.assertEqual(meters, [(None, "month", 300), ("pupils", "day", 100), ("pupils", "month", 100)])
        alert = until(lambda: [one for one in self.izar("alerts list")["alerts"] if "school" in one["subject"]])[0]
        self.assertEqual(alert["subject"], "tenant/school/month")
        self.assertIn("tokens_per_month: 300 / 300", alert["detail"])
        self.assertRegex(self.typed("metrics").stdout, r'izar_quota_used_ratio.tenant="school",project="".*"month". 1')

        self.assertNotIn("tokens_per_month", self.izar("tenants set school --tokens-per-month unlimited"))
        self.assertEqual([ask(key, max_tokens=4).status_code for key in (pupil, teacher)], [429, 200])

    def test_bad_input_is_named(self) -> None:
        for words, named in (
            ("usage --monthly --from 2027-13", "2027-13"),
            ("usage --project nobody", "nobody"),
            ("usage --quotas --project nobody", "nobody"),
            ("usage --quotas --tenant nobody", "nobody"),
        ):
            self.assertIn(named, self.fails(words))
        headers = {"Authorization": f"Bearer {self.izar('keys create')['key']}"}
        reversed_period = self.http.get(f"{self.endpoints[0]}/v1/usage?from=2027-01-10&to=2027-01-01", headers=headers)
        self.assertEqual(reversed_period.status_code, 400)
        self.assertIn("`to` is before `from`", reversed_period.text)
