"""Whatever erases, replaces or weakens needs consent and exactly one meaning, and `set` keeps what it is not given.

A new command fails `Inventory` until it is classified here. One that has `--yes` needs a test in `Losses`.
"""

import itertools
import pathlib
import socket
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor

import consent
import httpx
from cluster import IZAR, ROOT, Cluster, until
from lora import write_adapter

# These need a site in a special state, so a test that has one calls `assert_needs_consent`.
ASKED_ELSEWHERE = {
    "clock confirm": "python/test_clocks.py",
    "objects adopt": "objects/test_seaweed.py",
    "sites retire": "python/test_sites_leaving.py",
}
# These only forbid, or take away only what their verb or an option says in so many words.
EXPLICIT = """
    agents cordon, agents drain, agents remove, alerts silence, backup, cache clear, controllers set-address, drain,
    keys approve, keys remove, keys retire, keys revoke, keys set, knowledge reindex, knowledge reinstate,
    knowledge replace, knowledge set, knowledge withdraw, level release, migrate, models prune, models scale,
    models set, pki revoke, projects remove, providers deny, recover, restore, routes weights, sites accept,
    sites adopt, sites declare-lost, sites drill, sites leave, tenants remove, tune cancel
"""
# These read, add or write a file that they are given.
HARMLESS = """
    acts, agents list, agents uncordon, alerts list, alerts rules, alerts test, alerts unsilence, audit digest,
    audit export, audit holds, audit key, audit prove, audit search, audit tail, audit texts, audit verify,
    backup list, backup verify, bench api, bench audit, bench engine, bench filter, chat, clock, completions,
    contexts erasures, contexts export, contexts list, controllers add, controllers list, dev, doctor, explain,
    filters list, filters show, filters test, gpus, gpus list, gpus release, guards list, guards test, history,
    keys create, keys identify, keys list, keys rotate, knowledge ask, knowledge create, knowledge download,
    knowledge list, knowledge read, knowledge search, level, level hold, man-pages, master-key, metrics, models check,
    models compare, models import, models inspect, models list, models logs, models plan, models pull, objects,
    pki init, pki issue, pki revoked, projects list, providers, providers list, providers test, requests list, routes,
    routes list, sites, sites audit, sites compare, status, support-bundle, tenants backup, tenants list,
    tenants restore, top, tune adapters, tune create, tune export, tune follow, tune import, tune list, tune merge,
    turns list, undrain, usage, whoami
"""


def page_name(command):
    return "-".join(["izar", *command.split()])


