"""The main loops of the products."""

from collections.abc import Iterator

from . import yardsticks
from .compilers import with_nvrtc
from .loops import MMA, disassemble
from .report import Row, show_loops


def report() -> bool:
    return show_loops("product, rows of a tile", rows())


def rows() -> Iterator[Row]:
    code = disassemble(yardsticks.product("bf16", (128, 128, 32)))
    yardstick = Row("Triton bf16, 128", code, len(code.main_loop()), code.main_loop().count(MMA))
    yield yardstick
    constants = {"CODING": 0, "HALF": 0, "BITS": 16, "GROUP": 8, "SPAN": 32, "TILE": 128, "THREADS": 128}
    code = disassemble(with_nvrtc("product.cu", "matmul", constants))
    yield Row("bf16, 128", code, len(code.main_loop()), 64, 1.4 * yardstick.cost, "1.4 x Triton")
