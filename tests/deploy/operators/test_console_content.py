"""What models and users write stays text, and every page and dialog passes axe-core."""

import random
import re

import scripted
from browser import Single, expect
from cluster import ROOT

MARKUP = "<img src=x onerror=alert(1)><script>alert(1)</script>"
ANSWER = f"""## Doses

Take **one *small* tablet** of `a<b`, not 2*3*4 or snake_case_name. {MARKUP}

3. morning
   - with food
4. evening

| drug | dose |
| --- | ---: |
| Velotrin | 35 \\| 70 mg |

> [leaflet](https://example.org/a) ![plot](https://example.org/b.png) [run](javascript:alert(1))

```html
{MARKUP}
```"""
DROP = """(zone, files) => {
    const dataTransfer = new DataTransfer();
    for (const [name, text] of Object.entries(files)) dataTransfer.items.add(new File([text], name));
    zone.dispatchEvent(new DragEvent("drop", {dataTransfer}));
}"""
# The buttons that open a dialog, by page.
DIALOGS = {
    "models": ["Pull from a hub", "Import", "Deploy", "Scale", "Log"],
    "projects": ["New project", "New tenant"],
    "keys": ["New key", "New administrator key", "A key has leaked", "Revoke"],
    "documents": ["New knowledge base"],
}


