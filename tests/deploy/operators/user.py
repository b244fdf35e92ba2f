"""Somebody at the console, who finds controls by their English names in either language."""

import csv
import os
import re
from dataclasses import dataclass
from pathlib import Path

from playwright.sync_api import Locator, Page, expect

ROOT = Path(__file__).resolve().parents[3]
CHINESE = dict(re.findall(r'"([^"]+)":\s+"([^"]+)",', (ROOT / "controller/console/zh-CN.js").read_text()))
AXE = ROOT / "target/npm/node_modules/axe-core/axe.min.js"
# More than any page has controls.
TABS = 300

SERIOUS = """async (rules) => (await axe.run({...rules, preload: false, resultTypes: ["violations"]})).violations
    .filter((one) => ["serious", "critical"].includes(one.impact))
    .map((one) => `${one.id}: ${one.nodes[0].html} ${one.nodes[0].failureSummary}`)"""
# Whatever reacts to a click must be a control that Tab reaches.
MOUSE_ONLY = """() => [...document.querySelectorAll("body *")]
    .filter((one) => one.onclick || one.matches("a, button, input, select, textarea, summary"))
    .filter((one) => one.tabIndex < 0 || !one.matches("a[href], button, input, select, textarea, summary"))
    .map((one) => one.outerHTML)"""
# Controls that are cut off, and pages, dialogs and tables that one must scroll sideways.
CLIPPED = """() => {
    const front = [...document.querySelectorAll("dialog[open]")].at(-1) ?? document.documentElement;
    const isCutBy = (box, outer) => {
        const [{overflowX, overflowY}, edge] = [getComputedStyle(outer), outer.getBoundingClientRect()];
        return overflowX !== "visible" && (box.left < edge.left - 1 || box.right > edge.right + 1)
            || overflowY === "hidden" && (box.top < edge.top - 1 || box.bottom > edge.bottom + 1);
    };
    const isClipped = (one) => {
        const box = one.getBoundingClientRect();
        if (box.left < -1 || box.right > document.documentElement.clientWidth + 1) return true;
        if (one.matches("button, .button") && one.scrollWidth > one.clientWidth + 1) return true;
        for (let outer = one.parentElement; outer !== front.parentElement; outer = outer.parentElement) {
            if (isCutBy(box, outer)) return true;
        }
        return false;
    };
    const controls = [...front.querySelectorAll("a, button, input, select, textarea, summary")];
    const frames = [front, ...front.querySelectorAll(".card > .scroll")];
    return [
        ...controls.filter((one) => one.checkVisibility() && isClipped(one)).map((one) => `clipped: ${one.outerHTML}`),
        ...frames.filter((one) => one.scrollWidth > one.clientWidth + 1).map((one) => `too wide: ${one.innerText}`),
    ];
}"""