class Inventory(unittest.TestCase):
    def test_every_command_is_classified_and_those_that_ask_are_tested(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        subprocess.run([IZAR, "man-pages", folder], check=True, capture_output=True)
        pages = {page.stem: page.read_text() for page in folder.iterdir()}
        # A command that needs a subcommand does nothing itself.
        pages = {name: text for name, text in pages.items() if r"<\fIsubcommands\fR>" not in text}

        tested = [name[5:].split("__")[0].replace("_", " ") for name in dir(Losses) if name.startswith("test_")]
        asking = {page_name(command) for command in [*tested, *ASKED_ELSEWHERE]}
        self.assertEqual({name for name, text in pages.items() if r"\fB\-\-yes\fR" in text}, asking)
        self.assertEqual(pages.keys() - asking, {page_name(one) for one in f"{EXPLICIT},{HARMLESS}".split(",")})
        for file in ASKED_ELSEWHERE.values():
            self.assertIn("assert_needs_consent(", (ROOT / "tests" / file).read_text())


class Site(Cluster):
    OPTIONS = ""
    numbers = itertools.count()

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # No text is sent to these services.
        unused = cls.enterClassContext(socket.socket())
        unused.bind(("127.0.0.1", 0))
        url = f'url = "http://127.0.0.1:{unused.getsockname()[1]}"'
        settings = "".join(f"[{table}]\n{url}\n" for table in ("guards.names", "guards.tone", "providers.far"))
        settings += 'flavor = "vllm"\nmodels = ["m"]\n'
        cls.reconfigure(0, lambda text: f"{text}\n{settings}")

    def setUp(self):
        self.project = self.new_name("p")
        self.izar(f"tenants set {self.project}")
        self.izar(f"projects set {self.project} --tenant {self.project}")
        self.key = self.izar(f"keys create --project {self.project} --operations any")
        self.api = self.openai(self.key)

    def new_name(self, prefix):
        return f"{prefix}{next(self.numbers)}"

    def write(self, name, text):
        path = self.folder / self.new_name("folder") / name
        path.parent.mkdir(parents=True)
        path.write_text(text)
        return path

    def line(self, words):
        if words.startswith(("knowledge", "tune")):
            words += f" --endpoint {self.endpoints[0]} --ca {self.ready['ca']} --key {self.key['key']}"
        return [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()]

    def script(self, words, status=0):
        done = subprocess.run(self.line(words), stdin=subprocess.DEVNULL, capture_output=True, text=True)
        self.assertEqual(done.returncode, status, done.stderr)
        return done.stdout + done.stderr

    def row(self, kind, field, name):
        return next((row for row in self.izar(f"{kind} list")[kind] if row[field] == name), None)


class Losses(Site):
    """Each test is named after its command."""

    def check(self, prepare, state):
        """`prepare` sets a loss up, and returns its command. Returns what the last command said that it would lose."""
        for agree in (lambda words: self.assertEqual(consent.run(self.line(words))[0], 0), self.agree_by_flag):
            words = prepare()
            before = state()
            said = consent.assert_needs_consent(self.line(words))
            self.assertEqual(state(), before)
            agree(words)
            until(lambda before=before: state() != before)
        return said

    def agree_by_flag(self, words):
        self.script(f"{words} --yes")

    def check_ambiguous(self, words, candidates, state, forms=("", "--yes", "--yes --json")):
        """Not even consent chooses among the meanings of a name."""
        before = state()
        for options, piped in itertools.product(forms, ((), ("stdin", "stdout", "stderr"))):
            status, said = consent.run(self.line(f"{words} {options}"), piped=piped)
            self.assertEqual((status, [one for one in candidates if one not in said]), (1, []), said)
        self.assertEqual(state(), before)

    def files(self):
        return [file.id for file in self.api.files.list()]

    def upload(self, name="fee.txt"):
        return self.api.files.create(file=(name, b"The fee is five percent."), purpose="assistants").id

    def conversations(self):
        return self.izar(f"contexts list {self.project}")["contexts"]

    def respond(self):
        return self.api.responses.create(model="echo", input="hello", max_output_tokens=16, user="ann").id

    def base_with_document(self, model):
        base = self.api.vector_stores.create(name=self.new_name("base"), extra_body={"model": model}).id
        self.script(f"knowledge add {base} {self.write('a.txt', 'Visitors leave at eight.')}")
        return base

    def deployments(self):
        return [(one["name"], one["revision"], one["aliases"]) for one in self.izar("models list")["deployments"]]

    def check_dependents(self, command, by_alias=False):
        """`command` takes away the deployment that a knowledge base needs, or an alias that has taken its name."""
        bases = []

        def prepare():
            name = self.new_name("vectors")
            self.izar(f"models deploy echo --name {name} --wait")
            bases.append(self.base_with_document(name))
            if by_alias:
                self.izar("models deploy echo --name renamed --replicas 0")
                self.izar(f"models undeploy {name} --yes")
                self.izar(f"models alias {name} renamed")
            return command.format(name)

        said = self.check(prepare, self.deployments)
        self.assertEqual([base in said for base in bases], [False, True])

    def check_creation(self, kind, option):
        self.check(
            lambda: f"{kind} create {self.project} {option} {next(self.numbers) + 2}",
            lambda: self.row(kind, "id", self.project),
        )

    def check_typo(self, kind, option):
        self.izar(f"{kind} set cardiology")
        typos = iter(("kardiology", "cardiolgy"))
        said = self.check(lambda: f"{kind} set {next(typos)} {option} 2", lambda: self.izar(f"{kind} list"))
        self.assertRegex(said, r"does not change \w+ cardiology")

    def test_tenants_erase(self):
        self.check(lambda: self.upload() and f"tenants erase {self.project}", self.files)

    def test_tenants_create(self):
        self.check_creation("tenants", "--weight")

    def test_tenants_set(self):
        self.check_typo("tenants", "--weight")

    def test_projects_erase(self):
        self.assertIn("1 file", self.check(lambda: self.upload() and f"projects erase {self.project}", self.files))

    def test_projects_create(self):
        self.check_creation("projects", "--calls-per-day")

    def test_projects_set(self):
        self.check_typo("projects", "--calls-per-day")

    def test_projects_restore(self):
        def lose(*files):
            backup = self.izar(f"backup --to {self.folder / self.new_name('backups')}")["kept_as"]
            for file in files:
                self.api.files.delete(file)
            return f"projects restore {self.project} {backup}"

        # Without consent, a script gets the listing.
        line = self.line(lose(self.upload()))
        self.assertIn("nothing was restored", consent.run(line, piped=["stdout"])[1])
        self.assertEqual([consent.run([*line, "--json"])[0], consent.run(line, "n")[0], self.files()], [0, 1, []])
        self.assertEqual((consent.run(line)[0], len(self.files())), (0, 1))

        namesakes = [self.upload("letter.txt") for _ in range(2)]
        restore = lose(*namesakes)
        self.check_ambiguous(f"{restore} --only letter.txt", namesakes, self.files, ("--yes", "--yes --json"))
        self.assertIn("left out", self.script(f"{restore} --only letter.txt --except files --yes", 1))
        self.assertIn("2 of 2 can be restored", self.script(restore))

    def test_contexts_remove(self):
        for which in ("--all", "--user ann", "ctx_{}"):
            command = f"contexts remove {self.project} {which}"
            self.check(lambda command=command: command.format(self.respond()[5:]), self.conversations)

    def test_keys_separation(self):
        def prepare():
            self.izar("keys separation on")
            return "keys separation off"

        self.check(prepare, lambda: self.izar("keys separation"))
        self.script("keys separation off")

    def set_list(self, terms):
        file = self.write("words.txt", "\n".join(["[names] mask", *terms.split()]))
        return f"filters set {self.project} {file}"

    def word_list(self):
        return self.row("filters", "project", self.project)

    def test_filters_set(self):
        self.check(lambda: self.script(self.set_list("Ann Bob")) and self.set_list("Ann"), self.word_list)

    def test_filters_remove(self):
        self.check(lambda: self.script(self.set_list("Ann")) and f"filters remove {self.project}", self.word_list)

    def check_guard(self, command):
        self.check(
            lambda: self.izar(f"guards set {self.project} names --yes") and command,
            lambda: self.row("guards", "project", self.project),
        )

    def test_guards_set(self):
        self.check_guard(f"guards set {self.project} tone")

    def test_guards_remove(self):
        self.check_guard(f"guards remove {self.project}")

    def test_providers_allow(self):
        allow = f"providers allow far {self.project}"
        said = self.check(lambda: self.izar(f"{allow} --documents") and allow, lambda: self.izar("providers list"))
        self.assertIn("withdraws --documents", said)

    def check_hold(self, command):
        hold = f"audit hold {self.project} --reason first --since 2020-01-01"
        said = self.check(lambda: self.izar(f"{hold} --yes") and command, lambda: self.izar("audit holds"))
        self.assertIn("(first), which keeps the records since 2020-01-01", said)

    def test_audit_hold(self):
        for options in ("--reason first --since 2021-01-01", "--reason second"):
            self.check_hold(f"audit hold {self.project} {options}")

        def place(reason):
            transport = httpx.HTTPTransport(uds=str(self.config(0).with_name("admin.sock")))
            with httpx.Client(transport=transport, timeout=None) as admin:
                return admin.put(f"http://localhost/v1/audit/holds/{self.project}", json={"reason": reason}).status_code

        self.assertEqual(place("third"), 409)
        self.izar(f"audit release {self.project} --yes")
        with ThreadPoolExecutor(8) as pool:
            self.assertEqual(sorted(pool.map(place, "abcdefgh")), [200] + [409] * 7)
        self.izar(f"audit release {self.project} --yes")

    def test_audit_release(self):
        self.check_hold(f"audit release {self.project}")

    def test_models_undeploy(self):
        self.check_dependents("models undeploy {}")

    def test_models_undeploy__names_bases_without_searchable_documents(self):
        name = self.new_name("vectors")
        self.izar(f"models deploy echo --name {name} --wait")
        empty = self.api.vector_stores.create(extra_body={"model": name}).id
        withdrawn = self.base_with_document(name)
        self.script(f"knowledge withdraw {withdrawn} a.txt")
        said = self.script(f"models undeploy {name}", 1)
        self.assertEqual([base in said for base in (empty, withdrawn)], [True, True], said)
        self.script(f"models undeploy {name} --yes")

    def test_models_deploy(self):
        self.izar("models import --echo --name successor --first-ms 1")
        self.check_dependents("models deploy successor --name {}")

    def test_models_alias(self):
        self.check_dependents("models alias {} echo", by_alias=True)

    def test_models_unalias(self):
        self.check_dependents("models unalias {}", by_alias=True)

    def test_routes_set(self):
        self.check_dependents("routes set {} echo", by_alias=True)

    def test_routes_remove(self):
        self.check_dependents("routes remove {}", by_alias=True)

    def test_models_remove(self):
        def add(name):
            return self.izar(f"models import --echo --name {name} --first-ms {next(self.numbers) + 2}")["revision"]

        def models():
            return self.izar("models list")["models"]

        self.check(lambda: add("single") and "models remove single", models)
        self.check_ambiguous("models remove twin", [add("twin")[:12] for _ in range(2)], models)

    def test_controllers_remove(self):
        absent = self.enterContext(socket.socket(type=socket.SOCK_DGRAM))
        absent.bind(("127.0.0.1", 0))

        def prepare():
            name = self.new_name("new")
            self.izar(f"controllers add {name} 127.0.0.1:{absent.getsockname()[1]}")
            return f"controllers remove {name}"

        self.check(prepare, lambda: [one["node"] for one in self.izar("controllers list")["controllers"]])

    def test_tune_remove(self):
        llama = ROOT / "tests/golden/llama"
        self.izar(f"models import {llama} --name llama")
        self.izar("models deploy llama --cache-mib 16 --wait")
        folder = write_adapter(llama, self.folder / "adapter", 1)

        def prepare():
            adapter = self.script(f"tune import {folder} --model llama").split()[-1]
            self.assertIn(adapter.removeprefix("ft-"), self.script("models undeploy llama", 1))
            return f"tune remove {adapter}"

        self.check(prepare, lambda: self.script("tune adapters"))
        self.script("models undeploy llama")

    def test_knowledge_remove(self):
        self.check(lambda: f"knowledge remove {self.base_with_document('echo')} a.txt", self.files)
        base = self.base_with_document("echo")
        self.script(f"knowledge add {base} {self.write('a.txt', 'Lunch is at noon.')} --set ward=2")
        self.check_ambiguous(f"knowledge remove {base} a.txt", self.files(), self.files)

    def test_knowledge_unused(self):
        self.check(lambda: self.upload() and "knowledge unused --erase", self.files)

    def test_knowledge_add(self):
        def prepare():
            folder = self.write("rules/a.txt", "Visitors leave at nine.").parents[1]
            return f"knowledge add {self.base_with_document('echo')} {folder} --replace"

        self.check(prepare, self.files)


class Options(Site):
    def test_a_guard_keeps_its_options(self):
        for options, expected in (
            ("--answers", (True, False)),
            ("--fail-open", (True, True)),
            ("", (True, True)),
            ("--answers=false", (False, True)),
            ("--fail-open=false", (False, False)),
        ):
            guard = self.izar(f"guards set {self.project} names {options}")
            self.assertEqual((guard["checks_answers"], guard["fails_open"]), expected, options)

    def test_a_route_keeps_its_fallbacks_but_not_a_hosted_target(self):
        self.izar("models deploy echo --name spare --replicas 0")
        for words, expected in (
            ("echo --fallback spare,far/m", (["spare"], "far/m")),
            ("echo=2", (["spare"], "far/m")),
            ("echo --fallback spare", (["spare"], None)),
            ("far/m --no-fallback", ([], "far/m")),
            ("echo", ([], None)),
        ):
            route = self.izar(f"routes set desk {words}")
            self.assertEqual((route["fallbacks"], route["hosted"]), expected, words)

    def test_a_burst_stays_until_its_rate_is_lifted(self):
        for holder in (f"keys set {self.key['id']}", f"projects set {self.project}"):
            rates = ("5 --burst 9", "6", "unlimited")
            bursts = [self.izar(f"{holder} --requests-per-second {rate}")["policy"].get("burst") for rate in rates]
            self.assertEqual(bursts, [9, 9, None])

    def test_a_chat_that_its_context_cuts_fails(self):
        self.izar("models deploy echo --name short --max-context 64 --wait")
        chat = f"chat --ready-file {self.file} --model short --once hi"
        self.assertIn("end of the model's context", self.script(chat, 1))
        self.script(f"{chat} --max-tokens 4")
