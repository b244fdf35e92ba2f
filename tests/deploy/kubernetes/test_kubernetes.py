"""The chart in a real Kubernetes, with a real model: one installation, through deleted pods and upgrades."""

import json
import os
import shutil
import unittest

from cluster import (
    IMAGE,
    RESOURCES,
    create,
    create_model_volume,
    create_secrets,
    create_volume,
    get,
    helm,
    installation,
    kubectl,
    run,
    until,
)
from traffic import Traffic

MODEL = "smol"
CONTROLLERS = [f"izar-controller-{ordinal}" for ordinal in range(3)]
AGENTS = [f"izar-agent-{ordinal}" for ordinal in range(2)]
VALUES = {
    "image": IMAGE,
    "model": {
        "name": MODEL,
        "path": "/models/first",
        "volume": {"persistentVolumeClaim": {"claimName": "models"}},
        "options": "--max-context 512",
    },
    "controller": {"resources": RESOURCES},
    "agent": {"resources": RESOURCES},
}


def izar(*arguments):
    return until("an answer", lambda: json.loads(kubectl("exec", "service/izar", "--", "izar", "--json", *arguments)))


def deployment():
    return {one["name"]: one for one in izar("models", "list")["deployments"]}.get(MODEL, {})


def pod_ids():
    return {pod["metadata"]["uid"] for pod in get("pods")["items"]}


def is_rolled_out(statefulset):
    status = statefulset["status"]
    is_seen = status.get("observedGeneration") == statefulset["metadata"]["generation"]
    return is_seen and status.get("updatedReplicas") == status["availableReplicas"] == statefulset["spec"]["replicas"]


def is_serving(wanted):
    now = deployment()
    workers = [(worker["state"], worker["outdated"]) for worker in now.get("workers", [])]
    return wanted.items() <= now.items() and workers == [("ready", False)] * len(AGENTS)


def wait_until_whole(**wanted):
    """Waits until all pods are current and ready, and all replicas serve with the wanted settings."""
    until("all pods are ready", lambda: all(map(is_rolled_out, get("statefulsets")["items"])))
    until(f"all replicas serve, with {wanted}", lambda: is_serving(wanted))


def upgrade(values):
    helm("upgrade", values, "--reuse-values", "--wait")


