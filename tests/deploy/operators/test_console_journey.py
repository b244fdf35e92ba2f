"""From an empty cluster to a revoked key, in the console alone: in Chinese, and in English without a mouse."""

import json
import re

import engines
import hubs
from browser import WithHub, expect
from cluster import ROOT, until


class English(WithHub):
    USER = {"has_mouse": False}

    def test_from_an_empty_cluster_to_a_revoked_key(self):
        self.admin("DELETE", "deployments/echo").raise_for_status()
        until(lambda: self.admin("DELETE", "models/echo").is_success)
        administrator = self.izar("keys create --roles system,security,audit")
        user = self.user(administrator, **self.USER)
        self.deploy(user)
        secret, key = self.make_key(user)
        self.ask_about_a_document(user)
        self.account_for(user, key)

        user.visit("keys")
        user.press("Revoke", user.row(key))
        user.submit("Revoke")
        expect(user.row(key)).to_contain_text(user.t("revoked"))
        self.assertEqual(self.ask("Tiny", key=secret).status_code, 401)
        self.assertNotIn(secret, user.page.content() + str(self.urls))
        self.assert_recorded(administrator, 7)

    def deploy(self, user):
        user.visit("models")
        expect(user.front.locator("tbody tr")).to_have_count(0)
        user.press("Allow changes")
        user.press("Deploy a model")
        user.submit("Check", {"Model": hubs.MODEL})
        expect(user.front.locator(".verdict")).to_contain_text(user.t("fits"))
        self.assertEqual(self.hub.offsets(), [])
        user.submit("Download only")
        user.follow("Open the library")
        user.press("Deploy", user.row("Tiny", "Library"))
        user.submit("Deploy", {"Context": "8192"})

        # The test model makes the knowledge base's vectors.
        user.visit("models")
        user.press("Import")
        user.submit("Import", {"Source": "Test model without weights", "Name": "vectors"})
        user.press("Deploy", user.row("vectors", "Library"))
        user.submit("Deploy")
        user.visit("models")
        for name in ("Tiny", "vectors"):
            expect(user.row(name, "Deployments")).to_contain_text("1 / 1")

    def make_key(self, user):
        user.visit("projects")
        user.press("New project")
        user.submit("Create", {"Name": "pharmacy", "Tokens per day": "50000"})
        expect(user.row("pharmacy")).to_contain_text("50,000")
        user.visit("keys")
        user.press("New key")
        user.submit("Create", {"Project": "pharmacy", "Note": "=药房"})
        secret, key = user.secret(), re.search(r"key-\w{16}", user.front.inner_text())[0]
        self.assertEqual(json.loads(self.run_snippet(user))["choices"][0]["message"]["content"], "Good morning.")
        user.press("Use in the playground")
        expect(user.say("Hello")).to_contain_text("Good morning.")
        return secret, key

    def ask_about_a_document(self, user):
        user.visit("documents")
        user.press("New knowledge base")
        user.submit("Create", {"Name": "药品目录"})
        user.choose("Choose files", ROOT / "docs/examples/pharmacy.pdf")
        user.press("What was read")
        expect(user.front).to_contain_text("35 mg")
        user.page.keyboard.press("Escape")
        user.fill({"Try a search": "Velotrin"})
        user.press("Search")
        expect(user.front.locator(".passage").first).to_contain_text("pharmacy.pdf")
        user.follow("Ask in the playground")
        user.press("New chat")
        # The model says this only if the passage is in its prompt.
        answer = user.say("What is the daily dose of Velotrin?")
        expect(answer.locator("strong")).to_have_text("35 mg")
        expect(answer.locator(".sources summary")).to_contain_text("pharmacy.pdf")

    def account_for(self, user, key):
        request = user.page.locator(".answer a").get_attribute("href").split("/")[1]
        user.visit("audit")
        user.unfold("More filters")
        user.fill({"Event": "turn_opened", "Key id": key, "Request id": request})
        user.press("Search")
        expect(user.front.locator("tbody tr")).to_have_count(1)
        expect(user.row("pharmacy")).to_contain_text(re.compile("/v1/chat/completions (for|调用) Tiny"))

        user.visit("usage")
        *rows, total = user.sheet("Export each day (CSV)")
        lines = [{name: str(value) for name, value in line.items()} for line in self.izar("usage")["usage"]]
        self.assertEqual([{name: row[name] for name in lines[0]} for row in rows], lines)
        self.assertIn(("'=药房", "Tiny", "3"), [(row["note"], row["model"], row["calls"]) for row in rows])
        self.assertEqual(int(total["prompt_tokens"]), sum(int(line["prompt_tokens"]) for line in lines))


class Chinese(English):
    USER = {"locale": "zh-CN"}


