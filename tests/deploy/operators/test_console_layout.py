"""No page or dialog clips a control or has a serious fault in axe-core, in any language, theme and width."""

import re
from urllib.parse import quote

import hubs
import scripted
from browser import WithHub, expect
from cluster import ROOT, until
from user import CLIPPED

SIZES = ((390, 844), (1920, 1080), (1366, 768))
LONG = "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B"
# Addresses beside those of the menu.
SUBPAGES = ["models?tab=library", "models?tab=workers", f"models/{quote(LONG, safe='')}"]
SUBPAGES += ["models/nowhere", "models/absent", "chat?kind=speech", "words/default", "keys/default"]
# The buttons that open a dialog, by page. Questions that differ only in their words are there once.
DIALOGS = {
    "overview": ["View code"],
    "models": ["Deploy a model", "Import", "Scale", "Edit", "Stop"],
    "models/nowhere": ["Remove"],
    "models?tab=library": ["Does it fit?", "Deploy"],
    "models?tab=workers": ["Log"],
    "documents": ["New knowledge base", "Unused files", "Remove"],
    "routes": ["New route", "Change weights", "Edit"],
    "providers": ["Allow a project"],
    "agents": ["Drain"],
    "alerts": ["Silence"],
    "keys": ["New key", "New administrator key", "A key has leaked", "Edit", "Rotate"],
    "projects": ["New project", "New tenant", "Edit"],
    "words/default": ["Add personal numbers"],
    "guards": ["Try a guard", "Edit"],
}