class Kubernetes(unittest.TestCase):
    def setUp(self):
        kubectl("create", "namespace", "izar")
        until("the namespace takes pods", lambda: get("serviceaccount/default"))
        self.ca = create_secrets()
        kubectl("label", "namespace", "izar", "pod-security.kubernetes.io/enforce=restricted")

        for _ in CONTROLLERS + AGENTS:
            create_volume()
        self.models = create_model_volume()
        shutil.copytree(os.environ["MODEL"], self.models / "first")

    def test_a_model_serves_through_deleted_pods_and_upgrades(self):
        with installation():
            self.controllers_whose_first_packets_went_nowhere_form_a_cluster()
            self.an_installed_model_answers_through_the_service()
            self.deleted_pods_fail_no_request()
            self.an_upgrade_of_all_pods_fails_no_request_and_imports_nothing()
            self.agents_have_their_settings_and_shared_memory()
            self.a_wrong_setting_stops_one_agent_until_it_is_corrected()
            self.a_new_path_is_imported()
            self.a_new_installation_finds_all_that_was_stored()

    def controllers_whose_first_packets_went_nowhere_form_a_cluster(self):
        """The kernel remembers that these flows were not redirected, as if kube-proxy's rules had come late."""
        rule = ("PREROUTING", "--table", "nat", "--protocol", "udp", "--sport", "7443", "--jump", "ACCEPT")
        run("iptables", "--insert", *rule)
        helm("install", VALUES)
        until("all wait", lambda: all("does not answer" in kubectl("logs", pod) for pod in CONTROLLERS))
        run("iptables", "--delete", *rule)
        until("a leader", lambda: izar("status")["leader"])

    def an_installed_model_answers_through_the_service(self):
        key = until("a key", lambda: kubectl("exec", CONTROLLERS[0], "--", "izar-container", "key"))
        wait_until_whole()
        self.traffic = Traffic(self.ca, key, MODEL)
        self.addCleanup(self.traffic.http.close)
        self.assertIn("Paris", self.traffic.answer())

    def deleted_pods_fail_no_request(self):
        # One second is too short for a drain.
        for agent, grace in zip(AGENTS, ([], ["--grace-period=1"]), strict=True):
            leader = until("a leader", lambda: izar("status")["leader"])
            for role, pod in (("the leader", CONTROLLERS[int(leader[1:]) - 1]), ("an agent", agent)):
                with self.traffic.during(" ".join([f"deleting {role}", *grace])):
                    self.replace(pod, *grace)
        self.assert_nothing_is_lost()

    def replace(self, pod, *options):
        old = get(f"pod/{pod}")["metadata"]["uid"]
        kubectl("delete", f"pod/{pod}", *options)
        until("a new pod", lambda: get(f"pod/{pod}")["metadata"]["uid"] != old)
        until("it is ready", lambda: kubectl("wait", "--for=condition=Ready", f"pod/{pod}"))
        wait_until_whole()

    def an_upgrade_of_all_pods_fails_no_request_and_imports_nothing(self):
        # An import would now fail.
        (self.models / "first").rename(self.models / "second")
        newer = f"{IMAGE}-newer"
        run("ctr", "--namespace", "k8s.io", "images", "tag", IMAGE, newer)
        create("RuntimeClass", "cards", api="node.k8s.io/v1", handler="runc")
        agent = {
            "runtimeClassName": "cards",
            "config": '[labels]\nrack = "r7"\n',
            "env": [{"name": "NCCL_DEBUG", "value": "WARN"}],
        }
        old = pod_ids()

        with self.traffic.during("upgrading all pods"):
            upgrade({"image": newer, "model": {"maxBatchSize": 8, "options": "--max-context 256"}, "agent": agent})
            wait_until_whole(max_batch=8, max_context=256)
        self.assertFalse(old & pod_ids())
        self.assert_nothing_is_lost()

    def agents_have_their_settings_and_shared_memory(self):
        self.assertEqual([agent["labels"]["rack"] for agent in izar("agents", "list")["agents"]], ["r7", "r7"])
        self.assertEqual(get(f"pod/{AGENTS[0]}")["spec"]["runtimeClassName"], "cards")
        self.assertEqual(kubectl("exec", AGENTS[0], "--", "printenv", "NCCL_DEBUG"), "WARN")
        fill = "fallocate --length 256M /dev/shm/test && rm /dev/shm/test && stat --file-system --format=%T /dev/shm"
        self.assertEqual(kubectl("exec", AGENTS[0], "--", "sh", "-c", fill), "tmpfs")

    def a_wrong_setting_stops_one_agent_until_it_is_corrected(self):
        with self.traffic.during("a wrong setting and its correction"):
            helm("upgrade", {"agent": {"config": "[engine]\nthraeds = 1\n"}}, "--reuse-values")
            until("the reason in the log", lambda: "thraeds" in kubectl("logs", AGENTS[1]))
            self.assertNotIn("thraeds", kubectl("exec", AGENTS[0], "--", "cat", "/etc/izar/agent.toml"))
            upgrade({"agent": {"config": ""}})
            wait_until_whole()

    def a_new_path_is_imported(self):
        # Another revision, with the same answers.
        config = self.models / "second/config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 4096}))
        (self.models / "second/SHA256SUMS").unlink()
        old = deployment()["revision"]

        with self.traffic.during("upgrading the model"):
            upgrade({"model": {"path": "/models/second"}})
            until("a new revision", lambda: deployment()["revision"] != old)
            wait_until_whole()

    def a_new_installation_finds_all_that_was_stored(self):
        values = json.loads(run("helm", "get", "values", "izar", "--namespace", "izar", "--output", "json"))
        run("helm", "uninstall", "izar", "--namespace", "izar")
        until("no pod is left", lambda: not pod_ids())
        helm("install", values, "--wait")
        wait_until_whole()
        self.assertIn("Paris", self.traffic.answer())
        self.assert_nothing_is_lost()

    def assert_nothing_is_lost(self):
        self.assertTrue(self.traffic.files)
        self.assertEqual(self.traffic.read_files(), self.traffic.files)
        print(f"all {len(self.traffic.files)} files are intact", flush=True)
