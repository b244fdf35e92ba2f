"""Headless Chromium for the console."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from unittest import mock

import hubs
import scripted
from cluster import ROOT
from playwright.sync_api import expect, sync_playwright
from user import User
from watched import Watched

expect.set_options(timeout=30_000)

# Calls that are no acts, whatever their method.
QUESTIONS = ("", "/v1/download/plan", "/v1/deployment-plan", "/v1/filter-test", "/v1/guard-test")

SCRIPT = [scripted.Reply(["35 mg"], ["The dose is ", "**35 mg** [1]."]), scripted.Reply(["Hello"], ["Good morning."])]
# The hub also has its model under this name of the console's catalogue.
OFFERED = "HuggingFaceTB/SmolLM2-1.7B-Instruct"


class Browser(Watched):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        playwright = sync_playwright().start()
        cls.addClassCleanup(playwright.stop)
        cls.chromium = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        cls.addClassCleanup(cls.chromium.close)

    def open(self, key=None, at=0, **options):
        """Opens the console, and signs in if there is a key. A script error or a policy violation fails the test."""
        options = {"viewport": {"width": 1280, "height": 860}, "locale": "en-GB", **options}
        context = self.chromium.new_context(ignore_https_errors=True, **options)
        self.addCleanup(context.close)
        page, errors, self.urls = context.new_page(), [], []
        self.addCleanup(self.assertEqual, errors, [])
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.on("console", lambda line: "Content Security Policy" in line.text and errors.append(line.text))
        page.on("request", lambda request: self.urls.append(request.url))
        if "FROM_DISK" in os.environ:
            folder = ROOT / "controller/console"
            page.route("**/console/*.{js,css}", lambda route: route.fulfill(path=folder / route.request.url.split("/")[-1]))
        page.goto(f"{self.endpoints[at]}/console")
        if key:
            self.sign_in(page, key)
            expect(page.locator("main")).to_be_visible()
        return page

    def sign_in(self, page, key):
        page.locator("[name=key]").fill(key)
        page.keyboard.press("Enter")

    def visit(self, page, name):
        User(page).enter(name)

    def photograph(self, page, name):
        if "SCREENSHOTS" in os.environ:
            page.screenshot(path=f"{os.environ['SCREENSHOTS']}/{name}.png", full_page=True)


class Single(Browser):
    """One controller, and users whose changes are compared with `izar acts`."""

    OPTIONS = "--api-port 0"

    def user(self, key=None, has_mouse=True, **options):
        def note(response):
            method, path = response.request.method, response.url.partition("/admin")[2]
            if response.ok and method != "GET" and path not in QUESTIONS:
                self.changes.append(f"{method} {path}")

        page, self.changes = self.open(key and key["key"], **options), []
        self.last_act = self.izar("acts")["acts"][0]["seq"]
        page.on("response", note)
        return User(page, has_mouse)

    def changer(self, name, key=None, **options):
        """A user on a page, who has allowed changes."""
        user = self.user(key or self.ready, **options)
        user.visit(name)
        user.press("Allow changes")
        return user

    def assert_recorded(self, key, count):
        """The latest user has made `count` changes, and each is an act of its key."""
        actor = self.admin("GET", "whoami", key=key).json()["name"]
        acts = [act for act in self.izar("acts")["acts"] if act["seq"] > self.last_act and act["actor"] == actor]
        self.assertEqual(len(self.changes), count, self.changes)
        self.assertLessEqual(Counter(self.changes), Counter(act["request"] for act in acts))

    def admin(self, method, path, body=None, key=None):
        headers = {"Authorization": f"Bearer {(key or self.ready)['key']}"}
        return self.http.request(method, f"{self.endpoints[0]}/admin/v1/{path}", json=body, headers=headers)

    def run_snippet(self, user, language="curl", **variables):
        """Runs the code that the page shows, in a folder with the CA's certificate that the page offers."""
        user.press(language)
        folder = self.enterContext(tempfile.TemporaryDirectory())
        with user.page.expect_download() as download:
            user.activate(user.front.locator("a[download]"))
        download.value.save_as(f"{folder}/{download.value.suggested_filename}")
        line = ["sh" if language == "curl" else sys.executable, "-c", user.front.locator("#snippet pre").inner_text()]
        done = subprocess.run(line, cwd=folder, env={"PATH": os.environ["PATH"], **variables}, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout


class HubApi(hubs.Api):
    def do_GET(self):
        self.path = self.path.replace(OFFERED, hubs.MODEL)
        super().do_GET()


class WithHub(Single):
    """Its controller downloads from a mock hub, whose model follows a script."""

    @classmethod
    def start(cls):
        scripted.write(cls.folder / "model", SCRIPT)
        files = {file.name: file.read_bytes() for file in (cls.folder / "model").iterdir()}
        cls.hub = cls.enterClassContext(hubs.Hub(files))
        cls.hub.url = cls.hub.listen(HubApi, None)
        with mock.patch.dict(os.environ, cls.hub.environment(), clear=True):
            super().start()
