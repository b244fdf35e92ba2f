"""The man pages and shell completions of a release, as its own `izar` writes them, and the manual's site."""

import subprocess
import tempfile
from pathlib import Path

import architecture

COMPLETIONS = {
    "bash": "share/bash-completion/completions/izar",
    "fish": "share/fish/vendor_completions.d/izar.fish",
    "zsh": "share/zsh/site-functions/_izar",
}


def files(izar: Path) -> list[tuple[str, bytes, bool]]:
    """Each file's name in the release, its content, and that it is not executable."""
    start = architecture.command(izar)
    found = {name: subprocess.check_output([*start, "completions", shell]) for shell, name in COMPLETIONS.items()}
    with tempfile.TemporaryDirectory(prefix="izar-man-") as folder:
        subprocess.check_output([*start, "man-pages", folder])
        found |= {f"share/man/man1/{page.name}": page.read_bytes() for page in Path(folder).iterdir()}
    return [(name, content, False) for name, content in sorted(found.items())]


def site(root: Path) -> list[tuple[str, bytes, bool]]:
    """The same for the site, which a controller looks for in share/izar/manual, beside its bin."""
    subprocess.check_output([root / "docs/site/build"])
    target = root / "target"
    paths = sorted(path for path in target.glob("share/izar/manual/**/*") if path.is_file())
    return [(str(path.relative_to(target)), path.read_bytes(), False) for path in paths]
