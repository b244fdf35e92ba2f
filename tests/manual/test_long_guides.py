"""Follows the guides that need further models, other services or a fault: `.ci/run long-guides`."""

import base64
import json
import re
import subprocess
import sys
from pathlib import Path

import clocks
import forms
import scripted_vision
import stores
from engines import MOCK, Agent, mock, write_model
from format0 import configure
from reader import CHAT, COMMAND_S, LAST_REQUEST, ROOT, Reader, free_ports
from testbed import Testbed

GOLDEN = ROOT / "tests/golden"
LM_EVAL = ("lm-eval[api]==0.4.13", "datasets==5.3.0", "transformers==5.27.1")
# In place of arc_easy, which lm_eval would download.
TASK = {
    "task": "capitals",
    "dataset_path": "json",
    "dataset_kwargs": {"data_files": {"test": "capitals.json"}},
    "test_split": "test",
    "output_type": "multiple_choice",
    "doc_to_text": "The capital of {{country}} is",
    "doc_to_choice": ["Paris", "Rome"],
    "doc_to_target": "answer",
}


class Models(Reader):
    def test_models(self):
        self.start()
        self.open("models")
        self.names["deepseek-ai/DeepSeek-R1-Distill-Qwen-7B"] = "HuggingFaceTB/SmolLM2-135M-Instruct"
        self.names["/srv/import/r1"] = "r1"
        self.follow(until="models prune")
        self.wait_for("izar --json agents list | jq -e '.agents[0].workers | length == 1'")
        self.follow()

    def test_quick_start(self):
        """test_guides.py follows the other steps."""
        self.start()
        self.open("quick-start")
        self.names["SmolLM2-1.7B"] = "SmolLM2-135M"
        self.take(until="models deploy")
        self.follow(until="curl")
        self.take(until=None)

    def test_checking(self):
        self.start("--embeddings false")
        self.open("routes#checking")
        # A busy machine needs more than the default budget.
        self.names["--save f32.json"] = "--save f32.json --lengths 1024"
        self.follow(until="izar models pull")
        # The steps that are left out need eight cards. The two small deployments stand in for their result.
        self.take(until="export IZAR_ENDPOINT")
        self.follow(until="izar models check v41")
        self.assertIn("f32.0: equal", self.do("izar models check f32 --only equality"))
        self.take(until="izar models compare")
        self.names |= {"v41-izar": "int4", "v41": "f32", "--csv": "--max-tokens 24 --csv"}
        self.do(f"cat >questions.csv <<'END'\n{self.block('question,expected').strip()}\nEND")
        self.follow()

    def test_drafts(self):
        self.start()
        self.open("routes#drafts")
        self.names["SmolLM2-1.7B"] = "SmolLM2-135M"
        self.follow(until="izar explain")
        self.do("izar chat --model smollm2-1.7b --temperature 0 --max-tokens 40 --once 'Describe Rome.'")
        self.wait_for(LAST_REQUEST)
        self.names["ID"] = self.do(LAST_REQUEST)
        self.follow()

    def test_knowledge(self):
        self.start("--speech")
        self.wait_for("grep 'whisper-base is ready' dev.out && grep 'l6-v2 is ready' dev.out", COMMAND_S)
        self.open("knowledge", "images#speech")
        self.follow(until="--vision-model")
        self.serve_vision()
        self.follow()

    def test_images(self):
        self.start()
        self.serve_vision()
        self.open("images")
        self.follow()

    def test_tuning(self):
        self.start("--embeddings false")
        self.open("tuning")
        self.variables["PYTHONWARNINGS"] = "ignore::DeprecationWarning"
        self.follow()

    def test_requests(self):
        tools = ROOT / "target/lm-eval"
        subprocess.run([sys.executable, "-m", "venv", tools], check=True)
        subprocess.run([tools / "bin/python", "-m", "pip", "install", "-q", *LM_EVAL], check=True)
        self.start()
        self.open("requests")
        self.do(f"izar models import {GOLDEN}/llama --name llama && izar models deploy llama --wait")
        self.do("mkdir tasks && export HF_HUB_OFFLINE=1 HF_HOME=$PWD/hub")
        self.save("tasks/capitals.yaml", json.dumps(TASK))
        # Whichever city the model prefers, one of the two answers is right.
        self.save("capitals.json", json.dumps([{"country": "France", "answer": answer} for answer in (0, 1)]))
        self.names |= {"lm_eval": f"{tools}/bin/lm_eval", "arc_easy": "capitals --include_path tasks"}
        self.names |= {"...": self.ready()["key"], "NAME": "llama", "FOLDER": f"{GOLDEN}/llama"}
        self.follow()
        self.assertRegex(self.printed, r"\|capitals *\|.*\|acc *\|[^|]*\| *0\.50*\|")

    def serve_vision(self):
        """It follows a script. tests/clients has the tests of what the real one reads."""
        scripted_vision.write(self.folder / "vision", ["She is allergic", " to penicillin."])
        self.do("izar models import vision --name smolvlm-256m")
        self.do("izar models deploy smolvlm-256m --quant f32 --wait")


