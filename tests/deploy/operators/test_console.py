"""The console in Chromium: an operator's tasks, bad input, and the death of its controller."""

import os
import re
import subprocess
import unittest

from browser import Browser, expect
from cluster import ROOT, until

PAGES = ("overview", "history", "models", "agents", "gpus", "alerts", "usage", "requests", "audit", "documents", "chat", "projects", "keys", "words", "own")
PAGES += ("routes", "guards", "providers", "users")


def press(page, name):
    page.get_by_role("button", name=name, exact=True).last.click()


def row(page, text):
    return page.locator("tr", has_text=text).first


class Tasks(Browser):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.gpu("gpu0 utilization 97")
        cls.configure("[alerts.rules]\nIzarGpuBusy = { for_s = 0 }\n")
        cls.izar(f"models import {ROOT}/tests/golden/llama --name broken")
        cls.izar("models deploy broken --device wgpu")
        cls.izar("models import --echo --name quick --next-ms 0")
        cls.izar("models deploy quick --max-context 64")
        cls.izar("projects set research")

    def test_an_operator_finds_a_broken_worker_and_the_heaviest_project(self):
        page = self.open(self.ready["key"])
        key, essay = self.change("keys create --project research")["key"], [{"role": "user", "content": "word " * 500}]
        with self.traffic("echo", key=key, messages=essay):
            expect(page.locator(".legend", has_text="generated")).to_have_text(re.compile(r"generated [1-9]"))
            page.get_by_text("Workers ready").click()
            expect(row(page, "broken.")).to_contain_text("wgpu")
            self.visit(page, "usage")
            expect(page.locator("tbody tr").first).to_contain_text("research")
        self.visit(page, "agents")
        page.get_by_role("searchbox").fill("A2")
        expect(page.locator("tbody tr")).to_have_count(1)

    def test_an_auditor_finds_a_refused_call(self):
        key = self.change("keys create --project research")
        self.http.get(f"{self.endpoints[0]}/v1/models/missing", headers={"Authorization": f"Bearer {key['key']}"})
        until(lambda: self.izar(f"audit search --key {key['id']} --status 404")["records"])
        page = self.open(self.change("keys create --roles audit")["key"])
        self.visit(page, "audit")
        page.get_by_text("More filters").click()
        page.get_by_label("Key id").fill(key["id"])
        page.get_by_label("Status").fill("4xx")
        page.get_by_label("From").fill("2020-01-01T00:00")
        press(page, "Search")
        expect(page.locator("tbody tr")).to_have_count(1)
        expect(row(page, "research")).to_contain_text("model_not_found")
        page.get_by_label("Status").fill("")
        press(page, "Search")
        expect(row(page, "key_created").locator("summary")).to_contain_text(f"POST /v1/keysKey {key['id']}")

    def test_a_change_needs_the_role_and_a_confirmation_and_is_recorded(self):
        auditor = self.open(self.change("keys create --roles audit")["key"])
        self.visit(auditor, "agents")
        press(auditor, "Allow changes")
        expect(auditor.locator("main button")).to_have_count(0)

        key = self.change("keys create --roles system")
        page = self.open(key["key"])
        self.visit(page, "agents")
        expect(page.locator("main button")).to_have_count(0)
        press(page, "Allow changes")
        row(page, "a2").get_by_text("Cordon").click()
        page.keyboard.press("Escape")
        self.assertIsNone(self.izar("agents list")["agents"][1]["standing"])
        for verb, state in (("Cordon", "cordoned"), ("Drain", "draining"), ("Uncordon", "connected")):
            row(page, "a2").get_by_text(verb, exact=True).click()
            press(page, verb)
            expect(row(page, "a2")).to_contain_text(state)

        self.visit(page, "alerts")
        row(page, "a1/gpu0").get_by_text("Silence").click()
        page.get_by_label("Reason").fill("<b>load test</b>")
        self.photograph(page, "confirm")
        press(page, "Silence")
        expect(row(page, "<b>load test</b>")).to_contain_text(key["id"])
        expect(row(page, "nearly saturated")).to_contain_text("silenced")
        act = self.izar("acts")["acts"][0]
        self.assertEqual((act["actor"], act["after"]["name"]["rule"]), (f"key:{key['id']}", "IzarGpuBusy"))
        press(page, "Unsilence")
        press(page, "Unsilence")
        expect(row(page, "nearly saturated")).to_contain_text("firing")

    def test_a_document_shows_what_was_not_read(self):
        def post(path, **body):
            headers = {"Authorization": f"Bearer {self.ready['key']}"}
            return self.http.post(f"{self.endpoints[0]}/v1/{path}", headers=headers, **body).raise_for_status().json()

        store = post("vector_stores", json={"name": "prices", "model": "echo"})
        file = post("files", data={"purpose": "assistants"}, files={"file": ("<b>fees.html", b"<s>2</s>5 yuan")})
        until(lambda: post(f"vector_stores/{store['id']}/files", json={"file_id": file["id"]})["status"] == "completed")
        page = self.open(self.ready["key"])
        self.visit(page, "documents")
        page.get_by_role("link", name="prices").click()
        expect(row(page, "<b>fees.html")).to_contain_text("struck-out characters: 1")
        self.photograph(page, "warnings")

    def test_a_chat_streams_and_can_be_explained(self):
        page = self.open(self.ready["key"])
        self.visit(page, "chat")
        page.get_by_label("Deployment").select_option("echo")
        page.get_by_label("Message").fill("hello")
        page.keyboard.press("Enter")
        expect(page.locator(".answer")).to_contain_text(re.compile(r"· [1-9][\d.,]* tokens/s"))
        press(page, "Stop")
        until(lambda: self.izar("turns list")["turns"][0]["outcome"] == "cancelled")
        page.get_by_label("Deployment").select_option("quick")
        for message in ("go on", "too long " * 64):
            page.get_by_label("Message").fill(message)
            press(page, "Send")
        expect(page.locator(".answer .error")).to_contain_text("64")
        tokens = self.izar("turns list")["turns"][0]["completion_tokens"]
        expect(page.locator(".answer").nth(1)).to_contain_text(f"{tokens} tokens ·")
        self.photograph(page, "chat")
        page.get_by_role("link", name="Explain").first.click()
        expect(page.locator(".timeline")).to_contain_text("First token.")
        self.photograph(page, "explain")
        for text, advice in ((self.ready["key"], "not a request id"), ("0" * 32, "no controller has a record")):
            page.get_by_label("Request id").fill(text)
            press(page, "Explain")
            expect(page.locator(".error")).to_contain_text(advice)
        self.assertNotIn(self.ready["key"], page.url + str(self.urls))

    def test_every_page_fits_in_both_languages_and_on_a_phone(self):
        phone = {"viewport": {"width": 360, "height": 740}, "locale": "zh-CN", "color_scheme": "dark"}
        with self.traffic("echo"):
            for name, options, title in (("desktop", {}, "Overview"), ("phone", phone, "概览")):
                page = self.open(self.ready["key"], **options)
                expect(page.locator("nav")).to_contain_text(title)
                for one in PAGES:
                    self.visit(page, one)
                    expect(page.locator("[aria-busy]")).to_have_count(0)
                    self.assertEqual(page.evaluate("() => document.documentElement.scrollWidth"), page.viewport_size["width"])
                    self.assertNotRegex(page.inner_text("body"), r"undefined|null|NaN|\[object")
                    self.photograph(page, f"{name}-{one}")
        press(page, "English")
        expect(page.locator("nav")).to_contain_text("Overview")


