# mypy: allow-untyped-calls
"""Runs every playbook with the oldest or the newest ansible-core, on hardened servers of the same age.

One site is upgraded from the last release. Another is installed, grows and shrinks. The control node has the servers'
image. All other tests on servers use Debian 12 and its ansible-core.
"""

import json
import re
import subprocess
import sys
from dataclasses import dataclass
from typing import Any

import hardened
import image
import operator_side
import releases
import small_site
from operator_side import PKI
from servers import CONTROL, CONTROLLERS, Failed, address, until
from small_site import ACCEPT, WAIT_S

PLAYBOOKS = {file.stem for file in releases.ROOT.glob("ansible/playbooks/*.yml")}
LAUNCHER = f"""#!/bin/sh
umask 077
export LC_ALL={hardened.LOCALE} PYTHONPATH=/srv/site/${{CORE:-ansible-core}}
exec python3 -m ansible playbook "$@" 2>&1
"""
# Planned restarts must not use up the limit on starts. This shows it however slow the machine is.
ONE_START_A_DAY = "[Unit]\nStartLimitIntervalSec=1d\nStartLimitBurst=1\n"


@dataclass
class Setup:
    suite: str
    python: str
    pip_arguments: tuple[str, ...]


SETUPS = {
    "oldest": Setup(image.OLD_SUITE, "3.9", ("ansible-core==2.14.0",)),
    # Once the newest needs a newer Python, this must fail instead of choosing an older one.
    "newest": Setup(image.NEW_SUITE, "3.13", ("--ignore-requires-python", "ansible-core")),
}
TOO_OLD = Setup(image.OLD_SUITE, "3.9", ("ansible-core==2.13.13",))


class Operator(small_site.SmallOperator):
    """Notes which of this version's playbooks have passed, and what Ansible has announced to remove."""

    def __init__(self, servers: Any, archive: str) -> None:
        super().__init__(servers)
        self.folder = f"/srv/{archive.removesuffix('.tar.gz')}"
        self.passed: set[str] = set()
        self.deprecated: set[str] = set()

    def play(self, playbook: str, *arguments: str, environment: str = "", **options: str) -> Any:
        run = super().play(playbook, *arguments, environment=environment, **options)
        if self.release == self.folder:
            self.passed.add(playbook)
            self.deprecated.update(re.findall(r"\[DEPRECATION WARNING\].*\n.*", run.output))
        return run


def run(proof: Any, setup: Setup) -> None:
    download(proof, setup, "ansible-core")
    operator = Operator(proof.servers, proof.tarballs[1])
    more = ONLY_OLDEST if setup.suite == image.OLD_SUITE else ONLY_NEWEST
    stories = (*OPERATIONS, *more, every_playbook_has_run_and_none_uses_a_deprecated_feature)
    proof.site(operator, inventory(["c1"], ["c1"]), ["c1"], UPGRADE)
    proof.site(operator, inventory(["c1"], ["a1"]), ["c1", "a1"], stories)


def the_servers_are_hardened(proof: Any) -> str:
    sh = proof.servers.sh
    sh(CONTROL, "install /dev/stdin /usr/local/bin/ansible-playbook", stdin=LAUNCHER)
    ssh = f"ssh -i /srv/site/ssh-key -o UserKnownHostsFile=/srv/site/known_hosts {hardened.USER}@{address('c1')}"
    for shell in ("sh", "sudo sh"):
        sh(CONTROL, f"LC_ALL={hardened.LOCALE} {ssh} {shell}", stdin=hardened.CHECK)
    versions = [sh(CONTROL, f"{program} --version") for program in ("ansible-playbook", "python3", "systemctl")]
    return ", ".join(re.findall(r"(?:core|Python|systemd) [\d.]+(?=\]|$| \()", version)[0] for version in versions)


def the_last_release_is_installed(proof: Any) -> str:
    proof.operator.play("site")
    deploy(proof)
    return releases.version(proof.tarballs[0])


