"""The image of a bare server: Debian with systemd, SSH and Python, as after a fresh installation, without Izar.

debootstrap builds it. It is kept as a tarball in the user's cache folder, named after a hash of its recipe, so that a changed
recipe builds a new one and a fresh engine needs no network. The image contains Ansible for the host that acts as the control
node: Debian's version, the oldest that the roles support.
"""

import hashlib
import json
import os
import pathlib
import shutil
import subprocess
import tempfile

from engine import docker, install

SUITE = "bookworm"
# The oldest that Debian's mirrors have: systemd 247, glibc 2.31 and Python 3.9.
OLD_SUITE = "bullseye"
# systemd 257 and Python 3.13.
NEW_SUITE = "trixie"
PACKAGES = "systemd,systemd-sysv,dbus,python3,openssh-server,sudo,iproute2,ca-certificates"
# Installed by apt, since debootstrap does not resolve their dependencies.
EXTRAS = {SUITE: ("ansible-core", "openssh-client"), OLD_SUITE: ("curl",), NEW_SUITE: ("locales",)}
# Units that need hardware, a console or a login, which containers do not have.
MASKED = ("getty.target", "console-getty.service", "systemd-logind.service", "systemd-udevd.service")


def cache():
    base = os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache"
    folder = pathlib.Path(base) / "izar" / "bare-metal"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def name(suite):
    recipe = "\n".join((suite, PACKAGES, *EXTRAS[suite], *MASKED))
    return "izar/host:" + hashlib.sha256(recipe.encode()).hexdigest()[:12]


def ensure(suite=SUITE):
    """Returns the image's name; builds the image if it is missing."""
    image = name(suite)
    if docker("images", "--quiet", image):
        return image
    tarball = cache() / f"host-{image.rpartition(':')[2]}.tar"
    if not tarball.exists():
        build(tarball, suite)
    docker("import", "-c", "ENV container=docker", "-c", 'CMD ["/lib/systemd/systemd"]', tarball, image)
    return image


def extend(suite, script):
    """Returns an image in which the script has run, with access to Debian's packages. The engine caches it."""
    recipe = f"FROM {ensure(suite)}\nRUN {json.dumps(['bash', '-ec', script])}"
    return docker("build", "--quiet", "-", input=recipe)


def build(tarball, suite):
    if not shutil.which("debootstrap"):
        install("debootstrap")
    with tempfile.TemporaryDirectory(prefix="izar-host-") as folder:
        root = pathlib.Path(folder) / "root"
        quiet = {"check": True, "stdout": subprocess.DEVNULL}
        subprocess.run(["debootstrap", "--variant=minbase", f"--include={PACKAGES}", suite, root], **quiet)
        apt = ["chroot", root, "apt-get", "install", "-q", "-y", "--no-install-recommends", *EXTRAS[suite]]
        subprocess.run(apt, env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"}, stderr=subprocess.DEVNULL, **quiet)
        subprocess.run(["chroot", root, "systemctl", "mask", *MASKED], stderr=subprocess.DEVNULL, **quiet)
        # Each server generates its own.
        (root / "etc/machine-id").write_text("")
        for archive in (root / "var/cache/apt/archives").glob("*.deb"):
            archive.unlink()
        part = tarball.with_suffix(".part")
        subprocess.run(["tar", "-C", root, "-c", "-f", part, "."], check=True)
        part.rename(tarball)
