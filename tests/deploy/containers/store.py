"""An S3-compatible store over HTTPS: moto, on this machine's address in a network of containers."""

import socket
import subprocess
import sys
import tempfile

import boto3
from servers import until

PLACE = "s3://backups/izar"


def free_port(address="127.0.0.1"):
    with socket.create_server((address, 0)) as listener:
        return listener.getsockname()[1]


class Store:
    """`environment` tells `izar` where it is, and `ca` is the certificate to trust."""

    def __init__(self, test, address, programs):
        pki = test.enterContext(tempfile.TemporaryDirectory())
        issue = ("issue", "--role", "api", "--node", "store", "--host", address)
        for command in (("init",), issue):
            izar = [programs / "izar", "pki", *command, "--dir", pki, "--cluster", "store"]
            subprocess.run(izar, check=True, stdout=subprocess.DEVNULL)
        with open(f"{pki}/ca.pem", encoding="ascii") as ca:
            self.ca = ca.read()

        port = free_port(address)
        url = f"https://{address}:{port}"
        self.environment = {"AWS_ENDPOINT_URL": url, "AWS_ACCESS_KEY_ID": "izar", "AWS_SECRET_ACCESS_KEY": "secret"}
        options = ("-H", address, "-p", str(port), "-c", f"{pki}/store.pem", "-k", f"{pki}/store.key")
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        server = test.enterContext(subprocess.Popen([sys.executable, "-m", "moto.server", *options], **quiet))
        test.addCleanup(server.kill)
        until("the store listens", lambda: listens(address, port))

        access = {"aws_access_key_id": "izar", "aws_secret_access_key": "secret", "region_name": "us-east-1"}
        self.s3 = boto3.client("s3", endpoint_url=url, verify=f"{pki}/ca.pem", **access)
        test.addCleanup(self.s3.close)

    def create_bucket(self):
        self.s3.create_bucket(Bucket="backups")

    def backups(self):
        """The complete names of the backups, oldest first."""
        objects = self.s3.list_objects_v2(Bucket="backups").get("Contents", [])
        return sorted(f"s3://backups/{one['Key']}" for one in objects if one["Key"].endswith(".izarbak"))


def listens(address, port):
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0