class Failures(Browser):
    def test_the_page_moves_to_another_controller(self):
        page = self.open(self.ready["key"])
        self.kill(0)
        with self.paused(self.pid("c2")):
            expect(page.locator("#source")).not_to_contain_text("via c2")
        self.recover()
        with self.paused(self.pid("c1")):
            expect(row(page, "c1")).to_contain_text("unreachable")
            expect(page.locator("#source")).not_to_contain_text("via c1")
            until(lambda: self.izar("tenants set spare", 1) and self.izar("tenants list", 2))
            self.visit(page, "projects")
            for name in ("Allow changes", "Remove", "Remove"):
                press(page, name)
            expect(row(page, "spare")).to_have_count(0)
            self.visit(page, "chat")
            page.get_by_label("Message").fill("hello")
            press(page, "Send")
            expect(page.locator(".answer")).to_contain_text("tokens/s")
            with self.paused(self.pid("c2")):
                expect(page.locator(".banner")).to_contain_text("There is no leader")
                for name in ("models", "projects", "keys", "usage", "words", "audit", "routes", "guards", "providers"):
                    self.visit(page, name)
                    expect(page.locator("[aria-busy]")).to_have_count(0)
                    self.assertEqual(page.locator(".error").all_inner_texts(), [])
                with self.paused(self.pid("c3")):
                    expect(page.locator(".banner").first).to_contain_text("No controller is responding")
        expect(page.locator(".banner")).to_have_count(0)

    def test_wrong_keys_and_ended_sessions_get_advice(self):
        page, key = self.open(), self.change("keys create --roles system")
        self.photograph(page, "sign-in")
        for wrong, advice in (("sk-izar-x", "Check it"), ("密钥", "Paste it again")):
            self.sign_in(page, wrong)
            expect(page.get_by_role("alert")).to_contain_text(advice)
        self.sign_in(page, key["key"])
        expect(page.locator("nav")).to_be_visible()
        self.izar(f"keys revoke {key['id']}")
        expect(page.get_by_role("alert")).to_contain_text("Your session has ended. Sign in again.")

        logs = "".join(log.read_text() for log in (self.folder / "cluster/logs").iterdir())
        self.assertNotIn("sk-izar-", logs + str(self.urls) + str(page.context.storage_state()))
        self.assertTrue(all(url.startswith(self.endpoints[0]) for url in self.urls), self.urls)

    def test_an_old_browser_is_told_what_to_do(self):
        old = self.open()
        old.add_init_script("delete window.HTMLDialogElement")
        old.reload()
        for page in (old, self.open(java_script_enabled=False)):
            expect(page.locator("body")).to_contain_text("Update your browser")

    def test_only_its_own_scripts_run_and_only_consoles_may_call(self):
        answer = self.http.get(f"{self.endpoints[0]}/console")
        self.assertEqual(answer.headers["x-frame-options"], "DENY")
        self.assertIn("default-src 'none'; script-src 'self';", answer.headers["content-security-policy"])
        self.assertNotIn("unsafe", answer.headers["content-security-policy"])
        for origin in (self.endpoints[1], "https://example.org"):
            headers = {"Origin": origin, "Access-Control-Request-Method": "GET"}
            allowed = self.http.options(f"{self.endpoints[0]}/admin/v1/status", headers=headers).headers
            self.assertEqual("access-control-allow-origin" in allowed, origin in self.endpoints)


