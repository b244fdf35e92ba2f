"""Runs the pods of rendered StatefulSets as Docker containers, with their own commands, mounts and probes.

This is not Kubernetes. A controller's Service is a network alias with a fixed address, so no packet passes through
kube-proxy, and resource limits are not applied. Files have the owners and modes that the kubelet gives them.
"""

import os
import shutil
import subprocess

from engine import docker

NETWORK = "izar-test-pods"
# Reserved for tests by RFC 2544.
NET = "198.18.12"


class Namespace:
    """`secrets`: the files of each Secret, by name. Volumes are folders below `folder`."""

    def __init__(self, folder, secrets):
        self.folder, self.secrets = folder, secrets
        self.objects = {}
        self.clear()
        docker("network", "create", "--internal", "--subnet", f"{NET}.0/24", "--label", NETWORK, NETWORK)

    def clear(self):
        if containers := docker("ps", "--all", "--quiet", "--filter", f"label={NETWORK}").split():
            docker("rm", "--force", *containers)
        docker("network", "rm", NETWORK, check=False)

    def pods(self, name):
        """The pods of a StatefulSet, as it is now."""
        statefulset = self.objects["StatefulSet", name]
        return [Pod(self, statefulset, ordinal) for ordinal in range(statefulset["spec"]["replicas"])]


class Pod:
    def __init__(self, namespace, statefulset, ordinal):
        self.namespace = namespace
        self.name = f"{statefulset['metadata']['name']}-{ordinal}"
        self.spec = statefulset["spec"]["template"]["spec"]
        self.claims = [claim["metadata"]["name"] for claim in statefulset["spec"]["volumeClaimTemplates"]]
        self.main = self.spec["containers"][0]
        self.folder = namespace.folder / self.name

        services = [one for (kind, _), one in namespace.objects.items() if kind == "Service"]
        selector = {"statefulset.kubernetes.io/pod-name": self.name}
        self.services = [one["metadata"]["name"] for one in services if one["spec"]["selector"] == selector]
        self.address = f"{NET}.{(110 if self.services else 120) + ordinal}"

    def container(self, container=None):
        return f"{NETWORK}-{self.name}-{(container or self.main)['name']}"

    def create(self):
        """Gives the pod its network and name, as the kubelet's sandbox container does, once for all its lives."""
        aliases = [f"--network-alias={name}" for name in self.services]
        network = ("--network", NETWORK, "--ip", self.address, "--hostname", self.name, *aliases)
        name = self.container({"name": "sandbox"})
        docker("run", "--detach", "--label", NETWORK, "--name", name, *network, self.main["image"], "sleep", "1h")

    def start(self):
        for claim in self.claims:
            self.make_folder(claim)
        for volume in self.spec["volumes"]:
            self.fill(volume)
        for container in self.spec.get("initContainers", []):
            docker("run", "--rm", *self.arguments(container))
        for container in self.spec["containers"]:
            docker("run", "--detach", *self.arguments(container))

    def stop(self):
        """Deletes the pod gracefully; returns the highest exit status of its containers."""
        if hook := self.main.get("lifecycle", {}).get("preStop"):
            self.exec(*hook["exec"]["command"])
        containers = [self.container(container) for container in self.spec["containers"]]
        docker("stop", "-t", self.spec["terminationGracePeriodSeconds"], *containers)
        status = max(map(int, docker("wait", *containers).split()))
        self.remove()
        return status

    def remove(self):
        docker("rm", "--force", *map(self.container, self.spec["containers"]))

    def exec(self, *command):
        return docker("exec", self.container(), *command)

    def passes(self, probe):
        probe = self.main[f"{probe}Probe"]
        limit_s = probe.get("timeoutSeconds", 1)
        try:
            docker("exec", self.container(), *probe["exec"]["command"], timeout=limit_s)
            return True
        except (RuntimeError, subprocess.TimeoutExpired):
            return False

    def make_folder(self, name):
        folder = self.folder / name
        folder.mkdir(parents=True, exist_ok=True)
        os.chown(folder, 0, self.spec["securityContext"]["fsGroup"])
        folder.chmod(0o2775)
        return folder

    def fill(self, volume):
        """Makes a volume that does not outlive its pod."""
        shutil.rmtree(self.folder / volume["name"], ignore_errors=True)
        folder = self.make_folder(volume["name"])
        files, mode = {}, 0o644
        if "hostPath" in volume:
            shutil.copytree(volume["hostPath"]["path"], folder, dirs_exist_ok=True)
        elif "configMap" in volume:
            files = self.namespace.objects["ConfigMap", volume["configMap"]["name"]]["data"]
        elif "projected" in volume:
            mode = volume["projected"]["defaultMode"]
            for source in volume["projected"]["sources"]:
                files |= self.namespace.secrets[source["secret"]["name"]]
        else:
            assert "emptyDir" in volume, volume
        for name, text in files.items():
            (folder / name).write_text(text)
            (folder / name).chmod(mode)

    def arguments(self, container):
        """For `docker run`."""
        pod, own = self.spec["securityContext"], container["securityContext"]
        arguments = ["--name", self.container(container), "--label", NETWORK]
        arguments += ["--network", f"container:{self.container({'name': 'sandbox'})}"]
        arguments += ["--user", f"{pod['runAsUser']}:{pod['runAsGroup']}"]
        arguments += [f"--read-only={own['readOnlyRootFilesystem']}"]
        arguments += [f"--cap-drop={name}" for name in own["capabilities"]["drop"]]

        environment = {}
        for source in container.get("envFrom", []):
            environment |= self.namespace.secrets[source["secretRef"]["name"]]
        environment |= {variable["name"]: variable["value"] for variable in container["env"]}
        arguments += [f"--env={name}={value}" for name, value in environment.items()]

        for mount in container["volumeMounts"]:
            access = "ro" if mount.get("readOnly") else "rw"
            arguments += [f"--volume={self.folder / mount['name']}:{mount['mountPath']}:{access}"]
        return [*arguments, container["image"], *container["args"]]
