"""Servers: containers with a real systemd on two separate networks, and operations on them.

The networks are internal, so that the traffic stays between the containers. One is for SSH and the connections between nodes,
the other for clients of the API. The addresses are reserved for such tests by RFC 2544.
"""

import json
import pathlib
import subprocess
import time

from engine import docker

CLUSTER, CLIENTS = "izar-cluster", "izar-clients"
SUBNETS = {CLUSTER: "198.18.1", CLIENTS: "198.18.2"}
# The control node, controllers and agents, and the last part of their addresses.
CONTROL = "control"
CONTROLLERS = {"c1": 11, "c2": 12, "c3": 13}
AGENTS = {"a1": 21, "a2": 22, "a3": 23}
# The controller and the agent of a second site.
FAR = {"far-c1": 31, "far-a1": 32, "far-a2": 33}
# Controllers that the second site gets later.
SPARE = {"far-c2": 34, "far-c3": 35}
# Ends a wait that hangs.
BOOT_S = 180
# A command that takes longer hangs.
COMMAND_S = 600
ZIP_CACHE = pathlib.Path(__file__).with_name("zip_cache.py")


class Failed(Exception):
    """A command on a server failed, with this output."""


def address(node, network=CLUSTER):
    last = {CONTROL: 2, **CONTROLLERS, **AGENTS, **FAR, **SPARE}[node]
    return f"{SUBNETS[network]}.{last}"


def name(node):
    return f"izar-{node}"


def until(what, look, limit_s=BOOT_S):
    """Waits until `look` returns something true; otherwise fails with the last result."""
    end, seen = time.monotonic() + limit_s, None
    while time.monotonic() < end:
        try:
            if seen := look():
                return seen
        except (Failed, RuntimeError, ValueError, KeyError) as error:
            seen = error
        time.sleep(0.2)
    raise Failed(f"{what}: not after {limit_s} s; last: {seen}")


class Servers:
    """The containers of one run. `shared`: a folder of this machine that is mounted on the control node as /srv/site."""

    def __init__(self, image, shared, control_image=None):
        self.image, self.shared = image, shared
        self.control_image = control_image or image

    def __enter__(self):
        self.clear()
        for network, subnet in SUBNETS.items():
            docker("network", "create", "--internal", "--subnet", f"{subnet}.0/24", network)
        return self

    def __exit__(self, *_):
        self.clear()

    def clear(self):
        """Removes what this run, or one that was killed, left behind."""
        for node in (CONTROL, *CONTROLLERS, *AGENTS, *FAR, *SPARE):
            docker("rm", "--force", "--volumes", name(node), check=False)
        for network in SUBNETS:
            docker("network", "rm", network, check=False)

    def start(self, nodes=(*CONTROLLERS, *AGENTS)):
        """Starts the servers, installs the operator's SSH key, and waits until they accept it."""
        for node in (CONTROL, *nodes):
            self.create(node)
        key = pathlib.Path(self.shared) / "ssh-key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        for node in nodes:
            self.admit(node)

    def create(self, node):
        mounts = ["--volume", f"{self.shared}:/srv/site"] if node == CONTROL else []
        # mount --make-rshared: without it credentials are empty. SYS_PTRACE: for reading other users' processes in /proc.
        docker(
            *("run", "--detach", "--name", name(node), "--hostname", node, "--stop-signal", "SIGRTMIN+3"),
            *("--cap-add", "SYS_ADMIN", "--cap-add", "SYS_PTRACE", "--security-opt", "seccomp=unconfined"),
            # For keepalived, which adds an address to its server.
            *("--cap-add", "NET_ADMIN"),
            *("--security-opt", "apparmor=unconfined", "--tmpfs", "/run:exec", "--tmpfs", "/run/lock"),
            *("--cgroupns=host", "--volume", "/sys/fs/cgroup:/sys/fs/cgroup:rw", *mounts),
            *("--network", CLUSTER, "--ip", address(node), self.control_image if node == CONTROL else self.image),
            *("/bin/sh", "-c", "mount --make-rshared / && exec /lib/systemd/systemd"),
        )
        self.sh(node, "find /etc -name sitecustomize.py -exec cp /dev/stdin {} ';'", stdin=ZIP_CACHE.read_text())
        if node not in AGENTS:
            docker("network", "connect", "--ip", address(node, CLIENTS), CLIENTS, name(node))

    def admit(self, node):
        """Allows SSH from the control node, as an installer would with a preseeded key."""
        public = (pathlib.Path(self.shared) / "ssh-key.pub").read_text()
        until(f"{node} boots", lambda: self.sh(node, "systemctl is-active ssh"))
        self.sh(node, "install -d -m 700 /root/.ssh && cat > /root/.ssh/authorized_keys", stdin=public)
        known = f"ssh-keyscan -T 5 {address(node)} 2>/dev/null | grep . >> /srv/site/known_hosts"
        until(f"{node} listens", lambda: self.sh(CONTROL, known) is not None)

    def replace(self, node):
        """Removes a server and its disk, and replaces it with a bare one."""
        docker("rm", "--force", "--volumes", name(node))
        self.create(node)
        self.sh(CONTROL, f"sed -i '/^{address(node)} /d' /srv/site/known_hosts")
        self.admit(node)

    def sh(self, node, command, stdin=None, limit_s=COMMAND_S):
        """Runs a shell command on a server; returns its output."""
        done = subprocess.run(
            ["docker", "exec", "--interactive", "--env", "LC_ALL=C.UTF-8", name(node), "bash", "-c", command],
            input=stdin if stdin is not None else "",
            capture_output=True,
            text=True,
            check=False,
            timeout=limit_s,
        )
        if done.returncode:
            raise Failed(f"{node}: {command}: status {done.returncode}\n{done.stdout[-6000:]}{done.stderr[-3000:]}")
        return done.stdout.strip()

    def json(self, node, command):
        return json.loads(self.sh(node, command))

    def begin(self, node, command):
        """Starts a shell command on a server; returns the process, with its output in pipes."""
        whole = ["docker", "exec", "--env", "LC_ALL=C.UTF-8", name(node), "bash", "-c", command]
        return subprocess.Popen(whole, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def power_cut(self, node):
        """Pulls the plug: no process gets a chance to react."""
        docker("kill", name(node))

    def black_out(self, nodes):
        """Like `power_cut`, but the network goes first, so that no kernel closes a connection either."""
        for node in nodes:
            pid = docker("inspect", "--format", "{{.State.Pid}}", name(node)).strip()
            down = "ip -o link | grep -o 'eth[0-9]*@' | tr -d @ | xargs -I % ip link set % down"
            subprocess.run(["nsenter", "--target", pid, "--net", "--mount", "sh", "-c", down], check=True)
        docker("kill", *map(name, nodes))

    def power_on(self, node):
        docker("start", name(node))
