"""Follows docs/gpu-setup.md: from bare servers without internet access to a token from a simulated A100.

    .ci/run gpu-servers

Both servers run the oldest Debian, or the image in IZAR_TEST_SERVER, with Red Hat's sudo path and a strict umask.
c1 is the controller, and an agent without a driver; it gets its secrets as under systemd 239. a1 has the card.
IZAR_PROGRAMS must come from ansible/release/compile. The tests build on each other. Needs root.
"""

import json
import os
import pathlib
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

import engine
import image
from operator_side import PKI, Operator, inventory, release_key
from servers import CLIENTS, CONTROL, Servers, address, name, until

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
PROGRAMS = pathlib.Path(os.environ.get("IZAR_PROGRAMS", ROOT / "target/release"))
SYSROOT = os.environ.get("IZAR_SYSROOT", ROOT / f"target/sysroot/{platform.machine()}-conda-linux-gnu/sysroot")
NODES = ("c1", "a1")
# NVRTC compiles every kernel, and the simulator runs it on the CPU.
KERNELS_S = 2400
HARDEN = """
useradd --create-home --password '*' ops && cp -r /root/.ssh ~ops && chown -R ops ~ops/.ssh
printf '%s\n' 'Defaults secure_path=/sbin:/bin:/usr/sbin:/usr/bin, umask=077' 'ops ALL=NOPASSWD: ALL' >>/etc/sudoers
ln -sf /usr/share/zoneinfo/Asia/Shanghai /etc/localtime
"""


def two_servers():
    hosts = json.loads(inventory())["all"]
    controller = hosts["children"]["controllers"]["hosts"]["c1"] | {"pki_credentials": "files"}
    agent = hosts["children"]["agents"]["hosts"]["a1"]
    hosts["vars"] |= {"ansible_user": "ops", "agent_networks": agent["agent_networks"]}
    hosts["children"] = {
        "controllers": {"hosts": {"c1": controller}},
        "agents": {"hosts": {"c1": {}, "a1": agent | {"gpu_expected": 1}}},
    }
    return json.dumps({"all": hosts})


def simulator():
    target = ROOT / "target/gpu/portable"
    build = ("build", "-q", "--locked", "--release", "--manifest-path", "tests/gpu/simulator/Cargo.toml")
    native = os.environ | {"RUSTFLAGS": "-C target-cpu=native"}
    subprocess.run([ROOT / "ansible/release/compile", *build, "--target-dir", target], check=True, env=native)
    return target / "release/libcuda.so"


