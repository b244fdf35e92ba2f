"""Where Kubernetes' scheduler puts the chart's pods. These nodes have no kubelet, so nothing runs on them."""

import re
import unittest

import yaml
from cluster import CHART, create, get, helm, installation, kubectl, run, until

ZONE = "topology.kubernetes.io/zone"
GUIDE = CHART.parents[1] / "docs/containers.md"
# Nodes without a kubelet are tainted as not ready.
ON_EMPTY_NODES = {"nodeSelector": {"test": "placement"}, "tolerations": [{"operator": "Exists"}], "storageClass": "any"}


def guide_values(word):
    """The controllers' values in the guide's first example with this word."""
    blocks = re.findall(r"(?s)```yaml\n(.*?)```", GUIDE.read_text())
    return yaml.safe_load(next(block for block in blocks if word in block))["controller"]


def pods(component):
    return get("pods", f"--selector=app.kubernetes.io/component={component}")["items"]


def nodes_of(component):
    return sorted(pod["spec"]["nodeName"] for pod in pods(component) if "nodeName" in pod["spec"])


def is_refused(component, reason):
    conditions = [one for pod in pods(component) for one in pod["status"].get("conditions", [])]
    return any(reason in one.get("message", "") for one in conditions)


class Placement(unittest.TestCase):
    def setUp(self):
        kubectl("create", "namespace", "izar")
        self.enterContext(installation())
        volume = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "100Gi"}, "storageClassName": "any"}
        for number in range(5):
            name = f"anywhere-{id(self)}-{number}"
            create("PersistentVolume", name, spec=volume | {"hostPath": {"path": "/unused"}})

    def add_node(self, name, zone, pool="izar"):
        create("Node", name, status={"capacity": {"cpu": "64", "memory": "512Gi", "pods": "100"}})
        self.addCleanup(kubectl, "delete", "node", name)
        labels = ("test=placement", f"kubernetes.io/hostname={name}", f"{ZONE}={zone}", f"pool={pool}")
        kubectl("label", "node", name, *labels)

    def install(self, controller, agent):
        values = {"controller": ON_EMPTY_NODES | controller, "agent": ON_EMPTY_NODES | agent, "model": {"wait": False}}
        helm("install", values)
        self.addCleanup(kubectl, "delete", "pods", "--all", "--force")
        self.addCleanup(run, "helm", "uninstall", "izar", "--namespace", "izar")

    def test_the_guides_controllers_never_share_a_node_but_pods_with_default_values_may(self):
        self.add_node("n1", "a")
        self.install(guide_values("claimName"), {})
        until("both agents share the node", lambda: nodes_of("agent") == ["n1", "n1"])
        until("controllers wait", lambda: is_refused("controller", "anti-affinity"))
        self.assertEqual(nodes_of("controller"), ["n1"])

        self.add_node("n2", "a")
        self.add_node("n3", "a")
        until("each has its own node", lambda: nodes_of("controller") == ["n1", "n2", "n3"])

    def test_zones_affinity_and_priority_are_followed(self):
        for name in ("a1", "a2", "a3", "b1"):
            self.add_node(name, name[0])
        self.add_node("c1", "c", pool="other")
        create("PriorityClass", "izar", api="scheduling.k8s.io/v1", value=1000)
        self.addCleanup(kubectl, "delete", "priorityclass", "izar")
        # Zone b has no room, so only the constraint keeps further pods out of zone a.
        full = '{"status": {"allocatable": {"pods": "0"}}}'
        kubectl("patch", "node/b1", "--subresource=status", "--patch", full)
        values = guide_values("topologySpreadConstraints")
        self.install(values, values)

        def zones(component):
            return [node[0] for node in nodes_of(component)]

        for component in ("controller", "agent"):
            until("pods wait", lambda component=component: is_refused(component, "topology spread"))
            self.assertEqual(zones(component), ["a"])
            self.assertEqual({pod["spec"]["priority"] for pod in pods(component)}, {1000})

        self.add_node("b2", "b")
        until("zones are even", lambda: (zones("controller"), zones("agent")) == (["a", "a", "b"], ["a", "b"]))
        self.assertEqual(len(set(nodes_of("controller"))), 3)
