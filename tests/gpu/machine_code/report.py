"""The table of main loops."""

from collections.abc import Iterable
from dataclasses import dataclass

from .loops import Code


@dataclass(frozen=True)
class Row:
    title: str
    code: Code
    # In one pass through the main loop.
    instructions: int
    useful_mma: float
    # The most instructions for each useful `mma`, and where that figure comes from. A yardstick has none.
    bound: float | None = None
    reason: str = ""

    @property
    def cost(self) -> float:
        return self.instructions / self.useful_mma

    @property
    def holds(self) -> bool:
        return self.bound is None or (self.cost <= self.bound and not self.code.spilled_bytes)


def show_loops(title: str, rows: Iterable[Row]) -> bool:
    """Prints the rows as they come. Returns whether each keeps its bound, without spills."""
    print(f"\n{title:<40}registers  spilled  resident  instructions  useful mma  per mma  at most")
    holds = True
    for row in rows:
        bound = "" if row.bound is None else f"{row.bound:>9.2f}  {row.reason}"
        print(
            f"{row.title:<40}{row.code.registers:>9}{row.code.spilled_bytes:>9}{row.code.resident:>10}"
            f"{row.instructions:>14}{row.useful_mma:>12g}{row.cost:>9.2f}{bound}{'' if row.holds else '  MISS'}",
            flush=True,
        )
        holds &= row.holds
    return holds
