"""Follows the guides that need systemd or Ansible: `.ci/run bare-metal`. Needs root.

The servers and the control node are containers with fixed names, so the tests cannot run side by side.
"""

import os
import platform
import re
import shlex
import sys

import engine
import image
import pytest
from reader import CHAT, PROGRAMS, ROOT, SECRET, Reader
from servers import CLUSTER, CONTROL, CONTROLLERS, SUBNETS, Servers, address, name, until
from steps import Step, blocks, read

pytestmark = pytest.mark.timeout(7200)

NETWORK = f"{SUBNETS[CLUSTER]}.0/24"
NETWORKS = f"vars:\n    controller_networks: [{NETWORK}]\n    agent_networks: [{NETWORK}]"
SHARED_ADDRESS = f"{SUBNETS[CLUSTER]}.100"
BUILD = f"{ROOT}/ansible/release/build --bin {PROGRAMS} --out ."
# Keeps variables, the umask and the working directory for the next command on that machine.
SESSION = """
set -ae -o pipefail; cd; touch .session; . ./.session
trap '{ export -p; umask -p; echo "cd $PWD"; } > ~/.session' EXIT
"""
DEPLOY_USER = """
useradd --create-home --password '*' deploy && cp -r /root/.ssh ~deploy && chown -R deploy ~deploy/.ssh
echo 'deploy ALL=NOPASSWD: ALL' >> /etc/sudoers
"""


class OnServers(Reader):
    has_server = True
    # rotate_master_key.yml runs site.yml three times.
    command_s = 3600

    def setUp(self):
        super().setUp()
        engine.ensure()
        # The release is built on this machine, in the folder that the control node sees as /srv/site.
        self.node = None
        self.variables = dict(os.environ, PWD=str(self.folder))
        self.names = {"-C release": "-C release -N ''", "ansible/release/build": BUILD}

    def start_servers(self, base, nodes):
        self.servers = self.enterContext(Servers(base, self.folder))
        self.servers.start(nodes)
        self.servers.sh(CONTROL, "install -D -m 600 /srv/site/ssh-key ~/.ssh/id_ed25519")
        self.servers.sh(CONTROL, "ln -s /srv/site/known_hosts ~/.ssh")

    def shell(self, command):
        if not self.node:
            return super().shell(command)
        line = ["docker", "exec", "--env", "LC_ALL=C.UTF-8", name(self.node), "bash", "-c"]
        return self.execute([*line, f"exec 2>&1{SESSION}{command}"], self.variables)

    def write(self, file, text):
        self.do(f"install -D -m 644 <(echo {shlex.quote(text)}) {file}")


class OnOneServer(OnServers):
    """c1 is controller and agent."""

    def setUp(self):
        super().setUp()
        self.start_servers(image.ensure(), ["c1"])
        self.names |= dict.fromkeys(("10.0.0.11", "10.0.0.21", "10.0.0.31"), address("c1"))
        self.names["x86_64"] = platform.machine()
        self.open("bare-metal")
        self.follow(until="cd /etc/izar-deploy")
        (self.archive,) = self.folder.glob("izar-*.tar.gz")
        self.node = CONTROL

    def on_server(self, command):
        return self.servers.sh("c1", command)

    def deploy(self):
        self.on_server("izar models import --echo --name echo && izar models deploy echo --wait")
        self.key = self.servers.json("c1", "izar --json keys create")["key"]
        self.wait_for_answer()

    def wait_for_answer(self):
        """Uses the same key throughout, which must survive every procedure."""
        chat = f"{CHAT} --model echo --key {self.key} --ca /etc/izar/pki/ca.pem --endpoint https://{address('c1')}:8443"
        until("an answer", lambda: self.on_server(chat))


