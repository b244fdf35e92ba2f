"""The console changes nothing while it is read-only, names what a change would break, and shows the way on."""

import re

import hubs
from browser import Single, WithHub, expect
from cluster import until

DROP = """(zone, name) => {
    const dataTransfer = new DataTransfer();
    dataTransfer.items.add(new File(["Other dose."], name));
    zone.dispatchEvent(new DragEvent("drop", {dataTransfer}));
}"""
# Calls that no page offers while it is read-only.
FORCED = """async (path) => {
    const {call, change} = await import("/console/api.js");
    const tries = [call("DELETE", `/v1/${path}`), change("PUT", "tenants/forced", {})];
    return (await Promise.allSettled(tries)).map((one) => one.reason?.message);
}"""


class WithApi(Single):
    def api(self, method, path, **options):
        headers = {"Authorization": f"Bearer {self.ready['key']}"}
        answer = self.http.request(method, f"{self.endpoints[0]}/v1/{path}", headers=headers, **options)
        return answer.raise_for_status().json()

    def upload(self, name):
        return self.api("POST", "files", data={"purpose": "assistants"}, files={"file": (name, "One dose.")})["id"]

    def base(self, name, files, model="echo", **fields):
        path = "vector_stores/" + self.api("POST", "vector_stores", json={"name": name, "model": model})["id"]
        for file in files:
            self.api("POST", f"{path}/files", json={"file_id": file, **fields})
        until(lambda: self.api("GET", path)["status"] == "completed")
        return path


class Documents(WithApi):
    def test_read_only_holds_for_knowledge_bases_with_any_key(self):
        path = self.base("locked", [self.upload("rule.md")])
        for key in (self.ready, self.izar("keys create")):
            user = self.user(key)
            user.visit("documents")
            expect(user.button("Allow changes")).to_be_visible()
            expect(user.button("New knowledge base").or_(user.button("Remove"))).to_have_count(0)
            user.follow("locked")
            expect(user.row("rule.md").get_by_role("button")).to_have_text(["What was read", "Open original"])
            expect(user.page.locator(".drop")).to_be_hidden()
            user.fill({"Try a search": "dose"})
            user.press("Search")
            expect(user.front.locator(".passage")).to_have_count(1)
            self.assertEqual(user.page.evaluate(FORCED, path), ["Read-only until you allow changes."] * 2)
            user.press("Allow changes")
            expect(user.button("Remove")).to_be_visible()
            expect(user.page.locator(".drop")).to_be_visible()

    def test_a_removal_spares_the_files_of_another_base(self):
        shared = [self.upload("a.md"), self.upload("b.md")]
        own = self.upload("own.md")
        live = self.base("live", shared)
        self.base("trial", [*shared, own])
        user = self.changer("documents")
        user.follow("trial")
        user.press("Remove", user.row("a.md"))
        expect(user.front).to_contain_text("shares with live")
        user.submit("Remove")
        expect(user.row("a.md")).to_have_count(0)
        user.visit("documents")
        user.press("Remove", user.row("trial"))
        user.front.get_by_label("Also erase its files").check()
        user.submit("Remove")
        expect(user.row("trial")).to_have_count(0)
        self.assertEqual(self.api("GET", live)["file_counts"]["completed"], 2)
        self.assertNotIn(own, str(self.api("GET", "files")))

    def test_a_namesake_does_not_replace_a_patients_letter_by_default(self):
        self.base("letters", [self.upload("discharge.txt")], attributes={"patient": "4711"})
        user = self.changer("documents")
        user.follow("letters")
        expect(user.row("discharge.txt")).to_be_visible()
        user.page.locator(".drop").evaluate(DROP, "discharge.txt")
        expect(user.front.get_by_label("Replace discharge.txt (patient=4711)")).not_to_be_checked()

    def test_an_administrator_gets_a_key_for_documents(self):
        user = self.changer("documents", self.izar("keys create --roles security,audit"), locale="zh-CN")
        expect(user.front.get_by_role("link", name=user.t("Open API keys"))).to_be_visible()
        user.press("Create a key and continue")
        user.press("New knowledge base")
        user.submit("Create", {"Name": "new", "Embedding model": "echo"})
        expect(user.page.locator(".drop")).to_be_visible()
        user.visit("keys")
        expect(user.row("用于管理知识库")).to_be_visible()

    def test_a_model_is_stopped_and_started_with_its_dependents_in_view(self):
        self.serve("echo", "vectors")
        path = self.base("guidelines", [self.upload("first.md")], "vectors")
        name = path.split("/")[1]
        user = self.changer("models")
        user.press("Scale", user.row("vectors", "Deployments"))
        expect(user.front.get_by_text(name)).to_be_hidden()
        user.fill({"Replicas": "0"})
        expect(user.front.get_by_text(name)).to_be_visible()
        user.press("Cancel")
        user.press("Stop", user.row("vectors", "Deployments"))
        expect(user.front).to_contain_text(f"Knowledge base {name} of project default (documents: 1)")
        self.assertEqual(user.flaws("dependents"), [])
        user.submit("Stop")
        user.visit("overview")
        expect(user.row("vectors", "Models")).to_contain_text(re.compile("stopped.*Start$"))

        self.api("POST", f"{path}/files", json={"file_id": self.upload("second.md")})
        user.visit("documents")
        expect(user.row("guidelines")).to_contain_text("Its model vectors is stopped.")
        user.follow("guidelines")
        expect(user.row("second.md")).to_contain_text("waits for a model")
        user.follow("Open Models")
        user.press("Start")
        user.submit("Start")
        expect(user.page.locator(".summary")).to_contain_text("1 / 1")
        user.press("Remove")
        expect(user.front).to_contain_text(name)
        user.submit("Remove")
        user.visit("documents")
        expect(user.row("guidelines")).to_contain_text("Its model vectors is not deployed.")


