"""The main loops of attention, with a cache in bf16.

A stage of a long context usually skips two branches: the masks, and scaling the sums. So each model has two rows. The
first counts both branches all the same, and the second leaves them out. The first stage of a split always scales, and
its end merges it, outside of the loop. Queries that only fill a tile do not count as useful.
"""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path

from . import yardsticks
from .compilers import output_of_rust, with_nvrtc
from .loops import MMA, Loop, disassemble
from .report import Row, show_loops

# Rows, keys in a stage and warps: Izar's tile, and the one that Triton prefers. The leaner one sets the bound.
TRITON_TILES = ((64, 32, 4), (128, 64, 8))
# The usual path of 0.2.0's latent attention for each useful `mma`, counted in the same way. R1's is the shortest.
RELEASED_LATENT = 473 / 34
# A branch over any of these is taken only by idle warps.
WORK = ("HMMA", "LDGSTS", "BAR")


def report() -> bool:
    return show_loops("attention, queries x keys of a tile", rows())


def rows() -> Iterator[Row]:
    costs = []
    for queries, keys, warps in TRITON_TILES:
        code = disassemble(yardsticks.attention(queries, keys, 128, warps))
        row = Row(f"Triton, {queries} x {keys}", code, len(code.main_loop()), code.main_loop().count(MMA))
        costs.append(row.cost)
        yield row

    for model, sizes in map(json.loads, output_of_rust(Path(__file__).with_name("attention_layouts.rs")).splitlines()):
        is_latent = sizes["WARPS"] > 1
        value = 0 if is_latent else sizes["WIDTH"]
        constants = sizes | {"HALF": 0, "VALUE": value, "STRIDE": value + sizes["WIDTH"]}
        code = disassemble(with_nvrtc("attention.cu", "flash_attend", constants))
        loop, keys = code.main_loop(), 16 if is_latent else 32
        useful = useful_mma(sizes, keys)
        if not useful <= loop.count(MMA) < 1.25 * useful:
            raise ValueError(f"a stage of {model} has {loop.count(MMA)} mma, so it does not take {keys} keys")
        bound = (2 / 3 * RELEASED_LATENT, "2/3 of 0.2.0") if is_latent else (1.5 * min(costs), "1.5 x Triton")
        tile = f"{sizes['TILE_ROWS'] * sizes['TILE_HEADS']} x {keys}"
        yield Row(f"{model}, {tile}", code, len(loop), useful, *bound)
        yield Row("    usual path", code, usual_path(loop), useful, *bound)


def useful_mma(sizes: Mapping[str, int], keys: int) -> float:
    """One warp's share of a stage."""
    multiply_adds = sizes["TILE_ROWS"] * sizes["TILE_HEADS"] * keys * (sizes["WIDTH"] + sizes["RANK"])
    return multiply_adds / (16 * 8 * 16) / (sizes["THREADS"] // 32)


def usual_path(loop: Loop) -> int:
    """The instructions of a pass that takes each forward branch, unless that would skip work."""
    skipped: set[int] = set()
    for branch in loop.instructions:
        target = int(branch.operands.split("0x")[-1], 16) if branch.operation == "BRA" else 0
        between = [one for one in loop.instructions if branch.address < one.address < target]
        if target <= loop.instructions[-1].address and not any(one.operation.startswith(WORK) for one in between):
            skipped.update(one.address for one in between)
    return len(loop) - len(skipped)
