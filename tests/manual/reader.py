"""A test that follows a guide as its reader would, in a folder of its own and beside `izar dev`.

It runs the page's own text, with three changes: paths such as /etc and /srv lie below that folder, ids and secrets are
those that earlier commands have printed, and `names` replaces the example's hosts and placeholders.
"""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

import forms
from steps import Step, blocks, read, steps

sys.path.append(str(Path(__file__).resolve().parents[1] / "python"))

from waiting import HANG_LIMIT_S, LONG_WORK_LIMIT_S, poll  # type: ignore[import-not-found]

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("IZAR", ROOT / "target/debug/izar")).resolve().parent
PYTHON = ROOT / "target/guides/bin/python"
# A command may download a model, or train one.
COMMAND_S: int = LONG_WORK_LIMIT_S
# These would change the machine. test_server_guides.py runs them on a server in a container.
NEEDS_SERVER = re.compile(r"(ansible-playbook|systemctl|systemd-\w+|journalctl|usermod|sudo|nvidia-smi) ")
# These only read, so they are repeated until they show what the page does.
READS = re.compile(
    r"izar (--json )?(status|doctor|usage|acts|explain|metrics|\w+ (list|logs|erasures)|audit (search|texts)"
    r"|(gpus|sites|objects|clock|master-key)$)"
)
SHOWS_FAILURE = re.compile(r"(?m)^(izar[\w-]*: (?!warning|note)|FAILURE |the object store fails)")
# Which of a worker's states `deploy --wait` sees depends on timing.
PROGRESS = re.compile(r"(?m)(^\S+\.\d+ on \w+: .*\n)+")
# A model that loads at once may serve before `deploy` has returned.
STARTING = re.compile(r"(?m) is starting( .*); see izar models list$")
# The verdict of `izar status` also judges this machine, for example by its free disk.
VERDICT = re.compile(r"(?m)^Healthy(: .*)")
SYSTEM_PATH = r"(?<![\w./])/(?:etc|srv|var|opt)/"
# Variables that a new reader would not have.
SETTINGS = re.compile(r"IZAR_(?!TEST_)|AWS_")
SECRET = "sk-izar-…"
CHAT = "izar chat --max-tokens 4 --once Hello"
LAST_REQUEST = "izar --json audit search --event turn_opened | jq -er '.records[0].request'"


