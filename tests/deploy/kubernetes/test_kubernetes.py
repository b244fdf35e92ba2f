"""The chart in a real Kubernetes: a new installation with a real model, and one that began with the last release."""

import json
import os
import shutil
import unittest

from cluster import (
    IMAGE,
    OLD_CHART,
    OLD_IMAGE,
    RESOURCES,
    Failed,
    create,
    create_model_volume,
    create_secrets,
    create_volume,
    firewall,
    get,
    helm,
    installation,
    kubectl,
    run,
    until,
    watching,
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
READY = '.status.conditions[?(@.type=="Ready")].status'
# Between pods, only the ports that the guide names.
GUIDE_FIREWALL = (
    "FORWARD -t mangle -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
    "FORWARD -t mangle -p udp -m multiport --dports 7443,7444 -j ACCEPT",
    "FORWARD -t mangle -p tcp -m multiport --dports 7443,7445,8443 -j ACCEPT",
    "FORWARD -t mangle -j DROP",
)


def izar(*arguments):
    return until("an answer", lambda: json.loads(kubectl("exec", "service/izar", "--", "izar", "--json", *arguments)))


def deployment():
    return {one["name"]: one for one in izar("models", "list")["deployments"]}.get(MODEL, {})


def status_of(pod):
    return json.loads(kubectl("exec", pod, "--", "izar", "--json", "status"))


def pod_ids():
    return {pod["metadata"]["uid"] for pod in get("pods", "--selector=statefulset.kubernetes.io/pod-name")["items"]}


def failed_probes(uid):
    events = get("events", f"--field-selector=involvedObject.uid={uid}")["items"]
    return sum(event["count"] for event in events if "has not rejoined" in event["message"])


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

    def test_a_model_serves_through_deleted_pods_and_upgrades(self):
        with installation():
            # These flows are never redirected, as if they had begun before kube-proxy's rules.
            with firewall("PREROUTING -t nat -p udp --sport 7443 -j ACCEPT"):
                self.a_missing_model_fails_the_installation_but_controllers_are_ready()
            self.the_next_upgrade_imports_it_without_new_pods()
            self.an_installed_model_answers_through_the_service()
            self.deleted_pods_fail_no_request()
            self.an_upgrade_of_all_pods_fails_no_request_and_imports_nothing()
            self.agents_have_their_settings_and_shared_memory()
            self.a_wrong_setting_stops_one_agent_until_it_is_corrected()
            self.a_new_path_is_imported()
            self.a_new_installation_finds_all_that_was_stored()

    def test_the_last_release_is_upgraded_behind_a_firewall(self):
        with installation(), firewall(*GUIDE_FIREWALL):
            self.an_upgrade_with_the_old_values_fails_no_request()
            self.a_replaced_controller_is_ready_only_once_it_has_rejoined()
            self.a_failed_import_fails_the_upgrade_but_no_request()
            self.no_stopped_pod_is_failed()

    def a_missing_model_fails_the_installation_but_controllers_are_ready(self):
        with self.assertRaisesRegex(Failed, "the model was not deployed"):
            helm("install", VALUES, "--wait")
        self.assert_controllers_are_ready()
        self.assertIn("check MODEL_PATH", kubectl("logs", CONTROLLERS[2]))

    def the_next_upgrade_imports_it_without_new_pods(self):
        shutil.copytree(os.environ["MODEL"], self.models / "first")
        old = pod_ids()
        upgrade({})
        self.assertTrue(deployment())
        self.assertEqual(pod_ids(), old)

    def an_installed_model_answers_through_the_service(self):
        self.connect()
        self.assertIn("Paris", self.traffic.answer())

    def connect(self):
        key = until("a key", lambda: kubectl("exec", CONTROLLERS[0], "--", "izar-container", "key"))
        wait_until_whole()
        self.traffic = Traffic(self.ca, key, MODEL)
        self.addCleanup(self.traffic.http.close)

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
            self.assertNotEqual(deployment()["revision"], old)
            wait_until_whole()

    def a_new_installation_finds_all_that_was_stored(self):
        values = json.loads(run("helm", "get", "values", "izar", "--namespace", "izar", "--output", "json"))
        run("helm", "uninstall", "izar", "--namespace", "izar")
        until("no pod is left", lambda: not pod_ids())
        helm("install", values, "--wait")
        wait_until_whole()
        self.assertIn("Paris", self.traffic.answer())
        self.assert_nothing_is_lost()

    def an_upgrade_with_the_old_values_fails_no_request(self):
        echo = {"name": MODEL, "volume": VALUES["model"]["volume"]}
        helm("install", VALUES | {"image": OLD_IMAGE, "model": echo}, "--wait", chart=OLD_CHART)
        self.connect()
        old_level = izar("status")["level"]

        with self.traffic.during("upgrading the last release"):
            upgrade({"image": IMAGE})
            self.assertEqual([status_of(pod)["rejoined"] for pod in CONTROLLERS], [True] * 3)
            wait_until_whole()
        until("a higher level", lambda: izar("status")["level"] > old_level)
        self.assert_nothing_is_lost()

    def a_replaced_controller_is_ready_only_once_it_has_rejoined(self):
        # For such a project, /readyz needs no leader.
        izar("projects", "set", "default", "--available", "true")
        pod, *others = CONTROLLERS
        service = get("service/izar-c1")["spec"]["clusterIP"]
        sources = ",".join(get(f"pod/{other}")["status"]["podIP"] for other in others)

        with watching(READY) as readiness, firewall(f"PREROUTING -t raw -s {sources} -d {service} -j DROP"):
            kubectl("delete", f"pod/{pod}")
            until("agents reach it", lambda: any(agent["connected"] for agent in status_of(pod)["agents"]))
            uid = get(f"pod/{pod}")["metadata"]["uid"]
            until("the kubelet has asked often", lambda: failed_probes(uid) >= 10)
            self.assertNotIn("True", readiness()[uid])
        self.assert_controllers_are_ready()
        self.assertTrue(status_of(pod)["rejoined"])

    def a_failed_import_fails_the_upgrade_but_no_request(self):
        (self.models / "broken.gguf").write_text("no model")
        # The next step needs the containers for backups, but no store.
        store = ("AWS_ENDPOINT_URL=https://127.0.0.1:1", "AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test")
        kubectl("create", "secret", "generic", "izar-backup", *(f"--from-literal={one}" for one in store))
        with self.traffic.during("a failed import"), self.assertRaisesRegex(Failed, "the model was not deployed"):
            upgrade({"model": {"path": "/models/broken.gguf"}, "backup": {"to": "s3://backups/izar"}})
        self.assert_controllers_are_ready()
        wait_until_whole()

    def no_stopped_pod_is_failed(self):
        pods = pod_ids()
        with watching(".status.phase") as phases:
            run("helm", "uninstall", "izar", "--namespace", "izar")
            until("all have ended", lambda: all(phases().get(uid, ["Running"])[-1] != "Running" for uid in pods))
            self.assertEqual([phases()[uid][-1] for uid in pods], ["Succeeded"] * 5)

    def assert_controllers_are_ready(self):
        until("controllers are ready", lambda: kubectl("wait", "--for=condition=Ready", "pods", *CONTROLLERS))

    def assert_nothing_is_lost(self):
        self.assertTrue(self.traffic.files)
        self.assertEqual(self.traffic.read_files(), self.traffic.files)
        print(f"all {len(self.traffic.files)} files are intact", flush=True)