class ByHand(OnOneServer):
    def test_a_site_is_installed_and_operated(self):
        self.steps = []
        self.open("systemd")
        self.install()
        self.replace_pepper()
        self.replace_master_key()
        self.back_up_and_restore()
        self.open("upgrading")
        self.keep_only("sudo")
        self.follow()
        self.wait_for("izar level | grep 'HELD on c1'")
        self.open("operating#gpus")
        self.keep_only("systemctl")
        self.follow()
        self.wait_for_answer()

    def install(self):
        self.node = "c1"
        engine.docker("cp", self.archive, f"{name('c1')}:/root")
        self.follow(until="systemctl enable")
        # Step 2 leads to a later section, and step 3 to another page.
        last_steps = self.take(until="izar pki init")
        self.names |= {"c1.example": address("c1"), "203.0.113.0/24": NETWORK}
        self.do("cd && useradd alice")
        self.follow(until="unbind")
        files = [self.localize(block.text) for block in blocks(read("bare-metal#configuration"))]
        for daemon, text in zip(("controller", "agent"), files[:2], strict=True):
            self.write(f"/etc/izar/{daemon}.toml", re.sub(r'.*"c[23]".*\n|, "10\.0\.0\.1[23]:7400"', "", text))
            self.write(f"/etc/systemd/system/izar-{daemon}.service.d/override.conf", self.block("IPAddressAllow"))
        self.settings = self.do("cat /etc/izar/controller.toml")

        last_steps.insert(1, Step(last_steps[0].code.replace("controller", "agent")))
        self.steps[:0] = last_steps
        self.follow(until="next-pepper")
        self.do("runuser -u alice -- izar status")
        self.do(self.quoted("systemctl reload"))
        self.deploy()

    def replace_pepper(self):
        self.do("cp pepper old && openssl rand -hex 32 | tr -d '\\n' > new")
        self.follow(until="previous-pepper")
        self.restart_with(f"[secrets]\n{self.quoted('next_pepper =')}")
        self.follow(until="journalctl")
        self.restart_with(f"[secrets]\n{self.quoted('previous_pepper =')}")
        self.wait_for("(izar doctor || true) | grep 'no key needs'")
        self.do("rm old new /etc/credstore.encrypted/izar.{next,previous}-pepper")
        self.restart_with("")
        self.follow(until="izar-gpu.socket")
        self.assertIn("izar-controller[", self.printed)
        self.follow()
        self.do("test -S /run/izar/gpu.sock")

    def replace_master_key(self):
        self.open("encryption#master-key")
        self.leave_out("ansible-playbook")
        self.do("cp master.key old.key")
        for setting in ("next_master_key =", "previous_master_key ="):
            self.follow(until="izar master-key")
            self.restart_with(self.block(setting))
        self.do("cp new.key master.key")
        self.follow()
        self.restart_with("")
        self.wait_for("izar master-key | grep 'is not being replaced'")

    def back_up_and_restore(self):
        self.open("backup")
        self.write("/etc/izar/backup.env", self.block("IZAR_BACKUP_TO"))
        self.do("install -d -o izar-controller /srv/backup/izar")
        self.do(self.quoted("systemctl enable"))
        self.take(until="mv ")
        restore = self.take(until="controller.copy")
        self.steps = []

        self.open("operating")
        for start in ("systemctl start izar-backup", "systemctl status", "journalctl"):
            self.do(self.quoted(start))
        self.keep_only("systemctl stop")
        (stop,) = self.steps
        self.names["FILE"] = self.do("ls /srv/backup/izar/*.izarbak | tail -n 1") + " --master-key master.key"
        self.steps += [*restore, Step(stop.code.replace("stop", "start"))]
        self.follow()
        self.wait_for("izar status | grep 'life 2'")
        self.wait_for_answer()

    def restart_with(self, settings):
        self.write("/etc/izar/controller.toml", f"{self.settings}\n{settings}")
        # systemd allows five starts in five minutes.
        self.do("systemctl reset-failed izar-controller && systemctl restart izar-controller")
        self.wait_for_answer()