def it_is_upgraded_and_its_level_rises_on_request(proof: Any) -> str:
    before = level(proof)
    proof.operator.unpack(proof.tarballs[1])
    proof.operator.play("upgrade", ACCEPT, "-e upgrade_hold_level=true")
    for daemon in ("izar-controller", "izar-agent"):
        runs = proof.servers.sh("c1", f"readlink /proc/$(systemctl show -P MainPID {daemon})/exe")
        proof.need(runs == f"/opt/izar/{proof.new_version}/bin/{daemon}", f"{runs} runs")
    answers(proof)
    proof.need(level(proof) == before, "the level was not held")

    proof.operator.play("release_level")
    until("the level rises", lambda: level(proof) > before, WAIT_S)
    answers(proof)
    return f"from {before} to {level(proof)}"


def an_older_ansible_is_refused_by_every_playbook(proof: Any) -> None:
    download(proof, TOO_OLD, "too-old")
    for playbook in sorted(PLAYBOOKS):
        said = proof.operator.refused(playbook, "--limit c1", "-e node=c1", environment="CORE=too-old")
        proof.need("need ansible-core 2.14 or newer, and this is 2.13.13" in said, said)
        proof.need(said.count("TASK [") == 1, f"{playbook} ran another task: {said}")


def bare_servers_give_their_first_answer(proof: Any) -> None:
    proof.operator.unpack(proof.tarballs[1])
    for node, unit in (("c1", "izar-controller"), ("a1", "izar-agent")):
        drop_in = f"/etc/systemd/system/{unit}.service.d/starts.conf"
        proof.servers.sh(node, f"install -D -m 644 /dev/stdin {drop_in}", stdin=ONE_START_A_DAY)
    proof.operator.play("check_ansible")
    proof.operator.play("site")
    deploy(proof)
    proof.verify("echo")


def a_check_finds_nothing_to_change(proof: Any) -> None:
    run = proof.operator.play("site", "--check")
    proof.need(not run.changed, f"changed: {run.names()}")


def the_pepper_is_replaced(proof: Any) -> None:
    replace_secret(proof, "rotate_pepper", "pepper")


def the_master_key_is_replaced(proof: Any) -> None:
    replace_secret(proof, "rotate_master_key", "master-key")


def a_backup_is_restored(proof: Any) -> None:
    proof.servers.sh("c1", "install -d -o izar-controller -m 700 /srv/backups")
    proof.operator.play("backup", "-e backup_to=/srv/backups", "-e backup_fetch=/srv/site/backups")
    late = proof.servers.json("c1", "izar --json keys create")["id"]
    file = proof.servers.sh(CONTROL, "ls /srv/site/backups/*.izarbak")
    proof.operator.play("restore", f"-e restore_file={file}", "-e restore_confirm=yes")
    proof.need(late not in proof.servers.sh("c1", "izar --json keys list"), "a key from after the backup is left")
    answers(proof)


def certificates_are_renewed(proof: Any) -> None:
    def installed() -> set[str]:
        shown = "sha256sum /etc/izar/pki/node.pem; systemctl show -P InvocationID izar-controller izar-agent | grep ."
        return {line for node in ("c1", "a1") for line in proof.servers.sh(node, shown).splitlines()}

    before = installed()
    proof.operator.play("rotate_certs", ACCEPT, "-e pki_revoke=true")
    proof.need(not before & installed(), "a daemon still has its old certificate")
    answers(proof)


def a_new_agent_takes_over_from_one_that_is_removed(proof: Any) -> None:
    add(proof, "a2", inventory(["c1"], ["a1", "a2"]))
    proof.operator.play("remove_node", "-e node=a1")
    agents = [agent["agent"] for agent in proof.status()["agents"]]
    proof.need(agents == ["a2"], f"the agents are {agents}")
    answers(proof)


def two_controllers_are_added(proof: Any) -> None:
    for node in ("c2", "c3"):
        add(proof, node, inventory([*CONTROLLERS], ["a2"]))
    proof.need(members(proof) == {*CONTROLLERS}, f"the members are {members(proof)}")


def a_controller_is_restarted_while_the_others_serve(proof: Any) -> None:
    run = proof.operator.play("rotate_certs", "--limit c2")
    proof.need(any("Restart it" in task for task in run.names()), f"changed: {run.names()}")
    answers(proof)


