"""`izar models deploy OWNER/NAME`, and pasted addresses, against a mock hub."""

import functools
import json
import subprocess
import tempfile

import engines
import httpx
from cluster import IZAR, Cluster, until
from hubs import MODEL, Hub
from test_pull import checkpoint, split_gguf
from waiting import HANG_LIMIT_S, LONG_WORK_LIMIT_S


class DeployFromHub(Cluster):
    OPTIONS = "--api-port 0"

    def setUp(self):
        self.hub = self.enterContext(Hub(checkpoint()))
        self.cache = self.enterContext(tempfile.TemporaryDirectory())
        self.socket = self.config(0).with_name("admin.sock")

    def typed(self, words, code=0, **variables):
        environment = self.hub.environment(IZAR_SOCKET=str(self.socket), XDG_CACHE_HOME=self.cache, **variables)
        line = [IZAR, *words.split()]
        done = subprocess.run(line, env=environment, capture_output=True, text=True, timeout=LONG_WORK_LIMIT_S)
        self.assertEqual(done.returncode, code, done.stderr)
        return done

    def deploy(self, words, **variables):
        """Deploys no replica, and returns the model's name in the cluster."""
        result = json.loads(self.typed(f"models deploy {words} --replicas 0 --json", **variables).stdout)
        return result["model"]

    def tearDown(self):
        def others(table):
            return [row for row in self.izar("models list")[table] if row["name"] != "echo"]

        for deployment in others("deployments"):
            self.izar(f"models undeploy {deployment['name']}")
        for model in others("models"):
            until(lambda model=model: self.izar(f"models remove {model['revision']} --yes"))

    def test_one_command_leads_to_an_answer_for_each_kind_of_model(self):
        for golden, field in (("llama", "choices"), ("bert", "data"), ("bert-cross", "results")):
            self.hub.files, self.hub.revisions = checkpoint(golden), [golden]
            done = self.typed(f"models deploy {MODEL} --revision {golden} --name {golden}")
            self.assertIn("(100%)", done.stderr)
            self.assertEqual(f"izar chat --model {golden}" in done.stdout, golden == "llama")
            curl = done.stdout.splitlines()[-1]
            environment = self.hub.environment(IZAR_KEY=self.ready["key"])
            ask = functools.partial(subprocess.check_output, f"{curl} -s", shell=True, env=environment)
            until(lambda field=field, ask=ask: field in json.loads(ask()))

    def test_chat_takes_an_address_and_suggests_the_owner(self):
        self.assertIn("the same command resumes", self.typed(f"models deploy {MODEL}").stderr)
        chat = f"chat --endpoint {self.ready['endpoint']} --ca {self.ready['ca']} --key {self.ready['key']}"
        # An empty answer is a failure. After this prompt, the tiny model is far from choosing its end token.
        chat += " --once 1 --temperature 0 --max-tokens 1 --json --model"
        answer = self.typed(f"{chat} https://huggingface.co/{MODEL}/discussions/3").stdout
        self.assertEqual(json.loads(answer)["model"], MODEL)
        self.assertIn(f"did you mean {MODEL}?", self.typed(f"{chat} Tiny", 1).stderr)
        self.assertIn("use https://", self.typed(f"{chat} Tiny".replace("https://", "http://"), 1).stderr)

    def test_an_unknown_or_empty_name_gets_a_next_step(self):
        for option in ("", "--dry-run"):
            self.assertRegex(self.typed(f"models deploy Tiny {option}", 1).stderr, "OWNER/NAME.*izar models import")
        done = subprocess.run([IZAR, "models", "deploy", ""], capture_output=True, text=True, timeout=HANG_LIMIT_S)
        self.assertIn("name is empty", done.stderr)

    def test_a_model_that_is_there_needs_no_hub_and_is_not_taken_for_another(self):
        self.assertEqual(self.deploy(MODEL), MODEL)
        self.hub.revisions, self.hub.downloads = [], []
        for words in (MODEL, f"https://huggingface.co/{MODEL}/tree/main", f"{MODEL} --dry-run"):
            self.assertEqual(self.deploy(words), MODEL)
        for words in ("other/Tiny", f"hf.co/{MODEL}/tree/v2", f"{MODEL} --revision v2", f"{MODEL}:Q8_0"):
            self.assertIn("cannot be pulled", self.typed(f"models deploy {words}", 1).stderr)
        self.assertEqual(self.hub.downloads, [])

    def test_an_earlier_pull_needs_no_hub_and_is_not_taken_for_another_owners(self):
        self.typed(f"models pull {MODEL}")
        self.hub.revisions = []
        done = self.typed(f"models deploy {MODEL} --replicas 0 --json")
        result = json.loads(done.stdout)
        self.assertEqual((result["name"], result["model"]), (MODEL, "Tiny"))
        self.assertNotIn("taken for", done.stderr)
        self.assertIn("not in the cluster", self.typed("models deploy other/Tiny", 1, HF_HUB_OFFLINE="1").stderr)

    def test_a_namesake_of_unknown_origin_is_taken_only_without_a_hub(self):
        self.typed(f"models pull {MODEL}")
        self.cache, self.hub.downloads = f"{self.cache}/another-user", []
        offline = self.typed(f"models deploy {MODEL} --replicas 0 --dry-run", HF_HUB_OFFLINE="1")
        self.assertIn("its owner cannot be checked", offline.stderr)
        self.assertIn("cannot be pulled", self.typed("models deploy other/Tiny", 1).stderr)
        self.assertEqual((self.deploy(MODEL), self.hub.offsets()), (MODEL, []))

    def test_a_dry_run_plans_without_weights(self):
        self.assertRegex(self.typed(f"models deploy {MODEL} --dry-run").stdout, "(?s)would be pulled.*int8.*it fits")
        plan = json.loads(self.typed(f"models deploy {MODEL} --dry-run --json").stdout)
        self.assertEqual((plan["name"], plan["created"], plan["fits"]), (MODEL, True, True))
        self.assertEqual((self.hub.offsets(), len(self.izar("models list")["models"])), ([], 1))

    def test_what_cannot_work_is_refused_before_the_weights(self):
        for options, cause in (("--name ?", "--name"), ("--max-context 99999999", "max_context")):
            self.assertIn(cause, self.typed(f"models deploy {MODEL} {options}", 1).stderr)
        huge = {"hidden_size": 32768, "intermediate_size": 1 << 19, "num_hidden_layers": 200}
        self.hub.files["config.json"] = json.dumps(json.loads(self.hub.files["config.json"]) | huge).encode()
        self.assertRegex(self.typed(f"models deploy {MODEL}", 1).stderr, "does not fit.*--force")
        self.assertIs(json.loads(self.typed(f"models deploy {MODEL} --dry-run --json", 1).stdout)["fits"], False)
        self.assertEqual(self.hub.offsets(), [])

    def test_gpus_that_their_agent_cannot_open_are_left_out_with_the_cause(self):
        # Only NVML shows the simulated GPUs.
        agent = engines.Agent(self.config(0).parents[1], "g1", "", gpus=2)
        self.addCleanup(agent.stop)
        cause = "g1: cannot use its GPUs ("
        until(lambda: cause in self.typed(f"models plan {MODEL}").stdout)
        servers = json.loads(self.typed(f"models plan {MODEL} --json").stdout)["servers"]
        self.assertEqual({server["gpus"] for server in servers}, {0})
        self.assertIn(cause, self.typed(f"models deploy {MODEL} --device cuda", 1).stderr)
        self.assertEqual(self.hub.offsets(), [])

    def test_a_closed_network_is_told_to_import(self):
        forbidden = self.typed(f"models deploy {MODEL}", 1, HF_HUB_OFFLINE="1").stderr
        self.assertRegex(forbidden, "HF_HUB_OFFLINE forbids.*izar models import")
        self.hub.busy_answers = 99
        self.assertRegex(self.typed(f"models deploy {MODEL}", 1).stderr, "air-gapped.*--to DIR")

    def test_an_address_chooses_the_hub_the_revision_and_the_file(self):
        self.hub.files, self.hub.revisions = split_gguf() | {"m-Q8_0.gguf": bytes(99)}, ["v2"]
        page = f"{MODEL}/resolve/v2/m-FP4-00001-of-00002.gguf?download=true"
        # An address that went to the other hub would be refused.
        for site, other in (("hf.co", "MODELSCOPE_ENDPOINT"), ("https://modelscope.ai/models", "HF_ENDPOINT")):
            for command in ("plan", "pull --name pulled", "deploy --dry-run"):
                self.typed(f"models {command} {site}/{page}", **{other: "none"})
        result = json.loads(self.typed(f"models deploy hf.co/{page} --replicas 0 --json").stdout)
        self.assertEqual((result["name"], result["model"]), (f"{MODEL}/v2/m-FP4-00001-of-00002.gguf", "pulled"))
        for option, cause in (("--revision v3", "leave out one"), ("--from modelscope", "another hub")):
            self.assertIn(cause, self.typed(f"models pull hf.co/{page} {option}", 1).stderr)

    def test_other_addresses_are_refused_everywhere(self):
        transport = httpx.HTTPTransport(uds=str(self.socket))
        admin = self.enterContext(httpx.Client(transport=transport, base_url="http://izar", timeout=HANG_LIMIT_S))
        for address, cause in (
            (f"https://huggingface.co/datasets/{MODEL}", "data set"),
            (f"modelscope.cn/studios/{MODEL}", "a space"),
            (f"{self.hub.url}/{MODEL}", "neither Hugging Face nor ModelScope"),
        ):
            for command, code in (("models pull", 2), ("models plan", 1), ("models deploy", 1), ("dev --model", 1)):
                self.assertIn(cause, self.typed(f"{command} {address}", code).stderr)
            for route in ("download", "download/plan", "deployments", "deployment-plan"):
                self.assertIn(cause, admin.post(f"/v1/{route}", json={"model": address}).json()["error"])
        self.assertEqual(self.hub.downloads, [])
