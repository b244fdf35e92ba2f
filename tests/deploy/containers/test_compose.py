"""The compose file, used as docs/containers.md says. The tests share one cluster, and each leaves it serving."""

import json
import os
import subprocess
import unittest

from clients import CLIENTS, CONFIG, Api, load, wait_until_all_serve
from engine import docker
from release import BASE, CONTAINERS, MODEL, UNPACKED
from servers import until
from store import PLACE, Store, free_port

PROJECT = "izar-test-compose"
IMAGE = "izar/test:compose"
# Reserved for tests by RFC 2544.
NET = "198.18.11"
CONTROLLERS = ("c1", "c2", "c3")
NODES = (*CONTROLLERS, "a1", "a2")
PORTS = {f"IZAR_PORT_{number}": free_port() for number in (1, 2, 3)}
SETTINGS = {
    "COMPOSE_PROJECT_NAME": PROJECT,
    "IZAR_IMAGE": IMAGE,
    "IZAR_NET": NET,
    "BASE": BASE,
    "BUILDER": BASE,
    "MAX_BATCH_SIZE": 7,
    **PORTS,
}


def configure(**more):
    (CONTAINERS / ".env").write_text("".join(f"{name}={value}\n" for name, value in {**SETTINGS, **more}.items()))


def compose(*arguments, **options):
    return docker("compose", *arguments, cwd=CONTAINERS, **options)


def upgrade(**settings):
    configure(**settings)
    environment = {**os.environ, "IZAR_NOTICE_S": "1", "IZAR_READY_S": "60"}
    return subprocess.run([CONTAINERS / "upgrade"], env=environment, capture_output=True, text=True, check=False)


def container(node):
    return f"{PROJECT}-{node}-1"


def izar(node, *arguments):
    return json.loads(docker("exec", container(node), "izar", "--json", *arguments))


def deployment(name):
    return {one["name"]: one for one in izar("c1", "models", "list")["deployments"]}[name]


def remove_all():
    compose("--profile", "backup", "down", "--volumes", "--timeout", "0")
    docker("rmi", "--no-prune", IMAGE, check=False)


