"""Packs a release's files as a Debian package, with dpkg-deb.

There is one package for all three programs, because `izar` runs the daemons that lie beside it. Installing it starts
nothing: a daemon needs a configuration and certificates first. The same files and time give the same bytes.
"""

import gzip
import os
import pathlib
import re
import subprocess
import tempfile

from architecture import DEBIAN

SCRIPTS = pathlib.Path(__file__).resolve().parent / "debian"
# Where the files of a release go; the first matching prefix wins. The others are left out.
PLACES = (
    ("bin/", "usr/bin/"),
    ("share/zsh/site-functions/", "usr/share/zsh/vendor-completions/"),
    ("share/izar/THIRD-PARTY", "usr/share/doc/izar/THIRD-PARTY"),
    ("share/", "usr/share/"),
    ("docs/", "usr/share/doc/izar/docs/"),
    ("README", "usr/share/doc/izar/README"),
    ("CHANGELOG", "usr/share/doc/izar/CHANGELOG"),
    ("CONTRIBUTING", "usr/share/doc/izar/CONTRIBUTING"),
    ("SECURITY", "usr/share/doc/izar/SECURITY"),
    ("sbom.cdx.json", "usr/share/doc/izar/sbom.cdx.json"),
    ("LICENSE", "usr/share/doc/izar/copyright"),
    ("systemd/izar-", "lib/systemd/system/izar-"),
    ("systemd/izar.catalog", "usr/lib/systemd/catalog/izar.catalog"),
    ("systemd/journald@", "etc/systemd/journald@"),
    ("systemd/sysusers.d/", "usr/lib/sysusers.d/"),
    ("systemd/tmpfiles.d/", "usr/lib/tmpfiles.d/"),
)
# The units and the catalog name the folder that Ansible installs to.
PATHS = ((b"/opt/izar/current/bin", b"/usr/bin"), (b"/opt/izar/current/docs", b"/usr/share/doc/izar/docs"))

CONTROL = """\
Package: izar
Version: {version}
Architecture: {architecture}
Maintainer: The Izar authors <izar@localhost>
Installed-Size: {size_kib}
Depends: {depends}
Recommends: ca-certificates, systemd (>= 239)
Suggests: libreoffice-writer, libreoffice-calc, libreoffice-impress, libreoffice-math
Section: net
Priority: optional
Description: serves open language models from a cluster of servers
 The controller, the agent and the command line, with their systemd units.
 `izar dev` starts a complete cluster on this machine.
"""


def pack(files, version, when, out, glibc, machine):
    """Writes the package and returns its path. `files`: (name in the release, content, executable)."""
    with tempfile.TemporaryDirectory(prefix="izar-deb-") as folder:
        root = pathlib.Path(folder) / "debian/izar"
        for name, content, executable in files:
            if name.startswith("systemd/"):
                for old, new in PATHS:
                    content = content.replace(old, new)
            if name.startswith("share/man/"):
                name, content = f"{name}.gz", gzip.compress(content, mtime=0)
            if path := place(name):
                write(root / path, content, executable)

        # Debian sorts 1.0~rc1 before 1.0, and would read a hyphen as the start of a revision.
        version = version.replace("-", "~")
        architecture = DEBIAN[machine]
        describe(root, version=version, architecture=architecture, depends=libraries(root, glibc, machine))

        for path in (root, *root.rglob("*")):
            if path.is_dir():
                path.chmod(0o755)
            os.utime(path, (when, when))
        package = out / f"izar_{version}_{architecture}.deb"
        # xz would take a minute, and Debian 11 cannot read zstd.
        build = ("dpkg-deb", "--build", "--root-owner-group", "-Zgzip", "-z3", root, package)
        output(*build, env={**os.environ, "SOURCE_DATE_EPOCH": str(when)})
    return package


def place(name):
    for prefix, target in PLACES:
        if name.startswith(prefix):
            return target + name.removeprefix(prefix)
    return None


def describe(root, **fields):
    """Writes the folder DEBIAN."""
    files = sorted(path for path in root.rglob("*") if path.is_file())
    size_kib = sum(path.stat().st_size for path in files) // 1024
    settings = "".join(f"/{path.relative_to(root)}\n" for path in files if path.is_relative_to(root / "etc"))
    write(root / "DEBIAN/control", CONTROL.format(size_kib=size_kib, **fields).encode(), False)
    write(root / "DEBIAN/conffiles", settings.encode(), False)
    for script in SCRIPTS.iterdir():
        write(root / "DEBIAN" / script.name, script.read_bytes(), True)


def libraries(root, glibc, machine):
    """The packages and versions that the programs' symbols need."""
    # dpkg-shlibdeps works only in something that looks like a source package.
    write(root.parent / "control", b"Source: izar\n", False)
    (root / "DEBIAN").mkdir()
    programs = sorted((root / "usr/bin").iterdir())
    environment = os.environ | {"DEB_HOST_ARCH": DEBIAN[machine]}
    cross_libraries = f"-l/usr/{machine}-linux-gnu/lib"
    said = output("dpkg-shlibdeps", "-O", "--warnings=0", cross_libraries, *programs, cwd=root.parents[1], env=environment)
    # A cross-compiler's copies of the libraries have longer names than the packages on a server.
    said = re.sub(rf":{DEBIAN[machine]}|-{DEBIAN[machine]}-cross", "", said)
    # It asks for 2.34, where the functions of libpthread moved into libc, even for programs that link both.
    return re.sub(r"libc6 \(>= .*?\)", f"libc6 (>= {glibc})", said.removeprefix("shlibs:Depends="))


def write(path, content, executable):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    path.chmod(0o755 if executable else 0o644)


def output(*command, **options):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, **options).stdout.strip()
