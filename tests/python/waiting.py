"""How tests wait. It needs only the standard library, so the quick tests and the guides use it too.

A wait that succeeds ends at once, so a generous limit costs nothing. No limit depends on the machine or its load.
"""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

# Ends a test that hangs. Only a test of a deadline uses a shorter limit.
HANG_LIMIT_S = 180
# For work that takes minutes on a healthy machine: downloads, real models and very large files.
LONG_WORK_LIMIT_S = 900

# Many conditions start a process. Pausing for longer than a check took leaves the processor to the cluster.
PAUSE_FACTOR = 4
SHORTEST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 0.5


def poll(
    condition: Callable[[], T | None],
    seconds: float = HANG_LIMIT_S,
    tolerated: tuple[type[Exception], ...] = (),
    what: str = "a condition",
) -> T:
    """Returns the first true result of `condition`. A `tolerated` error counts as a false result."""
    deadline = time.monotonic() + seconds
    while True:
        began = time.monotonic()
        try:
            if result := condition():
                return result
            seen: object = result
        except tolerated as error:
            seen = error
        now = time.monotonic()
        assert now < deadline, f"waited {seconds} s for {what}: still {seen!r}"
        time.sleep(min(max(PAUSE_FACTOR * (now - began), SHORTEST_PAUSE_S), LONGEST_PAUSE_S))
