# mypy: allow-untyped-calls
"""Tests that a process which the kernel kills for lack of memory takes no other with it.

They run in the site of small_site.py. Under cgroups v1, systemd does not learn of such a kill, so there they show only
that it has read the unit's policy, and how the daemons react.
"""

import pathlib
from typing import Any

from servers import until

KILL = pathlib.Path(__file__).with_name("kill-for-memory")
WAIT_S = 400


def a_worker_that_is_killed_for_memory_stops_no_other_model(proof: Any) -> str:
    def workers() -> dict[str, int]:
        [agent] = proof.servers.json("c1", "izar --json agents list")["agents"]
        return {one["deployment"]: one["pid"] for one in agent["workers"] if one["state"] == "ready"}

    before, agent = workers(), state(proof, "izar-agent")
    cgroups = kill(proof, "izar-agent", str(before["echo"]))
    until("the killed worker is back", lambda: workers()["echo"] != before["echo"], WAIT_S)
    proof.need(workers().get("old") == before["old"], "the other model's worker was restarted")
    proof.need(state(proof, "izar-agent") == agent, "the agent was restarted")
    return cgroups


def a_process_that_is_killed_for_memory_does_not_stop_its_controller(proof: Any) -> str:
    # It stands for a document's reader, which is too short-lived to be chosen.
    before = state(proof, "izar-controller")
    cgroups = kill(proof, "izar-controller")
    proof.verify("echo")
    proof.need(state(proof, "izar-controller") == before, "the controller was restarted")
    return cgroups


def kill(proof: Any, *arguments: str) -> str:
    return str(proof.servers.sh("c1", f"bash -s {' '.join(arguments)}", stdin=KILL.read_text()))


def state(proof: Any, unit: str) -> str:
    shown: str = proof.servers.sh("c1", f"systemctl show -p OOMPolicy -p ActiveState -p MainPID {unit}")
    proof.need({"OOMPolicy=continue", "ActiveState=active"} <= set(shown.split()), f"{unit}: {shown}")
    return shown


STORIES = (
    a_worker_that_is_killed_for_memory_stops_no_other_model,
    a_process_that_is_killed_for_memory_does_not_stop_its_controller,
)
