"""Finds the commands, flags, settings, routes and metrics that a build offers, by asking its programs.

Each is one line, which begins with its kind: `command izar dev --model`, `setting izar-agent tls.ca`,
`api GET /v1/files/{}`, `admin POST /v1/keys`, `metric izar_workers gauge`, `label izar_workers state=ready`.
"""

import re
from collections.abc import Iterator

import httpx
import labels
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
# Metrics count each of these under a route of its own.
UNDOCUMENTED_PATHS = ("/admin/v1/status", "/unknown")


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
            config.write(f'guards.absent.url = "http://{testbed.address(NODE, "guard")}"\n')
        outside.connect(testbed, NODE)
        self.add_a_simulated_gpu()
        testbed.start(NODE, "b-agent")
        testbed.wait_for_quorum(NODE)
        testbed.until("site b to work alone", lambda: testbed.izar("sites declare-lost a", NODE))
        self.key: str = testbed.admin("keys create", NODE)["key"]
        self.document = testbed.api(self.key, "GET /openapi.json", node=NODE)

    def add_a_simulated_gpu(self) -> None:
        scenario = self.testbed.folder / "gpus"
        scenario.write_text("host b-agent\ngpus 1\n")
        self.testbed.environment["IZAR_FAKE_NVML"] = str(scenario)
        with (self.testbed.folder / "b-agent.toml").open("a") as config:
            config.write(f'gpu = {{ nvml = "{PROGRAMS}/libizar_fake_nvml.so", kernel_log = "/dev/null" }}\n')

    def listed(self) -> set[str]:
        """The names that the programs list themselves."""
        names = set(self.metrics())
        for command in ("izar", *DAEMONS, HIDDEN_COMMAND):
            names.update(self.commands(command))
        for daemon in DAEMONS:
            names.update(self.settings(daemon, []))
        return names

    def accepts(self, name: str) -> bool:
        """Tries a route, or a command that the help texts may hide."""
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
        return [path for path in self.document["paths"] if not path.startswith("/admin/")]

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
        self.use_a_model()
        for path in (*self.documented_paths(), *UNDOCUMENTED_PATHS):
            testbed.request("wrong", f"GET {path}", node=NODE)

        self.page_with("\nizar_gpu_state{")
        page = testbed.until("used quotas", self.page_with_used_quotas)
        for metric in re.findall(r"^# TYPE (.*)", page, re.MULTILINE):
            yield f"metric {metric}"
        yield from labels.on_page(page)
        yield from labels.in_source()

    def use_a_model(self) -> None:
        """Sends requests that pass a route, a guard, a word list and the cache, and some that are refused."""
        testbed = self.testbed
        for line in (
            "models import --echo --name echo --next-ms 5",
            "models deploy echo --max-replicas 2",
            "routes set chat echo --fallback cloud/large",
            "guards set default names --answers",
        ):
            testbed.izar(line, NODE)
        testbed.wait_for_models(NODE, self.key, "echo")

        # The word list finds something in the prompt, and in its answer.
        first_word = self.complete().raise_for_status().json()["choices"][0]["text"].split()[0]
        (testbed.folder / "words.txt").write_text(f"[greetings] flag\nhello\n{first_word}\n")
        testbed.izar("filters set default words.txt --yes", NODE)
        testbed.izar("projects set default --cache repeatable --deadline-ms 300000", NODE)
        self.complete(model="chat", prompt="routed").raise_for_status()

        def has_hit_the_cache() -> bool:
            self.complete().raise_for_status()
            return bool(re.search(r"izar_cache_lookups_total.*hit.* [1-9]", testbed.izar("metrics", NODE)))

        testbed.until("an answer from the cache", has_hit_the_cache)

        # The first answer has taught the queue that this deadline cannot be met.
        testbed.izar("projects set default --deadline-ms 1", NODE)
        self.complete(prompt="too late")
        testbed.izar("projects set default --deadline-ms 300000", NODE)

        testbed.izar("guards set default absent --answers=false --yes", NODE)
        self.complete(prompt="unguarded")
        testbed.izar("guards remove default --yes", NODE)

    def page_with_used_quotas(self) -> str | None:
        """Returns the metrics, or None if a new day has begun meanwhile."""
        self.testbed.izar("projects set default --calls-per-day 1000 --tokens-per-day 100000", NODE)
        self.complete(prompt="counted").raise_for_status()
        self.testbed.izar("projects set default --calls-per-day 1 --tokens-per-day 1", NODE)
        # A turn is counted after its answer has ended.
        page = self.page_with("\nizar_running_requests 0\n")
        return page if page.count("\nizar_quota_used_ratio{") == 2 else None

    def page_with(self, text: str) -> str:
        """Returns the metrics, once they have this text."""

        def read() -> str | None:
            page = self.testbed.izar("metrics", NODE)
            return page if text in page else None

        return self.testbed.until(f"{text!r} among the metrics", read)

    def complete(self, model: str = "echo", prompt: str = "hello") -> httpx.Response:
        body = {"model": model, "prompt": prompt, "max_tokens": 20, "temperature": 0}
        return self.testbed.request(self.key, "POST /v1/completions", body, NODE)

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
