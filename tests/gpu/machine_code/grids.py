"""The balance of the products' grids, for the matrices of published models and every number of rows.

`blocks` is the blocks with work, divided by those that 108 processors could take in as many turns. `time` also weighs
each block by its splits, and is never higher.
"""

import collections
import functools
from dataclasses import dataclass
from pathlib import Path

from cards import BALANCED, balance

from .compilers import output_of_rust


@dataclass(frozen=True)
class Grid:
    deployment: str
    matrix: str
    bits: int
    rows: int
    tile: int
    blocks: int
    time: float


@functools.cache
def launched() -> list[Grid]:
    """Every large launch, as the agent's own code lays it out."""
    grids = []
    for line in output_of_rust(Path(__file__).with_name("product_layouts.rs")).splitlines():
        deployment, matrix, bits, rows, tile, blocks, time = line.split("\t")
        grids.append(Grid(deployment, matrix, int(bits), int(rows), int(tile), int(blocks), float(time)))
    return grids


def report() -> bool:
    deployments = collections.defaultdict(list)
    for grid in launched():
        deployments[grid.deployment].append(grid)
    print(f"\n{f'grids of products, at least {BALANCED:.0%}':<40}launches   blocks     time  the worst")
    holds = True
    for deployment, grids in deployments.items():
        by_blocks = min(balance(grid.blocks) for grid in grids)
        worst = min(grids, key=lambda grid: grid.time)
        is_balanced = min(by_blocks, worst.time) >= BALANCED
        print(
            f"{deployment:<40}{len(grids):>8}{by_blocks:>9.1%}{worst.time:>9.1%}  {worst.matrix}, {worst.bits} bits, "
            f"{worst.rows} rows{'' if is_balanced else '  MISS'}"
        )
        holds &= is_balanced
    return holds
