"""A reader checks the playground's sources, attaches documents, and compares two models."""

import re

from browser import Single, expect
from cluster import until
from formulary import formulary

MARKUP = "<img src=x onerror=alert(1)>"
SCRIPT = "<script>localStorage.ran = 'yes'</script>"
LOCALES = ("en-GB", "zh-CN")


class Sources(Single):
    def api(self, method, path, **options):
        headers = {"Authorization": f"Bearer {self.ready['key']}"}
        answer = self.http.request(method, f"{self.endpoints[0]}/v1/{path}", headers=headers, **options)
        return answer.raise_for_status().json()

    def base(self, name, files):
        path = "vector_stores/" + self.api("POST", "vector_stores", json={"name": name})["id"]
        for file in files.items():
            uploaded = self.api("POST", "files", data={"purpose": "assistants"}, files={"file": file})
            attributes = {"state": "draft", "note": MARKUP}
            self.api("POST", f"{path}/files", json={"file_id": uploaded["id"], "attributes": attributes})
        until(lambda: self.api("GET", path)["status"] == "completed")

    def chatter(self, operations, **options):
        user = self.user(self.izar(f"keys create --operations chat,models{operations}"), **options)
        user.visit("chat")
        user.fill({"Deployment": "echo", "Token limit": "12"})
        return user

    def test_a_key_that_cannot_delete_asks_sees_a_warning_and_opens_the_source_at_its_page(self):
        self.base("ward", {"formulary.pdf": formulary()})
        for locale, warning in zip(LOCALES, ("comments: 1 (page 2)", "：1（第 2 页）"), strict=True):
            user = self.chatter(",search,documents", locale=locale)
            user.fill({"Knowledge base": "ward"})
            answer = user.say("Velotrin?")
            answer.locator("summary .warning").click()
            source = answer.locator(".passage", has=user.page.locator(".warning"))
            expect(source).to_contain_text(
                re.compile(rf"formulary.pdf.*20\d\d.*{re.escape(warning)}.*Velotrin", re.DOTALL)
            )
            self.assertCountEqual(source.locator(".tag").all_inner_texts(), ["state=draft", f"note={MARKUP}"])
            self.assertEqual(user.flaws(f"sources-{locale}"), [])

            tab = open_pdf(user, source, is_slow=locale == "zh-CN")
            expect(viewer(tab).locator("#pageSelector")).to_have_value("2")
            self.photograph(tab, f"original-{locale}")
            tab.close()

            user.visit("documents")
            user.follow("ward")
            names = [user.t("What was read"), user.t("Open original")]
            expect(user.row("formulary.pdf").get_by_role("button")).to_have_text(names)
            self.assertEqual(user.flaws(f"read-only-{locale}"), [])

    def test_a_withdrawn_document_leaves_the_playground_and_searching_opens_no_original(self):
        self.base("rules", {"rule.md": b"Wear gloves."})
        (self.folder / "copy.md").write_text("Wear gloves.")
        refusals = dict(zip(LOCALES, ("which is withdrawn", "内容相同"), strict=True))
        reader = self.chatter(",search")
        reader.fill({"Knowledge base": "rules"})
        for locale in LOCALES:
            editor = self.changer("documents", locale=locale)
            editor.follow("rules")
            for verb, state, count in (("Withdraw from searches", "withdrawn", 0), ("Reinstate", "ready", 1)):
                editor.press(verb)
                editor.submit(verb)
                expect(editor.row("rule.md").locator(".badge")).to_have_text(editor.t(state))
                if state == "withdrawn":
                    editor.choose("Choose files", self.folder / "copy.md")
                    expect(editor.front).to_contain_text(refusals[locale])
                self.photograph(editor.page, f"{state}-{locale}")
                expect(reader.say("Gloves?").locator(".passage")).to_have_count(count)
        expect(reader.front.locator(".passage button")).to_have_count(0)
        expect(reader.front).to_contain_text("needs the operation “documents”")
        editor.visit("audit")
        expect(editor.front).to_contain_text(re.compile("重新启用了文档 .*停用了文档 ", re.DOTALL))

    def test_an_uploaded_page_or_drawing_never_runs(self):
        page = f"<html><p>Lunch is at noon.</p>{SCRIPT}".encode()
        drawing = f'<svg xmlns="http://www.w3.org/2000/svg"><text>Exit</text>{SCRIPT}</svg>'.encode()
        saved = {"page.html": page, "drawing.svg": drawing, "renamed.pdf": page, "mixed.html": page + formulary()}
        self.base("pages", {**saved, "marked.html": b"%PDF-1.7\n" + page})
        # The security policy is only the second defence.
        user = self.chatter(",documents", bypass_csp=True)
        for name, content in saved.items():
            (self.folder / name).write_bytes(content)
        for picker in ("Add images", "Add documents"):
            user.choose(picker, self.folder / "page.html", self.folder / "drawing.svg")
            expect(user.front.locator(".attachments > *")).to_have_count(2)
        expect(user.front.locator(".attachments button")).to_have_count(2)
        user.say("What is this?")

        user.visit("documents")
        user.follow("pages")
        for name, content in saved.items():
            with user.page.expect_download() as download:
                user.press("Open original", user.row(name))
            self.assertEqual((download.value.suggested_filename, download.value.path().read_bytes()), (name, content))
        self.assertEqual(user.page.context.pages, [user.page])
        tab = open_pdf(user, user.row("marked.html"), is_slow=False)
        expect(viewer(tab).get_by_text("Failed to load")).to_be_visible()
        self.assertIsNone(user.page.evaluate("() => localStorage.ran"))

    def test_a_document_is_attached_without_the_right_to_store_files(self):
        files = {"药品目录.pdf": formulary(), "cut.pdf": b"%PDF-1.4", "large.txt": bytes((20 << 20) + 1)}
        for name, content in files.items():
            (self.folder / name).write_bytes(content)
        for locale, warning in zip(LOCALES, ("in doubt: comments", "批注"), strict=True):
            user = self.chatter("", locale=locale)
            user.choose("Add documents", self.folder / "cut.pdf", self.folder / "large.txt")
            expect(user.front.get_by_role("alert")).to_contain_text("20 MiB")
            expect(user.say("Which dose?").get_by_role("alert")).to_contain_text("cut.pdf")
            user.choose("Add documents", self.folder / "药品目录.pdf")
            expect(user.front.locator(".attachments button")).to_contain_text("药品目录.pdf")
            user.page.route("**/completions", lambda one: one.abort(), times=1)
            expect(user.say("Which dose?").get_by_role("alert")).to_be_visible()
            expect(user.say("Which dose?").locator(".warning")).to_contain_text(warning)
            self.assertEqual(user.flaws(f"attached-{locale}"), [])

    def test_two_models_answer_side_by_side_and_a_route_names_its_target(self):
        self.serve("echo", "next")
        self.izar("routes set trial next=1")
        for locale in LOCALES:
            user = self.chatter("", locale=locale)
            sent = []
            user.page.on("request", lambda one, sent=sent: one.post_data and sent.append(one.post_data_json))
            user.fill({"Compare with": "trial"})
            first = both(user, "One?")
            expect(first.locator(".model")).to_have_text(["echo", "trial → next"])
            left, right = (one.bounding_box() for one in first.all())
            self.assertEqual(left["y"], right["y"])
            self.assertLess(left["x"] + left["width"], right["x"])

            user.page.route(
                "**/completions", lambda one: one.abort() if '"trial"' in one.request.post_data else one.fallback()
            )
            expect(both(user, "Two?").get_by_role("alert")).to_have_count(1)
            user.page.unroute("**/completions")
            both(user, "Three?")
            asked = {body["model"]: [one["content"] for one in body["messages"][::2]] for body in sent}
            self.assertEqual(asked, {"echo": ["One?", "Two?", "Three?"], "trial": ["One?", "Three?"]})
            self.assertEqual(user.flaws(f"compared-{locale}"), [])


def both(user, message):
    """Returns the two complete answers."""
    count = user.page.locator(".sides").count()
    user.say(message, answers=2)
    return user.page.locator(".sides").nth(count).locator(".answer")


def open_pdf(user, within, is_slow):
    """Returns the new tab. Whether the click has expired after the download must not depend on the machine."""
    pin = "(isActive) => void Object.defineProperty(navigator, 'userActivation', {value: {isActive}})"
    user.page.evaluate(pin, not is_slow)
    with user.page.context.expect_page() as opened:
        user.press("Open original", within)
        if is_slow:
            user.follow("Open original")
            user.press("Close")
    return opened.value


def viewer(tab):
    """The frame of Chromium's PDF viewer."""

    def frames():
        tab.wait_for_timeout(50)
        return [frame for frame in tab.frames if frame.url.startswith("chrome-extension:")]

    until(frames)
    return frames()[0]
