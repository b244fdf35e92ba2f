"""Stops the answers of the echo model at a token, so that a test can interrupt one without racing it."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path


def environment(folder: Path) -> dict[str, str]:
    """Returns the variables with which an agent, or `izar dev`, must start for `hold` to affect it."""
    return {"IZAR_ECHO_HOLD": str(folder / "holds")}


@contextlib.contextmanager
def hold(folder: Path, tokens: int, deployment: str = "echo") -> Iterator[Callable[[], None]]:
    """Lets each answer produce only its first `tokens` tokens during a block. Shorter answers end as usual.

    Yields a function that releases the answers before the block ends.
    """
    file = folder / "holds" / deployment

    def release() -> None:
        file.unlink(missing_ok=True)

    file.parent.mkdir(exist_ok=True)
    file.write_text(str(tokens))
    try:
        yield release
    finally:
        release()
