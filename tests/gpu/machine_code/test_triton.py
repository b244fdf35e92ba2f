"""Runs Triton's kernels on the simulated card, unchanged.

Izar's kernels and the simulator could share a wrong idea of which lane holds which number, and still agree with each
other. Triton's compiler is tested on real cards, so its kernels compute the right numbers only with the true layouts.
"""

import ctypes
import dataclasses
import re

import numpy
import test_simulator
from numpy.testing import assert_allclose, assert_array_equal

from . import yardsticks

INPUTS = 160
ENCODINGS = {
    "bf16": lambda numbers: (numbers.astype("<f4").view("<u4") >> 16).astype("<u2"),
    "fp16": lambda numbers: numbers.astype("<f2"),
    "fp32": lambda numbers: numbers.astype("<f4"),
}
# Changing the registers of an instruction is the same as changing the simulator's layout for it.
MMA = r"(mma\.sync[^{]*\{[^}]*\},\s*)\{ (\S+), (\S+), (\S+), (\S+) \}, \{ (\S+), (\S+) \}"
WRONG_LAYOUTS = {
    "the tiles of A go across first": (MMA, r"\1{ \2, \4, \3, \5 }, { \6, \7 }"),
    "the tiles of B change places": (MMA, r"\1{ \2, \3, \4, \5 }, { \7, \6 }"),
    "ldmatrix delivers its tiles in another order": (r"(ldmatrix\S*x4\S* \{)(\S+), (\S+),", r"\1\3, \2,"),
    "ldmatrix does not transpose": (r"\.trans\b", ""),
}


def numbers(seed, *shape):
    """Multiples of 1/32 that every format holds. Their products add up exactly in f32."""
    return numpy.random.default_rng(seed).integers(-64, 65, shape) / 32


class Triton(test_simulator.Driver):
    def run_kernel(self, kernel, grid, inputs, shape, *sizes):
        out = numpy.zeros(shape, numpy.float32)
        addresses = [self.upload(numpy.ascontiguousarray(one)) for one in (*inputs, out)]
        # Triton adds a last argument, for scratch memory that these kernels do not use.
        values = [*map(ctypes.c_size_t, addresses), *sizes, ctypes.c_size_t()]
        arguments = (ctypes.c_void_p * len(values))(*map(ctypes.addressof, values))
        module = self.create("cuModuleLoadData", kernel.ptx.encode())
        self.call("cuLaunchKernel", module, *grid, 1, kernel.threads, 1, 1, kernel.dynamic_shared_bytes, 0, arguments)
        self.call("cuMemcpyDtoHAsync_v2", out.ctypes, addresses[-1], out.nbytes, 0)
        self.call("cuStreamSynchronize", 0)
        return out

    def check_product(self, kind, side, instruction, is_transposed=False, edit=lambda ptx: ptx):
        kernel = yardsticks.product(kind, (side, side, 32), is_transposed=is_transposed)
        self.assertIn(instruction, kernel.ptx)
        kernel = dataclasses.replace(kernel, ptx=edit(kernel.ptx))
        x, weights = numbers(1, side, INPUTS), numbers(2, 2 * side, INPUTS)
        inputs = map(ENCODINGS[kind], (x, weights.T if is_transposed else weights))
        sizes = map(ctypes.c_int, (INPUTS, 2 * side))
        assert_array_equal(self.run_kernel(kernel, (1, 2), inputs, (side, 2 * side), *sizes), x @ weights.T)

    def test_a_product_in_bf16_is_exact(self):
        self.check_product("bf16", 128, "m16n8k16.row.col.f32.bf16")

    def test_a_product_with_transposed_weights_in_f16_is_exact(self):
        self.check_product("fp16", 64, "m16n8k16.row.col.f32.f16", is_transposed=True)

    def test_a_product_in_tf32_is_exact(self):
        self.check_product("fp32", 64, "m16n8k8.row.col.f32.tf32")

    def test_flash_attention_agrees_within_the_rounding_of_its_weights(self):
        rows, count, width, scale = 64, 224, 128, 1 / 8
        queries, cache = numbers(1, rows, width), numbers(2, count, 2 * width)
        kernel, inputs = yardsticks.attention(rows, 32, width, warps=4), map(ENCODINGS["bf16"], (queries, cache))
        got = self.run_kernel(kernel, (1, 1), inputs, (rows, width), ctypes.c_int(count), ctypes.c_float(scale))
        weights = numpy.exp2(scale * queries @ cache[:, :width].T)
        # bf16 rounds a weight by up to 2^-8, and no value exceeds 2.
        assert_allclose(got, weights @ cache[:, width:] / weights.sum(axis=1, keepdims=True), rtol=0, atol=2**-7)

    def test_each_wrong_layout_gives_a_wrong_product(self):
        for fault, (right, wrong) in WRONG_LAYOUTS.items():

            def plant(ptx, right=right, wrong=wrong):
                return re.sub(right, wrong, ptx)

            with self.subTest(fault), self.assertRaisesRegex(AssertionError, "Arrays are not equal"):
                self.check_product("fp16", 64, ".trans", is_transposed=True, edit=plant)
