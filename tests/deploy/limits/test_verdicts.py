"""The doctor and the preflight warn about exactly those limits that a process in the real units can pass."""

import functools
import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from machine import Machine

DAEMONS = ("izar-controller", "izar-agent")
LIMITS = {f"{kind} limits" for kind in ("network", "device", "system call", "file", "privilege", "process")}
UNIFIED = "systemd.unified_cgroup_hierarchy=1"
HYBRID = "systemd.unified_cgroup_hierarchy=0"
LEGACY = f"{HYBRID} systemd.legacy_systemd_cgroup_controller=1"
RESTRICTED = f"{UNIFIED} init=/usr/bin/restricted-init SYSTEMD_SECCOMP=0"


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")

    @functools.cache
    def build(suite):
        (folder / suite).mkdir()
        programs = Path(os.environ["IZAR"]).parent
        subprocess.run([Path(__file__).with_name("image"), suite, programs, folder / suite], check=True)
        return folder / suite

    yield build
    shutil.rmtree(folder)


@pytest.fixture
def boot(image, request):
    def start(suite, arguments):
        machine = Machine(image(suite), arguments)
        request.addfinalizer(machine.stop)
        assert machine.read_line() == "booted\n"
        machine.sh("prepare")
        return machine

    return start


def start(machine, daemon):
    """Starts a daemon afresh, and returns the limits that its witness has passed."""
    machine.sh(f": >/run/received; systemctl restart {daemon} || ! journalctl --namespace='*' -n 30")
    received = machine.sh("until grep -q finished /run/received; do sleep 1; done; cat /run/received")
    return {line.removeprefix(f"{daemon} ") for line in received.splitlines()} - {"finished"}


def doctor(machine, command="izar doctor"):
    """Returns its warnings about the units. Other checks, such as the time of a sync, may fail under emulation."""
    findings = json.loads(machine.sh(f"{command} --json || true"))["findings"]
    ours = [one for one in findings if one["check"] in LIMITS | {"swap", "unit options", "unit limits"}]
    print(*ours, sep="\n")
    checks = {one["check"] for one in ours}
    assert checks >= LIMITS or "unit limits" in checks, findings
    assert all(one["verdict"] != "failure" for one in ours)
    return {one["check"]: f"{one['found']}; {one['fix']}" for one in ours if one["verdict"] == "warning"}


def compare(machine, ignored):
    """Checks that witnesses, preflight and doctor all find these limits ignored, and returns the doctor's warnings."""
    preflight = [line.split("\t") for line in machine.sh("bash -s </usr/bin/limits").splitlines()]
    for daemon in DAEMONS:
        assert start(machine, daemon) == ignored & LIMITS
    warnings = doctor(machine)
    assert set(warnings) == ignored
    assert {name for name, _, *remedy in preflight if remedy} == ignored
    assert "izar-limits" not in machine.sh("ls /run; systemctl list-units --all 'izar-*'")
    return warnings


def test_cgroups_v2_enforce_everything_that_no_drop_in_lifts(boot):
    machine = boot("bookworm", UNIFIED)
    compare(machine, set())

    lifted = "IPAddressAllow=any DevicePolicy=auto DeviceAllow= ProtectClock=no ProtectKernelLogs=no"
    lifted += " ProtectSystem=no ProtectProc=default SystemCallFilter= LockPersonality=no"
    machine.sh(f"printf '%s\\n' '[Service]' {lifted} >/etc/systemd/system/izar-agent.service.d/lifted.conf")
    machine.sh("systemctl daemon-reload")
    passed = start(machine, "izar-agent")
    warnings = doctor(machine)
    assert set(warnings) == passed == LIMITS - {"privilege limits"}
    assert all("not in force for izar-agent" in text for text in warnings.values())

    warnings = doctor(machine, "setpriv --reuid=izar-agent --regid=izar --clear-groups izar doctor")
    assert warnings["unit limits"].startswith("unknown")

    machine.sh("systemctl stop izar-agent")
    machine.sh("/opt/izar/current/bin/izar-agent --config /etc/izar/agent.toml &>/dev/null &")
    assert "izar-agent, which runs outside its unit" in doctor(machine)["network limits"]


def test_hybrid_cgroups_stop_packets_but_allow_swapping(boot):
    compare(boot("bookworm", HYBRID), {"swap"})


def test_cgroups_v1_let_packets_pass(boot):
    warnings = compare(boot("bookworm", LEGACY), {"network limits", "swap"})
    assert UNIFIED in warnings["network limits"]


def test_cgroups_v2_are_not_enough_without_bpf_seccomp_and_namespaces(boot):
    machine = boot("bookworm", RESTRICTED)
    # With these, systemd refuses to start a unit without a mount namespace.
    machine.sh("sed -i -e /^LogNamespace/d -e /^LoadCredential/d /etc/systemd/system/izar-*.service")
    machine.sh("systemctl daemon-reload")
    warnings = compare(machine, LIMITS - {"privilege limits"})
    assert "CONFIG_CGROUP_BPF" in warnings["network limits"]


def test_the_options_that_an_old_systemd_ignores_are_named(boot):
    machine = boot("bullseye", LEGACY)
    warnings = compare(machine, {"network limits", "swap", "unit options"})
    unknown = set(re.findall(r"izar-.*Unknown key name '(\w+)'", machine.sh("journalctl _PID=1")))
    assert unknown == set(re.findall(r"[A-Z]\w+", warnings["unit options"]))
