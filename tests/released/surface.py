"""Finds the commands, flags, settings, routes and metrics that a build offers, by asking its programs.

Each is one line, which begins with its kind: `command izar dev --model`, `setting izar-agent tls.ca`,
`api GET /v1/files/{}`, `admin POST /v1/keys`, `metric izar_workers gauge`.
"""

import re
from collections.abc import Iterator

import outside
from testbed import PROGRAMS, ROOT, Failure, Testbed

NODE = "b-c1"
DAEMONS = ("izar-controller", "izar-agent")
# Help texts leave it out, but a systemd unit runs it.
HIDDEN_COMMAND = "izar-agent repair-helper"
# The routes that an earlier /openapi.json leaves out are in these files of controller/.
API_SOURCES = ("api/src/routes.rs", "api/src/signed.rs", "api/src/signed/chat.rs", "api/src/ollama.rs")
ADMIN_SOURCES = ("admin/src/control/routes.rs",)
# DeepSeek's paths are rewritten before routing, so no list has them.
REWRITTEN_PATHS = ("/chat/completions", "/models", "/user/balance", "/beta/completions", "/anthropic/v1/messages")


def discover() -> set[str]:
    """Everything that the build offers. The checkout must be that of the build."""
    with Testbed() as testbed:
        build = Build(testbed)
        names = build.listed()
        api_paths = {*build.documented_paths(), *paths_in(API_SOURCES), *REWRITTEN_PATHS, "/console"}
        for kind, paths in (("api", api_paths), ("admin", paths_in(ADMIN_SOURCES))):
            for path in paths:
                pattern = re.sub(r"\{.*?\}", "{}", path)
                routes = [f"{kind} {method} {pattern}" for method in ("GET", "POST", "PUT", "DELETE")]
                names.update(filter(build.accepts, routes))
        return names


def missing(names: list[str]) -> list[str]:
    """Those of the names that the build does not offer."""
    with Testbed() as testbed:
        build = Build(testbed)
        build.wanted = names
        listed = build.listed()
        return [name for name in names if name not in listed and not build.accepts(name)]