class Oidc(Browser):
    OPTIONS = "--api-port 0"

    def test_people_sign_in_at_their_provider(self):
        api, address = self.folder / "cluster/api", f"{self.endpoints[0]}/console"
        line = ["node", ROOT / "tests/python/provider.cjs", api / "api.pem", api / "api.key", 0]
        environment = {**os.environ, "ALGORITHM": "RS256", "CONSOLE": address}
        provider = self.launch(line, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, env=environment)
        issuer = next(line for line in provider.stdout if line.startswith("https")).strip()
        roles = 'roles = { system = "ops", security = "sec", audit = "aud" }'
        self.configure(f'[admin.oidc]\nissuer = "{issuer}"\naudience = "console"\nca = "{self.ready["ca"]}"\n{roles}\n')

        def sign_in(name):
            page = self.open()
            # The provider's own pages ask for a web font.
            page.route(re.compile(r"^(?!https://127\.0\.0\.1:)"), lambda route: route.abort())
            press(page, "Sign in with your organization")
            page.locator("[name=login]").fill(name)
            page.locator("[name=password]").fill("any")
            press(page, "Sign-in")
            press(page, "Continue")
            return page

        page = sign_in("ops")
        expect(page.get_by_text("Allow changes")).to_be_visible()
        self.assertEqual(page.url, address)
        expect(sign_in("guest").get_by_role("alert")).to_contain_text("no administrator role")
        page.goto(f"{address}?code=any&state=unknown")
        expect(page.get_by_role("alert")).to_contain_text("did not start here")
        provider.kill()
        until(lambda: provider.poll() is not None)
        press(page, "Sign in with your organization")
        expect(page.get_by_role("alert")).to_contain_text("Sign in with a key")


class Texts(unittest.TestCase):
    def test_every_text_is_translated(self):
        sources = {file.name: file.read_text() for file in (ROOT / "controller/console").glob("*.js")}
        translated = sources.pop("zh-CN.js").partition("// States")[0]
        used = set(re.findall(r'\bt\(\s*"([^"]+)"', "".join(sources.values())))
        self.assertEqual(set(re.findall(r'^  "([^"]+)":', translated, re.MULTILINE)), used)
