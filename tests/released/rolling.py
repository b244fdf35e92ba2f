"""Takes two sites from the last release to this build, one process at a time and under load. `upgrade` runs it.

    IZAR=NEW_PROGRAM python rolling.py OLD_FOLDER

Site a has three controllers and two agents. Site b has one of each, so it gets no requests while either restarts.
"""

import re
import sys
import time
from pathlib import Path

import outside
from controls import Controls
from fixture import export_trails
from load import Load
from testbed import CONTROLLERS, PROGRAMS, Failure, Testbed

AGENTS = {"a": ["a-agent", "a-second-agent"], "b": ["b-agent"]}
ALL_CONTROLLERS = CONTROLLERS["a"] + CONTROLLERS["b"]
# In the order of upgrade.yml, which is also that of a rollback.
NODES = CONTROLLERS["a"] + AGENTS["a"] + CONTROLLERS["b"] + AGENTS["b"]
OLD_LEVEL, NEW_LEVEL = 5, 6
# Longer than a restarted controller waits for its agents before it agrees to a level.
SETTLE_S = 13


def main(old: Path) -> None:
    began = time.monotonic()
    with Sites(old) as sites:
        try:
            sites.install()
            upgrade_with_the_level_held(sites)
            roll_back(sites)
            upgrade_for_good(sites)
            use_the_new_level(sites)
        except BaseException:
            for log in sorted(sites.folder.glob("*.log")):
                print(f"== {log.name}", *log.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
            raise
        seconds = time.monotonic() - began
        print(f"ok: {sites.restarts} restarts, {sites.load.answers.total()} requests, none failed, {seconds:.0f} s")


def upgrade_with_the_level_held(sites: "Sites") -> None:
    for node in ("a-c3", "b-c1"):
        sites.izar("level hold", node)
    for node in NODES:
        sites.replace(node, PROGRAMS)
    sites.assert_levels_stay(a=OLD_LEVEL, b=OLD_LEVEL)
    assert sites.admin("level")["held_by"] == ["a-c3"]
    sites.assert_same_data()


def roll_back(sites: "Sites") -> None:
    """Old controllers meet new agents here."""
    backup = sites.admin(f"backup --incremental --to {sites.folder}/backups")["kept_as"]
    sites.run(sites.old / "izar", "backup", "verify", backup, "--master-key", "master.key")
    for node in NODES:
        sites.replace(node, sites.old)
        if node == "a-c1":
            sites.lose_disk(node, sites.old)
    # The release has copied the state of this build above; this is the other direction.
    sites.lose_disk("a-c2", PROGRAMS)
    sites.replace("a-c2", sites.old)
    sites.assert_same_data()


def upgrade_for_good(sites: "Sites") -> None:
    """First an agent keeps the new level off, then the other site's version, and then that site's hold."""
    for node in [*CONTROLLERS["a"], "a-agent"]:
        sites.replace(node, PROGRAMS)
    sites.izar("level release", "a-c3")
    sites.assert_levels_stay(a=OLD_LEVEL, b=OLD_LEVEL)
    assert sites.admin("level")["waits_for"] == ["a-second-agent"]

    sites.replace("a-second-agent", PROGRAMS)
    sites.until("the new level at site a", lambda: sites.admin("level")["level"] == NEW_LEVEL)
    for node in ("b-c1", "b-agent"):
        assert sites.admin("level")["usable"] == OLD_LEVEL
        sites.replace(node, PROGRAMS)
    sites.assert_levels_stay(a=NEW_LEVEL, b=OLD_LEVEL)
    sites.izar("level release", "b-c1")
    sites.until("the new level at both sites", lambda: sites.admin("level")["usable"] == NEW_LEVEL)


def use_the_new_level(sites: "Sites") -> None:
    # An old agent that comes late still serves.
    sites.replace("b-agent", sites.old)
    for node in ALL_CONTROLLERS:
        assert sites.admin("clock", node)["confirmed"], node
        assert sites.admin("status", node)["alarms"] == {}, node

    with sites.load.avoiding("a-c3"):
        sites.stop("a-c3")
        sites.assert_old_controller_is_refused("a-c3")
        # A member that copies the state must get the digest of those that have applied the log.
        (sites.folder / "a-c3").rename(sites.folder / "lost")
        sites.start("a-c3", programs=PROGRAMS)
        sites.wait_until_serving("a")
    sites.assert_same_data()
    for node in CONTROLLERS["a"]:
        sites.wait_for_metric(node, "izar_controller_differences 0")

    sites.load.stop()
    assert not sites.load.failures, sites.load.failures[:5]
    for log in sites.folder.glob("*.log"):
        wrong = re.findall(".*(?: ERROR |panicked|does not decode).*", log.read_text())
        assert not wrong, (log.name, wrong[:5])


class Sites(Testbed):
    """A testbed whose nodes each run one of two builds."""

    def __init__(self, old: Path) -> None:
        super().__init__()
        self.old = old
        self.restarts = 0

    def install(self) -> None:
        """Starts the release, and the load."""
        self.create_secrets()
        self.issue_certificates()
        self.configure("a", partner="b")
        self.configure("b", partner="a")
        outside.connect(self, *ALL_CONTROLLERS)
        first, second = AGENTS["a"]
        self.izar(f"pki issue --cluster fixture --out tls --role agent --site a --node {second}")
        (self.folder / f"{second}.toml").write_text((self.folder / f"{first}.toml").read_text().replace(first, second))

        self.start(*NODES, programs=self.old)
        self.wait_for_partner("a-c1")
        self.until("the release's level", lambda: self.admin("level")["usable"] == OLD_LEVEL)
        self.key: str = self.admin("keys create")["key"]
        self.officer: str = self.admin("keys create --roles security,audit")["key"]
        self.izar("tenants set pilot")
        self.izar("projects set trial --tenant pilot")
        self.izar("models import --echo --name echo --next-ms 10")
        self.izar("models deploy echo --replicas 2")
        self.wait_for_partner("a-c1")
        for site in CONTROLLERS:
            self.wait_until_serving(site)
        self.controls = Controls(self, self.key)
        self.load = Load(self, self.key)
        self.callback(self.load.stop)

    def replace(self, node: str, programs: Path) -> None:
        """Restarts a node with other programs."""
        print(f"{node}: to {'the release' if programs == self.old else 'this build'}", flush=True)
        if node in AGENTS["a"]:
            self.izar(f"agents drain {node}")
            self.restart(node, programs)
            self.izar(f"agents uncordon {node}")
        else:
            with self.load.avoiding("b-c1" if node in AGENTS["b"] else node):
                self.restart(node, programs)

        self.administer(node if node in ALL_CONTROLLERS else "a-c1")
        self.load.check()

    def administer(self, node: str) -> None:
        """Every mix of versions must apply changes, erasures and refusals alike, and write the same audit records."""
        created = self.api(self.officer, "POST /admin/v1/keys", {"project": "trial"}, node)
        files = {"file": ("note.txt", b"A note.")}
        file = self.api(created["key"], "POST /v1/files", None, node, data={"purpose": "assistants"}, files=files)
        self.wait_for_partner(node)
        self.izar("tenants erase pilot -y", node)
        self.wait_for_partner(node)
        for one in ("a-c1", "b-c1"):
            assert self.request(created["key"], f"GET /v1/files/{file['id']}", node=one).status_code == 404, one

        self.api(self.officer, f"POST /admin/v1/keys/{created['id']}/revoke", None, node)
        assert self.request(created["key"], "GET /v1/files", node=node).status_code == 401
        self.assert_refused("models undeploy nothing", "no deployment")
        self.controls.check(node)
        self.controls.change(node)

    def lose_disk(self, node: str, programs: Path) -> None:
        with self.load.avoiding(node):
            self.stop(node)
            (self.folder / node).rename(self.folder / f"lost-{node}")
            self.start(node, programs=programs)
            self.wait_until_serving("a")

    def restart(self, node: str, programs: Path) -> None:
        self.stop(node)
        self.start(node, programs=programs)
        self.restarts += 1
        self.wait_until_serving(site=node[0])

    def wait_until_serving(self, site: str) -> None:
        """Waits until every controller of a site sees the current process of each agent, and has a replica."""
        pids = {self.daemons[agent].pid for agent in AGENTS[site]}

        def sees_all(node: str) -> bool:
            return {agent["pid"] for agent in self.admin("agents list", node)["agents"] if agent["connected"]} == pids

        self.until(f"the agents of site {site}", lambda: all(map(sees_all, CONTROLLERS[site])))
        for node in CONTROLLERS[site]:
            self.wait_for_models(node, self.key, "echo")

    def wait_for_metric(self, node: str, pattern: str) -> None:
        self.until(f"{pattern} on {node}", lambda: re.search(pattern, self.izar("metrics", node)))

    def assert_levels_stay(self, **levels: int) -> None:
        deadline = time.monotonic() + SETTLE_S
        while time.monotonic() < deadline:
            self.load.check()
            found = {site: self.admin("status", f"{site}-c1")["level"] for site in levels}
            assert found == levels, found

    def assert_refused(self, words: str, reason: str) -> None:
        self.assert_fails(reason, PROGRAMS / "izar", "--socket", "a-c1.sock", *words.split())

    def assert_old_controller_is_refused(self, node: str) -> None:
        self.assert_fails(f"is at feature level {NEW_LEVEL}", self.old / "izar-controller", "--config", f"{node}.toml")

    def assert_fails(self, reason: str, *line: str | Path) -> None:
        try:
            self.run(*line)
        except Failure as failure:
            assert reason in str(failure), failure
        else:
            raise AssertionError(f"{line} succeeded")

    def assert_same_data(self) -> None:
        """Every controller signs its trail, and both builds verify it against the checkpoints of all the others."""
        audit_key = self.izar("audit key").strip()
        for node in ALL_CONTROLLERS:
            self.controls.check(node)
            folder = export_trails(self, node, audit_key)
            self.run(self.old / "izar", "audit", "verify", folder, "--key", audit_key)
        self.until("the sites to agree", lambda: self.izar("sites compare"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