class Build:
    """The programs under test, with a site of one controller."""

    # If given, only what leads to these names is listed. Each step of a listing starts a program.
    wanted: list[str] | None = None

    def __init__(self, testbed: Testbed) -> None:
        self.testbed = testbed
        testbed.create_secrets()
        testbed.issue_certificates()
        testbed.configure("b", partner="a")
        with (testbed.folder / f"{NODE}.toml").open("a") as config:
            # Nothing listens there, but the setting brings its metric.
            config.write(f'cache.redis = "redis://{testbed.address(NODE, "redis")}"\n')
        outside.connect(testbed, NODE)
        testbed.start(NODE, "b-agent")
        testbed.wait_for_quorum(NODE)
        testbed.until("site b to work alone", lambda: testbed.izar("sites declare-lost a", NODE))
        self.key: str = testbed.admin("keys create", NODE)["key"]

    def listed(self) -> set[str]:
        """The names that the programs list themselves."""
        names = set(self.metrics())
        for command in ("izar", *DAEMONS, HIDDEN_COMMAND):
            names.update(self.commands(command))
        for daemon in DAEMONS:
            names.update(self.settings(daemon, []))
        return names

    def accepts(self, name: str) -> bool:
        """Tries a route, or a command that may live on as a hidden alias."""
        kind, rest = name.replace("{}", "x").split(maxsplit=1)
        match kind:
            case "command":
                return not re.search("unexpected argument|unrecognized subcommand", self.output(f"{rest} --help"))
            case "api":
                # Without a valid key, a route that exists cannot answer that its object does not.
                response = self.testbed.request("wrong", rest, node=NODE)
                # The signed API answers a wrong method with 400.
                return response.status_code not in (404, 405) and f"not support {rest.split()[0]}" not in response.text
            case "admin":
                method, path = rest.split()
                with self.testbed.admin_client(NODE) as client:
                    return f"there is no {rest}" not in client.request(method, path).text
        return False

    def documented_paths(self) -> list[str]:
        paths = self.testbed.api(self.key, "GET /openapi.json", node=NODE)["paths"]
        return [path for path in paths if not path.startswith("/admin/")]

    def wants(self, prefix: str) -> bool:
        return self.wanted is None or any(name.startswith(prefix) for name in self.wanted)

    def commands(self, command: str) -> Iterator[str]:
        if not self.wants(f"command {command}"):
            return
        text = self.output(f"{command} --help")
        if "unrecognized subcommand" in text:
            return
        yield f"command {command}"
        for flags in re.findall(r"^  (?:(-\w), |    )(--[\w-]+)", text, re.MULTILINE):
            yield from (f"command {command} {flag}" for flag in flags if flag not in ("", "-h", "--help"))
        section = text.partition("Usage: ")[2].partition("\nExamples:")[0]
        for subcommand in re.findall(r"^  (\w[\w-]*)", section, re.MULTILINE):
            if subcommand != "help":
                yield from self.commands(f"{command} {subcommand}")

    def settings(self, daemon: str, table: list[str]) -> Iterator[str]:
        """A daemon refuses an unknown key with a list of the keys that the table may have."""
        path = ".".join(table)
        if table and not self.wants(f"setting {daemon} {path}."):
            return
        # A table, a list of tables, or tables that the operator names.
        forms = [(f"[{path}]", table), (f"[[{path}]]", table), (f"[{path}.NAME]", [*table, "NAME"])]
        for header, parent in forms if table else [("", table)]:
            (self.testbed.folder / "unknown.toml").write_text(f"{header}\nunknown = 0\n")
            refusal = self.output(f"{daemon} --config unknown.toml --check-config")
            if expected := re.search("unknown field `unknown`, expected (.*)", refusal):
                for key in re.findall(r"`(\w+)`", expected[1]):
                    yield f"setting {daemon} {'.'.join([*parent, key])}"
                    yield from self.settings(daemon, [*parent, key])
                return

    def metrics(self) -> Iterator[str]:
        """A metric with labels appears when it is first counted, so this causes one of everything."""
        testbed = self.testbed
        (testbed.folder / "words.txt").write_text("[greetings] flag\nhello\n")
        testbed.until("level 3", lambda: testbed.admin("level", NODE)["usable"] >= 3)
        for line in (
            "models import --echo --name echo --next-ms 5",
            "models deploy echo --max-replicas 2",
            "routes set chat echo --fallback cloud/large",
            "guards set default names",
            "filters set default words.txt",
            "projects set default --cache repeatable --deadline-ms 300000 --calls-per-day 1000",
        ):
            testbed.izar(line, NODE)
        testbed.wait_for_models(NODE, self.key, "echo")

        body = {"model": "echo", "prompt": "hello", "max_tokens": 20, "temperature": 0}
        testbed.api(self.key, "POST /v1/completions", body, NODE)
        testbed.api(self.key, "POST /v1/completions", body | {"model": "chat", "prompt": "routed"}, NODE)
        testbed.request("wrong", "POST /v1/completions", body, NODE)
        # The first answer has taught the queue that this deadline cannot be met.
        testbed.izar("projects set default --deadline-ms 1", NODE)
        testbed.request(self.key, "POST /v1/completions", body | {"prompt": "too late"}, NODE)

        # A turn is counted after its answer has ended.
        testbed.until("all turns to end", lambda: "\nizar_running_requests 0\n" in testbed.izar("metrics", NODE))
        for metric in re.findall(r"^# TYPE (.*)", testbed.izar("metrics", NODE), re.MULTILINE):
            yield f"metric {metric}"

    def output(self, line: str) -> str:
        """What a program prints, whether or not it succeeds."""
        program, *arguments = line.split()
        try:
            return self.testbed.run(PROGRAMS / program, *arguments)
        except Failure as failure:
            return str(failure)


def paths_in(sources: tuple[str, ...]) -> set[str]:
    text = "".join((ROOT / "controller" / source).read_text() for source in sources)
    return set(re.findall(r'"(/[\w/{}.-]+)"', text))
