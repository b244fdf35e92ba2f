# mypy: allow-untyped-calls
"""Tests of a site without a spare server, whose agents cannot be drained.

It begins with one server, c1, which is controller and agent. `echo` has its only GPU, and `old` is attached to a mock
of SGLang. Later a1 joins, also with one GPU. NVML is simulated, and nothing computes on the GPUs.
"""

import json
import pathlib
import time
from typing import Any

import memory
import operator_side
from engine import docker
from operator_side import Load, Operator
from servers import CLIENTS, CONTROL, address, name, until

ROOT = pathlib.Path(__file__).resolve().parents[3]
ACCEPT = "-e agent_accept_outage=true"
# Generous, for a busy machine.
WAIT_S = 400
SIMULATE_GPU = """
echo 'gpus 1' >/dev/shm/nvml
mkdir -p /etc/systemd/system/izar-agent.service.d && cd $_
printf '[Service]\\nEnvironment=IZAR_FAKE_NVML=/dev/shm/nvml\\n' >simulator.conf
"""
# Every file that a playbook installs, with its time, and the daemons' processes.
INSTALLED = """
find /opt/izar /etc/izar /etc/credstore.encrypted /etc/systemd/system -printf '%p %T@\\n' | sort
systemctl show -P MainPID izar-controller izar-agent
"""


class SmallOperator(Operator):
    def __init__(self, servers: Any) -> None:
        super().__init__(servers, None)

    def endpoints(self) -> str:
        return f"https://{address('c1', CLIENTS)}:8443"


def inventory(*more_agents: str) -> str:
    site = json.loads(operator_side.inventory())["all"]
    groups = site["children"]
    gpu = {"gpu": {"nvml": "/srv/libnvml.so", "kernel_log": "/dev/null"}}
    engine = {"engines": {"old": {"kind": "sglang", "url": "http://127.0.0.1:8000"}}}
    agents = {"c1": {"agent_settings": gpu | engine}} | {node: groups["agents"]["hosts"][node] for node in more_agents}
    site["vars"] |= {"agent_settings": gpu, "agent_networks": groups["agents"]["hosts"]["a1"]["agent_networks"]}
    site["children"] = {
        "controllers": {"hosts": {"c1": groups["controllers"]["hosts"]["c1"]}},
        "agents": {"hosts": agents},
    }
    return json.dumps({"all": site})


def one_server_becomes_a_site(proof: Any) -> None:
    sh = proof.servers.sh
    simulate_gpu(proof, "c1")
    docker("cp", ROOT / "tests/engines", f"{name('c1')}:/srv/engines")
    docker("cp", ROOT / "tests/golden/llama", f"{name('c1')}:/srv/model")
    mock = "python3 -B /srv/engines/mock.py sglang --model-path /srv/model --port 8000 --context-length 64"
    sh("c1", f"chmod -R a+rX /srv/model && systemd-run --quiet --unit=sglang {mock}")
    proof.operator.play("site")

    sh("c1", "izar models import --echo --name echo --first-ms 20 --next-ms 20 && izar models deploy echo --gpus 1")
    sh("c1", "izar models import /srv/model --name old --engine old && izar models deploy old --max-context 64")
    proof.key = proof.servers.json("c1", "izar --json keys create")["key"]
    until("both models are ready", lambda: proof.ready("echo") and proof.ready("old"), WAIT_S)


def a_run_that_restarts_nothing_needs_no_switch(proof: Any) -> None:
    run = proof.operator.play("site")
    proof.need(not run.changed, f"changed: {run.names()}")


def an_outage_is_refused_before_anything_changes(proof: Any) -> str:
    models = "echo (no other agent is in service), old (no other agent is in service)"
    seconds = [refused(proof, models, "site", "-e agent_log_level=debug"), refused(proof, models, "rotate_certs")]
    proof.operator.unpack(proof.tarballs[1])
    seconds.append(refused(proof, models, "upgrade"))
    return f"a setting, certificates and an upgrade, each within {max(seconds):.0f} s"


def the_only_server_is_upgraded_if_the_outage_is_accepted(proof: Any) -> None:
    proof.operator.play("upgrade", ACCEPT)
    version = proof.tarballs[1].split("-")[1]
    for daemon in ("izar-controller", "izar-agent"):
        runs = proof.servers.sh("c1", f"readlink /proc/$(systemctl show -P MainPID {daemon})/exe")
        proof.need(runs == f"/opt/izar/{version}/bin/{daemon}", f"{runs} runs")
    serves(proof)