class WithAnsible(OnOneServer):
    def test_a_site_is_installed_and_operated(self):
        self.install()
        self.replace_pepper()
        self.restore()
        self.replace_master_key()
        self.upgrade()

    def install(self):
        self.on_server(f"{DEPLOY_USER}groupadd prometheus")
        self.do("mkdir /etc/izar-deploy && cp /srv/site/*.tar.gz* /etc/izar-deploy")
        self.names["ssh-ed25519 AAAA..."] = self.do("cat /srv/site/release-key.pub")
        self.write("/etc/izar-deploy/allowed_signers", self.block("namespaces="))
        fingerprint = self.block("SHA256:").partition("SHA256:")[2].split()[0]
        self.names[f"SHA256:{fingerprint}"] = self.do("ssh-keygen -lf /srv/site/release-key.pub").split()[1]

        self.names |= {"a1:": "c1:", "mon:": "c1:"}
        inventory = re.sub(r".* (c2|c3|a2|gpu_expected):.*\n", "", self.block("cluster_id"))
        self.write("/etc/izar-deploy/hosts.yml", inventory.replace("vars:", NETWORKS, 1))
        self.follow(until="izar status")
        self.assertRegex(self.printed, r"c1 .* unreachable=0 +failed=0")

        self.node = "c1"
        self.names |= {"follows c2": "leads", "c1 c2 c3": "c1", "a1     connected        0      0\na2": "c1"}
        self.follow()
        for file in re.findall(r"\[(.*)\]", self.block("rule_files")):
            self.do(f"test -s {file}")
        self.node = CONTROL
        self.assertEqual(self.printed.strip(), self.do("cat /etc/izar-deploy/pki/master-key"))
        self.deploy()

    def replace_pepper(self):
        self.open("systemd")
        self.steps = []
        rotate = f"ansible-playbook -i /etc/izar-deploy/hosts.yml playbooks/{self.quoted('rotate_pepper')}"
        forget = f"{rotate} {self.quoted('-e pki_forget_pepper')}"
        old = self.do("cat /etc/izar-deploy/pki/pepper")
        self.do(rotate)
        self.assertNotEqual(self.do("cat /etc/izar-deploy/pki/pepper"), old)

        status, printed = self.shell(forget)
        self.assertNotEqual(status, 0)
        self.assertIn("would be refused without the previous pepper", printed)
        self.wait_for_answer()
        self.do(forget)
        self.assertNotIn("-pepper", self.on_server("cat /etc/izar/controller.toml; ls /etc/credstore*"))
        self.wait_for_answer()

    def restore(self):
        backup = self.servers.json("c1", "izar --json backup --to /srv/backups")["kept_as"]
        engine.docker("cp", f"{name('c1')}:/srv/backups", self.folder)
        self.open("backup")
        self.keep_only("ansible-playbook")
        self.names["FILE"] = backup.replace("/srv", "/srv/site")
        self.follow()
        self.assertIn("life 2", self.on_server("izar status"))
        self.wait_for_answer()

    def replace_master_key(self):
        old = self.on_server("izar master-key").partition("the master key ")[2].split()[0]
        self.open("encryption#master-key")
        self.keep_only("ansible-playbook")
        self.follow()
        self.do(f"test -s /etc/izar-deploy/pki/retired-master-key-{old}")
        self.assertNotIn(old, self.on_server("izar master-key"))
        self.wait_for_answer()

    def upgrade(self):
        """The new release has the same programs."""
        self.node = None
        self.do(f"{BUILD} --key release-key --version 99.0.0")
        self.node = CONTROL
        self.do("cd /etc/izar-deploy && cp /srv/site/izar-99* . && tar -xzf izar-99*.tar.gz && cd izar-99*/ansible")
        self.open("upgrading")
        self.keep_only("ansible-playbook")
        upgrade, release, upgrade_with_outage = self.take(until=None)

        status, printed = self.shell(upgrade.code)
        self.assertNotEqual(status, 0)
        self.names["qwen"] = "echo"
        self.assertIn(self.block("nothing was changed").strip(), printed)
        self.check(upgrade_with_outage)
        for daemon in ("izar-controller", "izar-agent"):
            self.assertIn("/99.0.0/", self.on_server(f"readlink /proc/$(systemctl show -P MainPID {daemon})/exe"))
        self.assertIn("HELD on c1", self.on_server("izar level"))
        self.check(release)
        until("the end of the hold", lambda: "HELD" not in self.on_server("izar level"))
        self.wait_for_answer()


