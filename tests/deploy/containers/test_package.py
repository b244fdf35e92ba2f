"""The Debian package, in containers without a network: on the smallest Debian, and on a server with systemd."""

import json
import unittest

import image
from engine import docker
from release import BASE, PACKAGE
from servers import COMMAND_S, until

NAME = "izar-test-package"
# What systemd needs in a container, as in tests/deploy/bare_metal/servers.py.
SYSTEMD = (
    *("--cap-add", "SYS_ADMIN", "--security-opt", "seccomp=unconfined", "--security-opt", "apparmor=unconfined"),
    *("--tmpfs", "/run:exec", "--tmpfs", "/run/lock", "--cgroupns=host", "--volume", "/sys/fs/cgroup:/sys/fs/cgroup"),
)
INSTALL = "apt-get install -y --no-install-recommends --reinstall /package.deb"
# One controller and one agent, set up as in docs/systemd.md.
SET_UP = """
cd /root
izar pki init --cluster test
izar pki issue --cluster test --site main --role controller --node controller
izar pki issue --cluster test --site main --role agent --node agent
izar pki issue --cluster test --role api --node api --host 127.0.0.1
install -m 644 pki/*.pem /etc/izar/pki

mkdir -p /etc/credstore.encrypted
for name in pepper master-key; do
    od -An -vtx1 -N32 /dev/urandom | tr -d ' \\n' |
        systemd-creds encrypt --name=$name - /etc/credstore.encrypted/izar.$name
done
systemd-creds encrypt --name=api.key pki/api.key /etc/credstore.encrypted/izar-controller.api.key

for role in controller agent; do
    systemd-creds encrypt --name=node.key pki/$role.key /etc/credstore.encrypted/izar-$role.node.key
    cat >/etc/izar/$role.toml <<END
cluster = "test"
site = "main"
node = "$role"
data_dir = "/var/lib/izar/$role"
tls = { ca = "pki/ca.pem", cert = "pki/$role.pem", key = "credential:node.key" }
END
done
echo 'controllers = ["127.0.0.1:7443"]' >>/etc/izar/agent.toml
cat >>/etc/izar/controller.toml <<END
quic.listen = "127.0.0.1:7443"
members = [{ id = 1, node = "controller", address = "127.0.0.1:7443" }]
api = { listen = "127.0.0.1:8443", cert = "pki/api.pem" }
admin.socket = "/run/izar/admin.sock"
END
systemctl enable --now izar-controller izar-agent
"""
READ_MANUAL = """SSL_CERT_FILE=/etc/izar/pki/ca.pem python3 -c '
from urllib.request import urlopen
print(urlopen("https://127.0.0.1:8443/manual/").read())'"""


def sh(script, user="root"):
    return docker("exec", "--user", user, NAME, "bash", "-ec", script, timeout=COMMAND_S)


def ready_replicas():
    return sum(one["ready"] for one in json.loads(sh("izar --json status"))["deployments"])


class Package(unittest.TestCase):
    def start(self, *arguments):
        docker("rm", "--force", NAME, check=False)
        self.addCleanup(docker, "rm", "--force", "--volumes", NAME)
        package = f"{PACKAGE}:/package.deb:ro"
        docker("run", "--detach", "--name", NAME, "--network", "none", "--volume", package, *arguments)

    def test_a_user_of_a_bare_debian_runs_a_cluster_that_survives_a_killed_worker(self):
        self.start("--init", BASE, "sleep", "600")
        sh(f"{INSTALL} && useradd --create-home alice")
        self.assertRegex(sh("dpkg-query -W -f '${Depends}' izar"), r"libc6 \(>= 2\.\d+\)")

        docker("exec", "--detach", "--user", "alice", NAME, "izar", "dev", "--model", "echo")
        self.assertTrue(until("an answer", lambda: sh("izar chat --max-tokens 8 --once Hello", "alice")))
        (worker,) = sh("grep -lzx 'worke[r]' /proc/[0-9]*/cmdline | cut -d/ -f3", "alice").split()
        sh(f"kill -9 {worker}", "alice")
        self.assertTrue(sh("izar chat --max-tokens 8 --once Hello", "alice"))

        sh("apt-get purge -y izar")
        self.assertEqual(sh("find /usr /etc -name '*izar*'"), "")

    def test_on_a_server_the_units_restart_upgrade_and_stop_with_the_package(self):
        self.start(*SYSTEMD, image.ensure(), "sh", "-c", "mount --make-rshared / && exec /lib/systemd/systemd")
        until("the server boots", lambda: sh("systemctl is-active multi-user.target"))
        sh(INSTALL)
        self.assertEqual(sh("systemctl list-units --state=active --no-legend 'izar*'"), "")

        sh(SET_UP)
        until("a deployment", lambda: sh("izar models import --echo --name echo && izar models deploy echo"))
        until("a replica", ready_replicas)
        self.assertIn("<title>The Izar manual", sh(READ_MANUAL))

        def processes():
            return set(sh("systemctl show -P MainPID izar-controller izar-agent").split()) - {"0"}

        first = processes()
        sh("systemctl kill --signal=KILL izar-controller")
        until("systemd restarts the controller", lambda: processes() - first and ready_replicas())

        second = processes()
        sh(INSTALL)
        self.assertEqual(len(processes() - second), 2, "an upgrade restarts both daemons")
        until("a replica after the upgrade", ready_replicas)

        sh("apt-get purge -y izar")
        self.assertEqual(sh("systemctl list-units --state=active --no-legend 'izar*'"), "")
        sh("test -s /var/lib/izar/controller/state.redb")
