"""Finds and unpacks NVIDIA's wheels of NVRTC, the CUDA headers and NCCL.

    wheels.py find PINS FOLDER MACHINE    prints the wheels in FOLDER that PINS (cuda-12.2.txt) names for `uname -m`
    wheels.py unpack TARGET WHEEL...      creates TARGET with lib, include and licenses

Servers need neither pip nor unzip for it. It must run on Python 3.6, which RHEL 8 has.
"""

import hashlib
import os
import re
import shutil
import sys
import zipfile
from pathlib import Path

# The files that the agent needs, and where each goes.
PLACES = (
    (r"nvidia/cuda_\w+/(include/.*[^/])", r"\1"),
    (r"nvidia/\w+/(lib/lib(nvrtc|nvrtc-builtins|nccl)\.so[.\d]+)", r"\1"),
    (r"(\w+)-.*\.dist-info/.*License\.txt", r"licenses/\1.txt"),
)
# The agent tries these names first. Without them, it could load the libraries of another toolkit.
LINKS = {"libnvrtc.so": "libnvrtc.so.12", "libnccl.so": "libnccl.so.2"}


def find(pins: Path, folder: Path, machine: str) -> None:
    text = pins.read_text()
    remedy = f"run `pip download -r {pins} -d {folder}` on {machine} Linux with internet access"
    for name, version in re.findall(r"(?m)^([\w-]+)==(\S+)", text):
        wheel = next(folder.glob(f"{name.replace('-', '_')}-{version}-*_{machine}.whl"), None)
        if wheel is None:
            sys.exit(f"{folder} on the control node lacks {name} {version}: {remedy}")
        digest = hashlib.sha256()
        with wheel.open("rb") as file:
            for block in iter(lambda: file.read(1 << 20), b""):
                digest.update(block)
        if f"--hash=sha256:{digest.hexdigest()}" not in text:
            sys.exit(f"{wheel} is damaged or was changed: delete it, and {remedy}")
        print(wheel.absolute())


def unpack(target: Path, *wheels: str) -> None:
    """The target appears only when it is complete."""
    # Hardened servers have a umask that would hide the files from the agent.
    os.umask(0o022)
    partial = target.with_name(target.name + ".partial")
    shutil.rmtree(partial, ignore_errors=True)
    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            for name in archive.namelist():
                extract(archive, name, partial)
    for link, library in LINKS.items():
        (partial / "lib" / link).symlink_to(library)
    os.sync()
    partial.rename(target)


def extract(archive: zipfile.ZipFile, name: str, folder: Path) -> None:
    for pattern, place in PLACES:
        match = re.fullmatch(pattern, name)
        if match:
            path = folder / match.expand(place)
            path.parent.mkdir(parents=True, exist_ok=True)
            with archive.open(name) as source, path.open("wb") as copy:
                shutil.copyfileobj(source, copy)


if __name__ == "__main__":
    words = sys.argv[1:]
    try:
        if len(words) == 4 and words[0] == "find":
            find(Path(words[1]), Path(words[2]), words[3])
        elif len(words) > 2 and words[0] == "unpack":
            unpack(Path(words[1]), *words[2:])
        else:
            sys.exit(__doc__)
    except (OSError, zipfile.BadZipFile) as error:
        sys.exit(f"cannot {words[0]} the wheels: {error}")
