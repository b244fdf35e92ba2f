"""Tests the decisions of the playbooks without servers: the plays run on this machine and only change the test's folder.

    PATH=<ansible's>:$PATH python3 -m unittest discover -s tests/deploy/playbooks

How hosts become a cluster is `tests/deploy/bare_metal/prove`'s business.
"""

import hashlib
import importlib.machinery
import importlib.util
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
import unittest

import yaml

sys.dont_write_bytecode = True
ANSIBLE = pathlib.Path(__file__).resolve().parents[3] / "ansible"
loader = importlib.machinery.SourceFileLoader("build", str(ANSIBLE / "release/build"))
build = importlib.util.module_from_spec(importlib.util.spec_from_loader("build", loader))
loader.exec_module(build)
LOCAL = {"ansible_connection": "local", "ansible_python_interpreter": "/usr/bin/python3"}
# Nothing listens there.
DOWN = {"ansible_connection": "ssh", "ansible_host": "127.0.0.1", "ansible_port": 1}


def inventory(controllers, agents, **variables):
    """An inventory as JSON, which is valid YAML. Every host is this machine unless it says otherwise."""
    whole = {"cluster_id": "test", "cluster_site": "here", **LOCAL, **variables}
    groups = {"controllers": {"hosts": controllers}, "agents": {"hosts": agents}}
    return {"all": {"vars": whole, "children": groups}}


