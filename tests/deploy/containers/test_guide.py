"""Follows docs/containers.md with Docker, in a release of its own."""

import json
import os
import subprocess

from engine import docker
from reader import ROOT, Reader, free_ports, wait
from release import BASE, FOLDER, MODEL, UNPACKED
from store import Store

PROJECT = "izar-test-guide"
IMAGE = "izar/test:guide"
CUDA_IMAGE = "izar/test:guide-cuda"
OWN_BASE = "izar/test:guide-base"
LOCAL_CAS = "/usr/local/share/ca-certificates"
# Reserved for tests by RFC 2544.
NET = "198.18.14"
STORE_CA = "/etc/izar/secrets/store-ca.pem"


class Guide(Reader):
    def test_a_cluster_is_started_renewed_and_restored(self):
        self.prepare()
        self.follow(until="smtp-password")
        self.wait_for_model("echo")
        self.do("echo right > password.txt")
        self.follow(until="docker build")
        self.assertEqual(self.secret("smtp-password"), "right")

        self.do("cd ..")
        self.follow(until="renew")
        self.check_cuda_image()
        self.do("cd containers")

        old = self.secret("c1.pem")
        self.save("containers/.env", self.block("MODEL_NAME"))
        self.follow(until="--no-deps backup")
        self.assertEqual(self.printed.splitlines()[-1], self.quoted("upgrade: all"))
        self.assertNotEqual(self.secret("c1.pem"), old)
        self.back_up_and_restore()

    def prepare(self):
        # test_compose.py changes the release's copy meanwhile.
        parts = "'*/'{bin,share,containers,ansible}"
        self.do(f"tar -xzf {FOLDER}/izar-*.tar.gz --strip-components=1 --wildcards {parts}")
        ports = {f"IZAR_PORT_{number}": str(port) for number, port in enumerate(free_ports(3), 1)}
        self.variables |= {"COMPOSE_PROJECT_NAME": PROJECT, "IZAR_IMAGE": IMAGE, "IZAR_NET": NET, **ports}
        # pip needs them if this machine reaches PyPI through a proxy.
        docker("build", "--tag", OWN_BASE, "--file", "-", LOCAL_CAS, input=f"FROM {BASE}\nCOPY . {LOCAL_CAS}")
        self.variables |= {"BASE": OWN_BASE, "BUILDER": BASE, "IZAR_NOTICE_S": "1"}
        self.variables.setdefault("DOCKER_CONFIG", os.path.expanduser("~/.docker"))
        self.names = {
            ":8443": f":{ports['IZAR_PORT_1']}",
            "izar:cpu": IMAGE,
            "izar:cuda": CUDA_IMAGE,
            " izar_c": f" {PROJECT}_c",
            "docker build": "docker build --build-arg BASE --build-arg BUILDER",
            "/srv/models/SmolLM2-135M-Instruct": str(MODEL),
            "--max-context 4096": "--max-context 64",
            # This path is in a container, and must stay as it is.
            "/etc/izar/secrets": "/etc/izar/secrets",
        }
        self.addCleanup(docker, "rmi", "--no-prune", IMAGE, CUDA_IMAGE, OWN_BASE, check=False)
        remove = f"env -C {self.folder}/containers docker compose --profile backup down --volumes --timeout 0"
        self.do(remove)
        self.addCleanup(self.do, remove)

        self.open("containers")
        (self.list_models,) = (step for step in self.steps if step.code.startswith("curl"))

    def check_cuda_image(self):
        """The simulated card takes the place of the driver, which NVIDIA's container toolkit would add."""
        self.do(f"docker run --rm -w /opt/cuda {CUDA_IMAGE} ls -L lib/lib{{nvrtc,nccl}}.so include/cuda_fp16.h")
        self.do(f"docker run --rm {CUDA_IMAGE} ls /usr/local/share/izar/{{manual/index.html,THIRD-PARTY-NOTICES.txt}}")
        subprocess.run([ROOT / "tests/gpu/simulate", "true"], check=True)
        card = f"-v {ROOT}/target/gpu/lib/libcuda.so:/usr/lib/libcuda.so.1:ro -e FAKE_CARDS=A100:80:81920"
        card += " -e FAKE_VERSION=12090 -e IZAR_CARD_TIMEOUT_S=3600"
        model = "--model /model --max-batch 1 --max-context 48"
        run = f"docker run --rm --read-only --tmpfs /tmp {card} -v {MODEL}:/model:ro {CUDA_IMAGE}"
        _, printed = self.shell(f"{run} izar-agent probe --device cuda:0 --kernels {model}")
        # `.ci/run --long` builds them with it.
        has_cuda = json.loads((UNPACKED / "programs.json").read_text())["cuda"]
        self.assertRegex(printed, r"(?s)NVRTC 12\.9.*all checks passed" if has_cuda else "built without cuda")

    def back_up_and_restore(self):
        store = Store(self, f"{NET}.1", UNPACKED / "bin")
        store.create_bucket()
        self.save("store-ca.pem", store.ca)
        self.do("docker compose run --rm -T secrets secret store-ca.pem < ../store-ca.pem")
        # These replace the page's values in .env.
        self.variables |= store.environment | {"IZAR_BACKUP_CA": STORE_CA}
        self.save("containers/.env", self.block("MODEL_NAME") + self.block("COMPOSE_PROFILES"))
        self.follow(until="backup list")
        wait("a backup", store.backups)
        self.names["NAME.izarbak"] = store.backups()[0].rpartition("/")[2]
        self.follow(until="compose cp")
        self.assertIn(self.names["NAME.izarbak"], self.printed)

        self.names["-e AWS_ENDPOINT_URL"] = f"-e SSL_CERT_FILE={STORE_CA} -e AWS_ENDPOINT_URL"
        self.follow()
        self.assertEqual(self.do("cat izar-secrets/master-key"), self.secret("master-key"))
        self.wait_for("docker compose exec c1 izar status | grep 'life 2'")
        self.wait_for_model("smol")

    def wait_for_model(self, name):
        self.wait_for(f"""{self.localize(self.list_models.code)} | grep '"id":"{name}"'""")

    def secret(self, name):
        return self.do(f"docker compose exec c1 cat /etc/izar/secrets/{name}")
