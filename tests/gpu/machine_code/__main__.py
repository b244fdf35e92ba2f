"""Compiles Izar's kernels and Triton's for sm_80, counts their main loops, and fails beyond a bound.

    tests/gpu/run machine_code
    tests/gpu/simulate target/triton/bin/python -m machine_code [PART...]     # with tests/gpu in PYTHONPATH

A warp issues one instruction at a time, so whatever a loop does beside its `mma` can keep the tensor cores waiting.
The figure is the instructions of one pass through the main loop, divided by its useful `mma`: those of 16 x 8 x 16
that the mathematics asks for. Any other `mma` counts as an instruction, and so do both sides of a branch.
"""

import argparse
import sys

from . import attention, grids, products

# Each prints its tables, and returns whether all bounds hold.
PARTS = {"products": products.report, "grids": grids.report, "attention": attention.report}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", default=PARTS, help=", ".join(PARTS))
    parts = parser.parse_args().parts
    if unknown := set(parts) - set(PARTS):
        parser.error(f"unknown part {unknown.pop()}; choose from {', '.join(PARTS)}")
    if missed := [part for part in parts if not PARTS[part]()]:
        sys.exit(f"a bound is missed in: {', '.join(missed)}")


main()
