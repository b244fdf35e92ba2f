"""Follows the guides that need nothing but `izar dev`: `tests/run python tests/manual/test_guides.py`."""

import re
import time

import forms
import hosted
from reader import CHAT, COMMAND_S, LAST_REQUEST, PROGRAMS, SECRET, Reader


class WithModel(Reader):
    """`izar dev` serves it at temperature 0, and all CPUs compute the same bits, so its answers are compared too."""

    def test_applications(self):
        self.start("")
        self.wait_for("grep 'ms-marco-reranker is ready' dev.out && grep 'l6-v2 is ready' dev.out", COMMAND_S)
        self.open("../README")
        self.names |= dict.fromkeys(("target/debug", "$PWD/target/debug"), str(PROGRAMS))
        # The suites `tests` and `install` run these.
        self.leave_out("cargo")
        self.leave_out("tests/run")
        self.follow()

        self.open("quick-start")
        self.names["http://127.0.0.1:20651"] = self.ready()["plaintext_endpoint"]
        self.leave_out("cargo")
        # test_long_guides.py downloads the second model.
        self.leave_out("izar models deploy")
        self.leave_out("izar chat --model")
        self.follow()
        self.names |= {"/tmp/izar-dev-…": str(self.cluster), SECRET: SECRET}
        self.assertIsNotNone(forms.match(f"…{self.block('is ready')}", self.do("cat dev.out")))

        self.variables |= self.connection()
        self.open("api")
        self.follow()
        self.open("moving-in#agents")
        self.follow()
        self.open("api#retries")
        self.follow()
        self.open("batches")
        self.follow()
        self.open("signed-api")
        self.follow()
        self.open("api#trust", "moving-in")
        self.save("hello.mjs", self.block("await fetch"))
        self.save("Hello.java", self.block("class Hello"))
        self.follow()
        self.open("batches#cache")
        self.follow()

    def test_sharing(self):
        self.start("--embeddings false --listen localhost")
        self.open("quick-start#share")
        self.leave_out("target/debug/izar dev")
        self.names["https://gpu1:8443"] = self.ready()["endpoint"]
        self.wait_for("grep SHA-256 dev.out")
        self.assertIsNotNone(forms.match(f"…{self.block('To share')}…", self.do("cat dev.out")))
        self.follow(until="izar chat")
        self.assertIn(self.printed.strip().partition("=")[2], self.do("cat dev.out"))
        self.follow()

    def test_access(self):
        self.start("--embeddings false")
        self.open("access", "encryption#stored-data")
        self.names["prod"] = "smollm2-135m"
        # It is about noon in this zone, so the day's usage stays the same.
        self.names["Asia/Shanghai"] = f"Etc/GMT{time.gmtime().tm_hour - 12:+}"
        self.follow(until="izar keys revoke")
        self.post("responses", '{"model": "smollm2-135m", "input": "Hello", "max_output_tokens": 1}')
        self.names["AK_9dc7b5984dacdcda"] = self.do("izar --json keys create --pair | jq -r .access_key")
        self.do("mkdir -m 700 srv/ward")
        self.names["NAME.izartenant"] = "*.izartenant"
        self.follow()

    def test_risk_control(self):
        self.start("--embeddings false")
        self.open("risk-control")
        self.variables |= self.connection()
        # tests/bench/risk.py measures the time.
        self.names["--deadline-ms 200"] = "--deadline-ms 60000"
        self.follow()

    def test_filter(self):
        self.start("--embeddings false")
        self.open("filter")
        self.save("words.txt", self.block("[projects]"))
        self.save("numbers.txt", self.block("[cards]"))
        self.follow()


