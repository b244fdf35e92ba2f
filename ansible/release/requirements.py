"""Reads from built programs which servers they serve: the glibc that they need, and whether the agent has CUDA."""

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import architecture

# That of RHEL 8 and Kylin V10.
GLIBC = (2, 28)


@dataclass
class Programs:
    """A release holds this as programs.json, which the playbooks compare with each server."""

    glibc: str
    cuda: bool

    def shortcomings(self) -> list[str]:
        found = []
        if numbers(self.glibc) > GLIBC:
            found.append(f"the programs need glibc {self.glibc}, so they do not start on older servers")
        if not self.cuda:
            found.append("the agent has no CUDA")
        return found


def read(folder: Path, names: tuple[str, ...]) -> Programs:
    symbols = output("readelf", "--version-info", *(folder / name for name in names))
    glibc = max(re.findall(r"Name: GLIBC_([\d.]+)", symbols), key=numbers, default="2.0")
    # With all cards hidden, the agent names the reason why it cannot use one.
    refusal = output(*architecture.command(folder / "izar-agent"), "probe", "--kernels", "--device", "cuda:0")
    return Programs(glibc, cuda="device cuda:0: " in refusal and "built without" not in refusal)


def numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def output(*command: str | Path) -> str:
    environment = os.environ | {"LC_ALL": "C", "CUDA_VISIBLE_DEVICES": ""}
    return subprocess.run(command, capture_output=True, text=True, check=False, env=environment).stdout