class Playbooks(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = pathlib.Path(folder.name)

    def play(self, hosts, *words):
        """Runs ansible-playbook; returns its status and its output on one line."""
        (self.folder / "hosts.json").write_text(json.dumps(hosts))
        environment = {**os.environ, "LC_ALL": "C.UTF-8", "PATH": f"{self.folder}:{os.environ['PATH']}"}
        command = ["ansible-playbook", "-i", self.folder / "hosts.json", *words]
        done = subprocess.run(command, cwd=ANSIBLE, env=environment, capture_output=True, text=True, check=False)
        return done.returncode, re.sub(r"\s+", " ", (done.stdout + done.stderr).replace("\\n", " "))

    def role(self, hosts, pattern, *tasks, roles=(), words=()):
        """Runs tasks on hosts of an inventory."""
        play = {"hosts": pattern, "gather_facts": False, "any_errors_fatal": True, "roles": list(roles), "tasks": list(tasks)}
        (self.folder / "play.json").write_text(json.dumps([play]))
        return self.play(hosts, *words, self.folder / "play.json")

    def template(self, hosts, host, role, name):
        """Renders only a role's template into the folder, because the role's tasks would change the host."""
        source = {"src": f"{ANSIBLE}/roles/{role}/templates/{name}.j2", "dest": f"{self.folder}/{name}", "mode": "0600"}
        return self.role(hosts, host, {"ansible.builtin.template": source}, roles=["cluster"])

    def rendered(self, hosts, host, role, name):
        status, said = self.template(hosts, host, role, name)
        self.assertEqual(status, 0, said)
        return (self.folder / name).read_text()

    def test_a_failing_host_stops_every_play(self):
        for file in sorted((ANSIBLE / "playbooks").glob("*.yml")):
            for play in re.split(r"(?m)^(?=- name: )", file.read_text())[1:]:
                if "hosts: localhost" not in play and "import_playbook: " not in play:
                    self.assertIn("\n  any_errors_fatal: true\n", play, file.name)

    def test_an_agent_in_mode_act_keeps_its_expected_number_of_gpus(self):
        hosts = inventory({"c1": {}}, {"a1": {"gpu_expected": 8, "agent_settings": {"gpu": {"mode": "act"}}}})
        hosts["all"]["vars"].update(agent_log_level="info", agent_labels={}, agent_certificate="node.pem")
        said = self.rendered(hosts, "a1", "agent", "agent.toml")
        self.assertIn('[gpu]\nexpected = 8\nmode = "act"\n', said)
        self.assertEqual(said.count("[gpu]"), 1)

    def test_nested_tables_are_written_unchanged(self):
        gpu = {"mode": "act", "limits": {"hot_celsius": 85, "note": 'a "word"', "deep": {"on": True, "list": [1, 2]}}}
        hosts = inventory({"c1": {"controller_member": 1}}, {"a1": {}}, agent_settings={"gpu": gpu}, controller_settings={"x": gpu})
        known = {"agent_log_level": "info", "agent_labels": {}, "agent_certificate": "node.pem", "controller_log_level": "info"}
        known.update(controller_api_address="192.0.2.1", controller_api_port=8443, controller_quic_address="192.0.2.1")
        hosts["all"]["vars"].update(known)
        self.assertEqual(tomllib.loads(self.rendered(hosts, "a1", "agent", "agent.toml"))["gpu"], gpu)
        self.assertEqual(tomllib.loads(self.rendered(hosts, "c1", "controller", "controller.toml"))["x"], gpu)

    def test_an_agent_s_variables_reach_its_unit_unchanged(self):
        hosts = inventory({"c1": {}}, {"a1": {}}, agent_environment={"NCCL_P2P_DISABLE": 1, "NOTE": '5% "a\\b"\n卡'})
        lines = self.rendered(hosts, "a1", "agent", "environment.conf").splitlines()
        self.assertEqual(lines[1:], ["[Service]", 'Environment="NCCL_P2P_DISABLE=1"', r'Environment="NOTE=5%% \"a\\b\"\n卡"'])

    def test_a_variable_that_the_agent_would_not_get_as_written_is_refused(self):
        wrong = {"NCCL-DEBUG": "WARN", "SWITCH": True, "VERSION": 1.10, "LIST": [1], "NOTHING": None}
        hosts = inventory({"c1": {}}, {"a1": {}}, agent_environment=wrong | {"RIGHT": 1, "EMPTY": ""})
        status, said = self.role(hosts, "a1", {"ansible.builtin.include_role": {"name": "agent", "tasks_from": "preflight"}})
        self.assertNotEqual(status, 0, said)
        self.assertEqual(set(re.findall(r"a1: agent_environment: (\S+): a name has", said)), set(wrong), said)

    def test_the_directory_for_models_reaches_the_daemons_and_their_units(self):
        known = {"agent_log_level": "info", "agent_labels": {}, "agent_certificate": "node.pem", "controller_log_level": "info"}
        known.update(controller_api_address="192.0.2.1", controller_api_port=8443, controller_quic_address="192.0.2.1")
        known.update(agent_settings={}, controller_settings={}, agent_models_dir="/srv/a", controller_models_dir="/srv/c")
        hosts = inventory({"c1": {"controller_member": 1}}, {"a1": {}}, cluster_models_dir="/srv/a", **known)
        self.assertEqual(tomllib.loads(self.rendered(hosts, "a1", "agent", "agent.toml"))["models_dir"], "/srv/a")
        self.assertEqual(tomllib.loads(self.rendered(hosts, "c1", "controller", "controller.toml"))["models_dir"], "/srv/c")
        self.assertIn("\nReadWritePaths=/srv/a\n", self.rendered(hosts, "a1", "cluster", "models.conf"))

        task = {"ansible.builtin.include_role": {"name": "cluster", "tasks_from": "models_dir"}}
        for path in ("/srv/models", "models", "/home/models"):
            task["vars"] = {"cluster_daemon": "agent", "cluster_models_dir": path}
            status, said = self.role(hosts, "a1", task, words=["--check"])
            self.assertEqual(status == 0, path == "/srv/models", said)
            self.assertEqual("agent_models_dir must be" in said, status != 0, said)

    def test_controllers_get_the_hash_of_the_token_that_prometheus_sends(self):
        (self.folder / "metrics-token").write_text("ab" * 32 + "\n")
        known = {"cluster_pki_dir": str(self.folder), "controller_settings": {}, "controller_log_level": "info"}
        known.update(controller_api_address="192.0.2.1", controller_api_port=8443, controller_quic_address="192.0.2.1")
        hosts = inventory({"c1": {"controller_member": 1}}, {}, controller_allowed_origins=["https://app.example.org"], **known)
        api = tomllib.loads(self.rendered(hosts, "c1", "controller", "controller.toml"))["api"]
        self.assertEqual(api["metrics_token_sha256"], hashlib.sha256(b"ab" * 32).hexdigest())
        self.assertEqual(api["allowed_origins"], ["https://app.example.org"])
        scrape = self.rendered(inventory({"c1": {}}, {}, monitoring_dir="/m"), "c1", "monitoring", "scrape.yml")
        self.assertIn("credentials_file: /m/token", scrape)

    def controller_files(self, **variables):
        """Returns a controller's settings and the lines of its allowed networks, with the role's own variables."""
        role = ANSIBLE / "roles/controller"
        for kind in ("defaults", "vars"):
            variables = {**yaml.safe_load((role / kind / "main.yml").read_text()), **variables}
        hosts = inventory({"c1": {"controller_member": 1}}, {}, **variables)
        config, networks = (
            self.rendered(hosts, "c1", "controller", name) for name in ("controller.toml", "networks.conf")
        )
        return tomllib.loads(config), re.findall("IPAddressAllow=(.*)", networks)

    def documented(self, page, word):
        blocks = re.findall("(?s)```yaml(.*?)```", (ANSIBLE.parent / "docs" / page).read_text())
        return next(yaml.safe_load(block) for block in blocks if word in block)

    def test_trusted_proxies_are_configured_and_can_connect(self):
        example = self.documented("load-balancing.md", "controller_trusted_proxies")
        config, allowed = self.controller_files(controller_networks=["192.0.2.0/24"], **example)
        self.assertEqual(config["api"]["trusted_proxies"], example["controller_trusted_proxies"])
        self.assertEqual(allowed, ["", "localhost 192.0.2.0/24", "10.0.0.5 10.0.0.6 10.0.1.0/28"])

    def test_guards_and_providers_are_configured_and_reachable_besides_the_private_networks(self):
        example = self.documented("bare-metal.md", "providers")
        settings = example["controller_settings"]
        settings["guards"]["names"]["parameters"] = {
            "姓 名": "𠮷",
            "rules": [{"score": 0.5, "on": True}, {}],
            "none": [],
        }
        config, allowed = self.controller_files(**example)
        self.assertEqual({table: config[table] for table in settings}, settings)
        self.assertNotIn("trusted_proxies", config["api"])
        self.assertEqual(allowed, ["203.0.113.0/24"])

    def test_a_controller_needs_a_restart_for_a_changed_secret(self):
        tasks = (ANSIBLE / "roles/controller/tasks/compare.yml").read_text().replace("/etc/", f"{self.folder}/")
        self.izar("echo 2020-01-01", name="systemctl")
        self.izar("echo /opt/izar/1/bin/izar-controller", name="readlink")
        hosts = inventory({"c1": {}}, {}, cluster_version="1")
        secret = self.folder / "izar/guard.secret"
        secret.parent.mkdir()
        secret.touch()
        for written, expected in ((0, "not controller_old"), (time.time(), "controller_old")):
            os.utime(secret, (written, written))
            check = {"ansible.builtin.assert": {"that": expected}}
            status, said = self.role(hosts, "c1", *yaml.safe_load(tasks), check, roles=["cluster"])
            self.assertEqual(status, 0, said)

    def program(self, name, script):
        """A stand-in for a program of the release, in a folder that `cluster_files` names."""
        (self.folder / "bin").mkdir(exist_ok=True)
        self.izar(script, name=f"bin/{name}")

    def test_an_invalid_setting_is_reported_before_any_host_is_contacted(self):
        hosts = inventory({"c1": {**DOWN, "controller_member": 1}}, {"a1": {**DOWN, "agent_settings": {"gpu": {"mood": "act"}}}})
        hosts["all"]["vars"]["cluster_files"] = str(self.folder)
        for role, host in (("controller", "c1"), ("agent", "a1")):
            # It reads its configuration and reports errors as the daemons do.
            self.program(f"izar-{role}", f"! grep mood $3 || {{ echo 'izar-{role}: '$3: unknown field >&2; exit 1; }}")
            look = {"ansible.builtin.include_role": {"name": role, "tasks_from": "preflight"}}
            status, said = self.role(hosts, host, look)
            self.assertEqual(status == 0, role == "controller", said)
        self.assertIn("a1: its agent.toml would be refused, so correct agent_settings", said)
        self.assertIn("izar-agent: agent.toml: unknown field", said)
        # A program that cannot run here says nothing about the configuration.
        self.program("izar-agent", "exit 126")
        status, said = self.role(hosts, "a1", look)
        self.assertEqual(status, 0, said)

    def test_prometheus_uses_the_addresses_that_clients_use(self):
        reached = {"c1": ["198.51.100.1", "vip.example.org"], "c2": ["{{ ansible_host }}", "vip.example.org"]}
        controllers = {name: {"pki_api_hosts": names, "controller_api_address": "0.0.0.0"} for name, names in reached.items()}
        controllers["c2"]["ansible_host"] = "198.51.100.2"
        controllers["c3"] = {"ansible_host": "2001:db8::3"}
        targets = json.loads(self.rendered(inventory(controllers, {}), "c1", "monitoring", "targets.json"))
        asked = [target for group in targets for target in group["targets"]]
        self.assertEqual(asked, ["198.51.100.1:8443", "198.51.100.2:8443", "[2001:db8::3]:8443"])

    def test_an_address_that_prometheus_cannot_use_is_reported(self):
        hosts = inventory({"c1": {"pki_api_hosts": ["{{ cluster_address }}"]}}, {})
        status, said = self.template(hosts, "c1", "monitoring", "targets.json")
        self.assertNotEqual(status, 0, said)
        self.assertIn("c1: pki_api_hosts can only use variables from the inventory", said)

    def test_controllers_with_the_same_address_are_reported(self):
        vip = ["vip.example.org", "{{ ansible_host }}"]
        controllers = {
            f"c{n}": {"ansible_host": f"192.0.2.{n}", "cluster_address": f"192.0.2.{n}", "controller_member": n, "pki_api_hosts": vip}
            for n in (1, 2, 3)
        }
        status, said = self.play(inventory(controllers, {}), "--check", "playbooks/site.yml")
        self.assertNotEqual(status, 0, said)
        self.assertIn("c1 and c2, c3 have the same API address (vip.example.org)", said)

    def test_two_names_for_one_host_are_reported(self):
        look = {"ansible.builtin.include_role": {"name": "base", "tasks_from": "preflight"}}

        def said(**second):
            agents = {"a1": {"ansible_host": "192.0.2.1"}, "a2": {"ansible_host": "192.0.2.2", **second}, "c1": {}}
            _, said = self.role(inventory({"c1": {"ansible_host": "192.0.2.3", "controller_member": 1}}, agents), "a2", look)
            return said

        self.assertIn("a2 and a1 have the same name or address (a1, 192.0.2.2)", said(cluster_node="a1"))
        self.assertIn("a2 and a1 have the same name or address (a2, 192.0.2.1)", said(cluster_address="192.0.2.1"))
        self.assertIn("a2 and c1 have the same name or address (a2, 192.0.2.3)", said(ansible_host="192.0.2.3"))
        self.assertNotIn("have the same name or address", said(), "a host in both groups is one")

    def test_ports_are_checked_where_no_controller_runs(self):
        release = self.release()
        look = {"ansible.builtin.include_role": {"name": "base", "tasks_from": "preflight"}}

        def taken(state):
            lines = ["clock 0", "machine x86_64 systemd", "systemd 252", "glibc 2.36", f"unit izar-controller {state}"]
            lines += ["api LISTEN 0 5 0.0.0.0:8443 0.0.0.0:*", "version "]
            # Only these variables override those of the host itself.
            found = json.dumps({"base_host": {"stdout": "\n".join(lines), "stdout_lines": lines}})
            status, said = self.role(inventory({"c1": {}}, {}, **release), "c1", look, words=["-e", found])
            named = "c1: something else listens on 0.0.0.0:8443" in said
            self.assertEqual(status != 0, named, said)
            return named

        self.assertEqual([taken(state) for state in ("inactive", "failed", "active", "activating")], [True, True, False, False])

    def test_systemd_239_and_the_release_s_glibc_are_enough(self):
        hosts = inventory({"c1": {}}, {}, **self.release())
        look = {"ansible.builtin.include_role": {"name": "base", "tasks_from": "preflight"}}
        for has, refusal in (
            (["systemd 239", "glibc 2.28"], ""),
            (["systemd 238", "glibc 2.28"], "it has systemd 238 and glibc 2.28, but this release needs 239 and 2.28"),
            (["systemd 243", "glibc 2.9"], "it has systemd 243 and glibc 2.9"),
            (["systemd 249", "glibc 2.34", "lacks tar"], "it lacks tar; install"),
        ):
            lines = ["clock 0", "machine x86_64 systemd", *has, "version 0.0.1"]
            found = json.dumps({"base_host": {"stdout": "\n".join(lines), "stdout_lines": lines}})
            status, said = self.role(hosts, "c1", look, words=["-e", found])
            self.assertEqual(status != 0, bool(refusal), said)
            self.assertIn(refusal, said)

    def test_limits_that_are_not_in_force_only_warn(self):
        # The script itself is tested in tests/deploy/limits.
        self.izar(r"grep -q systemd-run && printf 'files\tenforced\nnetwork\tignored\treboot\n'; exit 1", name="bash")
        look = {"ansible.builtin.include_role": {"name": "base", "tasks_from": "limits"}}
        status, said = self.role(inventory({"c1": {}}, {}), "c1", look, words=["--check"])
        self.assertEqual((status, said.count("WARNING c1")), (0, 2), said)
        self.assertIn("WARNING c1: network: ignored. Remedy: reboot", said)
        self.assertIn("limits could not be tested", said)

    def test_a_host_that_cannot_confine_the_parser_needs_consent(self):
        hosts = {"c1": {"controller_member": 1}}
        look = {"ansible.builtin.include_role": {"name": "controller", "tasks_from": "sandbox"}}
        status, said = self.role(inventory(hosts, {}), "c1", look, words=["--check"])
        self.assertEqual(status, 0, said)

        self.izar("echo seccomp", name="old-kernel")
        look["vars"] = {"cluster_python": f"{self.folder}/old-kernel"}
        status, said = self.role(inventory(hosts, {}), "c1", look)
        self.assertNotEqual(status, 0, said)
        self.assertIn("c1: its controller would refuse uploads, because the kernel lacks seccomp", said)
        consent = {"reader": {"allow_unconfined": True}}
        status, said = self.role(inventory(hosts, {}, controller_settings=consent), "c1", look)
        self.assertEqual(status, 0, said)

    def test_a_slow_login_is_not_taken_for_a_wrong_clock(self):
        hosts = inventory({"c1": {}}, {}, **self.release())
        look = {"ansible.builtin.include_role": {"name": "base", "tasks_from": "preflight"}}
        for ahead_s, login_s in ((0, 30), (3600, 0), (-3600, 0)):
            self.izar(f'exec /bin/date -d "{ahead_s} seconds" "$@"', name="date")
            lines = [f"clock {ahead_s + login_s}", "machine x86_64 systemd", "systemd 252", "glibc 2.36", "version 0.0.1"]
            found = json.dumps({"base_host": {"stdout": "\n".join(lines), "stdout_lines": lines}})
            status, said = self.role(hosts, "c1", look, words=["-e", found])
            self.assertEqual(status != 0, ahead_s != 0, said)
            self.assertEqual(f"c1: its clock is {ahead_s} s off" in said, ahead_s != 0, said)

    def izar(self, script, name="izar"):
        """Puts a replacement for a program into the path."""
        izar = self.folder / name
        izar.write_text(f"#!/bin/sh\n{script}\n")
        izar.chmod(0o755)

    def majority(self, controllers, leader='"c1"', here='"c1"', **variables):
        """Whether c1 may be taken down, given what c1 and the other controllers (except those that are DOWN) report as leader."""
        # c1 is asked first.
        self.izar(f'[ -e {self.folder}/asked ] && leads=\'{leader}\' || leads=\'{here}\'; > {self.folder}/asked; echo "{{\\"leader\\": $leads}}"')
        (self.folder / "asked").unlink(missing_ok=True)
        known = {f"c{n}": {"controller_member": n, **state} for n, state in enumerate(controllers, 1)}
        include = {"ansible.builtin.include_role": {"name": "controller", "tasks_from": "majority"}}
        status, said = self.role(inventory(known, {}, **variables), "c1", include)
        return said if status else None

    def test_a_controller_is_not_stopped_if_no_majority_would_be_left(self):
        self.assertIsNone(self.majority([{}, {}, {}]))
        said = self.majority([{}, DOWN, {}])
        self.assertIn("c1: not restarted, because without it", str(said))
        self.assertIn("2 other controllers must know a leader. These do: c3. These do not: c2.", str(said))
        self.assertIsNone(self.majority([{}, {}, {}, {}, DOWN]), "of five, three are left")
        self.assertIsNotNone(self.majority([{}, {}, {}, DOWN, DOWN]))
        self.assertIsNone(self.majority([{}]), "one alone has no others")
        self.assertIsNone(self.majority([{}, DOWN, {}], here="null"), "one that knows no leader is missed by nobody")
        self.assertIsNone(self.majority([{}, DOWN, {}], controller_without_majority=True))

    def secrets(self, sealed, given, *words, **variables):
        """Which secrets c1 gets, from those that controllers have `sealed` and those on the control node: host, name and digits."""
        pki = self.folder / "pki"
        for folder, secrets in [(pki, given), *((self.folder / f"sealed-{host}", names) for host, names in sealed.items())]:
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            for name, digits in secrets.items():
                (folder / (name if folder == pki else f"izar.{name}")).write_text(digits)
        # decrypt --name=NAME FILE -: an empty file cannot be decrypted.
        self.izar('[ -s "$3" ] && cat "$3"', name="systemd-creds")
        known = {"pki_credstore": f"{self.folder}/sealed-{{{{ item }}}}"}
        look = {"ansible.builtin.include_role": {"name": "pki", "tasks_from": "secrets"}, "vars": known}
        hosts = inventory({host: {} for host in sealed}, {}, cluster_pki_dir=str(pki), pki_role="controller", **variables)
        status, said = self.role(hosts, "controllers", look, words=words)
        self.assertNotIn("a" * 16, said, "a secret is shown")
        return said if status else None

    def test_secrets_that_differ_from_the_clusters_are_refused(self):
        ours, others = {"pepper": "ab" * 32 + "\n", "master-key": "cd" * 32 + "\n"}, "a" * 64
        bare, both = {"c1": {}, "c2": {}}, {"c1": ours, "c2": ours}
        self.assertIsNone(self.secrets(bare, {}), "they are made")
        self.assertIsNone(self.secrets(both, ours))
        self.assertIsNone(self.secrets(both, {}, pki_pepper="AB" * 32, pki_master_key="cd" * 32), "the same digits")
        self.assertIsNone(self.secrets({"c1": {**ours, "pepper": ""}, "c2": ours}, ours), "what does not open is sealed anew")
        said = str(self.secrets(both, {**ours, "pepper": others}))
        self.assertIn("c2: the secrets in use (c2:pepper) differ from those in pki_pepper, pki_master_key or", said)
        self.assertIsNone(self.secrets(both, {**ours, "pepper": others}, "-e", "pki_replace_secrets=true"))
        said = str(self.secrets(both, ours, pki_master_key=others))
        self.assertIn("c1: the secrets in use (c1:master-key) differ from", said)
        # A new server replaces c1, whatever the purpose of this run.
        said = str(self.secrets({"c1": {}, "c2": ours}, {**ours, "pepper": others}, "--limit=c1"))
        self.assertIn("c1: the secrets in use (c2:pepper) differ from", said)
        said = str(self.secrets({"c1": {}, "c2": ours}, {"pepper": ours["pepper"]}))
        self.assertIn("c1: master-key would be created, although already in use on c2", said)
        self.assertIn("--name=master-key /etc/credstore.encrypted/izar.master-key", said)
        said = str(self.secrets({"c1": {}, "c2": ours}, {}, "--limit=c1", "-e", "pki_replace_secrets=true"))
        self.assertIn("c1: pepper and master-key would be created, although already in use on c2", said)

    def test_a_pepper_that_controllers_already_accept_may_replace_theirs(self):
        ours, new = {"pepper": "ab" * 32, "master-key": "cd" * 32}, "ef" * 32
        given = {**ours, "pepper": new, "previous-pepper": ours["pepper"]}
        accept = {**ours, "next-pepper": new}
        self.assertIsNone(self.secrets({"c1": accept, "c2": accept}, given))
        self.assertIsNone(self.secrets({"c1": given, "c2": accept}, given), "a run that broke off goes on")
        said = str(self.secrets({"c1": accept, "c2": ours}, given))
        self.assertIn("the secrets in use (c2:pepper) differ from", said)
        self.assertIn("the secrets in use (c1:pepper", str(self.secrets({"c1": accept}, {**given, "pepper": "01" * 32})))

    def test_an_interrupted_change_of_peppers_resumes_and_ends_when_no_key_needs_the_old_one(self):
        pki = self.folder / "pki"
        pki.mkdir()
        (pki / "pepper").write_text("ab" * 32)
        hosts = inventory({"c1": {}}, {}, cluster_pki_dir=str(pki))

        def step(name):
            look = {"name": "pki", "tasks_from": name}
            return self.role(hosts, "c1", {"ansible.builtin.include_role": look, "vars": {"pki_speaker": "c1"}})

        def peppers():
            return [(pki / name).read_text().strip() for name in ("previous-pepper", "pepper", "next-pepper") if (pki / name).exists()]

        for _ in range(2):
            self.assertEqual(step("next_pepper")[0], 0)
        old, new = peppers()
        self.assertRegex(new, "^[0-9a-f]{64}$")
        # Interrupted between the two files.
        shutil.copy(pki / "pepper", pki / "previous-pepper")
        for name in ("use_next_pepper", "use_next_pepper", "next_pepper"):
            self.assertEqual(step(name)[0], 0)
            self.assertEqual(peppers(), [old, new])
        key = '{"id": "key-%d", "status": "%s", "pepper": "%s"}'
        said = '{"keys": [' + ", ".join([key % (1, "revoked", "previous"), key % (2, "active", "%s")]) + "]}"
        self.izar(f"echo '{said % 'previous'}'")
        status, refused = step("forget_pepper")
        self.assertNotEqual(status, 0)
        self.assertIn("key-2 would be refused without the previous pepper", refused)
        self.izar(f"echo '{said % 'current'}'")
        self.assertEqual(step("forget_pepper")[0], 0)
        self.assertEqual(peppers(), [new])

    def test_a_master_key_is_neither_used_nor_removed_too_early(self):
        old = {"pepper": "ab" * 32, "master-key": "cd" * 32}
        new = {**old, "master-key": "ef" * 32}
        switched = {**new, "previous-master-key": old["master-key"]}
        self.assertIn("(c1:master-key) differ", str(self.secrets({"c1": old}, switched)))
        self.assertIsNone(self.secrets({"c1": {**old, "next-master-key": new["master-key"]}}, switched))
        self.izar("""echo '{"stage": "resealing"}'""")
        self.assertIn("may still need both master keys", str(self.secrets({"c1": switched}, new)))
        self.izar("""echo '{"stage": "removable"}'""")
        self.assertIsNone(self.secrets({"c1": switched}, new))

    def test_an_interrupted_change_of_the_master_key_resumes_and_keeps_the_old_one(self):
        pki = self.folder / "pki"
        pki.mkdir()
        old = "ab" * 32
        (pki / "master-key").write_text(old)
        hosts = inventory({"c1": {}}, {}, cluster_pki_dir=str(pki))
        self.izar("""echo '{"stage": "removable", "controllers": [{"report": {"held": {"previous": "f1"}}}]}'""")

        def step(name):
            status, said = self.role(hosts, "c1", {"ansible.builtin.include_role": {"name": "pki", "tasks_from": f"{name}_master_key"}})
            self.assertEqual(status, 0, said)
            return {file.name: file.read_text() for file in pki.iterdir()}

        new = step("next")["next-master-key"]
        self.assertEqual(step("use_next"), {"master-key": new, "previous-master-key": old})
        # Interrupted between the two files.
        (pki / "master-key").rename(pki / "next-master-key")
        (pki / "master-key").hardlink_to(pki / "previous-master-key")
        self.assertEqual(step("next"), {"master-key": new, "previous-master-key": old})
        self.assertEqual(step("retire"), {"master-key": new, "retired-master-key-f1": old})

    def test_controllers_accept_the_other_peppers_that_are_provided(self):
        pki = self.folder / "pki"
        pki.mkdir()
        (pki / "next-pepper").write_text("ef" * 32)
        hosts = inventory({"c1": {"controller_member": 1}}, {}, cluster_pki_dir=str(pki))
        hosts["all"]["vars"].update(controller_quic_address="::", controller_api_address="::", controller_api_port=8443)
        hosts["all"]["vars"].update(controller_log_level="info", controller_settings={})
        said = tomllib.loads(self.rendered(hosts, "c1", "controller", "controller.toml"))
        self.assertEqual(said["secrets"]["next_pepper"], "credential:next-pepper")
        self.assertNotIn("previous_pepper", said["secrets"])

    def test_secrets_that_no_controller_accepts_are_reported(self):
        said = str(self.secrets({"c1": {}}, {"pepper": "abc", "master-key": "cd" * 32}))
        self.assertIn("c1: pepper must be 64 hexadecimal digits", said)
        said = str(self.secrets({"c1": {}}, {}, pki_pepper="cd" * 32, pki_master_key="xy" * 32))
        self.assertIn("c1: master-key must be 64 hexadecimal digits", said)

    def test_secrets_from_a_vault_are_never_generated(self):
        make = {"ansible.builtin.include_role": {"name": "pki", "tasks_from": "authority"}}
        hosts = inventory({"c1": {}}, {}, cluster_pki_dir=str(self.folder / "pki"), pki_external=True, pki_pepper="ab" * 32)
        for _ in range(2):
            status, said = self.role(hosts, "c1", make)
            self.assertEqual(status, 0, said)
        self.assertIn("changed=0", said)
        self.assertEqual(sorted(path.name for path in (self.folder / "pki").iterdir()), ["master-key", "metrics-token"])
        self.assertRegex((self.folder / "pki/master-key").read_text(), "^[0-9a-f]{64}\n$")

    def test_a_ca_is_only_removed_when_no_node_uses_its_certificates(self):
        old, new, shown = (f"-----BEGIN CERTIFICATE-----{name}-----END CERTIFICATE-----" for name in ("old", "new", "shown"))
        for file, text in (("ca.pem", new), ("node.pem", shown)):
            (self.folder / file).write_text(text)
        files = {"pki_ca_file": f"{self.folder}/ca.pem", "pki_node_cert_file": f"{self.folder}/node.pem", "pki_role": "agent"}
        look = {"ansible.builtin.include_role": {"name": "pki", "tasks_from": "preflight"}}

        def looked(trusts, shows, late=()):
            # Only these variables override those of the hosts themselves.
            showing = [{"item": host, "stdout": "izar-agent" if host in late else ""} for host in ("a1", "a2")]
            found = {"pki_host": {"stdout": f"{trusts}=shows={shows}"}, "pki_showing": {"results": showing}}
            hosts = inventory({}, {"a1": {}, "a2": DOWN}, **files)
            status, said = self.role(hosts, "a1", look, words=["-e", json.dumps(found)])
            return said if status else None

        self.assertIn("ca.pem has no CA that this host trusts now", str(looked(old, shown)))
        self.assertIn("ca.pem lacks a CA that this host trusts now", str(looked(old + new, old)))
        self.assertIsNone(looked(old + new, shown))
        self.assertIsNone(looked(new, old, late=["a2"]), "no CA goes")
        self.assertIn("and on a2 a daemon still uses its old certificate", str(looked(old + new, shown, late=["a2"])))

    def speaker(self, controllers, leader):
        self.izar(f"echo '{json.dumps({'leader': leader})}'")
        find = {"ansible.builtin.include_role": {"name": "agent", "tasks_from": "speaker"}}
        say = {"ansible.builtin.debug": {"msg": "asks {{ agent_speaker }}"}}
        return self.role(inventory(controllers, {"a1": {}}), "a1", find, say)

    def test_agents_are_managed_through_the_first_controller_that_responds(self):
        status, said = self.speaker({"c1": DOWN, "c2": {}, "c3": {}}, "c3")
        self.assertEqual(status, 0, said)
        self.assertIn("asks c2", said)

    def test_a_site_without_a_responding_controller_is_reported(self):
        for controllers, leader in (({"c1": DOWN}, "c1"), ({"c1": {}, "c2": {}}, None)):
            status, said = self.speaker(controllers, leader)
            self.assertNotEqual(status, 0, said)
            self.assertIn("a1: no controller of site here answers and knows a leader", said)

    def test_the_check_for_an_outage_lets_a_run_repair_a_site_without_a_leader(self):
        self.izar("exit 1")
        look = {"ansible.builtin.include_role": {"name": "agent", "tasks_from": "outage"}, "vars": {"agent_gets_release": False}}
        runs = json.dumps({"agent_runs": {"stdout_lines": ["/opt/izar/0.0.0/bin/izar-agent"]}})
        status, said = self.role(inventory({"c1": {}}, {"a1": {}}), "a1", look, words=["-e", runs])
        self.assertEqual(status, 0, said)
        self.assertRegex(said, r"Choose the first one\] \*+ ok: .*cannot leave the agent\] \*+ skipping")

    def test_a_new_agent_needs_no_controller_to_ask(self):
        self.izar("echo 0", name="systemctl")
        hosts = inventory({"c1": DOWN}, {"a1": {}}, agent_gets_release=False)
        for tasks, words in (("outage", []), ("renew", ["--check"])):
            with self.subTest(tasks):
                include = {"ansible.builtin.include_role": {"name": "agent", "tasks_from": tasks}}
                status, said = self.role(hosts, "a1", include, words=words)
                self.assertEqual(status, 0, said)

    def drained(self, refusal="", planned=0, blocked="", **variables):
        """How a drain of a1 ends, and which requests the controllers got."""
        workers = [{"agent": "a1", "state": "ready", "retiring": False, "immovable_answers": 0}] * planned
        model = {"name": "qwen", "wanted": 1, "unmet": blocked, "blocked": blocked, "workers": workers}
        listed = json.dumps({"agents": [], "deployments": [model]})
        self.izar(f"""echo "$*" >> {self.folder}/asked
            case "$*" in *drain*) [ -z "{refusal}" ] || {{ echo "{refusal}" >&2; exit 1; }};; *list) echo '{listed}';; esac""")
        (self.folder / "asked").unlink(missing_ok=True)
        known = {"agent_speaker": "c1", "agent_drain_s": 1, **variables}
        drain = {"ansible.builtin.include_role": {"name": "agent", "tasks_from": "drain"}, "vars": known}
        status, said = self.role(inventory({"c1": {}}, {"a1": {}}), "a1", drain)
        asked = (self.folder / "asked").read_text().splitlines()
        return status == 0, [words for words in asked if "list" not in words], said

    def test_an_unfinished_drain_leaves_the_agent_unchanged(self):
        ask = "--json agents drain --no-wait a1"
        self.assertEqual(self.drained()[:2], (True, [ask]))
        self.assertEqual(self.drained(agent_within_s=30)[1], ["--json agents drain --no-wait --within 30 a1"])
        ended, asked, said = self.drained(planned=1)
        self.assertEqual((ended, asked), (False, [ask, "agents uncordon a1"]), said)
        self.assertIn("a1: not empty after 1 s, so it was left in service", said)
        self.assertEqual(self.drained(planned=1, agent_takes_back="cordon")[1], [ask, "agents cordon a1"])
        self.assertEqual(self.drained(planned=1, agent_waits=True)[:2], (False, []), "an operator's is waited for")

    def shows_in_turn(self, *listings):
        """Each listing of `izar` is the next of these, and then always the last. Returns the file with those left."""
        file = self.folder / "listings"
        file.write_text("".join(json.dumps(listing) + "\n" for listing in listings))
        self.izar(f"""case "$*" in *list) head -n 1 {file}; [ "$(wc -l < {file})" = 1 ] || sed -i 1d {file};; esac""")
        return file

    def test_an_agent_s_drain_shows_and_awaits_answers_that_cannot_move(self):
        worker = {"agent": "a1", "state": "ready", "retiring": True, "immovable_answers": 2}
        busy = {"deployments": [{"name": "qwen", "wanted": 1, "blocked": "", "workers": [worker]}]}
        left = self.shows_in_turn(busy, busy, busy, {"deployments": []})
        drain = {"ansible.builtin.include_role": {"name": "agent", "tasks_from": "drain"}, "vars": {"agent_speaker": "c1"}}
        status, said = self.role(inventory({"c1": {}}, {"a1": {}}), "a1", drain)
        self.assertEqual(status, 0, said)
        self.assertIn("a1: waiting for answers that cannot move: qwen (2)", said)
        self.assertNotIn("qwen", left.read_text())

    def test_a_controller_s_drain_awaits_running_answers_unless_it_has_a_limit(self):
        old, new = ({"requests": [{"turn": turn}]} for turn in ("old", "new"))
        hosts = inventory({"c1": {"controller_member": 1}}, {})
        for variables, words, is_awaited in (
            ({"controller_drain_grace_s": 1}, "c1: waiting for answers that cannot move: old", True),
            ({"controller_drain_s": 1}, "c1: these answers still run after 1 s, and will be cut: old", False),
        ):
            left = self.shows_in_turn(old, old, old, new)
            drain = {"ansible.builtin.include_role": {"name": "controller", "tasks_from": "drain"}, "vars": variables}
            status, said = self.role(hosts, "c1", drain)
            self.assertEqual(status, 0, said)
            self.assertIn(words, said)
            self.assertEqual("old" not in left.read_text(), is_awaited)
        self.izar("exit 1")
        status, said = self.role(hosts, "c1", {"ansible.builtin.include_role": {"name": "controller", "tasks_from": "drain"}})
        self.assertEqual(status, 0, said)
        self.assertNotIn("RETRYING", said, "one that does not answer is not waited for")

    def test_a_model_that_cannot_move_stays_only_if_that_is_accepted(self):
        full = {"planned": 1, "blocked": "a2: has no GPU left", "agent_drain_s": 600}
        for stays, words in (
            ({}, "these models have no room on another agent: qwen (a2: has no GPU left). Add room"),
            ({"agent_may_stay": "spare"}, "qwen (a2: has no GPU left). Add a replica or room on another agent"),
        ):
            ended, asked, said = self.drained(**full, **stays)
            self.assertEqual((ended, asked[1:]), (False, ["agents uncordon a1"]), said)
            self.assertIn(words, said)
        ended, asked, said = self.drained(**full, agent_may_stay="all")
        self.assertEqual((ended, asked[1:]), (True, []), said)
        self.assertIn("these models cannot move, so they restart in place: qwen", said)

    def test_a_site_may_have_as_many_controllers_as_the_product_allows(self):
        source = (ANSIBLE.parent / "controller/state/src/cluster/members.rs").read_text()
        limit = int(re.search(r"pub const MAX_CONTROLLERS: usize = (\d+);", source).group(1))
        release = self.release()
        del release["cluster_address"], release["controller_member"]
        look = {"ansible.builtin.include_role": {"name": "base", "tasks_from": "preflight"}}
        for count in (limit - 1, limit, limit + 2):
            controllers = {f"c{n}": {**DOWN, "cluster_address": f"192.0.2.{n}", "controller_member": n} for n in range(1, count + 1)}
            _, said = self.role(inventory(controllers, {}, **release), "c1", look)
            self.assertEqual(f"site here has {count} controllers" in said, count != limit, said)
            self.assertEqual("UNREACHABLE" in said, count == limit, "only an accepted inventory gets as far as the host")

    def test_an_unknown_agent_counts_as_drained(self):
        ended, _, said = self.drained(refusal="izar: there is no agent a1; see: izar agents list")
        self.assertTrue(ended, said)
        ended, _, said = self.drained(refusal="izar: no quorum")
        self.assertFalse(ended, said)

    def test_a_new_server_without_its_gpus_is_refused_with_all_problems(self):
        hosts = inventory({"c1": {}}, {"a1": {"gpu_expected": 99}}, **self.release())
        status, said = self.role(hosts, "a1", {"ansible.builtin.include_role": {"name": "gpu"}})
        self.assertNotEqual(status, 0, said)
        self.assertIn("99 GPUs are expected; the driver and /dev have cards", said)
        self.assertIn("the release has no CUDA", said)

    def test_a_server_gets_an_nvrtc_that_its_driver_accepts_and_that_knows_its_gpus(self):
        surveys = {
            "a100": ("12.2", "driver 535.183.01", "capability 8.0"),
            "h100": ("12.2", "driver 570.86.15", "capability 9.0"),
            "b200": ("12.8", "driver 570.86.15", "capability 10.0"),
            "mixed": ("12.8", "driver 570.86.15", "capability 8.9", "capability 12.0"),
            "newer": ("12.9", "driver 575.51.03", "capability 12.0"),
            "v100": ("12.9", "driver 580.65.06", "capability 7.0"),
            "silent-b200": ("12.8", "driver 570.86.15", "has /opt/izar/cuda-12.8-0123abcd"),
            "silent-h100": ("12.2", "driver 570.86.15", "has /opt/izar/cuda-12.2-0123abcd"),
        }
        agents = {name: {"wanted": f"cuda-{cuda}", "said": "\n".join(lines)} for name, (cuda, *lines) in surveys.items()}
        survey = {"ansible.builtin.set_fact": {"gpu_found": {"stdout": "{{ said }}"}}}
        check = {"ansible.builtin.assert": {"that": "gpu_cuda == wanted"}}
        status, said = self.role(inventory({"c1": {}}, agents), "agents", survey, check, roles=["gpu"])
        self.assertEqual(status, 0, said)
        pins = {file.stem for file in (ANSIBLE / "roles/gpu/files").glob("cuda-*.txt")}
        self.assertEqual(pins, {agent["wanted"] for agent in agents.values()})

    def test_missing_certificates_of_a_new_ca_are_reported(self):
        look = {"ansible.builtin.include_role": {"name": "pki", "tasks_from": "preflight"}}
        (self.folder / "ca.pem").write_text("")
        status, said = self.role(inventory({"c1": {}}, {}, pki_external=True, cluster_pki_dir=str(self.folder)), "c1", look)
        self.assertNotEqual(status, 0, said)
        files = ("controller/c1.pem", "controller/c1.key", "api/c1.pem", "api/c1.key")
        self.assertIn(f"set, but {', '.join(f'{self.folder}/{file}' for file in files)} is not on the control node", said)

    def test_sites_are_upgraded_one_after_the_other(self):
        hosts = inventory({"b1": {}, "m1": {"cluster_site": "munich"}}, {})
        status, said = self.play(hosts, "--check", "playbooks/upgrade.yml")
        self.assertNotEqual(status, 0, said)
        self.assertIn("sites here and munich would be upgraded together", said)
        # With one, it continues to the next check.
        status, said = self.play(hosts, "--check", "--limit=m1", "playbooks/upgrade.yml")
        self.assertNotEqual(status, 0, said)
        self.assertNotIn("would be upgraded together", said)
        self.assertIn("is not an IP address", said)

    def keep(self):
        """What a new data directory contains from the old ones; the folder belongs to one host."""
        known = {"controller_state": str(self.folder), "controller_member": 1}
        include = {"ansible.builtin.include_role": {"name": "controller", "tasks_from": "keep"}, "vars": known}
        status, said = self.role(inventory({"c1": {}}, {}), "c1", include)
        self.assertEqual(status, 0, said)
        return said

    def test_a_repeated_restore_keeps_model_files_and_unrecorded_turns(self):
        # The oldest incarnation has both files, the next one has emptied its notes. Then one restore was interrupted after it
        # had moved the old directory away, and the next one before that.
        for name in ("controller.2", "controller.1", "controller.3", "controller"):
            (self.folder / name).mkdir()
            if name in ("controller.1", "controller.2"):
                (self.folder / name / "provisional.log").write_text("" if name == "controller.1" else "old")
                (self.folder / name / "blobs").mkdir()
                (self.folder / name / "blobs" / "weights").write_text(name)
            time.sleep(0.01)
        self.keep()
        self.assertEqual((self.folder / "controller/provisional.log").read_text(), "")
        weights = [self.folder / name / "blobs/weights" for name in ("controller", "controller.1")]
        self.assertTrue(weights[0].samefile(weights[1]))
        self.assertEqual({path.name for path in (self.folder / "controller").iterdir()}, {"blobs", "provisional.log"})
        self.assertIn("changed=0", self.keep())

    def test_unrecorded_turns_are_copied_with_their_owner(self):
        for name in ("controller.1", "controller"):
            (self.folder / name).mkdir()
        old, new = (self.folder / name / "provisional.log" for name in ("controller.1", "controller"))
        old.write_text("turns")
        old.chmod(0o640)
        if os.geteuid() == 0:
            os.chown(old, 12345, 12346)
        self.keep()
        self.assertEqual(new.read_text(), "turns")
        self.assertFalse(new.samefile(old), "the new life empties it")
        kept, was = new.stat(), old.stat()
        self.assertEqual((kept.st_uid, kept.st_gid, kept.st_mode), (was.st_uid, was.st_gid, was.st_mode))

    def release(self, unit="[Unit]\n"):
        """A signed release with one unit, unpacked beside its tarball, and the variables that describe it."""
        name = "izar-0.0.1-x86_64-unknown-linux-gnu"
        key, tarball = self.folder / "release-key", self.folder / f"{name}.tar.gz"
        if not key.exists():
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
            public = key.with_suffix(".pub").read_text()
            (self.folder / "allowed_signers").write_text(f'izar-release namespaces="izar-release" {public}')
        verify = ("ansible/release/verify", (ANSIBLE / "release/verify").read_bytes(), True)
        programs = ("programs.json", b'{"glibc": "2.28", "cuda": false}', False)
        tarball.write_bytes(build.pack(name, [verify, programs, ("systemd/izar-agent.service", unit.encode(), False)], 0))
        build.sign(tarball, key)
        subprocess.run(["tar", "-C", self.folder, "-xzf", tarball], check=True)
        return {"cluster_files": str(self.folder / name), "cluster_address": "192.0.2.1", "controller_member": 1}

    def looked_at(self, release):
        """The message about a host that does not respond: about the release, before the host is asked anything."""
        look = {"ansible.builtin.include_role": {"name": "base", "tasks_from": "preflight"}}
        status, said = self.role(inventory({"c1": DOWN}, {}, **release), "c1", look)
        self.assertNotEqual(status, 0, said)
        return said

    def test_a_modified_release_folder_is_refused_before_any_host_is_contacted(self):
        release = self.release()
        self.assertIn("UNREACHABLE", self.looked_at(release), "a whole one is passed")
        unit = self.folder / release["cluster_files"] / "systemd/izar-agent.service"
        unit.write_text("[Unit]\nDescription=other\n")
        for _ in range(2):
            said = self.looked_at(release)
            self.assertIn(f"{unit}: missing or changed; unpack {release['cluster_files']}.tar.gz again", said)
            self.assertNotIn("UNREACHABLE", said)
            unit.unlink(missing_ok=True)

    def test_a_release_folder_that_only_matches_its_own_checksums_is_refused(self):
        release, sums = self.release(), "SHA256SUMS"
        folder = pathlib.Path(release["cluster_files"])
        (folder / "systemd/izar-agent.service").write_text("other")
        (folder / sums).write_text(self.sums(folder))
        said = self.looked_at(release)
        self.assertIn(f"{folder}/{sums}: differs from the one in {folder}.tar.gz, so the folder is not what was signed", said)
        self.assertNotIn("UNREACHABLE", said)

    def sums(self, folder):
        named = ["ansible/release/verify", "systemd/izar-agent.service"]
        return subprocess.run(["sha256sum", *named], cwd=folder, check=True, capture_output=True, text=True).stdout

    def test_another_build_of_the_same_version_is_detected(self):
        release, installed = self.release(), self.folder / "installed"
        subprocess.run(["cp", "-a", release["cluster_files"], installed], check=True)
        look = {"ansible.builtin.command": {"argv": ["sh", "-c", f"cd {installed} && {{{{ cluster_compare }}}}"]}}

        def compared(release):
            return self.role(inventory({"c1": {}}, {}, **release), "c1", look, roles=["cluster"])

        status, said = compared(release)
        self.assertEqual(status, 0, said)
        status, said = compared(self.release(unit="[Unit]\nDescription=built again\n"))
        self.assertNotEqual(status, 0, said)
        self.assertIn("SHA256SUMS: FAILED", said)
        # It matches the other folder, completely.
        subprocess.run(["cp", "-aT", release["cluster_files"], installed], check=True)
        status, said = compared(release)
        self.assertEqual(status, 0, said)
        (installed / "systemd/izar-agent.service").write_text("broken")
        status, said = compared(release)
        self.assertNotEqual(status, 0, said)
        self.assertIn("izar-agent.service: FAILED", said)

    def test_check_mode_does_not_need_the_output_of_skipped_commands(self):
        self.izar("""echo '{"leader": "c1"}'""")
        hosts = inventory({"c1": {"controller_member": 1}}, {"a1": {}})
        status, said = self.play(hosts, "--check", "-e", "backup_to=/nowhere", "playbooks/backup.yml")
        self.assertEqual(status, 0, said)
        leaves = [{"ansible.builtin.include_role": {"name": "agent", "tasks_from": tasks}} for tasks in ("speaker", "drain")]
        status, said = self.role(hosts, "a1", *leaves, words=["--check"])
        self.assertEqual(status, 0, said)


if __name__ == "__main__":
    unittest.main()
