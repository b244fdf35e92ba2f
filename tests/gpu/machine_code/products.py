"""The main loops of the products, for each tile that the published models get.

Small tiles have few `mma` for each weight, and wait for memory rather than for instructions. The `mma` that add offsets
do not count as useful.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from . import grids, yardsticks
from .compilers import SOURCES, with_nvrtc
from .loops import MMA, disassemble
from .report import Row, show_loops

# The kernel's coding, the bits of a weight, and the inputs that share a scale.
FORMATS = {
    "bf16": ("FLOATS", 16, 8),
    "int8": ("INT8", 8, 32),
    "int4": ("INT4", 4, 32),
    "AWQ": ("EXACT", 4, 128),
    "FP8": ("FP8", 8, 128),
    "MXFP4": ("FP4", 4, 32),
}
# The instructions in a pass of 0.2.0's kernel, by the rows of the tile. `count` gives them with the sources
# of 9fae014b, and SPAN=32 (64 for FP8).
RELEASED = {
    "bf16": {8: 76, 16: 116, 32: 139, 64: 256},
    "int8": {8: 247, 16: 274, 32: 437, 64: 687},
    "int4": {8: 345, 16: 404, 32: 640, 64: 1007},
    "AWQ": {8: 368, 16: 436, 32: 678, 64: 1078},
    "FP8": {8: 251, 16: 241, 32: 307, 64: 406},
    "MXFP4": {8: 440, 16: 504, 32: 659, 64: 901},
}
# What may remain of them. With 16 rows, reading, decoding, multiplying and scaling alone are over half.
INT4_SHARES = {8: 2 / 3, 16: 3 / 4, 32: 2 / 3, 64: 2 / 3}


def report() -> bool:
    return show_loops("product, rows of a tile", rows())


def rows() -> Iterator[Row]:
    code = disassemble(yardsticks.product("bf16", (128, 128, 32)))
    yardstick = Row("Triton bf16, 128", code, len(code.main_loop()), code.main_loop().count(MMA))
    yield yardstick
    for name, (_, bits, _) in FORMATS.items():
        for tile in sorted({grid.tile for grid in grids.launched() if grid.bits == bits}, reverse=True):
            row = count(name, tile)
            if (name, tile) == ("bf16", 128):
                bound, reason = 1.4 * yardstick.cost, "1.4 x Triton"
            else:
                share, released = INT4_SHARES[tile] if name == "int4" else 1, RELEASED[name][tile] / row.useful_mma
                bound, reason = share * released, f"{share:.0%} of 0.2.0's {released:.2f}"
            yield Row(row.title, row.code, row.instructions, row.useful_mma, bound, reason)


def count(name: str, tile: int, sources: Path = SOURCES, **more: int) -> Row:
    """A pass takes one stage: 64 bytes of each row of weights. A warp has two times 16 of those rows."""
    coding, bits, group = FORMATS[name]
    codings = re.findall(r"enum Coding \{ (.*) \}", (sources / "product.cu").read_text())[0].split(", ")
    constants = {"CODING": codings.index(coding), "HALF": 0, "BITS": bits, "GROUP": group, "TILE": tile, "THREADS": 128}
    code = disassemble(with_nvrtc("product.cu", "matmul", constants | more, sources))
    useful = 32 * tile * (512 // bits) // (16 * 8 * 16)

    # The `mma` of a stage may stand in an inner loop, which then runs several times.
    [loop] = code.main_loops()
    inner = [one for one in code.loops if loop.contains(one)]
    turns, rest = divmod(useful, loop.count(MMA))
    if rest or [one.count(MMA) for one in inner] != [loop.count(MMA)] * (turns > 1):
        raise ValueError(f"the main loop of {name} with {tile} rows does not take one stage")
    return Row(f"{name}, {tile}", code, len(loop) + (turns - 1) * sum(map(len, inner)), useful)