def a_controller_is_removed(proof: Any) -> None:
    proof.operator.play("remove_node", "-e node=c3", "-e remove_controller=true")
    proof.need(members(proof) == {"c1", "c2"}, f"the members are {members(proof)}")
    answers(proof)


def every_playbook_has_run_and_none_uses_a_deprecated_feature(proof: Any) -> None:
    proof.need(proof.operator.passed == PLAYBOOKS, f"not run: {PLAYBOOKS - proof.operator.passed}")
    if proof.operator.deprecated:
        raise Failed("\n".join(sorted(proof.operator.deprecated)))


def download(proof: Any, setup: Setup, folder: str) -> None:
    """Installs Ansible from here, because the control node has no route to PyPI."""
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--no-warn-conflicts", "--only-binary=:all:"]
    target = [f"--python-version={setup.python}", f"--target={proof.servers.shared / folder}"]
    # pip chooses dependencies for the Python that it runs under, and an older one needs more.
    subprocess.run([*pip, *target, *setup.pip_arguments, "typing-extensions"], check=True)


def inventory(controllers: list[str], agents: list[str]) -> str:
    site = json.loads(operator_side.inventory())["all"]
    groups = site["children"]
    hosts = groups["controllers"]["hosts"] | groups["agents"]["hosts"]
    site["vars"] |= {"ansible_user": hardened.USER, "agent_networks": hosts["a1"]["agent_networks"]}
    for group, nodes in (("controllers", controllers), ("agents", agents)):
        groups[group] = {"hosts": {node: hosts[node] for node in nodes}}
    groups["monitoring"] = {"hosts": {"a1": {}} if "a1" in agents else {}}
    return json.dumps({"all": site})


def add(proof: Any, node: str, hosts: str) -> None:
    (proof.servers.shared / "hosts.json").write_text(hosts)
    proof.servers.create(node)
    proof.servers.admit(node)
    proof.operator.play("add_node", f"-e node={node}")


def replace_secret(proof: Any, playbook: str, secret: str) -> None:
    old = proof.servers.sh(CONTROL, f"cat {PKI}/{secret}")
    proof.operator.play(playbook, "--limit controllers")
    new = proof.servers.sh(CONTROL, f"cat {PKI}/{secret}")
    root = "/proc/$(systemctl show -P MainPID izar-controller)/root"
    used = proof.servers.sh("c1", f"cat {root}/run/credentials/izar-controller.service/{secret}")
    proof.need(used == new != old, f"the controller does not use a new {secret}")
    answers(proof)


def deploy(proof: Any) -> None:
    proof.servers.sh("c1", "izar models import --echo --name echo && izar models deploy echo")
    proof.key = proof.servers.json("c1", "izar --json keys create")["key"]
    answers(proof)


def answers(proof: Any) -> None:
    """Uses the site's first API key, which must survive every playbook."""
    client = f"--key {proof.key} --ca /etc/izar/pki/ca.pem --endpoint {proof.operator.endpoints()}"
    chat = "izar chat --max-tokens 8 --once Hello --model echo"
    until("an answer", lambda: proof.servers.sh("c1", f"{chat} {client}"), WAIT_S)


def level(proof: Any) -> int:
    return int(re.findall(r"feature level (\d+)", proof.servers.sh("c1", "izar status"))[0])


def members(proof: Any) -> set[str]:
    return {member["node"] for member in proof.servers.json("c1", "izar --json controllers list")["controllers"]}


UPGRADE = (the_servers_are_hardened, the_last_release_is_installed, it_is_upgraded_and_its_level_rises_on_request)
OPERATIONS = (
    the_servers_are_hardened,
    bare_servers_give_their_first_answer,
    a_check_finds_nothing_to_change,
    the_pepper_is_replaced,
    the_master_key_is_replaced,
    a_backup_is_restored,
    certificates_are_renewed,
    a_new_agent_takes_over_from_one_that_is_removed,
)
ONLY_OLDEST = (an_older_ansible_is_refused_by_every_playbook,)
# The other tests on servers have several controllers, with ansible-core 2.14.
ONLY_NEWEST = (two_controllers_are_added, a_controller_is_restarted_while_the_others_serve, a_controller_is_removed)
