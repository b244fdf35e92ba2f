"""An agent, a controller and a partner of 0.4.0 are each refused, with the steps to take. `upgrade` runs it.

    IZAR=NEW_PROGRAM python too_old.py FOLDER_OF_0.4.0
"""

import shutil
import sys
from pathlib import Path

from changing import Changing
from testbed import CONTROLLERS

REFUSAL = (
    "knows only feature level 4, but this release needs level 5 (Izar 0.5.0): "
    "stop all nodes and upgrade them together, or roll through 0.5.0 first"
)


def wait_for_refusal(site: Changing, peer: str) -> None:
    site.until(f"the refusal of {peer}", lambda: f"{peer} {REFUSAL}" in site.log("a-c1"))


def an_agent_is_refused(site: Changing, old: Path) -> None:
    site.begin("a-c1")
    site.write("a-agent", ["a-c1"])
    site.start("a-agent", programs=old)
    wait_for_refusal(site, "a-agent")
    assert not any(agent["connected"] for agent in site.admin("agents list")["agents"])


def a_controller_is_refused_while_the_others_serve(site: Changing, old: Path) -> None:
    site.begin(*CONTROLLERS["a"])
    site.stop("a-c3")
    # With this build's data, it would refuse to start.
    shutil.rmtree(site.folder / "a-c3")
    site.start("a-c3", programs=old)
    wait_for_refusal(site, "a-c3")
    site.until("a change", lambda: site.izar("tenants set pilot"))


def a_partner_is_refused(site: Changing, old: Path) -> None:
    site.write("a-c1", ["a-c1"], ("b", site.address("b-c1", "partner")))
    site.write("b-c1", ["b-c1"], ("a", site.address("a-c1", "partner")))
    site.start("a-c1")
    site.start("b-c1", programs=old)
    wait_for_refusal(site, "b-c1")
    assert not site.until("the partner", lambda: site.admin("sites")["partner"])["connected"]


if __name__ == "__main__":
    for story in (an_agent_is_refused, a_controller_is_refused_while_the_others_serve, a_partner_is_refused):
        print(story.__name__.replace("_", " "), flush=True)
        with Changing() as new_site:
            story(new_site, Path(sys.argv[1]))
