"""Kernels in Triton, whose compiler knows nothing of Izar or its simulator.

They are as plain as can be: no masks, no paging, and sizes that are multiples of the tile. That makes them a strict
yardstick for machine code, and a test of the simulator that shares no assumption with Izar's kernels.
"""

# Triton reads annotations as types of its own, and compiles only what has none or `constexpr`.
# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-decorators

import triton  # type: ignore[import-not-found]
import triton.language as tl  # type: ignore[import-not-found]

from .compilers import Kernel, with_triton


def product(kind: str, tile: tuple[int, int, int], *, is_transposed: bool = False) -> Kernel:
    """`x @ weights.T` in tiles of rows, outputs and inputs. Transposed weights are `[inputs, outputs]`.

    The arguments are `x`, `weights`, `out` in f32, the number of inputs, and that of outputs.
    """
    types = {"x": f"*{kind}", "weights": f"*{kind}", "out": "*fp32", "inputs": "i32", "outputs": "i32"}
    constants = dict(zip(("tile_rows", "tile_outputs", "tile_inputs"), tile, strict=True))
    return with_triton(multiply, types, constants | {"is_transposed": is_transposed}, warps=4, stages=3)


def attention(rows: int, keys: int, width: int, warps: int) -> Kernel:
    """Flash attention in bf16 for a tile of `rows` queries, which takes `keys` at a time.

    The arguments are the queries, the cache with each value after its key, `out` in f32, the number of keys, and the
    scale of the scores, in units of log 2.
    """
    types = {"queries": "*bf16", "cache": "*bf16", "out": "*fp32", "count": "i32", "scale": "fp32"}
    return with_triton(attend, types, {"tile_rows": rows, "tile_keys": keys, "width": width}, warps, stages=3)


@triton.jit
def multiply(
    x,
    weights,
    out,
    inputs,
    outputs,
    tile_rows: tl.constexpr,
    tile_outputs: tl.constexpr,
    tile_inputs: tl.constexpr,
    is_transposed: tl.constexpr,
):
    row = (tl.program_id(0) * tile_rows + tl.arange(0, tile_rows))[:, None]
    output = (tl.program_id(1) * tile_outputs + tl.arange(0, tile_outputs))[None, :]
    depth = tl.arange(0, tile_inputs)
    left = x + row * inputs + depth[None, :]
    if is_transposed:
        right, advance = weights + depth[:, None] * outputs + output, tile_inputs * outputs
    else:
        right, advance = weights + output * inputs + depth[:, None], tile_inputs

    sums = tl.zeros((tile_rows, tile_outputs), tl.float32)
    for _stage in range(inputs // tile_inputs):
        sums = tl.dot(tl.load(left), tl.load(right), sums)
        left += tile_inputs
        right += advance
    tl.store(out + row * outputs + output, sums)


@triton.jit
def attend(queries, cache, out, count, scale, tile_rows: tl.constexpr, tile_keys: tl.constexpr, width: tl.constexpr):
    column = tl.arange(0, width)[None, :]
    own = (tl.program_id(0) * tile_rows + tl.arange(0, tile_rows))[:, None] * width + column
    query = tl.load(queries + own)
    slots = cache + tl.arange(0, tile_keys)[:, None] * 2 * width + column

    largest = tl.full((tile_rows,), float("-inf"), tl.float32)
    total = tl.zeros((tile_rows,), tl.float32)
    sums = tl.zeros((tile_rows, width), tl.float32)
    for _stage in range(count // tile_keys):
        scores = tl.dot(query, tl.trans(tl.load(slots)))
        raised = tl.maximum(largest, scale * tl.max(scores, 1))
        shares = tl.exp2(scale * scores - raised[:, None])
        fading = tl.exp2(largest - raised)
        total = fading * total + tl.sum(shares, 1)
        sums = tl.dot(shares.to(tl.bfloat16), tl.load(slots + width), fading[:, None] * sums)
        largest = raised
        slots += tile_keys * 2 * width
    tl.store(out + own, sums / total[:, None])