class Models(WithHub):
    def test_a_pull_shows_progress_and_failures_and_can_be_stopped_and_resumed(self):
        def pull():
            user.press("Deploy a model")
            user.submit("Check", {"Model": hubs.MODEL, "Hub": "ModelScope"})
            user.submit("Download only", {"Name": "resumed"})
            user.press("Close")

        user = self.changer("models")
        user.press("Deploy a model")
        user.submit("Check", {"Model": "Tiny"}, refusal="expected OWNER/NAME")
        user.submit("Check", {"Model": "acme/Other"}, refusal="acme/Other")
        user.press("Close")
        self.hub.damaged = {"model.safetensors": bytes(len(self.hub.files["model.safetensors"]))}
        pull()
        expect(user.row(hubs.MODEL)).to_contain_text(re.compile("failed.*model.safetensors"))

        self.hub.damaged, self.hub.cut, self.hub.stalls = {}, 150_000, True
        pull()
        expect(user.row(hubs.MODEL)).to_contain_text(re.compile(r"fetching1\d\d KiB /"))
        self.assertEqual(self.admin("POST", "download", {"model": hubs.MODEL}).status_code, 409)
        user.press("Stop", user.row(hubs.MODEL))
        user.submit("Stop")
        expect(user.row(hubs.MODEL)).to_contain_text("cancelled")
        self.hub.cut, self.hub.stalls = None, False
        pull()
        expect(user.page.locator(".notice")).to_contain_text("resumed is in the library.")
        expect(user.button("Deploy", user.row("downloaded, not deployed", "Latest download"))).to_be_visible()
        self.assertGreater(self.hub.offsets()[-1], 0)
        self.assert_recorded(self.ready, 4)

    def test_a_deployment_is_scaled_changed_and_removed(self):
        def settings():
            [one] = [one for one in self.izar("models list")["deployments"] if one["name"] == "acme/llama"]
            return [one[name] for name in ("wanted", "quant", "max_context")]

        user = self.changer("models")
        user.press("Import")
        user.submit("Import", {"Path": "golden", "Name": "golden"}, refusal="not an absolute path")
        user.submit("Import", {"Path": f"{ROOT}/tests/golden/llama"})
        user.press("Deploy", user.row("golden", "Library"))
        user.submit("Deploy", {"Name": "echo"}, refusal="exists already")
        user.submit("Deploy", {"Name": "acme/llama", "Precision": "f32"})
        expect(user.page.locator(".title h2")).to_have_text("acme/llama")
        expect(user.page.locator(".summary")).to_contain_text("1 / 1")
        user.press("Log", user.row("acme/llama", "Workers"))
        [log] = self.admin("GET", "deployments/acme%2Fllama/logs").json()["workers"]
        expect(user.front.locator("pre")).to_contain_text(log["lines"][0])
        user.press("Close")

        user.press("Scale")
        user.submit("Scale", {"Replicas": "0"})
        user.press("Edit")
        user.submit("Save", {"Context": "64"})
        self.assertEqual(settings(), [0, "f32", 64])
        expect(user.row("acme/llama", "Workers")).to_have_count(0)
        user.press("Remove")
        user.submit("Remove")
        expect(user.row("echo", "Deployments")).to_be_visible()
        expect(user.row("acme/llama", "Deployments")).to_have_count(0)
        user.tab("Library")
        user.press("Remove", user.row("golden", "Library"))
        user.submit("Remove")
        expect(user.row("golden", "Library")).to_have_count(0)
        self.assert_recorded(self.ready, 6)

    def test_a_button_never_becomes_that_of_another_row(self):
        user = self.changer("models")
        button = user.button("Scale", user.row("", "Deployments")).element_handle()
        self.izar("models deploy echo --name ahead")
        self.addCleanup(self.admin, "DELETE", "deployments/ahead")
        expect(user.row("", "Deployments")).to_contain_text("ahead")
        self.assertNotIn("ahead", button.evaluate("(one) => one.closest('tr').textContent"))

    def test_the_catalogue_agrees_with_the_planner(self):
        user = self.changer("models")
        user.press("Deploy a model")
        expect(user.front.locator(".offer", has_text="SmolLM2-135M")).to_contain_text("fitsCPU, int8")

        estimates = user.page.evaluate("""async () => {
            const {CATALOGUE, estimate} = await import("/console/catalogue.js");
            return CATALOGUE.filter(({id}) => id.includes("DeepSeek-")).map((offer) => [
                offer.id.split("DeepSeek-")[1].replace(/-[0-9]{4}$/, ""),
                [1, 2, 4, 8].map((gpus) => estimate(offer, [{gpus, memory_bytes: 80 * 2 ** 30}])?.quant ?? "–"),
            ]);
        }""")
        self.assertTrue(estimates)
        # Another test keeps this page's table equal to what the planner says.
        planned = (ROOT / "docs/gpu-setup.md").read_text()
        for name, precisions in estimates:
            cells = re.search(rf"(?m)^\| {name}[, ].*?\| (.*) \|", planned)[1].split(" | ")
            self.assertEqual(precisions, [re.sub(r"\d+K/\d+|[ *]", "", cell) or "native" for cell in cells], name)

    def test_engine_options_and_labels_are_set_kept_and_cleared(self):
        def settings():
            [one] = [one for one in self.izar("models list")["deployments"] if one["name"] == "outer"]
            return one.get("engine", {}).get("options"), one["constraints"]["labels"]

        agent = engines.Agent(self.folder / "cluster", "e1", engines.mock("vllm") + engines.mock("vllm", "newer"))
        self.addCleanup(agent.stop)
        self.izar(f"models import {ROOT}/tests/golden/qwen2 --name outer")
        order = {"model": "outer", "engine": "vllm", "replicas": 0}
        until(lambda: self.admin("POST", "deployments", order).is_success)
        user = self.changer("models")
        labels, options = "Only on agents with these labels", {"gpu-memory-utilization": "0.9", "enforce-eager": ""}
        pasted = "--gpu-memory-utilization=0.9\n\n enforce-eager"
        for values, wanted in (
            ({"Engine options": pasted, labels: "rack=r1"}, (options, {"rack": "r1"})),
            ({"Engine": "newer", labels: ""}, (options, {})),
            ({"Engine": "izar", "Engine options": ""}, (None, {})),
        ):
            user.press("Edit", user.row("outer", "Deployments"))
            user.front.get_by_text("More settings").click()
            user.settle()
            expect(user.front.locator(".verdict")).to_have_text("fits Every replica has a place.")
            self.photograph(user.page, "engine-options")
            user.submit("Save", values)
            self.assertEqual(settings(), wanted)