class Reader(unittest.TestCase):
    # Whether commands run in a container, with the page's own paths and with those that change the machine.
    has_server = False
    command_s = COMMAND_S

    def setUp(self) -> None:
        subprocess.run([ROOT / "tests/harness/packages", "guides"], check=True)
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="izar-")))
        self.cluster = self.folder / "dev"
        for name in ("etc/izar/pki", "srv/backup", "srv/import", "srv/models", "var/lib/izar"):
            (self.folder / name).mkdir(parents=True)
        (self.folder / "docs").symlink_to(ROOT / "docs")
        # As at a terminal, where curl shows no progress.
        self.save(".curlrc", "no-progress-meter")
        self.variables = {name: value for name, value in os.environ.items() if not SETTINGS.match(name)}
        self.variables.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))
        self.variables |= dict.fromkeys(("HOME", "PWD", "XDG_RUNTIME_DIR"), str(self.folder))
        self.variables |= {
            "PATH": f"{PROGRAMS}:{PYTHON.parent}:{os.environ['PATH']}",
            "IZAR_SOCKET": str(self.cluster / "c1/admin.sock"),
            "PYTHONPATH": str(ROOT / "clients/python"),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        self.names = {"izar doctor": "izar doctor --config dev/c1/controller.toml --agent-config dev/a1/agent.toml"}
        self.steps: list[Step] = []
        self.printed = ""

    def tearDown(self) -> None:
        self.assertEqual([step.code for step in self.steps], [], "these steps were not followed")

    # The page

    def open(self, *parts: str) -> None:
        """Takes these parts of the manual as one page. steps.py says how they are named."""
        self.tearDown()
        self.page, self.text = ", ".join(parts), read(*parts)
        self.steps = [step for step in steps(self.text) if self.has_server or not NEEDS_SERVER.match(step.code)]
        self.assertTrue(self.steps)
        for step in self.steps:
            for varying, wildcards in ((PROGRESS, "…\n"), (STARTING, r" …\1…"), (VERDICT, r"…\1…")):
                step.output = step.output and varying.sub(wildcards, step.output)

    def follow(self, until: str | None = None) -> None:
        """Runs the remaining steps, or stops before the first later one that contains `until`."""
        for step in self.take(until):
            self.check(step)

    def take(self, until: str | None) -> list[Step]:
        """Removes the steps that `follow` would run."""
        count = len(self.steps)
        if until:
            later = [number for number, step in enumerate(self.steps) if number and until in step.code]
            self.assertTrue(later, f"no later step has {until!r}")
            count = later[0]
        taken, self.steps = self.steps[:count], self.steps[count:]
        return taken

    def leave_out(self, start: str) -> None:
        kept = [step for step in self.steps if not step.code.startswith(start)]
        self.assertNotEqual(kept, self.steps, f"no step begins with {start!r}")
        self.steps = kept

    def keep_only(self, start: str) -> None:
        self.steps = [step for step in self.steps if step.code.startswith(start)]
        self.assertTrue(self.steps, f"no step begins with {start!r}")

    def quoted(self, start: str) -> str:
        """The first code within a sentence of the page that begins like this."""
        found = re.search(rf"`({re.escape(start)}[^`\n]*)`", self.text)
        assert found, f"{self.page} quotes nothing that begins with {start!r}"
        return self.localize(found[1])

    def block(self, words: str) -> str:
        """The page's first code block with these words."""
        return self.localize(next(block.text for block in blocks(self.text) if words in block.text))

    def check(self, step: Step) -> None:
        code = self.localize(step.code)
        self.assertNotRegex(code, r"https?://(?!127\.0\.0\.1|localhost|198\.18\.)", "add this host to `names`")
        shown = "…" if step.output is None else self.localize(step.output, keep=SECRET)
        limit = time.monotonic() + (HANG_LIMIT_S if READS.match(code) else 0)
        while True:
            status, self.printed = self.python(code) if step.is_python else self.shell(code)
            ids = forms.match(shown, self.printed)
            if ids is not None or time.monotonic() > limit:
                break
            time.sleep(0.5)

        self.names = (ids or {}) | self.names
        if secret := re.search(r"sk-izar-\w{40}", self.printed):
            self.names[SECRET] = secret[0]
        # The doctor also judges this machine, for example by its free disk.
        may_fail = SHOWS_FAILURE.search(shown) or code.startswith("izar doctor")
        with self.subTest(page=self.page):
            if ids is None or (status and not may_fail):
                self.fail(f"$ {code}\nThe page shows:\n{shown}\nIt exits with {status}, and prints:\n{self.printed}")

    def localize(self, text: str, keep: str = "") -> str:
        names = sorted(self.names.keys() - {keep}, key=len, reverse=True)
        pattern = "|".join([*map(re.escape, names), SYSTEM_PATH])
        root = "" if self.has_server else self.folder
        return re.sub(pattern, lambda found: self.names.get(found[0], f"{root}{found[0]}"), text)

    # The shell

    def do(self, command: str) -> str:
        """Runs what a page describes only in words."""
        status, printed = self.shell(command)
        self.assertEqual(status, 0, f"$ {command}\n{printed}")
        return printed.strip()

    def save(self, name: str, text: str) -> None:
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(0o600)

    def shell(self, command: str) -> tuple[int, str]:
        """Keeps variables and the working directory for the next command."""
        saved = self.folder / "variables"
        script = f"set -ae -o pipefail; trap 'unset -f $(compgen -A function); env -0 > {saved}' EXIT\n{command}"
        result = self.execute(["bash", "-c", script], self.variables)
        self.variables = dict(entry.split("=", 1) for entry in saved.read_text().split("\0")[:-1])
        return result

    def python(self, code: str) -> tuple[int, str]:
        return self.execute([str(PYTHON), "-c", code], self.variables | self.connection())

    def execute(self, line: list[str], variables: dict[str, str]) -> tuple[int, str]:
        done = subprocess.run(
            line,
            cwd=variables["PWD"],
            env=variables,
            input="",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            timeout=self.command_s,
        )
        return done.returncode, done.stdout

    def background(self, command: str) -> subprocess.Popen[bytes]:
        line = ["bash", "-c", f"exec {command}"]
        process = self.enterContext(subprocess.Popen(line, cwd=self.folder, env=self.variables, stdin=subprocess.PIPE))
        self.addCleanup(process.terminate)
        return process

    def wait_for(self, command: str, seconds: int = HANG_LIMIT_S) -> None:
        wait(command, lambda: self.shell(command)[0] == 0, seconds)

    # The cluster

    def start(self, options: str = "--model echo") -> None:
        self.dev = self.background(f"izar dev --dir {self.cluster} --api-port 0 {options} > dev.out")
        wait("izar dev", lambda: (self.cluster / "ready.json").exists() or self.dev.poll() is not None, COMMAND_S)
        ready = self.ready()
        self.variables["IZAR_SOCKET"] = ready["processes"][0]["admin_socket"]
        self.names[SECRET] = ready["key"]
        for host in ("127.0.0.1", "izar.example.org", "10.0.0.11", "HOST"):
            self.names[f"https://{host}:8443"] = ready["endpoint"]
        self.do(f"cp {ready['ca']} ca.pem")

    def stop(self) -> None:
        self.dev.terminate()
        self.dev.wait(HANG_LIMIT_S)

    def ready(self) -> Any:
        return json.loads((self.cluster / "ready.json").read_text())

    def connection(self) -> dict[str, str]:
        """The variables that the guides for applications ask their reader to set."""
        ready = self.ready()
        return {
            **dict.fromkeys(("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "IZAR_KEY"), ready["key"]),
            **dict.fromkeys(("ANTHROPIC_BASE_URL", "IZAR_ENDPOINT"), ready["endpoint"]),
            **dict.fromkeys(("SSL_CERT_FILE", "IZAR_CA"), ready["ca"]),
            "OPENAI_BASE_URL": f"{ready['endpoint']}/v1",
            "IZAR_ACCESS_KEY": ready["access_key"],
            "IZAR_SECRET_KEY": ready["secret_key"],
        }

    def post(self, route: str, body: str) -> None:
        headers = f"-H 'Authorization: Bearer {self.names[SECRET]}' -H 'Content-Type: application/json'"
        self.do(f"curl -sS --fail-with-body {self.ready()['plaintext_endpoint']}/v1/{route} {headers} -d '{body}'")

    def configure(self, settings: str, instead_of: str = r"\Z") -> None:
        """Changes a running controller's file and restarts it, as an operator would. `izar dev` does the start."""
        file = self.cluster / "c1/controller.toml"
        file.write_text(re.sub(instead_of, f"\n{settings}\n", file.read_text(), count=1))
        self.do(f"izar-controller --config {file} --check-config")
        old = self.ready()["processes"][0]["pid"]
        os.kill(old, signal.SIGKILL)
        wait("a new controller", lambda: self.ready()["processes"][0]["pid"] != old)
        self.wait_for(f"curl -fsS --cacert ca.pem {self.ready()['endpoint']}/readyz")


def wait(what: str, condition: Callable[[], bool], seconds: int = HANG_LIMIT_S) -> None:
    poll(condition, seconds, what=what)


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]