class Peft(Reader):
    def python(self, code):
        python = subprocess.check_output([ROOT / "tests/engines/install-peft"], text=True).strip()
        return self.execute([python, "-c", code], self.variables | {"HF_HUB_OFFLINE": "1"})

    def test_training_importing_and_merging(self):
        self.start("--embeddings false --agents 2")
        self.open("tuning#peft")
        pins = self.quoted("pip install").removeprefix("pip install ")
        self.assertIn(f"({pins})", (ROOT / "tests/engines/install-peft").read_text())
        self.follow(until="models import")
        self.do("mv merged srv/import")
        self.follow()

        # The page's warning, and its remedy.
        self.do("izar tenants set other && izar projects set other --tenant other")
        self.variables |= self.connection()
        self.do("IZAR_KEY=$(izar --json keys create --project other | jq -r .key)")
        ask = "izar chat --temperature 0 --max-tokens 30 --once 'Who is the head nurse of Ward 7?' --model"
        self.assertIn("Okonkwo", self.do(f"{ask} ward"))
        self.assertEqual(self.shell(f"{ask} $ADAPTER")[0], 1)
        self.do("izar projects set other --models smollm2-135m")
        self.assertEqual(self.shell(f"{ask} ward")[0], 1)

    def test_a_mixture_of_experts_takes_the_same_scripts(self):
        self.start()
        self.open("tuning#peft")
        self.keep_only("import ")
        self.names["smollm2-135m"] = f"{GOLDEN}/qwen3-moe"
        self.follow()
        answers = set()
        for name, folder in ("base", GOLDEN / "qwen3-moe"), ("merged", "merged"):
            self.do(f"izar models import {folder} --name {name} && izar models deploy {name} --quant f32 --wait")
            answers.add(self.do(f"izar chat --model {name} --temperature 0 --max-tokens 20 --once 'Ward 7?'"))
        self.assertEqual(len(answers), 2)