def its_certificates_are_renewed_if_the_outage_is_accepted(proof: Any) -> None:
    shown = "cat /etc/izar/pki/agent.pem; systemctl show -P MainPID izar-agent"
    *certificate, pid = proof.servers.sh("c1", shown).splitlines()
    proof.operator.play("rotate_certs", ACCEPT)
    *new_certificate, new_pid = proof.servers.sh("c1", shown).splitlines()
    proof.need(new_certificate != certificate and new_pid != pid, "the agent has its old certificate")
    serves(proof)


def secrets_that_cannot_be_decrypted_are_installed_again(proof: Any) -> None:
    # A container has no TPM. Losing the host's key has the same effect as a changed PCR.
    proof.servers.sh("c1", "systemctl stop izar-controller.socket izar-controller izar-agent")
    proof.servers.sh("c1", "rm /var/lib/systemd/credential.secret && ! systemctl start izar-controller izar-agent")
    failed = "systemctl is-failed izar-controller && systemctl is-failed izar-agent"
    until("systemd gives up", lambda: proof.servers.sh("c1", failed), WAIT_S)
    proof.operator.play("site")
    until("both models are ready", lambda: proof.ready("echo") and proof.ready("old"), WAIT_S)
    serves(proof)


def a_second_server_does_not_help_while_its_gpu_is_taken(proof: Any) -> str:
    (proof.servers.shared / "hosts.json").write_text(inventory("a1"))
    proof.servers.create("a1")
    proof.servers.admit("a1")
    simulate_gpu(proof, "a1")
    proof.operator.play("add_node", "-e node=a1")
    # Only the planner knows that `echo` would fit there now, and that it does not once `other` has the GPU.
    refused(proof, "old (no other agent has the engine old)", "rotate_certs")
    proof.servers.sh("c1", "izar models undeploy old && izar models deploy echo --name other --gpus 1 --wait")
    seconds = refused(proof, "a1: has 0 free GPUs of 1 needed", "rotate_certs")
    proof.servers.sh("c1", "izar models undeploy other")
    return f"refused within {seconds:.0f} s"


def a_sole_replica_moves_to_a_free_gpu_and_no_request_fails(proof: Any) -> object:
    with Load(proof.operator, ("c1",)) as load:
        run = proof.operator.play("site", "-e agent_log_level=warn")
    proof.need("these models cannot move" not in run.output, run.output[-6000:])
    return load


def two_replicas_restart_in_place_and_no_request_fails(proof: Any) -> object:
    proof.servers.sh("c1", "izar models deploy echo --replicas 2 --wait")
    with Load(proof.operator, ("c1",)) as load:
        run = proof.operator.play("site")
    for node in ("c1", "a1"):
        words = f"{node}: these models cannot move, so they restart in place: echo ("
        proof.need(words in run.output, run.output[-6000:])
    proof.need(proof.ready("echo") == 2, "a replica is missing")
    in_service(proof)
    return load


def simulate_gpu(proof: Any, node: str) -> None:
    docker("cp", "-L", proof.programs / "libizar_fake_nvml.so", f"{name(node)}:/srv/libnvml.so")
    proof.servers.sh(node, SIMULATE_GPU)


def refused(proof: Any, cause: str, playbook: str, *arguments: str) -> float:
    """Runs a playbook that must name the cause and the remedy, and change nothing. Returns its seconds."""

    def installed() -> object:
        return proof.servers.sh("c1", INSTALLED), proof.servers.sh(CONTROL, "sha256sum /srv/site/pki/*/*.pem")

    before, began = installed(), time.monotonic()
    said = proof.operator.refused(playbook, *arguments)
    seconds = time.monotonic() - began
    for words in ("c1: nothing was changed", cause, f"add {ACCEPT}"):
        proof.need(words in said, f"`{words}` is not in: {said}")
    proof.need(installed() == before, f"{playbook} changed something")
    in_service(proof)
    return seconds


def in_service(proof: Any) -> None:
    agents = proof.servers.json("c1", "izar --json agents list")["agents"]
    proof.need(all(agent["connected"] and not agent["standing"] for agent in agents), f"not in service: {agents}")


def serves(proof: Any) -> None:
    in_service(proof)
    proof.need(proof.ready("echo") and proof.ready("old"), "the playbook ended before the models were ready")
    proof.verify("old")


STORIES = (
    one_server_becomes_a_site,
    a_run_that_restarts_nothing_needs_no_switch,
    *memory.STORIES,
    an_outage_is_refused_before_anything_changes,
    the_only_server_is_upgraded_if_the_outage_is_accepted,
    its_certificates_are_renewed_if_the_outage_is_accepted,
    secrets_that_cannot_be_decrypted_are_installed_again,
    a_second_server_does_not_help_while_its_gpu_is_taken,
    a_sole_replica_moves_to_a_free_gpu_and_no_request_fails,
    two_replicas_restart_in_place_and_no_request_fails,
)