class WithEcho(Reader):
    def test_administrators(self):
        self.start()
        self.open("administrators")
        self.names["unix:alice"] = f"unix:{self.do('id -un')}"
        # A key takes the place of an identity provider's token.
        self.names |= {"192.0.2.0/24": "127.0.0.0/8", "$TOKEN": self.ready()["key"]}
        self.do("izar projects create risk")
        auditor = self.do("izar --json keys create --roles audit | jq -r .key")
        self.follow(until="--pending")
        self.variables |= {"IZAR_ADDRESS": self.ready()["endpoint"], "IZAR_CA": "ca.pem"}
        self.variables["IZAR_KEY"] = self.names[SECRET]
        self.follow(until="keys approve")
        self.variables["IZAR_KEY"] = auditor
        self.follow()

    def test_audit(self):
        self.start()
        self.open("audit")
        self.follow()

    def test_backup(self):
        self.start()
        self.open("backup")
        data = self.folder / "var/lib/izar/controller"
        settings = (self.cluster / "c1/controller.toml").read_text()
        self.save("etc/izar/controller.toml", re.sub("data_dir = .*", f'data_dir = "{data}"', settings))
        self.follow(until="backup list")
        (backup,) = self.folder.glob("srv/backup/izar/*.izarbak")
        self.names |= {"dev-local-20261231T063426Z-18-c1.izarbak": backup.name, "FILE": str(backup)}
        self.follow(until="projects restore")
        self.delete_by_mistake()
        self.follow(until="--drill")
        self.stop()
        self.follow(until="mv ")
        self.do(f"rm -r {data} && mv dev/c1/data {data}")
        self.names[" -o izar-controller -g izar-controller"] = ""
        self.follow(until="controller.copy")
        self.assertIsNotNone(forms.match(f"…{self.block('is ready for life')}", self.printed), self.printed)
        controller = self.background("izar-controller --config etc/izar/controller.toml")
        self.wait_for("izar keys list && izar status | grep 'life 2'")
        controller.terminate()
        controller.wait()
        self.follow()

    def delete_by_mistake(self):
        self.do("izar projects set risk && izar --json keys create --project risk | jq -r .key > risk.key")
        knowledge = "IZAR_KEY=$(cat risk.key) izar knowledge"
        self.do(f"{knowledge} create loans")
        for name in ("customer-4711.txt", "rules.txt"):
            self.save(name, f"This is {name}.")
            self.do(f"{knowledge} add loans {name}")
        self.do("izar backup --to earlier")
        self.do(f"{knowledge} remove loans --all --yes")
        self.names["$BACKUP"] = str(next(self.folder.glob("earlier/*.izarbak")))

    def test_capacity(self):
        self.start("--model echo --agents 4")
        self.open("capacity")
        self.names |= {"deploy smol": "deploy echo", "--requests 100": "--requests 8"}
        self.follow()

    def test_command_line(self):
        self.start()
        self.open("console")
        self.follow()
        self.open("console#command-line")
        self.do("izar tenants create bank && izar projects create risk --tenant bank")
        self.names[SECRET] = self.do("izar --json keys create --roles security | jq -r .key")
        self.follow(until="--json")
        self.do("unset IZAR_ADDRESS IZAR_KEY")
        self.follow()

    def test_end_users(self):
        self.open("encryption#end-users")
        self.save("settings.toml", self.block("[audit]"))
        self.start("--model echo --config settings.toml")
        self.follow()

    def provider(self):
        """The address of a stand-in."""
        provider = self.enterContext(hosted.Provider())
        provider.script = hosted.answer
        return f"http://127.0.0.1:{provider.port}"

    def test_existing_servers(self):
        self.start()
        self.open("engines#existing-servers")
        self.names["http://192.0.2.21:8000"] = self.provider()
        self.configure(self.block("[providers"))
        self.do("izar models deploy echo --name prod --wait")
        self.follow()

    def test_support_bundle(self):
        self.start()
        self.open("operating#support-bundle")
        self.follow()
        self.assertIn("agents/a1/workers.txt", self.do("tar tzf izar-support.tar.gz"))

    def test_history(self):
        self.start()
        self.open("alerts#history")
        self.follow()

    def test_hosted(self):
        self.start()
        self.open("engines#hosted")
        self.names["https://api.deepseek.com"] = self.provider()
        self.save("etc/izar/deepseek.secret", "secret")
        self.configure(self.block("[providers"))
        self.do("izar models deploy echo --name prod --wait")
        self.follow()

    def test_leaked_key(self):
        self.start()
        self.open("administrators#leaked-key")
        self.do("izar --json keys create --roles security --operations any | jq -r .key > leaked.txt")
        admin = f"{self.ready()['plaintext_endpoint']}/admin/v1"
        curl = 'curl -H "Authorization: Bearer $(cat leaked.txt)"'
        chat = f"{CHAT} --model echo --key $(cat leaked.txt)"
        self.do(chat)
        self.wait_for("izar audit search --records | grep turn_closed")
        self.do(f"""{curl} --fail-with-body {admin}/keys --json '{{"project": "default", "roles": ["security"]}}'""")
        self.do(f"{curl} {admin}/acts")
        self.follow(until="audit search")
        self.do(f"! {chat}")
        self.names |= {"key-5b0e…": "key-…", "turn_01a2…": "turn_…"}
        self.follow()

    def test_load_balancing(self):
        """test_proxies.py runs the page's haproxy and nginx."""
        self.start()
        self.open("load-balancing")
        self.names["--since 1m"] = "--since 1h"
        self.do(f"cp ca.pem etc/izar/pki && {CHAT}")
        self.follow()

    def test_master_key(self):
        """The keys are plain files here."""
        self.start()
        self.open("encryption#master-key")
        self.leave_out("rm /etc/credstore")
        self.names |= {"east": "local", "credential:next-master-key": "../../new.key"}
        self.names["credential:previous-master-key"] = "../../old.key"
        self.follow(until="izar master-key")
        self.configure(self.block("next_master_key ="), instead_of=r"\[secrets\]")
        self.follow(until="izar master-key")
        self.do("cp dev/master.key old.key && cp new.key dev/master.key")
        self.configure(self.block("previous_master_key ="), instead_of=r"\[secrets\]\n.*")
        self.follow()

    def test_operating(self):
        self.start("--model echo --agents 2 --replicas 1")
        self.open("operating")
        self.do(CHAT)
        self.wait_for(LAST_REQUEST)
        self.names |= {"turn_01a2c9bfee4314553635e7e2664bba8c": self.do(LAST_REQUEST), "c1 c2 c3": "c1"}
        self.follow()
        self.open("upgrading")
        self.follow()

    def test_routes(self):
        self.start()
        self.open("routes")
        self.follow()


class WithoutCluster(Reader):
    def test_documents(self):
        self.open("knowledge#reading")
        self.follow()

    def test_configuration(self):
        self.open("bare-metal#configuration")
        self.names["/opt/izar/current/bin"] = str(PROGRAMS)
        for daemon, words in (("controller", "members = "), ("agent", "controllers = ")):
            self.save("good.toml", self.block(words))
            self.do(f"izar-{daemon} --config good.toml --check-config")
        self.save("etc/izar/controller.toml", self.block("members = ").replace("quic.listen", "quic.lisen"))
        self.follow()

    def test_systemd(self):
        """Only the certificates and secrets. The suite `bare-metal` installs the units by hand."""
        self.open("systemd")
        self.take(until="izar pki init")
        self.leave_out("/opt/izar/current/ansible")
        self.names[" -g izar"] = ""
        self.follow()
