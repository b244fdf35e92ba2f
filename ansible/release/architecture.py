"""The architectures of releases: which one built programs have, and how this machine runs them."""

import platform
from pathlib import Path

# Debian's name for each.
DEBIAN = {"x86_64": "amd64", "aarch64": "arm64"}
# By the field e_machine of an ELF header.
ELF_MACHINES = {62: "x86_64", 183: "aarch64"}
NATIVE = platform.machine()


def of(program: Path) -> str:
    """A script, such as a wrapper, counts as a program for this machine."""
    with program.open("rb") as file:
        header = file.read(20)
    if not header.startswith(b"\x7fELF"):
        return NATIVE
    return ELF_MACHINES.get(int.from_bytes(header[18:], "little"), "another architecture")


def command(program: Path) -> list[str | Path]:
    """Starts the program, if necessary in an emulator, with the libraries of Debian's cross-compiler."""
    machine = of(program)
    emulator = [] if machine == NATIVE else [f"qemu-{machine}", "-L", f"/usr/{machine}-linux-gnu"]
    return [*emulator, program.absolute()]