class GpuServers(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        engine.ensure()
        cls.shared = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="izar-site-")))
        (cls.shared / "hosts.json").write_text(two_servers())
        options = ("--key", release_key(cls.shared), "--bin", PROGRAMS, "--out", cls.shared)
        subprocess.run([ROOT / "ansible/release/build", *options], check=True, stdout=subprocess.DEVNULL)

        old = os.environ.get("IZAR_TEST_SERVER") or image.ensure(image.OLD_SUITE)
        cls.servers = cls.enterClassContext(Servers(old, cls.shared, control_image=image.ensure()))
        cls.servers.start(NODES)
        cls.sh = cls.servers.sh
        for node in NODES:
            cls.sh(node, "bash -e", stdin=HARDEN)
        engine.docker("cp", simulator(), f"{name('a1')}:/usr/lib/libcuda.so.1")
        engine.docker("cp", "-L", PROGRAMS / "libizar_fake_nvml.so", f"{name('a1')}:/usr/lib/libnvidia-ml.so.1")
        cls.sh("a1", "bash", stdin=(HERE / "simulate-driver").read_text())
        print(cls.sh("a1", "systemctl --version | head -n 1; getconf GNU_LIBC_VERSION"), flush=True)

        cls.operator = Operator(cls.servers, None, limit_s=KERNELS_S)
        cls.operator.unpack(next(cls.shared.glob("*.tar.gz")).name)

    def firewall(self, *rule):
        pid = engine.docker("inspect", "--format", "{{.State.Pid}}", name("c1"))
        subprocess.run(["nsenter", "--target", pid, "--net", "iptables", *rule], check=True)

    def answer(self, model):
        key = self.servers.json("c1", "izar --json keys create")["key"]
        body = {"model": model, "max_tokens": 4, "temperature": 0, "messages": [{"role": "user", "content": "Hello"}]}
        request = f"curl -sS --cacert /etc/izar/pki/ca.pem https://{address('c1', CLIENTS)}:8443/v1/chat/completions"
        request += f" -H 'Authorization: Bearer {key}' -H 'Content-Type: application/json' -d '{json.dumps(body)}'"
        answer = self.servers.json("c1", request)
        self.assertEqual(answer.get("usage", {}).get("completion_tokens"), 4, answer)
        return answer["choices"][0]["message"]

    def launches(self):
        return int(self.sh("a1", "wc -l </var/cache/izar/agent/launches"))

    def test_1_closed_ports_are_named(self):
        self.firewall("-A", "INPUT", "-p", "udp", "--dport", "7400", "-j", "DROP")
        self.firewall("-A", "INPUT", "-p", "tcp", "--dport", "8443", "-j", "DROP")
        said = self.operator.refused("site")
        self.assertIn(f"a1: it does not reach these ports: {address('c1')} 7400/udp. Open them", said)
        self.assertIn(f"does not reach: {address('c1', CLIENTS)} 8443/tcp", said)
        self.firewall("-F", "INPUT")

    def test_2_a_server_that_is_not_ready_gets_the_commands_that_mend_it(self):
        earlier, _, said = self.operator.refused("site").rpartition("a1: ")
        for warning in ("nvidia-persistenced does not", "persistence mode is off for GPU 0"):
            self.assertIn(f"WARNING a1: {warning}", earlier)
        for cause in ("nvidia-uvm is not", "Fabric Manager does not", "MIG is on"):
            self.assertIn(cause, said)
        *remedies, download = re.findall(r"run `(.*?)`", said)
        self.assertRegex(download, r"^pip download -r \S+/cuda-12.2.txt -d /srv/site/cuda$")
        for node in NODES:
            self.sh(node, "test ! -e /opt/izar")

        self.sh("a1", " && ".join(remedies))
        pins = ROOT / "ansible/roles/gpu/files/cuda-12.2.txt"
        wheels = image.cache() / "cuda-12.2"
        subprocess.run([sys.executable, "-m", "pip", "download", "-q", "-r", pins, "-d", wheels], check=True)
        shutil.copytree(wheels, self.shared / "cuda")

    def test_3_the_installation_ends_with_the_kernel_check(self):
        self.assertIn("--device cuda:0 --split 1: all checks passed", self.operator.play("site").output)
        self.assertIn("NVRTC 12.2, NCCL 2.21.5", self.sh("a1", "cat /var/log/izar-kernels.txt"))
        self.assertEqual(self.sh("a1", "cat /run/persistence"), "Enabled")

    def test_4_the_card_answers_like_the_server_without_a_driver(self):
        engine.docker("cp", ROOT / "tests/golden/deepseek-v3", f"{name('c1')}:/srv/model")
        small = "--max-batch 1 --max-context 48 --cache-mib 16 --wait"
        for model in ("card", "cpu"):
            self.sh("c1", f"izar models import /srv/model --name {model}")
        self.sh("c1", f"izar models deploy card --device cuda --split auto {small}", limit_s=KERNELS_S)
        before = self.launches()
        answer = self.answer("card")
        self.assertGreater(self.launches(), before)

        deploy = f"izar models deploy cpu --device cpu --quant f32 {small}"
        self.sh("c1", f"izar agents cordon a1 && {deploy} && izar agents uncordon a1")
        self.assertEqual(answer, self.answer("cpu"))

    def test_5_a_second_run_changes_nothing(self):
        run = self.operator.play("site")
        self.assertEqual(run.names(), [])
        self.assertIn("nothing has changed since the last check", run.output)

    def test_6_secrets_reach_only_their_daemon_and_are_not_replaced(self):
        secret = "/etc/izar/credentials/controller/master-key"
        self.assertEqual(self.sh("c1", f"cat {secret}"), self.sh(CONTROL, f"cat {PKI}/master-key"))
        self.sh("c1", f"runuser -u izar-agent -- test ! -r {secret}")
        said = self.operator.refused("site", "--limit c1", f"-e pki_master_key={'a' * 64}")
        self.assertIn("the secrets in use (c1:master-key) differ", said)
        self.sh("c1", "systemctl reload izar-controller izar-agent")
        self.sh("a1", "systemctl reload izar-agent")
        said = self.sh("c1", "izar doctor || true")
        self.assertIn(f"credential master-key is at {secret}", said)
        self.assertIn("reader: confined by seccomp", said)

    def test_7_a_backup_is_restored_without_encrypted_credentials(self):
        self.sh("c1", "izar models undeploy card && install -d -o izar-controller /srv/backups")
        self.operator.play("backup", "-e backup_to=/srv/backups", "-e backup_fetch=/srv/site/backups")
        file = self.sh(CONTROL, "ls /srv/site/backups/*.izarbak")
        self.operator.play("restore", f"-e restore_file={file}", "-e restore_confirm=yes")
        until("the restored site", lambda: self.servers.json("c1", "izar --json status")["incarnation"] == 2)

    def test_8_the_agent_loads_nvidia_uvm_and_turns_persistence_mode_on_as_after_a_boot(self):
        self.sh("a1", "systemctl stop izar-agent && rm /dev/nvidia-uvm && echo Disabled >/run/persistence")
        self.sh("a1", "systemctl start izar-agent && test -e /dev/nvidia-uvm && grep Enabled /run/persistence")

    def test_9_the_programs_start_with_glibc_2_28(self):
        engine.docker("cp", "-L", f"{SYSROOT}/lib64", f"{name('c1')}:/srv/glibc")
        loader = "/srv/glibc/ld-2.28.so --library-path /srv/glibc:/lib/$(uname -m)-linux-gnu"
        for program in ("izar status", "izar-controller --version", "izar-agent probe --device cpu"):
            self.assertTrue(self.sh("c1", f"{loader} /opt/izar/current/bin/{program}"))
        self.assertIn("libc6 (>= 2.28)", self.sh(CONTROL, "dpkg-deb --field /srv/site/izar_*.deb Depends"))
