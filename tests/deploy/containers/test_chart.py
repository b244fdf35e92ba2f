"""The Helm chart: checked by Helm and against Kubernetes' schemas, and its pods run in Docker (see pods.py)."""

import json
import os
import pathlib
import shutil
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor

import helm_python as helm
import kubernetes_validate
import yaml
from clients import CONFIG, Api, load, wait_until_all_serve
from engine import docker
from pods import NET, Namespace
from release import CONTAINERS, IMAGE, MODEL, UNPACKED
from servers import until
from store import PLACE, Store

CHART = str(CONTAINERS / "chart")
MODELS = {"hostPath": {"path": str(MODEL)}}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
NO_DATABASE = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "database"}}}
PLACEMENT = {
    "separateNodes": True,
    "topologySpreadConstraints": [{"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}],
    "affinity": {"podAntiAffinity": {REQUIRED: [NO_DATABASE]}},
    "priorityClassName": "high",
}
# Every optional part of the templates.
EVERYTHING = {
    "model": {"path": "/models/m.gguf", "volume": {"persistentVolumeClaim": {"claimName": "m"}}, "maxBatchSize": 64},
    "controller": {"clusterIPs": ["10.0.0.1", "10.0.0.2", "10.0.0.3"], "extraSecrets": ["x"], "storageClass": "ssd"},
    "agent": {
        **PLACEMENT,
        "gpus": 2,
        "resources": {"limits": {"memory": "64Gi"}},
        "runtimeClassName": "nvidia",
        "config": "[engine]\nthreads = 4\n",
        "env": [{"name": "NCCL_DEBUG", "value": "WARN"}],
    },
    "service": {"type": "LoadBalancer", "externalTrafficPolicy": "Local"},
    "backup": {"to": PLACE, "restore": [f"{PLACE}/x.izarbak", "--incarnation", 3]},
}


def render(values):
    """The objects, by kind and name."""
    with helm.Chart.load(CHART) as chart:
        files = chart.render(values, name="izar", namespace="izar")
    texts = [text for name, text in files.items() if name.endswith(".yaml")]
    return {(one["kind"], one["metadata"]["name"]): one for text in texts for one in yaml.safe_load_all(text) if one}


def main_container(objects, name):
    return objects["StatefulSet", name]["spec"]["template"]["spec"]["containers"][0]


class Templates(unittest.TestCase):
    def test_helm_has_no_objection(self):
        for values in ({}, EVERYTHING):
            report = helm.lint(CHART, values, strict=True, kube_version="v1.37.0")
            self.assertEqual(report["total_charts_linted"], 1)
            self.assertFalse(report["errors"], report)

    def test_objects_are_valid_for_old_and_new_kubernetes(self):
        for values, count in (({}, 11), (EVERYTHING, 12), ({"model": {"wait": False}}, 9)):
            objects = render(values)
            self.assertEqual(len(objects), count)
            for one in objects.values():
                for version in ("1.25", "1.37"):
                    kubernetes_validate.validate(one, version, strict=True)

    def test_the_guides_provider_gets_its_proxy_and_its_secrets(self):
        guide = (CONTAINERS.parent / "docs/engines.md").read_text().split('<a id="hosted">')[1]
        objects = render(yaml.safe_load(guide.split("```yaml\n")[1].split("```")[0]))
        settings = objects["ConfigMap", "izar-controller"]["data"]["values.toml"]
        self.assertIn('\nproxy_password_file = "credential:proxy.secret"\n', settings)
        volumes = objects["StatefulSet", "izar-controller"]["spec"]["template"]["spec"]["volumes"]
        [secrets] = [one["projected"]["sources"] for one in volumes if one["name"] == "secrets"]
        self.assertIn({"secret": {"name": "izar-providers"}}, secrets)

    def test_gpus_memory_model_and_batch_size_reach_the_pods(self):
        objects = render(EVERYTHING)
        limits = main_container(objects, "izar-agent")["resources"]["limits"]
        self.assertEqual(limits, {"memory": "64Gi", "nvidia.com/gpu": 2})
        environment = {one["name"]: one["value"] for one in main_container(objects, "izar-controller")["env"]}
        self.assertEqual((environment["MODEL_PATH"], environment["MAX_BATCH_SIZE"]), ("/models/m.gguf", "64"))
        self.assertIn("--device cuda:0", environment["MODEL_OPTIONS"])

    def test_agents_get_shared_memory_a_runtime_class_settings_and_variables(self):
        objects = render(EVERYTHING)
        pod = objects["StatefulSet", "izar-agent"]["spec"]["template"]["spec"]
        self.assertIn({"name": "shm", "emptyDir": {"medium": "Memory"}}, pod["volumes"])
        self.assertIn({"name": "shm", "mountPath": "/dev/shm"}, pod["containers"][0]["volumeMounts"])
        self.assertEqual(pod["runtimeClassName"], "nvidia")
        self.assertEqual(objects["ConfigMap", "izar-agent"]["data"]["values.toml"], EVERYTHING["agent"]["config"])
        self.assertIn({"name": "NCCL_DEBUG", "value": "WARN"}, pod["containers"][0]["env"])

    def test_an_operators_anti_affinity_does_not_replace_separate_nodes(self):
        objects = render({"controller": PLACEMENT})
        statefulset = objects["StatefulSet", "izar-controller"]["spec"]
        siblings = {"topologyKey": "kubernetes.io/hostname", "labelSelector": statefulset["selector"]}
        affinity = statefulset["template"]["spec"]["affinity"]
        self.assertEqual(affinity, {"podAntiAffinity": {REQUIRED: [NO_DATABASE, siblings]}})
        # It must fit beside three controllers on three nodes.
        self.assertEqual(objects["Job", "izar-model"]["spec"]["template"]["spec"]["affinity"], {})

    def test_a_value_of_the_wrong_type_is_named(self):
        for name, value in {
            "backup.everySeconds": "1h",
            "backup.incremental": "no",
            "controller.drainSeconds": "5m",
            "controller.affinity": "hard",
            "agent.topologySpreadConstraints": {"maxSkew": 1},
            "agent.priorityClassName": {"name": "high"},
            "model.wait": 0,
            "model.options": ["--split", 8],
            "model.volume": "models",
            "agent.replicas": "two",
            "agent.gpus": True,
            "agent.env": {"NCCL_DEBUG": "WARN"},
            "controller.config": {"log": {"level": "debug"}},
            "controller.extraSecrets": "store-ca",
        }.items():
            table, key = name.split(".")
            with self.subTest(name), self.assertRaisesRegex(Exception, f"{name} is .*; found"):
                render({table: {key: value}})

    def test_quoted_numbers_and_switches_mean_what_they_say(self):
        plain = {"to": PLACE, "everySeconds": 2592000, "incremental": False}
        quoted = {"to": PLACE, "everySeconds": "2592000", "incremental": "false"}
        self.assertEqual(render({"backup": quoted}), render({"backup": plain}))
        model = EVERYTHING["model"]
        self.assertEqual(render({"model": model, "agent": {"gpus": "0"}}), render({"model": model}))

    def test_blank_values_keep_their_defaults(self):
        for blank in (None, ""):
            controller = dict.fromkeys(("drainSeconds", "noticeSeconds", "config", "clusterIPs", "extraSecrets"), blank)
            values = {"controller": controller, "agent": {"gpus": blank}, "backup": {"to": PLACE, "everySeconds": blank}}
            self.assertEqual(render(values), render({"backup": {"to": PLACE}}))

    def test_the_model_s_options_may_have_quotes_and_several_lines(self):
        objects = render({"model": {"options": '--engine-option x={"a":1}\n--split 2'}})
        expected = {"name": "MODEL_OPTIONS", "value": '--engine-option x={"a":1} --split 2'}
        self.assertIn(expected, main_container(objects, "izar-controller")["env"])

    def test_the_model_s_options_may_name_the_device(self):
        options = "--device cuda --split auto"
        objects = render(EVERYTHING | {"model": EVERYTHING["model"] | {"options": options}})
        self.assertIn({"name": "MODEL_OPTIONS", "value": options}, main_container(objects, "izar-controller")["env"])

    def test_controllers_reach_each_other_before_they_are_ready(self):
        objects = render({})
        self.assertEqual(objects["StatefulSet", "izar-controller"]["spec"]["podManagementPolicy"], "Parallel")
        for name in ("izar-c1", "izar-c2", "izar-c3"):
            service = objects["Service", name]["spec"]
            self.assertTrue(service["publishNotReadyAddresses"])
            self.assertEqual({port["protocol"] for port in service["ports"] if port["port"] == 7443}, {"TCP", "UDP"})

    def test_the_api_can_keep_the_addresses_of_clients(self):
        self.assertEqual(render(EVERYTHING)["Service", "izar"]["spec"]["externalTrafficPolicy"], "Local")
        self.assertNotIn("externalTrafficPolicy", render({})["Service", "izar"]["spec"])
        with self.assertRaisesRegex(helm.HelmError, "NodePort or LoadBalancer"):
            render({"service": {"externalTrafficPolicy": "Local"}})

    def test_values_that_cannot_work_are_named(self):
        with self.assertRaisesRegex(helm.HelmError, "model.volume is not"):
            render({"model": {"path": "/models/m.gguf"}})
        with self.assertRaisesRegex(helm.HelmError, "agent.separateNodes is true or false"):
            render({"agent": {"separateNodes": "false"}})
        with self.assertRaisesRegex(helm.HelmError, "three addresses"):
            render({"controller": {"clusterIPs": ["10.0.0.1"]}})
        with self.assertRaisesRegex(helm.HelmError, "must be s3://"):
            render({"backup": {"to": "backups/izar"}})
        with self.assertRaisesRegex(helm.HelmError, "everySeconds must be at least 1"):
            render({"backup": {"to": PLACE, "everySeconds": 0}})
        with self.assertRaisesRegex(helm.HelmError, "model is a table"):
            render({"model": None})
        with self.assertRaisesRegex(helm.HelmError, "a list of tables"):
            render({"agent": {"topologySpreadConstraints": ["zone"]}})

    def test_misspelt_values_are_named(self):
        def notes(values):
            with helm.Chart.load(CHART) as chart:
                return chart.render(values, name="izar", namespace="izar")["izar/templates/NOTES.txt"]

        self.assertNotIn("WARNING", notes({}))
        self.assertNotIn("no effect", notes(EVERYTHING))
        slips = {"agent": {"gpu": 1}, "backups": {"to": PLACE}, "controller": {"replicas": 5}}
        self.assertIn("spelling: agent.gpu, backups, controller.replicas\n", notes(slips))
        self.assertIn("echo answers under the name r1.", notes({"model": {"name": "r1", "volume": MODELS}}))


class Stopping(unittest.TestCase):
    def test_a_service_that_still_waits_for_controllers_stops_with_success(self):
        variables = ("--env=IZAR_CONTROLLERS=absent", "--env=IZAR_NODE=n1", f"--env=IZAR_BACKUP_TO={PLACE}")
        for service in ("controller", "agent", "backup"):
            container = docker("run", "--detach", "--network=none", *variables, IMAGE, service)
            self.addCleanup(docker, "rm", "--force", container)
            until("it waits", lambda: "sleep" in docker("top", container))  # noqa: B023 - called at once
            docker("stop", "-t", 30, container)
            self.assertEqual(docker("wait", container), "0", service)


class Pods(unittest.TestCase):
    """One installation, from a wrong model through an update and a restore to hung daemons."""

    def setUp(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.namespace = Namespace(folder, create_secrets(folder / "secrets"))
        self.addCleanup(self.namespace.clear)

        self.store = Store(self, f"{NET}.1", UNPACKED / "bin")
        self.store.create_bucket()
        self.namespace.secrets["store-ca"] = {"store-ca.pem": self.store.ca}
        trust = {"SSL_CERT_FILE": "/etc/izar/secrets/store-ca.pem"}
        self.namespace.secrets["izar-backup"] = self.store.environment | trust

        controller = {"config": CONFIG, "noticeSeconds": 1, "extraSecrets": ["store-ca"]}
        controller["consoleOrigins"] = ["https://c1.example", "https://c2.example"]
        self.values = {"image": IMAGE, "controller": controller}

    def apply(self, **values):
        """Like `helm upgrade`, but replaces no pod yet."""
        self.values |= values
        self.namespace.objects = render(self.values)
        self.controllers, self.agents = self.namespace.pods("izar-controller"), self.namespace.pods("izar-agent")

    def wait_until_ready(self, pods):
        for pod in pods:
            # Liveness is last, because a controller passes that also before it listens.
            for probe in (name for name in ("startup", "readiness", "liveness") if f"{name}Probe" in pod.main):
                until(f"the {probe} probe of {pod.name}", lambda: pod.passes(probe))  # noqa: B023 - called at once

    def izar(self, *arguments):
        return json.loads(self.controllers[0].exec("izar", "--json", *arguments))

    def test_pods_start_update_and_restore(self):
        self.pods_become_ready_although_the_model_is_missing()
        self.the_first_updated_pod_corrects_the_model()
        self.an_update_fails_no_request()
        self.a_backup_restores_empty_controllers()
        self.only_a_new_source_or_a_removed_model_is_imported()
        self.an_agent_whose_worker_does_not_start_is_not_ready()
        self.a_daemon_that_hangs_is_not_alive()

    def pods_become_ready_although_the_model_is_missing(self):
        self.apply(model={"path": "/models/missing.gguf", "volume": MODELS})
        for pod in self.controllers + self.agents:
            pod.create()
        for agent in self.agents:
            agent.start()
            until("the agent runs", lambda: agent.passes("liveness"))  # noqa: B023
            self.assertFalse(agent.passes("readiness"), "it has no controller")
        for controller in self.controllers:
            self.assertFalse(self.controllers[0].passes("readiness"), "it has no quorum")
            controller.start()
            self.assertTrue(controller.passes("liveness"), "it may wait for the others")
        self.wait_until_ready(self.controllers + self.agents)

        def log():
            merged = {"capture_output": False, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            return docker("logs", self.controllers[2].container(), **merged)

        until("the reason in the log", lambda: "check MODEL_PATH" in log())
        ca = self.namespace.secrets["izar-controllers"]["ca.pem"]
        key = self.controllers[0].exec("izar-container", "key")
        self.api = Api([f"https://{pod.address}:8443" for pod in self.controllers], ca, key)
        self.assertFalse(any(map(self.api.is_ready, self.api.origins)))
        console = self.api.get(self.api.origins[0], "/console")
        self.assertIn("https://c2.example", console.headers["Content-Security-Policy"])
        self.assertIn("<title>The Izar manual", self.api.get(self.api.origins[0], "/manual/").text)

    def the_first_updated_pod_corrects_the_model(self):
        self.apply(model={"maxBatchSize": 9, "volume": MODELS})
        self.assertEqual(self.controllers[-1].stop(), 0)
        self.controllers[-1].start()
        wait_until_all_serve(self.api)
        until("two replicas", lambda: self.izar("status")["deployments"][0]["ready"] == 2)
        self.assertEqual(self.izar("models", "list")["deployments"][0]["max_batch"], 9)

    def an_update_fails_no_request(self):
        self.izar("models", "scale", "echo", "3")
        old = (self.controllers, self.agents)
        self.apply(backup={"to": PLACE, "everySeconds": 1})
        endpoints = set(self.api.origins)

        def update(old_pods, new_pods):
            for before, after in zip(reversed(old_pods), reversed(new_pods), strict=True):
                # A Service stops using a pod when its deletion begins, and uses it again when it is ready.
                endpoint = {f"https://{after.address}:8443"} & endpoints
                endpoints.difference_update(endpoint)
                self.assertEqual(before.stop(), 0)
                after.start()
                self.wait_until_ready([after])
                endpoints.update(endpoint)

        # Kubernetes updates both StatefulSets at the same time.
        with load(self.api.balanced(lambda origin: origin in endpoints)), ThreadPoolExecutor() as pool:
            list(pool.map(update, old, (self.controllers, self.agents)))
        self.assertEqual(self.izar("status")["deployments"][0]["wanted"], 3, "a restart undid an operator's change")

    def a_backup_restores_empty_controllers(self):
        backup = until("a backup", self.store.backups)[-1]
        for pod in self.controllers:
            pod.remove()
            shutil.rmtree(pod.folder)
        self.apply(backup={"restore": [backup]})
        for pod in self.controllers:
            pod.start()
        wait_until_all_serve(self.api)
        self.assertTrue(self.api.answer(self.api.origins, tokens=3))

        # The value is still set, but a controller that has data keeps it.
        self.controllers[0].remove()
        self.controllers[0].start()
        self.wait_until_ready(self.controllers)

    def only_a_new_source_or_a_removed_model_is_imported(self):
        def deploy(*settings):
            """What it prints, whether it succeeds or not."""
            command = ("env", "MODEL_NAME=tiny", "MODEL_PATH=/models", *settings, "izar-container", "deploy")
            return self.controllers[-1].exec("sh", "-c", '"$@" 2>&1 || true', "sh", *command)

        def tiny():
            return {one["name"]: one for one in self.izar("models", "list")["deployments"]}["tiny"]

        self.assertRegex(deploy("MODEL_OPTIONS=--wrong"), "(?s)is registered.*check MAX_BATCH_SIZE and MODEL_OPTIONS")
        for setting, field, value in (
            ("MODEL_OPTIONS=--max-context 64", "max_context", 64),
            ("MODEL_REPLICAS=1", "wanted", 1),
            ("MAX_BATCH_SIZE=3", "max_batch", 3),
        ):
            self.assertNotIn("is registered", deploy(setting))
            self.assertEqual(tiny()[field], value)
        self.assertIn("check MODEL_PATH", deploy("MODEL_PATH=/models/missing.gguf"))

        revision = tiny()["revision"]
        self.izar("models", "undeploy", "tiny")
        until("its last worker has ended", lambda: self.izar("models", "remove", revision, "--yes") or True)
        self.assertIn("is registered", deploy())
        self.izar("models", "undeploy", "tiny")

    def an_agent_whose_worker_does_not_start_is_not_ready(self):
        self.wait_until_ready(self.agents)
        self.izar("models", "import", "/models", "--name", "broken")
        self.izar("models", "deploy", "broken", "--device", "wgpu", "--replicas", "2")
        until("the agent is not ready", lambda: not self.agents[0].passes("readiness"))
        self.assertTrue(self.agents[0].passes("liveness"))
        self.izar("models", "undeploy", "broken")
        self.wait_until_ready(self.agents)

    def a_daemon_that_hangs_is_not_alive(self):
        for hung, healthy in (self.agents, self.controllers[:2]):
            hung.exec("sh", "-c", "kill -STOP $(grep -lzx -e '--confi[g]' /proc/[0-9]*/cmdline | cut -d/ -f3)")
            until("the liveness probe fails", lambda: not hung.passes("liveness"))  # noqa: B023
            self.assertTrue(healthy.passes("liveness"))


def create_secrets(folder):
    """The two Secrets, made as in docs/containers.md."""
    folder.mkdir()
    hosts = " ".join(f"{NET}.{110 + ordinal}" for ordinal in range(3))
    options = ("--user", os.getuid(), "--volume", f"{folder}:/secrets", "--env", f"IZAR_API_HOSTS={hosts}")
    docker("run", "--rm", "--network", "none", *options, IMAGE, "secrets")
    return {
        f"izar-{name}": {file.name: file.read_text() for file in (folder / name).iterdir()}
        for name in ("controllers", "agents")
    }
