"""Follows docs/containers.md, with a tiny model on CPUs."""

import json
import re
import shutil
import ssl

from cluster import IMAGE, LIMIT_S, RESOURCES, create_model_volume, create_volume, get, installation, kubectl, until
from reader import PROGRAMS, ROOT, Reader
from store import Store

NODE = "198.18.0.1"
SERVICE = "izar.izar.svc"


def izar(*arguments):
    return kubectl("exec", "izar-controller-0", "--", "izar", *arguments)


class Guide(Reader):
    command_s = 2 * LIMIT_S

    def test_a_cluster_is_installed_enlarged_renewed_and_restored(self):
        self.open("containers#helm")
        (self.folder / "containers").symlink_to(ROOT / "containers")
        self.save("small.json", json.dumps(dict.fromkeys(("controller", "agent"), {"resources": RESOURCES})))
        self.names = {
            "registry.example/izar:cuda": IMAGE,
            # There is one node. test_placement.py has more.
            "separateNodes: true": "separateNodes: false",
            "gpus: 1": "gpus: 0",
            "deepseek.gguf": "deepseek",
            "-f values.yaml": f"-f values.yaml -f small.json --timeout {LIMIT_S}s",
            # This path is in a container, and must stay as it is.
            "/etc/izar/secrets": "/etc/izar/secrets",
        }
        # For three agents, and for the controllers before and after the restore.
        for _ in range(9):
            create_volume()

        with installation():
            self.install()
            self.add_agent()
            self.renew_certificates()
            self.back_up()
            self.restore()

    def install(self):
        self.follow(until="helm install")
        shutil.copytree(ROOT / "tests/golden/llama", create_model_volume() / "deepseek")
        self.save("values.yaml", self.block("claimName"))
        self.follow(until="izar status")
        self.wait_for_agents(2)

        self.background(self.quoted("kubectl -n izar port-forward") + " > forward.out")
        self.wait_for("grep Forwarding forward.out")
        (chat,) = (step.code for step in self.steps if step.code.startswith("curl"))
        self.chat = chat.replace("127.0.0.1", SERVICE) + " --fail"
        self.follow(until="IZAR_AGENTS=3")

    def add_agent(self):
        self.do("sed -i 's/replicas: 2/replicas: 3/' values.yaml")
        self.follow(until="renew")
        self.wait_for_agents(3)

    def renew_certificates(self):
        files = [file for file in self.folder.glob("secrets/*/*") if file.is_file()]
        old = {file: file.read_text() for file in files}
        self.renew_in_wrong_folder()
        self.follow(until="izar-backup")
        changed = {file.stem for file in files if file.read_text() != old[file]}
        self.assertEqual(changed, {"api", "c1", "c2", "c3", "a1", "a2", "a3"})
        self.assertIn(ssl.get_server_certificate((SERVICE, 8443)).strip(), self.do("cat secrets/controllers/api.pem"))
        self.wait_for_agents(3)
        self.wait_for(self.chat)

    def renew_in_wrong_folder(self):
        """As in a terminal, the next command runs although one has failed."""
        old = get("secrets")
        _, printed = self.shell(f"(set +e; mkdir wrong; cd wrong\n{self.block('renew').partition('done')[0]}done)")
        self.assertIn("nothing was changed", printed)
        self.assertEqual(get("secrets"), old)

    def back_up(self):
        store = Store(self, NODE, PROGRAMS)
        store.create_bucket()
        self.save("store-ca.pem", store.ca)
        self.do(self.quoted("kubectl -n izar create secret generic store-ca"))
        variables = re.sub(r"(\w+)=.*", lambda line: f"{line[1]}={store.environment[line[1]]}", self.block("AWS_"))
        self.save("backup.env", variables + self.quoted("SSL_CERT_FILE"))
        values = self.do("cat values.yaml").replace("controller:", f"controller:\n  {self.quoted('extraSecrets: ')}")
        self.save("values.yaml", f"{values}\n{self.block('backup: ')}")
        self.follow(until="backup list")

        self.names["NAME.izarbak"] = until("a backup", store.backups)[0].rpartition("/")[2]
        self.follow(until="BACKUP=")
        self.assertIn(self.names["NAME.izarbak"], self.printed)

    def restore(self):
        self.names["{$BACKUP}"] = self.quoted("{$BACKUP,").replace(",N", ",7")
        self.follow(until="izar status")
        until("the new life", lambda: "life 7" in izar("status"))
        self.follow()
        for pod in get("pods")["items"]:
            self.assertNotIn("initContainers", pod["spec"])
        self.wait_for_agents(3)
        self.wait_for(self.chat)

    def wait_for_agents(self, count):
        until(f"{count} agents serve", lambda: len(re.findall(r"connected +1 +1", izar("status"))) == count)