@dataclass
class User:
    page: Page
    has_mouse: bool = True

    def t(self, english: str) -> str:
        return CHINESE.get(english, english) if self.page.get_attribute("html", "lang") == "zh-CN" else english

    @property
    def front(self) -> Locator:
        """The open dialog, or else the page."""
        return self.page.locator("main, dialog[open]").last

    def row(self, text: str, table: str = "") -> Locator:
        heading = self.page.get_by_role("heading", name=self.t(table), exact=bool(table))
        return self.front.locator("section", has=heading).locator("tbody tr", has_text=text).first

    def button(self, name: str, within: Locator | None = None) -> Locator:
        return (within or self.front).get_by_role("button", name=self.t(name), exact=True)

    def visit(self, name: str) -> None:
        self.enter(name)
        self.settle()

    def enter(self, name: str) -> None:
        """Like `visit`, but does not wait for the page's data."""
        if not self.page.locator("nav").is_visible():
            self.activate(self.page.locator("header .menu"), "Shift+Tab")
        self.activate(self.page.locator(f"nav a[href='#{name}']"), "Shift+Tab")
        expect(self.page.locator("nav [aria-current]")).to_have_attribute("href", f"#{name}")

    def tab(self, name: str) -> None:
        link = self.page.locator(".tabs").get_by_role("link", name=self.t(name), exact=True)
        self.activate(link)
        expect(link).to_have_attribute("aria-current", "true")
        self.settle()

    def settle(self) -> None:
        expect(self.page.locator("[aria-busy]")).to_have_count(0)

    def press(self, name: str, within: Locator | None = None) -> None:
        self.activate(self.button(name, within))

    def follow(self, name: str) -> None:
        self.activate(self.front.get_by_role("link", name=self.t(name), exact=True))

    def activate(self, control: Locator, step: str = "Tab") -> None:
        if self.has_mouse:
            return control.click()
        self.reach(control, step)
        self.page.keyboard.press("Enter")

    def reach(self, control: Locator, step: str = "Tab") -> None:
        for _ in range(TABS):
            if control.evaluate("(one) => one.matches(':focus')"):
                return
            self.page.keyboard.press(step)
        raise AssertionError(f"the keyboard does not reach {control}")

    def fill(self, values: dict[str, str]) -> None:
        for label, value in values.items():
            control = self.front.get_by_label(self.t(label), exact=True)
            is_list = control.evaluate("(one) => one.matches('select')")
            if self.has_mouse:
                control.select_option(label=self.t(value)) if is_list else control.fill(value)
            else:
                self.reach(control)
                self.page.keyboard.type(value)

    def unfold(self, summary: str) -> None:
        self.activate(self.front.locator("summary", has_text=self.t(summary)))

    def submit(self, verb: str, values: dict[str, str] | None = None, refusal: str = "") -> None:
        """Completes the open dialog."""
        dialog = self.page.locator("dialog[open]")
        expect(dialog).to_be_visible()
        self.fill(values or {})
        self.press(verb)
        self.settle()
        errors = dialog.locator("form > .error:visible").all_inner_texts()
        assert refusal in "".join(errors) if refusal else not errors, errors

    def secret(self) -> str:
        return self.page.inner_text("#secret pre")

    def choose(self, name: str, *files: Path) -> None:
        with self.page.expect_file_chooser() as chooser:
            self.press(name)
        chooser.value.set_files(files)

    def say(self, message: str, answers: int = 1) -> Locator:
        """Returns the last answer, once all are complete."""
        count = self.page.locator(".answer").count()
        self.fill({"Message": message})
        self.page.keyboard.press("Enter")
        expect(self.page.locator(".answer")).to_have_count(count + answers)
        expect(self.button("Send")).to_be_visible()
        return self.page.locator(".answer").last

    def download(self, name: str) -> Path:
        with self.page.expect_download() as download:
            self.press(name)
        return download.value.path()

    def sheet(self, name: str) -> list[dict[str, str]]:
        with self.download(name).open(encoding="utf-8", newline="") as file:
            assert file.read(1) == "\ufeff", "Excel needs a byte order mark"
            return list(csv.DictReader(file, strict=True))

    def flaws(self, name: str) -> list[str]:
        """What is wrong with the page as it is now, in light and in dark."""
        self.settle()
        if not self.page.evaluate("() => 'axe' in window"):
            self.page.context.new_cdp_session(self.page).send("Runtime.evaluate", {"expression": AXE.read_text()})
        found: list[str] = self.page.evaluate(MOUSE_ONLY) + self.page.evaluate(CLIPPED)
        found += re.findall(r"undefined|\bnull|NaN|\[object|\{\d\}", self.page.inner_text("body"))
        for theme, rules in (("dark", {"runOnly": ["color-contrast", "link-in-text-block"]}), ("light", {})):
            self.page.evaluate("(theme) => document.documentElement.dataset.theme = theme", theme)
            found += self.page.evaluate(SERIOUS, rules)
            if folder := os.environ.get("SCREENSHOTS"):
                self.page.screenshot(path=f"{folder}/{theme}-{name}.png")
        return found
