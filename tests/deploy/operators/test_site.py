"""The manual as a controller serves it: its search, its sandbox, and the links to it."""

import os
import re
import shutil
import subprocess
from unittest import mock
from urllib.parse import unquote

from browser import Single
from cluster import ROOT
from playwright.sync_api import expect

# A page, and what readers type to find it, in English and in Chinese.
SEARCHES = [
    ("knowledge", "RAG", "检索增强生成"),
    ("gpu-setup", "tensor parallel", "张量并行"),
    ("sites", "high availability", "高可用"),
    ("backup", "disaster recovery", "灾难恢复"),
    ("bare-metal", "air-gapped", "离线部署"),
    ("administrators", "SSO", "单点登录"),
    ("routes", "autoscaling", "自动扩缩容"),
    ("capacity", "throughput", "吞吐量"),
    ("capacity", "TTFT", "首 token 时延"),
    ("filter", "PII", "个人信息"),
    ("operating", "troubleshooting", "故障排查"),
    ("encryption", "How do I rotate the master key?", "主密钥怎么更换？"),
    ("reference/settings", "keep_firing_s", "keep_firing_s"),
]

PLANTED = """
const frame = document.createElementNS("http://www.w3.org/1999/xhtml", "iframe");
const attempts = [
  () => sessionStorage.secret,
  () => JSON.stringify(localStorage),
  () => opener.sessionStorage.secret,
  () => open("/console").sessionStorage.secret,
  () => document.documentElement.appendChild(frame).contentWindow.sessionStorage.secret,
  () => navigator.serviceWorker.controller,
];
window.outcomes = attempts.map((attempt) => { try { return `read ${attempt()}`; } catch { return "refused"; } });
"""


class WithManual(Single):
    @classmethod
    def start(cls):
        subprocess.run([ROOT / "docs/site/build"], check=True)
        cls.site = shutil.copytree(ROOT / "target/share/izar/manual", cls.folder / "manual")
        (cls.site / "planted.js").write_text(PLANTED)
        (cls.site / "planted.html").write_text('<script src="planted.js"></script>')
        picture = '<svg xmlns="http://www.w3.org/2000/svg"><script href="planted.js"/></svg>'
        (cls.site / "planted.svg").write_text(picture)
        with mock.patch.dict(os.environ, IZAR_MANUAL=str(cls.site)):
            super().start()

    def test_the_fields_words_find_their_pages_without_the_internet(self):
        page = self.open()
        for language, folder in enumerate(("", "zh-CN/")):
            page.goto(f"{self.endpoints[0]}/manual/{folder}")
            self.photograph(page, f"manual-{language}")
            for name, *words in SEARCHES:
                with self.subTest(words[language]):
                    self.assertIn(f"/manual/{folder}{name}.html", search(page, words[language])[:3])
            self.assertEqual(search(page, "饕餮"), [])

            first = search(page, SEARCHES[2][1 + language])[0]
            self.photograph(page, f"manual-search-{language}")
            page.keyboard.press("Enter")
            expect(page).to_have_url(re.compile(first))
        self.assertEqual([url for url in self.urls if not url.startswith(self.endpoints[0])], [])

    def test_a_planted_script_cannot_read_the_consoles_key(self):
        page = self.open(self.ready["key"])
        with page.expect_popup() as opened:
            page.evaluate("void open('/manual/planted.html')")
        opened.value.wait_for_load_state()
        self.assertEqual(set(opened.value.evaluate("outcomes")), {"refused"})
        for name in ("planted.html", "planted.svg"):
            page.goto(f"{self.endpoints[0]}/manual/{name}")
            self.assertEqual(set(page.evaluate("outcomes")), {"refused"})

        # The key was in this tab all along, and the script reads it outside the sandbox.
        page.goto(f"{self.endpoints[0]}/console")
        self.assertIn(f"read {self.ready['key']}", page.evaluate(PLANTED))

    def test_every_page_of_the_console_links_to_its_guide(self):
        page = self.open(self.ready["key"], locale="zh-CN")
        for address in page.locator("nav a").evaluate_all("links => links.map((link) => link.hash)"):
            self.visit(page, address[1:])
            url = page.locator("header a.manual").get_attribute("href")
            text = self.http.get(url).text
            self.assertIn('<html lang="zh-CN">', text, address)
            if anchor := unquote(url.partition("#")[2]):
                self.assertIn(f'id="{anchor}"', text, address)
        self.visit(page, "guards")
        expect(page.locator("main a.manual")).to_have_attribute("href", re.compile("/manual/zh-CN/filter.html#guards$"))

    def test_every_alert_has_its_row_in_the_runbook(self):
        rules = {rule["name"] for rule in self.admin("GET", "alerts/rules").json()}
        for name in ("operating.html", "zh-CN/operating.html"):
            self.assertLessEqual(rules, set(re.findall(r'<tr id="(\w+)"', (self.site / name).read_text())))

        page = self.open(self.ready["key"])
        self.visit(page, "alerts")
        with page.context.expect_page() as opened:
            page.get_by_role("link", name="IzarBackupOld").click()
        expect(opened.value.locator("tr:target")).to_be_in_viewport()
        self.photograph(page, "manual-links")


class WithoutManual(Single):
    @classmethod
    def start(cls):
        with mock.patch.dict(os.environ, IZAR_MANUAL=str(cls.folder / "missing")):
            super().start()

    def test_nothing_links_to_it(self):
        page = self.open(self.ready["key"])
        self.visit(page, "alerts")
        expect(page.locator("main")).to_contain_text("IzarBackupOld")
        expect(page.locator("main")).to_contain_text("See docs/alerts.md.")
        expect(page.locator("a[href*=manual]")).to_have_count(0)

        answer = self.http.get(f"{self.endpoints[0]}/manual/")
        self.assertEqual(answer.status_code, 404)
        self.assertIn("docs/README.md", answer.text)


def search(page, words):
    """The paths of the pages that the search lists."""
    page.keyboard.press("Escape")
    page.get_by_role("searchbox").fill(words)
    expect(page.locator("#search-results")).not_to_be_empty()
    return page.locator("#search-results a").evaluate_all("links => links.map((link) => link.pathname)")