class Details(Single):
    def test_a_stopped_answer_stays_in_the_conversation(self):
        user = self.user(self.ready)
        user.visit("chat")
        user.fill({"Token limit": "40", "Message": "Count the beds."})
        with self.hold(3):
            user.press("Send")
            expect(user.page.locator(".answer .markdown")).not_to_be_empty()
            user.press("Stop")
            expect(user.page.locator(".answer")).to_contain_text("Stopped. The conversation keeps")
        with user.page.expect_request("**/chat/completions") as sent:
            user.say("Go on")
        self.assertEqual([one["role"] for one in sent.value.post_data_json["messages"]], ["user", "assistant", "user"])

    def test_a_key_that_only_chats_is_told_what_to_enter_until_it_is_revoked(self):
        self.izar("projects set desk --models echo")
        key = self.izar("keys create --project desk --operations chat")
        user = self.user(key)
        user.visit("chat")
        expect(user.front).to_contain_text("This key may not list models")
        expect(user.front.get_by_label("Deployment")).to_have_value("echo")
        self.admin("POST", f"keys/{key['id']}/revoke").raise_for_status()
        user.fill({"Message": "Hello"})
        user.press("Send")
        expect(user.page.get_by_role("alert")).to_contain_text("Your session has ended")

    def test_a_used_up_quota_and_the_last_use_of_a_key_are_shown(self):
        self.configure("[alerts.rules]\nIzarQuotaNearlyUsed = { for_s = 0 }\n")
        self.admin("POST", "alerts/silence", {"rule": "IzarBackupOld", "seconds": 3600}).raise_for_status()
        key = self.izar("keys create --calls-per-day 1")
        user = self.user(self.ready)
        user.visit("keys")
        last_use = user.row(key["id"]).locator("[data-name='Last used']")
        expect(last_use).to_have_text("–")
        self.ask(key=key["key"]).raise_for_status()
        expect(last_use).to_contain_text(":")
        user.visit("overview")
        expect(user.row(key["id"], "Alerts")).to_contain_text("1 / 1; used up")
        expect(user.page.locator(".health.good")).to_contain_text("low or used up: 1")

    def test_a_tenant_shares_its_prefix_cache_and_keeps_that(self):
        def shares():
            [tenant] = [one for one in self.izar("tenants list")["tenants"] if one["id"] == "bank"]
            return tenant.get("share_prefix_cache", False)

        self.izar("tenants set bank")
        user = self.changer("projects")
        for checked, weight, shown in ((True, "2", "shared"), (None, "3", "shared"), (False, "4", "per project")):
            user.press("Edit", user.row("bank", "Tenants"))
            if checked is not None:
                user.front.get_by_label("Share one prefix cache").set_checked(checked)
            user.submit("Save", {"Weight": weight})
            expect(user.row("bank", "Tenants")).to_contain_text(shown + weight)
            self.assertEqual(shares(), shown == "shared")


class Download(WithHub):
    def test_a_deployment_survives_a_change_of_language_and_spaces_are_no_name(self):
        user = self.changer("models")
        user.press("Deploy a model")
        user.submit("Check", {"Model": "   "})
        expect(user.front.locator("input:invalid")).to_have_value("")
        user.submit("Check", {"Model": hubs.MODEL})
        # The page hears nothing of the download until it has been loaded again.
        user.page.route(
            "**/admin/v1/download", lambda call: call.abort() if call.request.method == "GET" else call.fallback()
        )
        user.submit("Deploy")
        user.page.keyboard.press("Escape")
        user.page.get_by_role("button", name="中文").click()
        expect(user.page.locator("html")).to_have_attribute("lang", "zh-CN")
        user.page.unroute("**/admin/v1/download")
        expect(user.page.locator("#notice")).to_contain_text("Tiny")
        self.assertIn("Tiny", [one["name"] for one in self.izar("models list")["deployments"]])
