# mypy: allow-untyped-calls
"""Puts signed releases into the operator's folder: this build, and the last release with its playbooks and units."""

import shutil
import subprocess
import tempfile
from pathlib import Path

import image

ROOT = Path(__file__).resolve().parents[3]


def build(programs: Path, key: Path, out: Path, *options: str, source: Path = ROOT) -> str:
    """Returns the archive's name."""
    said = output(source / "ansible/release/build", "--key", key, "--bin", programs, "--out", out, *options)
    return Path(said.split()[-1]).name


def last(key: Path, out: Path) -> str:
    """Returns the archive's name. It is packed once, and signed for each run."""
    programs = Path(output(ROOT / "tests/released/programs"))
    commit = programs.name
    cached: Path = image.cache() / f"release-{commit}"
    if not cached.exists():
        with tempfile.TemporaryDirectory(dir=image.cache()) as folder:
            source = Path(folder)
            output("git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, source)
            output("git", "-C", source, "checkout", "--quiet", commit)
            output("install", "--strip", "-D", "-t", source / "bin", *programs.iterdir())
            build(source / "bin", key, source / "dist", source=source)
            (source / "dist").rename(cached)

    [archive] = cached.glob("*.tar.gz")
    shutil.copy(archive, out)
    output("ssh-keygen", "-q", "-Y", "sign", "-f", key, "-n", "izar-release", out / archive.name)
    return archive.name


def version(archive: str) -> str:
    return archive.split("-")[1]


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()
