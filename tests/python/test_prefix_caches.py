"""A prefix cache belongs to a project, unless its tenant shares it. Clients never learn a provider's hits."""

import csv
import subprocess

import hosted
from cluster import IZAR, ROOT, until
from sites import A, B, Sites
from test_providers import Configured
from test_routes import events, said

OFFER = "Draft the offer for Example Mills, at eleven yuan for each share, before the board meets on Friday."


class Owners(Configured):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.provider = cls.enterClassContext(hosted.Provider())
        cls.configure({"far": {}, "vllm": {"flavor": "vllm"}})
        cls.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        cls.serve("tiny", "tiny", "--threads 1 --cache-mib 16")

    def new_key(self, tenant, project):
        self.izar(f"tenants set {tenant}")
        self.izar(f"projects set {project} --tenant {tenant}")
        self.izar(f"providers allow vllm {project}")
        return self.izar(f"keys create --project {project}")

    def test_a_workers_cache_is_shared_only_within_a_tenant_that_chooses_so(self):
        def hits(*keys):
            answers = [self.ask("tiny", OFFER, key, max_tokens=2).json() for key in keys]
            return [answer["usage"]["prompt_tokens_details"]["cached_tokens"] > 0 for answer in answers]

        loans, colleague = self.new_key("bank", "loans"), self.new_key("bank", "loans")
        deals, ward = self.new_key("bank", "deals"), self.new_key("clinic", "ward")
        self.assertEqual(hits(loans, colleague, deals, ward), [False, True, False, False])
        for tenant in ("bank", "clinic"):
            self.izar(f"tenants set {tenant} --share-prefix-cache true")
        self.assertEqual(hits(loans, deals, ward), [False, True, False])
        self.izar("tenants set bank --share-prefix-cache false")
        self.assertEqual(hits(self.new_key("bank", "audit")), [False])

    def test_an_existing_server_gets_a_salt_for_each_cache(self):
        def salt(key):
            self.answerer("vllm", key=key)
            sent = self.provider.requests[-1][1]["cache_salt"]
            # vLLM takes up to 128 characters, without @, / or a backslash.
            self.assertRegex(sent, "^[0-9a-f]{64}$")
            return sent

        self.provider.script = hosted.says("Fine.")
        keys = [self.new_key("shop", "sales"), self.new_key("shop", "stock"), self.new_key("school", "pupils")]
        self.assertEqual(len({salt(key) for key in 2 * keys}), 3)
        self.izar("tenants set shop --share-prefix-cache true")
        self.assertEqual(salt(keys[0]), salt(keys[1]))
        self.assertNotEqual(salt(keys[0]), salt(keys[2]))
        self.answerer("far")
        self.assertNotIn("cache_salt", self.provider.requests[-1][1])

    def test_the_bill_has_all_cached_tokens_and_clients_get_only_their_own(self):
        self.provider.script = hosted.says("Fine.")
        key = self.new_key("insurer", "claims")
        told = [self.ask("tiny", OFFER, key, max_tokens=2).json()["usage"] for _ in range(3)]
        hits = sum(usage["prompt_tokens_details"]["cached_tokens"] for usage in told)
        self.assertGreater(hits, 0)
        self.answerer("vllm", key=key)
        until(lambda: not any(line["reserved_tokens"] for line in self.izar("usage --project claims")["usage"]))

        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "usage", "--project", "claims", "--csv"]
        bill = csv.DictReader(subprocess.check_output([*line, "--monthly"], text=True).splitlines())
        self.assertEqual([int(row["cached_tokens"]) for row in bill], [hits, 3, hits + 3])
        own = self.http.get(f"{self.endpoints[0]}/v1/usage?by=month", headers={"Authorization": f"Bearer {key['key']}"})
        self.assertEqual([line.get("cached_tokens", "hidden") for line in own.json()["data"]], [hits, "hidden"])

    def test_no_answer_has_a_providers_count(self):
        self.provider.script = hosted.says("Fine.")
        self.permit("vllm")
        for model in ("far", "vllm"):
            answer = self.ask(model)
            streamed = events(self.ask(model, stream=True, stream_options={"include_usage": True}))[-1]
            for usage in (answer.json()["usage"], streamed["usage"]):
                self.assertEqual((usage["prompt_tokens"], usage["prompt_tokens_details"]["cached_tokens"]), (11, 0))
            self.assertEqual(self.records(answer)[1]["outcome"]["finished"]["usage"]["cached_tokens"], 3)

        self.allow("--documents")
        responses = self.openai(self.key).responses
        created = responses.create(model="far", input="hello")
        for response in (created, responses.retrieve(created.id)):
            self.assertEqual(response.usage.input_tokens_details.cached_tokens, 0)
        message = self.anthropic().messages.create(model="far", messages=said("hello"), max_tokens=16)
        self.assertEqual((message.usage.input_tokens, message.usage.cache_read_input_tokens), (11, 0))


class BothSites(Sites):
    def test_the_choice_reaches_the_other_site_and_survives_a_restart(self):
        def is_shared(at):
            [bank] = [one for one in self.izar("tenants list", at)["tenants"] if one["id"] == "bank"]
            return bank.get("share_prefix_cache", False)

        self.change("tenants set bank --share-prefix-cache true", A)
        self.change("tenants set bank --weight 2", B)
        self.kill(B)
        self.recover()
        self.assertEqual((is_shared(A), is_shared(B)), (True, True))
        self.change("tenants set bank --share-prefix-cache false", B)
        self.assertEqual((is_shared(A), is_shared(B)), (False, False))