class Content(Single):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        reply = scripted.Reply(["dose"], ["<think>Let me", " see.", "</think>", ANSWER[:25], ANSWER[25:]])
        scripted.write(cls.folder / "model", [reply])
        cls.izar(f"models import {cls.folder}/model --name scripted")
        cls.serve("scripted", "scripted", "--quant f32 --cache-mib 16 --max-context 4096")

    def assert_sound(self, user, name):
        with self.subTest(name):
            self.assertEqual(user.flaws(name), [])
            expect(user.front.locator("img, script")).to_have_count(0)

    def test_every_page_and_dialog_works_by_keyboard_and_passes_axe(self):
        self.ask().raise_for_status()
        self.assert_sound(self.user(), "sign-in")
        user = self.changer("models", has_mouse=False)
        for link in user.page.locator("nav a").all():
            name = link.get_attribute("href")[1:]
            user.visit(name)
            self.assert_sound(user, name)
            for label in DIALOGS.get(name, []):
                button = user.button(label).last
                user.activate(button)
                expect(user.page.locator("dialog :focus")).to_have_count(1)
                self.assert_sound(user, f"{name}-{label.lower().replace(' ', '-')}")
                user.page.keyboard.press("Escape")
                expect(button).to_be_focused()

    def test_documents_and_answers_stay_text(self):
        user = self.user(self.ready)
        user.visit("documents")
        user.press("New knowledge base")
        user.submit("Create", {"Name": MARKUP})
        expect(user.front.get_by_role("heading", name=MARKUP)).to_be_visible()
        files = {"<img src=x>.txt": f"The dose: {MARKUP}", "fees.html": "<s>2</s>5 yuan", "broken.pdf": "%PDF-1.4"}
        user.page.locator(".drop").evaluate(DROP, files)
        user.choose("Choose files", ROOT / "docs/console.png")
        expect(user.row("console.png").get_by_role("alert")).to_be_visible()
        expect(user.row("broken.pdf")).to_contain_text("failed")
        expect(user.row("fees.html")).to_contain_text("struck-out")
        user.press("What was read", user.row("<img src=x>.txt"))
        expect(user.front).to_contain_text(MARKUP)
        self.assert_sound(user, "passages")
        user.press("Close")
        user.fill({"Try a search": "dose"})
        user.press("Search")
        expect(user.front.locator(".passage", has_text=MARKUP)).to_be_visible()
        self.assert_sound(user, "store")

        user.follow("Ask in the playground")
        user.fill({"Deployment": "scripted"})
        answer = user.say(f"Which dose? {MARKUP}")
        for part, texts in {
            ".thought": ["Let me see."],
            "h3": ["Doses"],
            "em": ["small"],
            "ol[start='3'] ul li": ["with food"],
            "td": ["Velotrin", "35 | 70 mg"],
            "blockquote a": ["leaflet", "plot"],
            "code": ["a<b", MARKUP],
        }.items():
            expect(answer.locator(part)).to_have_text(texts)
        expect(answer).to_contain_text(f"not 2*3*4 or snake_case_name. {MARKUP}")
        expect(answer.locator(".sources")).to_contain_text(MARKUP)
        self.assert_sound(user, "answer")
        self.assertNotIn("example.org", str(self.urls))

    def test_a_long_document_is_shown_in_pages_and_removed(self):
        user = self.user(self.ready)
        user.visit("documents")
        user.press("New knowledge base")
        user.submit("Create", {"Name": "rules"})
        user.page.locator(".drop").evaluate(DROP, {"rules.md": "".join(f"# H{n}\nrule {n}\n" for n in range(130))})
        user.press("What was read")
        user.press("Show more")
        expect(user.front.locator(".passage")).to_have_text([f"H{n}rule {n}" for n in range(130)])
        user.press("Close")
        for name in ("rules.md", "rules"):
            user.press("Remove", user.row(name))
            user.submit("Remove")
            expect(user.row(name)).to_have_count(0)
            user.visit("documents")
            expect(user.button("New knowledge base")).to_be_visible()

    def test_a_corrected_document_replaces_the_old_one_and_no_file_is_stranded(self):
        user = self.user(self.ready)
        user.visit("documents")
        user.press("New knowledge base")
        user.submit("Create", {"Name": "doses"})
        user.fill({"Attribute of these files": "patient=4711"})
        user.page.locator(".drop").evaluate(DROP, {"dosage.md": "Take 50 mg."})
        expect(user.row("patient=4711")).to_contain_text("ready")
        user.page.locator(".drop").evaluate(DROP, {"dosage.md": "Take 5 mg only."})
        self.assert_sound(user, "replace")
        user.submit("Upload")
        expect(user.row("dosage.md")).to_have_count(1)
        expect(user.row("dosage.md")).to_contain_text("15 B")
        user.press("Attributes", user.row("dosage.md"))
        user.submit("Save", {"Attributes": '{"state": "withdrawn"}'})
        expect(user.row("dosage.md")).to_contain_text("state=withdrawn")
        self.assert_sound(user, "versions")

        user.visit("documents")
        user.press("Remove", user.row("doses"))
        user.submit("Remove")
        user.press("Unused files")
        expect(user.front.get_by_text("dosage.md")).to_have_count(2)
        user.submit("Erase")
        user.press("Unused files")
        expect(user.front).to_contain_text("Nothing to show.")

    def test_notes_and_word_lists_stay_text_also_in_a_spreadsheet(self):
        user = self.changer("keys")
        user.press("New key")
        user.submit("Create", {"Note": MARKUP})
        self.ask(key=user.secret()).raise_for_status()
        self.assert_sound(user, "secret")
        user.press("Close")
        expect(user.row(MARKUP)).to_be_visible()

        cells = {note: f"'{note}" for note in ("=1+1", "+1", "-1", "@A1", " =1", "＝1")}
        cells |= {'药房, "二楼"': '药房, "二楼"', "a;=1": "a;'=1"}
        for note in cells:
            self.ask(key=self.admin("POST", "keys", {"note": note}).json()["key"]).raise_for_status()
        user.visit("usage")
        user.fill({"Group by": "Key"})
        expect(user.row(MARKUP, "Totals")).to_be_visible()
        self.assertLessEqual(set(cells.values()), {row["note"] for row in user.sheet("Export totals (CSV)")})
        user.visit("audit")
        expect(user.row(MARKUP)).to_be_visible()
        user.visit("words")
        user.follow("default")
        user.fill({"Word list of default": "[places] mask\nParis", "Text to try": f"Paris {MARKUP}"})
        user.press("Try")
        expect(user.row("a prompt")).to_contain_text(f"***** {MARKUP}")
        self.assert_sound(user, "word-list")

    def test_the_playground_sends_its_parameters_and_images(self):
        user = self.user(self.ready)
        user.visit("chat")
        user.fill({"System prompt": "Be brief.", "Token limit": "5", "temperature": "0", "Thinking": "off"})
        (self.folder / "large.png").write_bytes(bytes((20 << 20) + 1))
        user.choose("Add images", ROOT / "docs/console.png", ROOT / "LICENSE", self.folder / "large.png")
        expect(user.front.get_by_role("alert")).to_contain_text(["LICENSE is not an image", "larger than 20 MiB"])
        with user.page.expect_request("**/chat/completions") as sent:
            expect(user.say("What is this?")).to_contain_text(re.compile("refused this message with its images: .+"))
        body = sent.value.post_data_json
        self.assertEqual([body[name] for name in ("max_tokens", "temperature", "thinking")], [5, 0, False])
        self.assertEqual(body["messages"][0], {"role": "system", "content": "Be brief."})
        self.assertRegex(body["messages"][1]["content"][1]["image_url"]["url"], "^data:image/png;base64,iVBOR")
        expect(user.say("And without it?")).to_contain_text("cut off at the token limit")
        self.assert_sound(user, "image")

    def test_any_markdown_keeps_its_words_and_makes_only_harmless_elements(self):
        marks = [*"*_|>#[]()\\! \t\n\n\n\u2028", "**", "~~ ", "` ", "- ", "1. ", "\n```\n", "\n|-|\n", "---", MARKUP]
        chance = random.Random(1)
        texts = ["".join(chance.choices([*marks, "药", "药"], k=chance.randrange(60))) for _ in range(3000)]
        texts += [mark * 5000 + "药" for mark in (">", "- ", "**a ", "[", "_a ", "|")]
        results = self.open().evaluate(
            """async (texts) => {
                const {markdown} = await import("/console/markdown.js");
                return texts.map((text) => {
                    const all = document.createElement("div");
                    all.append(...markdown(text));
                    return [all.textContent, all.querySelectorAll("img, script, a").length];
                });
            }""",
            texts,
        )
        for text, (shown, active) in zip(texts, results, strict=True):
            self.assertEqual((shown.count("药"), active), (text.count("药"), 0), text)