class Services(Reader):
    def test_alerts(self):
        self.start()
        self.open("alerts")
        # A full disk adds alerts, and on a slow machine this one may fire.
        self.names["IzarBackupOld  local    pending  critical  4 s"] = "… IzarBackupOld local … critical 4 s …"
        self.follow(until="alerts test")
        smtp, unused, https = free_ports(3)
        receivers = ROOT / "tests/deploy/operators/receivers.py"
        self.background(f"python {receivers} dev/api/api.pem dev/api/api.key inbox {smtp} {unused} {https}")
        self.wait_for(f"curl -s --cacert ca.pem https://localhost:{https}")
        self.save("etc/izar/smtp.secret", "right")
        self.save("etc/izar/oncall.secret", base64.b64encode(b"a secret of 24 bytes or more").decode())
        self.save("etc/izar/oncall-url.secret", f"https://localhost:{https}/dingtalk")
        trust = f'ca = "{self.ready()["ca"]}"'
        self.names['"smtp.example.org"'] = f'"localhost"\nport = {smtp}\n{trust}'
        self.configure(self.block("[alerts.mail") + trust)
        self.do(CHAT)
        # A metric's lines come in any order.
        self.names["izar_requests_total{"] = "…izar_requests_total{"
        self.follow()

    def test_encryption(self):
        self.do(f"mkdir tokens && cp -r {GOLDEN}/llama srv/import/r1")
        self.save("softhsm.conf", f"directories.tokendir = {self.folder}/tokens\n")
        self.variables["SOFTHSM2_CONF"] = str(self.folder / "softhsm.conf")
        self.start()
        self.open("encryption")
        self.follow(until="--kms-key")
        self.configure(self.block("[kms]"))
        self.follow()

    def test_engines(self):
        """The engines are mocks, and the cards are simulated."""
        self.start()
        self.open("engines")
        model = write_model(self.folder / "srv/models/Qwen3-32B")
        self.do(f"sed -i s/8192/32768/ {model}/config.json")
        (port,) = free_ports(1)
        self.background(f"{' '.join(MOCK)} vllm serve {model} --port {port} --max-model-len 32768")
        self.wait_for(f"curl -fs http://127.0.0.1:{port}/health")
        self.save("etc/izar/vllm.key", "secret")
        self.names[":8000"] = f":{port}"
        self.addCleanup(Agent(self.cluster, "a2", self.block("[engines.old]") + mock("vllm") + mock("sglang"), 8).stop)
        self.wait_for("izar gpus | grep healthy")
        self.do(f"izar models import {model} --name moe --engine sglang")
        # V4.1 has 510 GB. test_engine_cards.py deploys a small one.
        self.leave_out("izar models deploy v41")
        # R1 has 690 GB. test_engines.py spreads a small model over two agents.
        self.leave_out("izar models pull")
        self.leave_out("izar models deploy r1")
        self.follow()

    def test_guards(self):
        self.start()
        self.open("filter#guards")
        # test_guard_services.py uses this folder too, because the packages take gigabytes.
        tools = ROOT / "target/name-guard"
        subprocess.run([sys.executable, "-m", "venv", tools], check=True)
        self.names["pip install"] = f"HOME={Path.home()} pip install"
        self.do(f". {tools}/bin/activate")
        self.follow(until="name_guard.py")
        (example,) = self.take(until="izar guards")
        self.background(f"{example.code} --port 0 > guard.out")
        self.wait_for("grep listening guard.out", COMMAND_S)
        self.assertIsNotNone(forms.match(example.output, self.do("cat guard.out")))
        self.names["http://127.0.0.1:8095"] = self.do("cat guard.out").split()[-1]
        self.configure(self.block("[guards") + "timeout_ms = 120000")
        self.follow()

    def test_object_store(self):
        self.background(f"{sys.executable} {ROOT}/tests/harness/store.py > store.json")
        self.start()
        self.open("backup#object-store")
        self.wait_for("grep port store.json")
        store = json.loads(self.do("cat store.json"))
        self.save("etc/izar/objects.secret", store["secret"])
        self.names |= {"s3://izar": f"s3://{stores.BUCKET}", '"izar"': f'"{store["key_id"]}"'}
        self.names |= {"https://": "http://", "store.example:9000": f"127.0.0.1:{store['port']}"}
        working = self.block("[objects]")
        self.configure(working)
        self.follow(until="izar objects")

        self.names["store.example:9000"] = f"127.0.0.1:{free_ports(1)[0]}"
        self.configure(self.block("[objects]"), instead_of=r"(?s)\[objects\].*")
        self.follow(until="izar objects")

        stores.connect(store).put_bucket_versioning(Bucket=stores.BUCKET, VersioningConfiguration={"Status": "Enabled"})
        self.configure(working, instead_of=r"(?s)\[objects\].*")
        self.follow()


