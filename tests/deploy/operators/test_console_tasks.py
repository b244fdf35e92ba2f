"""A newcomer's tasks in the console: from an empty overview to an answer, to code, and to each kind of model."""

import hashlib
import json
import re
import ssl
import time
from pathlib import Path

import hubs
from browser import OFFERED, WithHub, expect
from cluster import ROOT, until

MOST_CLICKS = 8
COUNT_CLICKS = "() => addEventListener('click', () => (window.clicks = (window.clicks ?? 0) + 1), true)"
# How much wider a field is than the browser would make it for its content.
SPARE_WIDTH = """(one) => {
    const given = one.offsetWidth;
    one.style.width = "max-content";
    const needed = one.offsetWidth;
    one.style.width = "";
    return given - needed;
}"""
MARKUP = "<img src=x onerror=alert(1)>"


class FirstAnswer(WithHub):
    def test_an_empty_overview_leads_to_an_answer_in_eight_clicks(self):
        self.admin("DELETE", "deployments/echo").raise_for_status()
        until(lambda: self.admin("GET", "overview").json()["deployments"]["total"] == 0)
        # Its roles give it no access to data, so the playground needs another key.
        administrator = self.izar("keys create --roles system,security,audit")
        self.assertEqual(self.ask(key=administrator["key"]).status_code, 403)
        user, name = self.user(administrator), OFFERED.split("/")[1]
        user.page.evaluate(COUNT_CLICKS)

        expect(user.front).to_contain_text("Serve your first model")
        user.press("Deploy a model")
        user.front.locator(".offer", has_text=name).click()
        expect(user.front.locator(".verdict")).to_contain_text("fits")
        expect(user.button("Deploy")).to_be_disabled()
        self.assertEqual(self.hub.offsets(), [])
        user.press("Allow changes")
        user.press("Deploy")
        user.follow("Try it")
        user.press("Create a key and continue")
        expect(user.front.get_by_label("Message")).to_be_focused()
        user.page.keyboard.type("Hello")
        user.press("Send")
        expect(user.page.locator(".answer")).to_contain_text("Good morning.")
        self.assertLessEqual(user.page.evaluate("() => window.clicks"), MOST_CLICKS)

        self.assert_recorded(administrator, 3)
        [key] = [one for one in self.izar("keys list")["keys"] if administrator["id"] in one["note"]]
        self.assertCountEqual(key["policy"]["operations"], ["chat", "embeddings", "audio", "models"])
        self.assertLessEqual(key["policy"]["expires_ms"], 1000 * (time.time() + 86_400))
        user.visit("overview")
        expect(user.row(name, "Models")).to_contain_text("ready")
        expect(user.front.locator(".address")).to_contain_text(f"{self.endpoints[0]}/v1")
        user.press("Deploy a model")
        user.activate(user.front.locator(".offer", has_text=f"Deployed as {name}"))
        expect(user.front.locator(".verdict")).to_contain_text("not downloaded again")
        user.follow("Open its page")
        expect(user.page.locator(".title h2")).to_have_text(name)


class Interrupted(WithHub):
    def test_a_download_that_is_stopped_or_loses_its_tab_says_how_to_go_on(self):
        def begin():
            user.press("Deploy a model")
            user.submit("Check", {"Model": hubs.MODEL})
            user.submit("Deploy")

        user = self.changer("models")
        self.hub.cut, self.hub.stalls = 150_000, True
        begin()
        expect(user.front).to_contain_text("If you close the tab")
        user.page.reload()
        self.admin("DELETE", "download").raise_for_status()
        expect(user.page.locator("#notice")).to_contain_text("The download was stopped")
        expect(user.row("cancelled")).to_contain_text("To resume, press “Deploy a model”")

        self.hub.cut, self.hub.stalls = None, False
        self.admin("POST", "download", {"model": hubs.MODEL}).raise_for_status()
        user.press("Allow changes and deploy", user.row("downloaded, not deployed", "Latest download"))
        user.submit("Deploy")
        expect(user.page.locator(".title h2")).to_have_text("Tiny")