class WithThreeControllers(OnServers):
    """The agent has no card. The suite `gpu-servers` installs one that has a simulated card."""

    def test_a_site_keeps_its_address_while_a_lost_controller_is_replaced(self):
        packages = "apt-get update && apt-get install -y --no-install-recommends curl keepalived"
        self.start_servers(image.extend(image.SUITE, packages), [*CONTROLLERS, "a1"])
        self.open("gpu-setup")
        self.download()
        self.install()
        self.serve()
        self.share_address()
        self.replace_controller()

    def download(self):
        (self.folder / "ansible").symlink_to(ROOT / "ansible")
        self.names |= {"pip download": f"{sys.executable} -m pip download", "target/release": str(PROGRAMS)}
        self.names["deepseek-ai/DeepSeek-R1-Distill-Qwen-32B"] = "HuggingFaceTB/SmolLM2-135M-Instruct"
        self.follow(until="cd /etc/izar-deploy")
        files = "ansible/roles/gpu/files"
        self.do(f"python3 {files}/wheels.py find {files}/cuda-12.2.txt carry/cuda $(uname -m)")
        engine.docker("cp", self.folder / "carry", f"{name(CONTROL)}:/etc/izar-deploy")
        engine.docker("cp", self.folder / "r1", f"{name('c1')}:/srv/r1")
        engine.docker("cp", ROOT / "tests/golden/deepseek-v3", f"{name('c1')}:/srv/r1-full")

    def install(self):
        self.node = CONTROL
        inventory = self.do("sed '/gpu_expected/d; /a2:/,$d' /etc/izar-deploy/hosts.yml")
        inventory = inventory.replace("192.0.2", SUBNETS[CLUSTER]).replace("izar.example.org", SHARED_ADDRESS)
        variables = f"{NETWORKS}\n    controller_api_address: 0.0.0.0"
        self.write("/etc/izar-deploy/hosts.yml", inventory.replace("vars:", variables, 1))
        self.follow(until="models import")

    def serve(self):
        self.node = "c1"
        self.names |= {f"--device cuda --split {cards}": "--max-context 64" for cards in ("auto", 8)}
        self.follow(until="keys create")
        self.assertIn(self.quoted("r1 serves"), self.printed)
        self.follow(until="curl")
        self.names |= {"KEY": self.names[SECRET], "ADDRESS": address("c1")}
        self.chat = self.localize(self.steps[0].code) + " --fail --max-time 60"
        self.follow(until="r1-full")
        self.assertIn('"role":"assistant"', self.printed)
        self.follow()

    def share_address(self):
        self.open("load-balancing")
        self.keep_only("install")
        (copy_ca,) = self.take(until=None)
        self.names["10.0.0.100"] = SHARED_ADDRESS
        # The first one gets the address, and keeps it.
        for node in ("c2", "c1", "c3"):
            self.node = node
            order = [node, *CONTROLLERS.keys() - {node}]
            self.names |= {f"10.0.0.{number}": address(peer) for number, peer in enumerate(order, 11)}
            self.names["priority 101"] = f"priority 10{node[1]}"
            self.check(copy_ca)
            self.write("/etc/keepalived/keepalived.conf", self.block("vrrp_instance"))
            self.do("systemctl restart keepalived")
            until("c2 has the address", lambda: self.holders() == ["c2"])
        self.ask(SHARED_ADDRESS)

    def replace_controller(self):
        self.servers.replace("c2")
        self.ask(SHARED_ADDRESS)
        self.node = CONTROL
        self.open("operating")
        self.keep_only("ansible-playbook")
        self.follow()
        self.ask(address("c2"))

        # There is a majority only if the new one votes. This time only /readyz shows keepalived the failure.
        (holder,) = self.holders()
        self.servers.sh(holder, "systemctl stop izar-controller.socket izar-controller.service")
        self.ask(SHARED_ADDRESS)

    def holders(self):
        return [node for node in CONTROLLERS if SHARED_ADDRESS in self.servers.sh(node, "ip address")]

    def ask(self, host):
        until(f"an answer at {host}", lambda: self.servers.sh("a1", self.chat.replace(address("c1"), host)))