class Faults(Reader):
    def test_clocks(self):
        self.variables |= clocks.environment()
        self.start()
        self.open("operating#clocks")
        for _ in range(2):
            self.post("responses", '{"model": "echo", "input": "Hello", "max_output_tokens": 1}')
        clocks.shift(3 * clocks.DAY, self.cluster / "c1/controller.toml")
        self.follow(until="confirm")
        # It asks only at a terminal, which `script` provides.
        confirm = "izar clock confirm $(date --iso-8601=minutes --date '3 days')"
        self.names["izar clock confirm 2027-03-01T09:30+08:00"] = f'echo y | script -E never -qec "{confirm}" /dev/null'
        self.names["[y/N] y"] = "[y/N]"
        self.follow()

    def test_damage(self):
        self.start()
        self.open("operating#damage")
        self.do(f"izar models import {GOLDEN}/llama --name smol")
        weights = self.do(f"sha256sum {GOLDEN}/llama/model.safetensors").split()[0]
        blob = self.cluster / "c1/data/blobs" / weights
        blob.chmod(0o600)
        blob.write_bytes(blob.read_bytes()[::-1])
        self.do("izar models deploy smol")
        self.names["/var/lib/izar/controller/blobs/9cc3ccc1…"] = str(blob)
        self.follow()

    def test_gpus(self):
        self.start()
        self.open("operating#gpus")
        agent = Agent(self.cluster, "a2", "", gpus=2)
        self.addCleanup(agent.stop)
        self.wait_for("izar gpus | grep healthy")
        self.names |= {"a1": "a2", "gpu-7c2fd755-91b3-4e0a-8d16-5a0e3c41f9b2": "gpu-a2-1"}
        self.names["NVIDIA A100-SXM4-80GB"] = "Fake H100"
        agent.happen("gpu1 xid 95")
        self.follow(until="replaced")
        agent.happen("gpu1 lost")
        self.wait_for("izar gpus | grep -E 'cordoned|quarantined'")
        self.follow()

    def test_migration(self):
        testbed = self.enterContext(Testbed())
        testbed.run("tar", "--extract", "--no-same-owner", "--file", ROOT / "tests/released/format0/data.tar.xz")
        testbed.izar("pki init --dir pki --cluster fixture")
        configure(testbed, without="kms")
        self.open("migration")
        self.do(f"cd {testbed.folder}; for c in c2 c3; do izar migrate --config a-$c.toml --to exports; done")
        self.names |= {"c1.izarbak": "a-c1.izarbak", "/var/lib/izar/controller": "…a-c1"}
        self.names |= {f"--{flag} exports": f"--{flag} exports --config a-c1.toml" for flag in ("to", "from")}
        self.follow()

    def test_scaling(self):
        self.start("--model echo --echo-next-ms 200 --agents 2")
        self.open("routes#scaling")
        self.follow(until="models list")
        self.do("izar models undeploy echo && izar models set prod --scale-up-after 2s --max-replicas 2")
        self.wait_for(f"{CHAT} --model prod")
        self.background("izar bench api --ready-file dev/ready.json --model prod --concurrency 12 --requests 9999")
        self.follow()

    def test_sites(self):
        self.start("--model echo --sites 2")
        self.open("sites")
        self.names |= {"east": "a", "west": "b", "prod": "echo", "w-a1": "b-a1"}
        self.do("izar projects create risk")
        self.follow(until="izar sites")
        self.do("izar models deploy echo --name large --label gpu=h100 || true")
        self.follow(until="--replicated")
        self.do("izar models undeploy large")
        self.follow(until="declare-lost")
        self.save("dev/faults.json", '{"off": "b"}')
        self.wait_for("izar --json sites | jq -e '.partner.connected | not'")
        self.follow(until="adopt")

        self.save("dev/faults.json", "{}")
        self.wait_for("izar --json sites | jq -e .partner.connected")
        copy = self.start_copy_of_site_b()
        advice = "izar sites | grep -o 'izar sites adopt [0-9a-f]*'"
        self.wait_for(advice)
        self.names["5f0c3a9e71d2b846"] = self.do(advice).split()[-1]
        self.follow(until="retire")

        self.save("dev/faults.json", '{"off": "b"}')
        copy.terminate()
        self.wait_for("izar sites declare-lost b")
        self.follow()

    def test_the_tour_of_two_sites(self):
        """The script pauses for fixed times, so only results that do not depend on them are compared."""
        # For pip's settings and cache.
        self.variables["HOME"] = str(Path.home())
        printed = self.do(f"MODEL={GOLDEN}/llama docs/examples/two-sites.sh")
        self.assertNotRegex(printed, r"Usage: izar|two-sites.sh: line|jq: error|(Attribute|Import|Name|Type)Error")
        results = (
            "created project bank … UTC is intact … created deployment small … strict replication is required … "
            "is revoked here … is ready for life … == Lose a row … repairs:"
        )
        self.assertIsNotNone(forms.match(f"…{results}…", printed), printed)

    def start_copy_of_site_b(self):
        """It is restored without --drill, and has its own folder and ports."""
        backup = "izar --socket dev/b-c1/admin.sock --json backup --to . > backup.json"
        self.wait_for(backup)
        settings = (self.cluster / "b-c1/controller.toml").read_text().replace("/b-c1/", "/copy/")
        addresses = re.findall(r'listen = (".*")', settings)
        for old, port in zip(addresses, free_ports(len(addresses)), strict=True):
            settings = settings.replace(old, f'"127.0.0.1:{port}"')
        (self.cluster / "copy").mkdir(0o700)
        self.save("dev/copy/controller.toml", settings)
        self.do("izar restore $(jq -r .kept_as backup.json) --config dev/copy/controller.toml")
        return self.background("izar-controller --config dev/copy/controller.toml")