class Serving(WithHub):
    def review(self):
        user = self.changer("models")
        user.press("Deploy a model")
        user.submit("Check", {"Model": hubs.MODEL})
        return user

    def test_a_taken_name_is_refused_before_the_download(self):
        self.review().submit("Deploy", {"Name": "echo"}, refusal="echo exists already")
        self.assertEqual(self.changes, [])

    def enlarge(self, layers, width):
        config = self.hub.files["config.json"]
        self.addCleanup(self.hub.files.update, {"config.json": config})
        shape = {"num_hidden_layers": layers, "hidden_size": width, "intermediate_size": 4 * width}
        self.hub.files["config.json"] = json.dumps(json.loads(config) | shape).encode()

    def test_the_fit_follows_the_replicas(self):
        self.enlarge(24, 2048)
        user = self.review()
        verdict = user.front.locator(".verdict")
        user.fill({"Replicas": "1000"})
        expect(verdict).to_contain_text("too large1000 replicas do not fit")
        expect(user.button("Deploy")).to_be_disabled()
        user.fill({"Replicas": "2"})
        expect(verdict).to_contain_text(re.compile("one replica fits.*Whether all 2 fit"))
        expect(user.button("Deploy")).to_be_enabled()

    def test_a_model_of_the_library_is_offered_without_a_hub(self):
        # The hub has none of these. The last one is known to be another owner's.
        for name in ("Qwen3.5-9B", "BAAI/bge-reranker-v2-m3", "acme/whisper-base"):
            self.izar(f"models import --echo --name {name}")
        user = self.changer("models")
        user.press("Deploy a model")
        marks = ["In the library as Qwen3.5-9B", "In the library as BAAI/bge-reranker-v2-m3"]
        expect(user.front.locator(".offer .tag")).to_have_text(marks)
        user.submit("Check", {"Model": "openai/whisper-base"}, refusal="whisper-base")
        expect(user.front.get_by_role("link", name="Open the library")).to_be_visible()
        user.submit("Check", {"Model": "Qwen/Qwen3.5-9B"}, refusal="Qwen3.5-9B")
        expect(user.front.locator(".present")).to_contain_text("It may be another model.")
        self.assertEqual(user.flaws("present"), [])
        self.assertEqual(self.changes, [])
        user.press("Deploy from the library")
        user.submit("Deploy")
        expect(user.page.locator(".title h2")).to_have_text("Qwen3.5-9B")

    def test_a_model_that_fits_nowhere_is_not_deployed(self):
        self.enlarge(200, 16384)
        user = self.review()
        expect(user.front.locator(".verdict")).to_contain_text("too large")
        expect(user.button("Deploy")).to_be_disabled()

    def test_the_deployment_follows_its_download_after_the_dialog_is_closed(self):
        user = self.review()
        user.submit("Deploy", {"Name": "unwatched", "Replicas": "2"})
        user.page.keyboard.press("Escape")
        user.follow("unwatched is deployed.")
        expect(user.page.locator(".summary")).to_contain_text(re.compile("ready.*2 / 2.*Chat.*CPU.*int8"))

    def test_a_pasted_address_deploys_under_the_name_that_the_controller_derives(self):
        user = self.changer("models")
        user.press("Deploy a model")
        user.submit("Check", {"Model": f"https://huggingface.co/{hubs.MODEL}/tree/main"})
        expect(user.front.locator(".heading h2")).to_have_text(f"Deploy {hubs.MODEL}")
        user.submit("Deploy")
        user.follow("Open its page")
        expect(user.page.locator(".title h2")).to_have_text("Tiny")


