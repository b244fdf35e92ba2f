"""The container engine: Debian's docker.io, installed and, without an init system, started by hand.

It checks whether containers can run at all. If the machine does not allow mounts or has no bridge, that is reported as
`Unavailable`, not as a failed test.
"""

import os
import pathlib
import shutil
import subprocess
import time

# dockerd is usually ready after 5 s; after this time it has failed.
READY_S = 60
LOG = pathlib.Path("/var/log/izar-dockerd.log")


class Unavailable(Exception):
    """This machine cannot run the engine, for the given reason."""


def docker(*arguments, check=True, **options):
    """Runs docker; returns its output."""
    options = {"text": True, "capture_output": True, **options}
    done = subprocess.run(["docker", *map(str, arguments)], check=False, **options)
    if check and done.returncode:
        said = done.stderr if isinstance(done.stderr, str) else (done.stderr or b"").decode(errors="replace")
        raise RuntimeError(f"docker {' '.join(map(str, arguments))}: {said.strip()}")
    return done.stdout.strip() if options["text"] and done.stdout else done.stdout


def answers():
    try:
        return subprocess.run(["docker", "info"], capture_output=True, check=False, timeout=20).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


def install(*packages):
    """Installs Debian packages."""
    quiet = {"check": True, "stdout": subprocess.DEVNULL, "env": {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}}
    subprocess.run(["apt-get", "update", "-q"], **quiet)
    options = ("-q", "-y", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=600")
    subprocess.run(["apt-get", "install", *options, *packages], **quiet)


def ensure():
    """Makes sure that an engine is running."""
    if answers():
        return
    if os.geteuid() != 0:
        raise Unavailable("no container engine answers, and starting one needs root")
    missing = [("dockerd", "docker.io"), ("iptables", "iptables"), ("debootstrap", "debootstrap")]
    missing = [package for program, package in missing if not shutil.which(program)]
    if missing:
        install(*missing)
    with LOG.open("ab") as log:
        # In its own session, so that it survives this run and the next one can use it and its images.
        daemon = subprocess.Popen(["dockerd"], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    end = time.monotonic() + READY_S
    while time.monotonic() < end:
        if answers():
            return
        if daemon.poll() is not None:
            break
        time.sleep(0.2)
    last = LOG.read_text(errors="replace").strip().splitlines()[-1:]
    raise Unavailable(f"dockerd does not run here ({' '.join(last)}; {LOG})")
