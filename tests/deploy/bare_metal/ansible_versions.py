# mypy: allow-untyped-calls
"""Tests of the playbooks with a chosen version of ansible-core, on one server that is controller and agent.

All other tests on servers use Debian 12's version, the oldest that the roles support.
"""

import json
import subprocess
import sys
from typing import Any

import small_site
from servers import CONTROL, until
from small_site import ACCEPT, WAIT_S

# That of the control node.
PYTHON = "3.11"
LAUNCHER = '#!/bin/sh\nPYTHONPATH=/srv/site/ansible-core exec python3 -m ansible playbook "$@"\n'


def inventory() -> str:
    site = json.loads(small_site.inventory())["all"]
    del site["vars"]["agent_settings"]
    site["children"] |= {group: {"hosts": {"c1": {}}} for group in ("agents", "monitoring")}
    return json.dumps({"all": site})


def stories(version: str, short: bool) -> tuple[Any, ...]:
    def the_control_node_gets_ansible(proof: Any) -> str:
        # The control node has no route to PyPI.
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--only-binary=:all:", f"--python-version={PYTHON}"]
        target = proof.servers.shared / "ansible-core"
        subprocess.run([*pip, "--no-compile", "--target", target, f"ansible-core=={version}.*"], check=True)
        proof.servers.sh(CONTROL, "install /dev/stdin /usr/local/bin/ansible-playbook", stdin=LAUNCHER)
        found: str = proof.servers.sh(CONTROL, "ansible-playbook --version").splitlines()[0]
        proof.need(f"[core {version}." in found, f"the control node runs {found}")
        return found

    return (the_control_node_gets_ansible, a_bare_server_gives_its_first_answer, *(() if short else OPERATIONS))


def a_bare_server_gives_its_first_answer(proof: Any) -> None:
    proof.operator.play("site")
    proof.servers.sh("c1", "izar models import --echo --name echo && izar models deploy echo")
    proof.key = proof.servers.json("c1", "izar --json keys create")["key"]
    answers(proof)


def a_check_of_adding_it_again_finds_no_change(proof: Any) -> None:
    run = proof.operator.play("add_node", "--check", "-e node=c1")
    proof.need(not run.changed, f"changed: {run.names()}")


def it_is_upgraded(proof: Any) -> None:
    proof.operator.unpack(proof.tarballs[1])
    proof.operator.play("upgrade", ACCEPT, "-e upgrade_hold_level=true")
    proof.operator.play("release_level")
    until("the end of the hold", lambda: "HELD" not in proof.servers.sh("c1", "izar level"), WAIT_S)
    # verify.yml also compares the programs with the new release.
    answers(proof)


def its_certificates_are_replaced(proof: Any) -> None:
    sums = "sha256sum /etc/izar/pki/{node,agent,api}.pem"
    before = set(proof.servers.sh("c1", sums).splitlines())
    proof.operator.play("rotate_certs", ACCEPT, "-e pki_revoke=true")
    kept = before.intersection(proof.servers.sh("c1", sums).splitlines())
    proof.need(not kept, f"not replaced: {kept}")
    answers(proof)


def its_backup_is_restored(proof: Any) -> None:
    proof.servers.sh("c1", "install -d -o izar-controller /srv/backups")
    proof.operator.play("backup", "-e backup_to=/srv/backups", "-e backup_fetch=/srv/site/backups")
    file = proof.servers.sh(CONTROL, "ls /srv/site/backups/*.izarbak")
    proof.operator.play("restore", f"-e restore_file={file}", "-e restore_confirm=yes")
    proof.need(proof.status()["incarnation"] == 2, "the site is in its old life")
    answers(proof)


def answers(proof: Any) -> None:
    until("echo is ready", lambda: proof.ready("echo"), WAIT_S)
    proof.verify("echo")


OPERATIONS = (
    a_check_of_adding_it_again_finds_no_change,
    it_is_upgraded,
    its_certificates_are_replaced,
    its_backup_is_restored,
)