class Deployed(WithHub):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.izar(f"models import {cls.folder}/model --name scripted")
        cls.serve("scripted", "acme/chat", "--quant f32 --cache-mib 16 --max-context 4096")
        cls.izar("models alias assistant acme/chat")
        for model, name in (("bert", "vectors"), ("bert-cross", "judge")):
            cls.izar(f"models import {ROOT}/tests/golden/{model} --name {name}")
            cls.serve(name, name)

    def page_of(self, name, **options):
        user = self.user(self.ready, **options)
        user.visit("models")
        user.follow(name)
        expect(user.page.locator(".title h2")).to_have_text(name)
        return user

    def test_the_overview_says_whether_all_is_well(self):
        self.admin("POST", "alerts/silence", {"rule": "IzarBackupOld", "seconds": 3600}).raise_for_status()
        health = self.user(self.ready).page.locator(".health")
        expect(health).to_contain_text("The cluster is healthy")
        order = {"model": "echo", "name": "nowhere", "constraints": {"labels": {"rack": "r9"}}}
        self.admin("POST", "deployments", order).raise_for_status()
        self.addCleanup(self.admin, "DELETE", "deployments/nowhere")
        expect(health).to_contain_text("The cluster needs attentionWorkers not ready: 1.")
        user = self.page_of("nowhere")
        expect(user.page.locator(".summary")).to_contain_text("unavailable")
        expect(user.front.locator(".banner")).to_contain_text("has no label rack=r9")

    def test_a_model_that_is_only_starting_is_no_fault(self):
        # A real start is over too soon, so the overview is held at that moment.
        site, copying = self.admin("GET", "overview").json(), "model files: 6 % of 3425 MB"
        row = next(one for one in site["deployments"]["rows"] if one["name"] == "echo")
        worker = next(one for one in site["workers"]["rows"] if one["worker"].startswith("echo."))
        row |= {"ready": 0, "detail": f"{worker['worker']}: fetching; {copying}"}
        worker |= {"state": "fetching", "detail": copying}
        site |= {"firing": 0, "counts": site["counts"] | {"workers": [3, 4]}}
        user = self.user(self.ready)
        user.page.route("**/admin/v1/overview?*", lambda route: route.fulfill(json=site))
        expect(user.page.locator(".health.noted")).to_contain_text("Models are startingWorkers starting: 1.")
        expect(user.page.locator(".tile.bad")).to_have_count(0)
        user.visit("models")
        expect(user.row("echo", "Deployments")).to_contain_text("Copying the model to the agent: 6 % of 3.2 GiB")
        user.visit("overview")
        worker["restarts"] = 1
        expect(user.page.locator(".health.bad")).to_contain_text("Workers not ready: 1.")

    def test_an_outdated_worker_that_serves_counts_as_ready(self):
        self.serve("echo", "rolling")
        self.addCleanup(self.admin, "DELETE", "deployments/rolling")
        order = {"model": "echo", "name": "rolling", "constraints": {"labels": {"rack": "r9"}}, "max_batch": 3}
        self.admin("POST", "deployments", order).raise_for_status()
        user = self.user(self.ready)
        expect(user.row("rolling", "Models")).to_contain_text("updating1 / 1Outdated: 1")
        expect(user.page.locator(".tile", has_text="Workers ready")).to_have_text("Workers ready5 / 5")

    def test_a_project_sees_the_state_and_the_kind_of_every_model(self):
        self.izar("models deploy vectors --name stopped --replicas 0")
        self.addCleanup(self.admin, "DELETE", "deployments/stopped")
        user = self.user(self.izar("keys create"))
        for name, state in (("vectors", "ready"), ("judge", "ready"), ("stopped", "not ready")):
            expect(user.row(name, "Models").locator(".badge")).to_have_text(state)
        user.visit("chat")
        for tab, names in (("Embeddings", ["stopped", "vectors"]), ("Reranking", ["judge"])):
            user.tab(tab)
            expect(user.front.get_by_label("Deployment").locator("option")).to_have_text(names)

    def test_the_example_of_a_new_key_prefers_a_real_model(self):
        self.serve("scripted", "real", "--quant f32 --cache-mib 16 --max-context 4096")
        self.addCleanup(self.admin, "DELETE", "deployments/real")
        user = self.changer("keys")
        user.press("New key")
        user.submit("Create", {"Models": "echo, real"})
        expect(user.front.locator("#snippet")).to_contain_text('"model":"real"')
        holder = self.user({"key": user.secret()})
        expect(holder.front.locator("#snippet")).to_contain_text('"model":"real"')

    def test_the_sign_in_page_offers_the_certificate(self):
        page = self.open()
        expect(page.locator(".sign-in")).to_contain_text("To create the first administrator's key")
        with page.expect_download() as download:
            page.get_by_role("link", name="Download ca.pem").click()
        certificate = ssl.PEM_cert_to_DER_cert(download.value.path().read_text())
        self.assertEqual(certificate, ssl.PEM_cert_to_DER_cert(Path(self.ready["ca"]).read_text()))
        expect(page.locator(".certificate")).to_contain_text(hashlib.sha256(certificate).digest().hex(":").upper())
        self.photograph(page, "sign-in")

    def test_the_audit_filters_fit_a_laptop_and_fold_away_on_a_phone(self):
        user = self.user(self.ready, viewport={"width": 1366, "height": 768}, locale="en-US")
        user.visit("audit")
        self.assertGreaterEqual(user.front.get_by_label("From").evaluate(SPARE_WIDTH), 0)
        self.photograph(user.page, "audit-laptop")
        user = self.user(self.ready, viewport={"width": 390, "height": 844})
        user.visit("audit")
        expect(user.front.locator("tbody tr").first).to_be_in_viewport()
        user.unfold("Search and export")
        expect(user.button("Search")).to_be_visible()
        self.assertEqual(user.flaws("audit-phone"), [])

    def test_a_deployment_has_one_row_and_a_page_with_an_address_of_its_own(self):
        self.ask("assistant").raise_for_status()
        user = self.user(self.ready)
        user.visit("models")
        expect(user.front.locator("tr", has_text="acme/chat")).to_have_text([re.compile("assistant.*ready.*CPUf32")])
        user.follow("acme/chat")
        user.page.reload()
        expect(user.front.locator("dl")).to_contain_text(re.compile("scripted.*assistant.*4,096.*16 MiB"))
        expect(user.row("acme/chat.", "Workers")).to_contain_text("a1ready")
        expect(user.front.locator(".legend").first).to_have_text(re.compile("all [1-9]"))
        for address in ("absent", "100%"):
            user.page.goto(f"{self.endpoints[0]}/console#models/{address}")
            expect(user.front).to_contain_text(f"There is no deployment {address}.")

    def test_the_examples_work_as_pasted_with_the_offered_certificate(self):
        for name, curl, python in (
            ("acme/chat", "Good morning.", "Good morning."),
            ("vectors", '"embedding"', "["),
            ("judge", "relevance_score", "relevance_score"),
        ):
            user = self.page_of(name)
            self.assertIn(curl, self.run_snippet(user, IZAR_KEY=self.ready["key"]))
            self.assertIn(python, self.run_snippet(user, "Python", IZAR_KEY=self.ready["key"]))
            self.assertNotIn(self.ready["key"], user.page.content())
        certificate = ssl.PEM_cert_to_DER_cert(Path(self.ready["ca"]).read_text())
        expect(user.page.locator(".certificate")).to_contain_text(hashlib.sha256(certificate).digest().hex(":").upper())

        user = self.changer("keys")
        user.press("New key")
        user.submit("Create", {"Models": "acme/chat"})
        self.assertEqual(self.run_snippet(user, "Python"), "Good morning.\n")

    def test_a_name_from_a_link_stays_a_name_in_the_example(self):
        key = self.izar("keys create --operations chat")
        user = self.user(key)
        user.page.goto(f"{self.endpoints[0]}/console#chat?model=x';echo+ran;'")
        user.press("View code")
        self.assertIn("error", json.loads(self.run_snippet(user, IZAR_KEY=key["key"])))

    def test_an_answer_is_copied_and_asked_for_again(self):
        user = self.page_of("acme/chat", permissions=["clipboard-read", "clipboard-write"])
        user.follow("Try it")
        user.say("Hello")
        user.press("Copy", user.say("Is it 35 mg?"))
        expect(user.button("Copied")).to_be_visible()
        self.assertEqual(user.page.evaluate("() => navigator.clipboard.readText()"), "The dose is **35 mg** [1].")

        user.fill({"Deployment": "echo", "Token limit": "3"})
        with user.page.expect_request("**/chat/completions") as sent:
            user.press("Retry")
        said = [one["content"] for one in sent.value.post_data_json["messages"]]
        self.assertEqual(said, ["Hello", "Good morning.", "Is it 35 mg?"])
        expect(user.page.locator(".answer .model")).to_have_text(["acme/chat", "echo"])

    def test_a_question_that_failed_is_asked_again(self):
        user = self.page_of("acme/chat")
        user.follow("Try it")
        user.page.route("**/chat/completions", lambda route: route.abort(), times=1)
        expect(user.say("Hello").get_by_role("alert")).to_be_visible()
        user.press("Retry")
        expect(user.page.locator(".answer .markdown")).to_have_text(["Good morning."])
        expect(user.front.get_by_label("Message")).to_have_value("")

    def test_an_embedding_model_and_a_reranker_are_tried(self):
        user = self.page_of("vectors")
        user.follow("Try it")
        user.fill({"Texts": f"{MARKUP}\n\nrain\n{MARKUP}"})
        user.press("Embed")
        expect(user.row(MARKUP).locator(".number")).to_have_text(["1.00", re.compile(r"\d\.\d\d"), "1.00"])
        user.fill({"Texts": "a\n" * 9})
        user.press("Embed")
        expect(user.front.get_by_role("alert")).to_contain_text("Enter 1 to 8 texts")

        user.tab("Reranking")
        expect(user.front.get_by_label("Deployment")).to_have_value("judge")
        user.fill({"Documents": f"rain\n{MARKUP}\ncats"})
        with user.page.expect_response("**/v1/rerank") as ranked:
            user.press("Rank")
        order = [["rain", MARKUP, "cats"][one["index"]] for one in ranked.value.json()["results"]]
        expect(user.front.locator("td.text")).to_have_text(order)

    def test_a_recording_is_sent_and_its_transcript_stays_text(self):
        user = self.user(self.ready)
        user.visit("chat")
        user.tab("Speech to text")
        expect(user.front).to_contain_text("No model of this kind")
        expect(user.front.get_by_role("link", name="Deploy a model")).to_have_attribute("href", "#models")

        # No Whisper is small enough for this test, so the list passes another model off as one.
        listed = {"data": [{"id": "vectors", "task": "speech"}]}
        user.page.route("**/v1/models", lambda route: route.fulfill(json=listed))
        user.page.reload()
        user.press("Transcribe")
        expect(user.front.get_by_role("alert")).to_contain_text("Choose a recording first.")
        (self.folder / "note.wav").write_bytes(b"RIFF")
        user.choose("Choose a recording", self.folder / "note.wav")
        user.press("Transcribe")
        # The controller has read the form, because it names the model.
        expect(user.front.get_by_role("alert")).to_contain_text("vectors")
        user.page.route("**/v1/audio/transcriptions", lambda route: route.fulfill(json={"text": MARKUP}))
        user.press("Transcribe")
        expect(user.front.locator(".transcript")).to_have_text(MARKUP)

    def test_a_key_sees_only_the_tabs_that_it_may_use(self):
        user = self.user(self.izar("keys create --operations embeddings,models"))
        user.visit("chat")
        expect(user.page.locator(".tabs a")).to_have_text(["Embeddings", "Reranking"])
        user.fill({"Deployment": "vectors"})
        user.press("Embed")
        expect(user.front.locator("tbody tr")).to_have_count(3)

    def test_the_audit_trail_opens_on_requests_refusals_and_changes(self):
        key = self.izar("keys create")
        for model in ("echo", "missing"):
            self.ask(model, key=key["key"])
        # More routine records than one call of the page reads.
        for _ in range(510):
            self.http.get(f"{self.endpoints[0]}/v1/models", headers={"Authorization": f"Bearer {key['key']}"})
        until(lambda: len(self.izar(f"audit search --key {key['id']} --event called --limit 1000")["records"]) > 510)
        user = self.user(self.ready)
        user.visit("audit")
        for text in ("request", "refused"):
            expect(user.front.locator("tr", has_text=key["id"]).locator(".badge", has_text=text)).to_have_count(1)
        expect(user.front.locator(".badge", has_text="change").first).to_be_visible()
        routine = user.front.locator("tbody tr", has_text=re.compile("GET /|checkpoint"))
        expect(routine).to_have_count(0)
        user.press("Show all records")
        expect(routine.first).to_be_visible()
        user.press("Hide routine records")
        user.fill({"Key id": key["id"]})
        user.press("Search")
        expect(routine).to_have_count(50)
