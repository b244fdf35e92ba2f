# mypy: allow-untyped-calls
"""Tests the installation with a chosen version of ansible-core, on one server that is controller and agent.

All other tests on servers use Debian 12's version, the oldest that the roles support.
"""

import json
import subprocess
import sys
from typing import Any

import small_site
from servers import CONTROL, until
from small_site import WAIT_S

# That of the control node.
PYTHON = "3.11"
LAUNCHER = '#!/bin/sh\nPYTHONPATH=/srv/site/ansible-core exec python3 -m ansible playbook "$@"\n'


def inventory() -> str:
    site = json.loads(small_site.inventory())["all"]
    del site["vars"]["agent_settings"]
    site["children"] |= {group: {"hosts": {"c1": {}}} for group in ("agents", "monitoring")}
    return json.dumps({"all": site})


def stories(version: str) -> tuple[Any, ...]:
    def the_control_node_gets_ansible(proof: Any) -> str:
        # The control node has no route to PyPI.
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--only-binary=:all:", f"--python-version={PYTHON}"]
        target = proof.servers.shared / "ansible-core"
        subprocess.run([*pip, "--no-compile", "--target", target, f"ansible-core=={version}.*"], check=True)
        proof.servers.sh(CONTROL, "install /dev/stdin /usr/local/bin/ansible-playbook", stdin=LAUNCHER)
        found: str = proof.servers.sh(CONTROL, "ansible-playbook --version").splitlines()[0]
        proof.need(f"[core {version}." in found, f"the control node runs {found}")
        return found

    return (the_control_node_gets_ansible, a_bare_server_gives_its_first_answer)


def a_bare_server_gives_its_first_answer(proof: Any) -> None:
    proof.operator.play("site")
    proof.servers.sh("c1", "izar models import --echo --name echo && izar models deploy echo")
    proof.key = proof.servers.json("c1", "izar --json keys create")["key"]
    until("echo is ready", lambda: proof.ready("echo"), WAIT_S)
    proof.verify("echo")
