"""A pytest plugin that orders the classes of tests, isolates them, and reports skips to tests/run."""

import contextlib
import gc
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from durations import group_of, read_longest

# These modules compute for minutes, or lower the cluster's timeouts. Only `tests/run slow` runs them.
ALONE = {"test_hospital", "test_limits", "test_token_flood"}
# What a module or a class gets from the network, as the script `available` names it.
DOWNLOADS = {
    "test_admin.Oidc": "npm",
    "test_clocks.RealModel": "smollm2",
    "test_follow_ups.RealModels": "hub",
    "test_format0": "softhsm",
    "test_guard_services.RealModel": "hub",
    "test_hospital": "hub",
    "test_providers.Proxy": "npm",
    "test_precision.RoundedDense": "smollm2",
    "test_precision.RoundedMixture": "hub",
    "test_precision.Trained": "smollm2",
    "test_routes.Llama": "smollm2",
    "test_routes.RealCanary": "smollm2",
    "test_stored": "softhsm",
    "test_surface": "softhsm",
}


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    # A class runs in the module that defines it, not in those that import it.
    items[:] = [item for item in items if not item.cls or item.cls.__module__ == item.module.__name__]
    seconds = read_longest()
    items.sort(key=lambda item: -seconds.get(group_of(item.nodeid), 0))
    for item in items:
        item.add_marker(pytest.mark.xdist_group(group_of(item.nodeid)))
        if item.path.stem in ALONE:
            item.add_marker("alone")


def pytest_collection_finish() -> None:
    # The client libraries' types are most of the heap, and every full collection would visit them again.
    gc.freeze()
    gc.set_threshold(50_000)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Function) -> None:
    """Skips a test whose download is not available, before its class starts a cluster."""
    class_name = item.cls.__name__ if item.cls else ""
    if download := DOWNLOADS.get(item.path.stem) or DOWNLOADS.get(f"{item.path.stem}.{class_name}"):
        answer = subprocess.run([Path(__file__).with_name("available"), download], stdout=subprocess.PIPE, text=True)
        if answer.returncode != 0:
            pytest.skip(answer.stdout.strip())


@pytest.fixture(autouse=True, scope="class")
def environment(request: pytest.FixtureRequest) -> Iterator[None]:
    """Runs a class in its own folder, then restores the variables that name its CA or its HSM."""
    with contextlib.chdir(request.path.parent), mock.patch.dict(os.environ):
        yield


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fails a run with skips, unless tests/run lists them."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if "IZAR_SKIPPED" not in os.environ and reporter and reporter.stats.get("skipped"):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    with open(os.environ.get("IZAR_SKIPPED", "/dev/stderr"), "a") as skipped:
        for report in terminalreporter.stats.get("skipped", []):
            _file, _line, reason = report.longrepr
            print(f"{report.nodeid}: {reason.removeprefix('Skipped: ')}", file=skipped)
