"""Gives single controllers a wrong wall clock, while they run or before they start. Needs `cc`.

    bed.environment |= clocks.environment()             # a Testbed, before its daemons start
    clocks.shift(clocks.DAY, bed.folder / "a-c1.toml")

    class Case(clocks.Shiftable, Cluster):              # under `izar dev`
        def test(self):
            clocks.shift(-clocks.HOUR, self.config(0))

The machine's own clock is never changed.
"""

import atexit
import functools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

HOUR = 3600
DAY = 24 * HOUR
YEAR = 365 * DAY


class Shiftable:
    """Put this before `Cluster` among the bases of a test class."""

    @classmethod
    def start(cls, *arguments: Any, **options: Any) -> None:
        with mock.patch.dict(os.environ, environment()):
            super().start(*arguments, **options)  # type: ignore[misc]


def shift(seconds: int, *configs: Path) -> None:
    """Sets the daemons with these configuration files `seconds` ahead of the real time. 0 corrects their clocks."""
    for config in configs:
        draft = Path(f"{config}.clock.new")
        draft.write_text(str(seconds))
        draft.replace(f"{config}.clock")


@functools.cache
def environment() -> dict[str, str]:
    """Returns the variables with which a daemon must start for `shift` to affect it."""
    folder = tempfile.mkdtemp(prefix="izar-clocks-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    library = f"{folder}/clocks.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c"), "-ldl"], check=True)
    return {"LD_PRELOAD": library}