class English(WithHub):
    LOCALE = "en-GB"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.gpu("gpu0 utilization 97")
        # No request is sent to either.
        url = f'url = "{cls.endpoints[0]}/unused"'
        cls.configure(
            f'[guards.names]\n{url}\n[providers.cloud]\n{url}\nflavor = "deepseek"\nmodels = ["large"]\n'
            "[alerts.rules]\nIzarGpuBusy = { for_s = 0 }\n"
        )
        # With the hub's weights, there would be nothing to download.
        scripted.write(cls.folder / "other", [scripted.Reply(["Hello"], ["Good", " evening."])])
        cls.izar(f"models import {cls.folder}/other --name scripted")
        cls.serve("scripted", LONG, "--device cpu --quant f32 --cache-mib 16 --max-context 4096")
        for name in ("bert", "bert-cross"):
            cls.izar(f"models import {ROOT}/tests/golden/{name} --name {name}")
            cls.serve(name, name, "--device cpu")
        cls.izar(f"models alias reasoner {LONG}")
        cls.izar(f"routes set assistant {LONG}=9 echo=1 --fallback cloud/large")
        cls.izar("projects set radiology-research --tokens-per-day 5000000")
        cls.izar("providers allow cloud radiology-research")
        cls.izar("keys create --project radiology-research --pair --note portal")

    def setUp(self):
        self.reader = self.changer("models", locale=self.LOCALE, viewport={"width": 1366, "height": 768})

    def assert_sound(self, name, user=None):
        user = user or self.reader
        for width, height in SIZES:
            user.page.set_viewport_size({"width": width, "height": height})
            with self.subTest(name, width=width):
                self.assertEqual(user.flaws(re.sub(r"\W+", "-", f"{self.LOCALE}-{width}-{name}")), [])

    def go(self, address):
        self.reader.page.evaluate(
            """(hash) => location.hash === hash || new Promise((resolve) => {
                addEventListener("hashchange", resolve, {once: true});
                location.hash = hash;
            })""",
            f"#{address}",
        )
        self.reader.settle()

    def test_every_page_and_its_dialogs(self):
        user, headers = self.reader, {"Authorization": f"Bearer {self.ready['key']}"}
        order = {"model": "echo", "name": "nowhere", "constraints": {"labels": {"rack": "r9"}}}
        self.admin("POST", "deployments", order).raise_for_status()
        store = {"name": "Guidelines", "model": "echo"}
        self.http.post(f"{self.endpoints[0]}/v1/vector_stores", json=store, headers=headers).raise_for_status()
        request = self.ask(LONG).raise_for_status().headers["x-request-id"]
        self.ask("missing")
        until(lambda: self.admin("GET", "overview").json()["firing"])

        menu = user.page.locator("nav a").evaluate_all("(all) => all.map((one) => one.hash.slice(1))")
        self.assertLessEqual(set(DIALOGS), {*menu, *SUBPAGES})
        for address in [*menu, *SUBPAGES, f"requests/{request}"]:
            self.go(address)
            self.assert_sound(address)
            for label in DIALOGS.get(address, []):
                user.button(label).last.click()
                expect(user.page.locator("dialog[open]")).to_be_visible()
                user.front.locator("details").evaluate_all("(all) => all.forEach((one) => (one.open = true))")
                self.assert_sound(f"{address} {label}")
                user.page.keyboard.press("Escape")

    def test_the_steps_from_a_name_to_a_new_key(self):
        user = self.reader
        user.press("Deploy a model")
        user.submit("Check", {"Model": hubs.MODEL})
        user.unfold("The fit in each precision")
        self.assert_sound("fit")
        self.hub.cut, self.hub.stalls = 150_000, True
        user.submit("Deploy")
        expect(user.front.locator("progress")).to_be_visible()
        self.assert_sound("downloading")
        user.press("Stop")
        expect(user.button("Back")).to_be_visible()
        self.assert_sound("stopped")

        self.hub.cut, self.hub.stalls = None, False
        user.press("Back")
        user.submit("Check")
        # The GPU is only simulated.
        user.submit("Deploy", {"Device": "CPU"})
        expect(user.front.get_by_role("link", name=user.t("Try it"))).to_be_visible()
        self.assert_sound("ready")
        user.page.keyboard.press("Escape")

        user.visit("keys")
        user.press("New key")
        user.submit("Create")
        self.assert_sound("secret")

    def test_the_playground_and_a_knowledge_base(self):
        user = self.reader
        self.go(f"chat?model={LONG}")
        user.say("Hello")
        user.fill({"Compare with": "echo", "Token limit": "40"})
        user.say("Hello again", answers=2)
        self.assert_sound("conversation")
        for tab, verb in (("Embeddings", "Embed"), ("Reranking", "Rank")):
            user.tab(tab)
            user.press(verb)
            expect(user.front.locator("tbody tr")).to_have_count(3)
            self.assert_sound(tab)
        user.press("Use another key")
        self.assert_sound("another key")

        user.visit("documents")
        user.press("New knowledge base")
        user.submit("Create", {"Name": "Pharmacy", "Embedding model": "echo"})
        user.choose("Choose files", ROOT / "docs/examples/pharmacy.pdf")
        expect(user.button("What was read")).to_be_visible()
        self.assert_sound("knowledge base")
        for label in ("What was read", "Attributes"):
            user.press(label)
            self.assert_sound(label)
            user.page.keyboard.press("Escape")

    def test_the_overview_of_an_empty_cluster(self):
        empty = self.admin("GET", "overview").json() | {"deployments": {"rows": [], "total": 0}}
        self.reader.page.route("**/admin/v1/overview?*", lambda route: route.fulfill(json=empty))
        self.reader.visit("overview")
        expect(self.reader.front).to_contain_text(self.reader.t("Serve your first model"))
        self.assert_sound("empty")

    def test_the_sign_in_and_the_menu_of_a_phone(self):
        self.assert_sound("sign-in", self.user(locale=self.LOCALE))
        user = self.reader
        user.page.set_viewport_size({"width": 390, "height": 844})
        expect(user.page.locator("nav")).to_be_hidden()
        user.press("Menu", user.page.locator("header"))
        self.assertEqual(user.flaws(f"{self.LOCALE}-390-menu"), [])
        user.visit("audit")
        expect(user.page.locator("nav")).to_be_hidden()

    def test_a_button_that_is_pushed_out_of_its_table_is_noticed(self):
        self.reader.page.evaluate("""() => {
            const table = document.querySelector("#live .scroll").cloneNode(true);
            table.querySelector("table").style.width = "200vw";
            document.querySelector("main").append(table);
        }""")
        self.assertIn(self.reader.t("Scale"), str(self.reader.page.evaluate(CLIPPED)))


class Chinese(English):
    LOCALE = "zh-CN"