class Compose(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        configure()
        (CONTAINERS / "controller.d/test.toml").write_text(CONFIG)
        remove_all()
        cls.addClassCleanup(remove_all)
        compose("up", "--detach")

        key = until("a key", lambda: compose("exec", "-T", "c1", "izar-container", "key"))
        ca = compose("exec", "-T", "c1", "cat", "/etc/izar/secrets/ca.pem")
        cls.api = Api([f"https://127.0.0.1:{port}" for port in PORTS.values()], ca, key)

    def setUp(self):
        self.addCleanup(configure)
        self.wait_until_whole()

    def wait_until_whole(self):
        wait_until_all_serve(self.api)
        until("two replicas", lambda: deployment("echo")["ready"] == 2)

    def test_one_command_gives_a_cluster_that_serves_on_loopback(self):
        status = izar("c2", "status")
        self.assertEqual([member["node"] for member in status["members"]], list(CONTROLLERS))
        self.assertEqual([agent["agent"] for agent in status["agents"] if agent["connected"]], ["a1", "a2"])
        self.assertEqual(deployment("echo")["max_batch"], 7)
        for node, origin in zip(CONTROLLERS, self.api.origins, strict=True):
            self.assertTrue(self.api.answer([origin], tokens=3))
            self.assertEqual(docker("port", container(node)), f"8443/tcp -> {origin.removeprefix('https://')}")

    def test_the_key_opens_the_console_which_may_move_to_the_other_controllers(self):
        first, *others = self.api.origins
        self.assertEqual(self.api.get(first, "/admin/v1/status").json()["node"], "c1")
        page = self.api.get(first, "/console")
        for origin in others:
            self.assertIn(origin, page.headers["Content-Security-Policy"])

    def test_daemons_are_not_root_and_see_only_their_own_secrets(self):
        for node, allowed in (("c1", {"master-key", "c1.key"}), ("a1", {"a1.key"})):
            self.assertEqual(docker("exec", container(node), "id", "-u"), "10001")
            files = set(docker("exec", container(node), "find", "/etc/izar", "/secrets", "-printf", "%f\n").split())
            self.assertEqual(files & {"ca.key", "master-key", "c1.key", "a1.key"}, allowed)

    def test_the_reader_of_uploads_is_confined(self):
        self.assertIn("reader: confined by seccomp", docker("exec", container("c1"), "izar", "doctor", check=False))

    def test_answers_survive_a_killed_leader_and_a_killed_agent(self):
        with load(self.api.resuming):
            leader = izar("c1", "status")["leader"]
            until("the leader streams", lambda: izar(leader, "status")["running"])
            docker("kill", container(leader))
            survivors = [node for node in CONTROLLERS if node != leader]
            until("the clients have moved", lambda: self.running_on(survivors) >= CLIENTS)
            docker("kill", container("a1"))
            until("the agent is missed", lambda: not izar(survivors[0], "status")["agents"][0]["connected"])
        compose("up", "--detach")
        self.wait_until_whole()

    def running_on(self, nodes):
        return sum(izar(node, "status")["running"] for node in nodes)

    def test_an_upgrade_to_another_image_and_model_fails_no_request(self):
        newer = f"{IMAGE}-newer"
        docker("build", "--tag", newer, "-", input=f"FROM {IMAGE}\nLABEL newer=yes\n")
        self.addCleanup(docker, "rmi", "--force", "--no-prune", newer)

        with load(self.api.balanced(self.api.is_ready)):
            typo = CONTAINERS / "controller.d/typo.toml"
            typo.write_text("[alerts.rules]\nIzarAgentDwn = { for_s = 1 }\n")
            refused = upgrade(IZAR_IMAGE=newer)
            typo.unlink()
            self.assertRegex(refused.stderr, "(?s)no such rule.*nothing was replaced")

            refused = upgrade(IZAR_IMAGE=newer, MODEL_PATH=MODEL / "config.json")
            self.assertEqual(refused.returncode, 1)
            self.assertIn("check MODEL_PATH", refused.stderr)
            done = upgrade(IZAR_IMAGE=newer, MODEL_PATH=MODEL, MAX_BATCH_SIZE=5)
            self.assertEqual(done.returncode, 0, done.stderr)

        images = docker("inspect", "--format", "{{.Config.Image}}", *map(container, NODES))
        self.assertEqual(set(images.split()), {newer})
        self.assertIn("shutdown_ms = 100", docker("exec", container("c1"), "cat", "/etc/izar/controller.toml"))
        self.assertEqual(deployment("llama")["max_batch"], 5)
        self.assertTrue(self.api.answer(self.api.origins, model="llama", tokens=8))

    def test_backups_reach_a_store_that_failed_at_first_and_restore_the_cluster(self):
        store = Store(self, f"{NET}.1", UNPACKED / "bin")
        compose("run", "--rm", "-T", "secrets", "secret", "store-ca.pem", input=store.ca)
        ca = "/etc/izar/secrets/store-ca.pem"
        schedule = {"IZAR_BACKUP_TO": PLACE, "IZAR_BACKUP_EVERY_S": 1, "IZAR_BACKUP_CA": ca}
        configure(COMPOSE_PROFILES="backup", **schedule, **store.environment)
        compose("up", "--detach", "--no-deps", "backup")
        until("a failure in the log", lambda: "the backup failed" in compose("logs", "backup"))
        store.create_bucket()
        until("two backups", lambda: len(store.backups()) >= 2)

        compose("rm", "--stop", "--force", "backup", *CONTROLLERS)
        docker("volume", "rm", *(f"{PROJECT}_{node}" for node in CONTROLLERS))
        variables = [f"--env={name}={value}" for name, value in {**store.environment, "SSL_CERT_FILE": ca}.items()]
        backup = store.backups()[0]
        for node in CONTROLLERS:
            compose("run", "--rm", "-T", "--no-deps", *variables, node, "restore", backup)
        compose("up", "--detach", "--no-deps", *CONTROLLERS)
        self.wait_until_whole()
        # The key is from before the restore.
        self.assertTrue(self.api.answer(self.api.origins, tokens=3))

    def test_the_file_for_gpus_gives_each_agent_its_own(self):
        merged = json.loads(compose("-f", "compose.yaml", "-f", "compose.cuda.yaml", "config", "--format", "json"))
        reserved = [merged["services"][agent]["deploy"]["resources"]["reservations"] for agent in ("a1", "a2")]
        self.assertEqual([one["devices"][0]["device_ids"] for one in reserved], [["0"], ["1"]])
