"""The simulated card itself: it computes what CUDA C++ says, counts what that costs, and finds planted faults."""

import ctypes
import os
import pathlib
import random
import shutil
import subprocess
import tempfile
import threading
import unittest
import unittest.mock
from ctypes import byref, c_char_p, c_size_t

import numpy
from cards import COLUMNS, WORK
from numpy.testing import assert_array_equal

HEAD = """
#include <cuda_bf16.h>
#include <mma.h>
using namespace nvcuda::wmma;
#define T threadIdx.x
#define SHARED(pointer) (unsigned)__cvta_generic_to_shared(pointer)
"""

REVERSE = "__shared__ float s[64]; s[T] = a[T]; __syncthreads(); out[T] = s[63 - T];"

COPY = """__shared__ float4 s[64];
for (int i = T; i < 64; i += 32) {
    asm volatile("cp.async.cg.shared.global [%0], [%1], 16, 8;" :: "r"(SHARED(s + i)), "l"(a + 4 * i));
    asm volatile("cp.async.commit_group;");
}
asm volatile("cp.async.wait_group 0;" ::: "memory");
for (int i = T; i < 64; i += 32) ((float4 *)out)[i] = s[i];"""

# Both factors, rounded and in shared memory.
FACTORS = """__shared__ __align__(32) TYPE x[512], y[512];
for (int i = T; i < 512; i += 32) x[i] = a[i], y[i] = b[i];
__syncthreads();
"""

WMMA = (
    FACTORS
    + """fragment<matrix_a, SHAPE, TYPE, row_major> left;
fragment<matrix_b, SHAPE, TYPE, LAYOUT> right;
fragment<accumulator, SHAPE, float> sums;
fill_fragment(sums, 1.0f);
load_matrix_sync(left, x, 16);
load_matrix_sync(right, y, STRIDE);
mma_sync(sums, left, right, sums);
store_matrix_sync(out, sums, WIDTH, mem_row_major);"""
)

MMA = (
    FACTORS
    + """unsigned l[4], r[2];
float d[4] = {};
asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0,%1,%2,%3}, [%4];"
    : "=r"(l[0]), "=r"(l[1]), "=r"(l[2]), "=r"(l[3]) : "r"(SHARED(x + T % 16 * 16 + T / 16 * 8)));
asm volatile("ldmatrix.sync.aligned.m8n8.x2.trans.shared.b16 {%0,%1}, [%2];"
    : "=r"(r[0]), "=r"(r[1]) : "r"(SHARED(y + T % 16 * 8)));
asm("mma.sync.aligned.m16n8k16.row.col.f32.KIND.KIND.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
    : "+f"(d[0]), "+f"(d[1]), "+f"(d[2]), "+f"(d[3])
    : "r"(l[0]), "r"(l[1]), "r"(l[2]), "r"(l[3]), "r"(r[0]), "r"(r[1]));
for (int i = 0; i < 4; i++) out[(T / 4 + i / 2 * 8) * 8 + T % 4 * 2 + i % 2] = d[i];"""
)

TYPES = {"f16": "half", "bf16": "__nv_bfloat16"}

# Small integers, whose products are exact in every format.
A, B = numpy.random.default_rng(1).integers(-9, 10, (2, 1024)).astype(numpy.float32)


def filled(template, **values):
    for name, value in values.items():
        template = template.replace(name, str(value))
    return template


def compiled(body):
    """Returns the PTX of a kernel with the arguments `out`, `a` and `b`."""
    nvrtc, program, text = ctypes.CDLL("libnvrtc.so.12"), c_size_t(), ctypes.create_string_buffer(1 << 22)
    source = f'{HEAD} extern "C" __global__ void kernel(float *out, const float *a, const float *b) {{ {body} }}'
    options = (c_char_p * 2)(b"-arch=compute_80", f"-I{os.environ['CUDA_PATH']}/include".encode())
    nvrtc.nvrtcCreateProgram(byref(program), source.encode(), None, 0, None, None)
    if nvrtc.nvrtcCompileProgram(program, 2, options):
        nvrtc.nvrtcGetProgramLog(program, text)
        raise AssertionError(text.value.decode())
    nvrtc.nvrtcGetPTX(program, text)
    return text.value


def expression(choices, depth):
    """A random expression in C, of the unsigned `x` and `y`, without undefined behaviour."""
    if depth == 0:
        return choices.choice(["x", "y", "x", "y", f"{choices.getrandbits(choices.choice([4, 32]))}u"])
    forms = "P + Q;P - Q;P * Q;P / (Q | 1);P % (Q | 1);P & Q;P | ~Q;P ^ Q;P << Q % 32;P >> Q % 32;(int)P >> Q % 32"
    forms += ";P < Q ? x : y;(int)P >= (int)Q;(short)P + (signed char)Q;(unsigned long)P * Q >> 29;P >> 7 & 1023"
    forms += ";(long)(int)P * (int)Q >> 32;(float)(P >> 2) / (Q | 1);(int)P / 7"
    left, right = expression(choices, depth - 1), expression(choices, depth - 1)
    return f"(unsigned)({filled(choices.choice(forms.split(';')), P=left, Q=right)})"


class Fault(Exception):
    pass


class NcclId(ctypes.Structure):
    _fields_ = (("words", c_size_t * 16),)


class Driver(unittest.TestCase):
    """Each test loads its own copy of the library, because a fault stays."""

    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(unittest.mock.patch.dict(os.environ, FAKE_FOLDER=str(self.folder)))
        self.library = ctypes.CDLL(shutil.copy(WORK / "lib/libcuda.so", self.folder))
        self.a, self.b, self.out = self.upload(A), self.upload(B), self.create("cuMemAlloc_v2", A.nbytes)

    def call(self, name, *arguments):
        arguments = [c_size_t(one) if isinstance(one, int) else one for one in arguments]
        if status := getattr(self.library, name)(*arguments):
            raise Fault(f"{name}: {status}")

    def create(self, name, *arguments):
        handle = c_size_t()
        self.call(name, byref(handle), *arguments)
        return handle.value

    def upload(self, numbers, stream=0):
        address = self.create("cuMemAlloc_v2", numbers.nbytes)
        self.call("cuMemcpyHtoDAsync_v2", address, numbers.ctypes, numbers.nbytes, stream)
        self.call("cuStreamSynchronize", stream)
        return address

    def read(self, address, stream=0):
        numbers = numpy.zeros_like(A)
        self.call("cuMemcpyDtoHAsync_v2", numbers.ctypes, address, numbers.nbytes, stream)
        return numbers

    def launch(self, body, threads=32, blocks=1):
        pointers = [ctypes.pointer(c_size_t(address)) for address in (self.out, self.a, self.b)]
        arguments = (ctypes.POINTER(c_size_t) * 3)(*pointers)
        module = self.create("cuModuleLoadData", compiled(body))
        self.call("cuLaunchKernel", module, blocks, 1, 1, threads, 1, 1, 0, 0, arguments)

    def compute(self, body, threads=32):
        self.launch(body, threads)
        return self.read(self.out)

    def counters(self):
        numbers = map(int, (self.folder / "launches").read_text().split()[-6:-1])
        return dict(zip(("tensor", "scalar", "sectors", "passes", "conflicts"), numbers, strict=True))

    def assert_found(self, message, body, threads=32):
        saved = os.dup(2)
        with open(self.folder / "said", "w") as said, self.assertRaises(Fault):
            os.dup2(said.fileno(), 2)
            try:
                self.compute(body, threads)
            finally:
                os.dup2(saved, 2)
                os.close(saved)
        self.assertRegex((self.folder / "said").read_text(), message)


class Results(Driver):
    def test_random_programs_give_the_results_of_the_hosts_compiler(self):
        for seed in range(12):
            choices = random.Random(seed)
            body = "unsigned x = T * 2654435761u, y = ~x >> T, *words = (unsigned *)out + 32 * T;"
            for at in range(32):
                first, second, third = (expression(choices, 2) for _ in range(3))
                body += f"for (int i = x % 3; i; i--) if ({first} & 4) y += {second}; x += words[{at}] = {third};"
            source, library = (
                f"void host(void *out) {{ for (unsigned T = 0; T < 32; T++) {{ {body} }} }}",
                self.folder / f"{seed}.so",
            )
            subprocess.run(["cc", "-w", "-shared", "-xc", "-o", library, "-"], input=source.encode(), check=True)
            expected = numpy.zeros(1024, numpy.uint32)
            ctypes.CDLL(library).host(expected.ctypes)
            assert_array_equal(self.compute(body).view(numpy.uint32), expected, f"seed {seed}")

    def test_shuffles_and_votes_follow_branches(self):
        got = self.compute("""float x = 0; for (int i = 0; i <= T; i++) x += a[i];
            out[T] = __shfl_xor_sync(~0u, x, 5), out[32 + T] = __shfl_up_sync(~0u, x, 3);
            out[64 + T] = __shfl_down_sync(~0u, x, 3), out[96 + T] = __shfl_sync(~0u, x, 2, 8);
            out[128] = __popc(__ballot_sync(~0u, x > 0));""")
        x, lanes = A[:32].cumsum(), numpy.arange(32)
        sources = numpy.concatenate([lanes ^ 5, lanes - 3 * (lanes >= 3), lanes + 3 * (lanes < 29), lanes // 8 * 8 + 2])
        assert_array_equal(got[:129], [*x[sources], (x > 0).sum()])

    def test_pairs_of_16_bit_floats_are_multiplied(self):
        for convert in ("__floats2half2_rn", "__floats2bfloat162_rn"):
            got = self.compute(
                f"auto x = {convert}(a[T], b[T]); x = __hfma2(x, x, x); out[T] = (float)x.x - (float)x.y;"
            )
            assert_array_equal(got[:32], (A * A + A - B * B - B)[:32])

    def test_wmma_multiplies_in_every_shape(self):
        for kind in TYPES.values():
            for m, n in ((16, 16), (8, 32), (32, 8)):
                layouts = (
                    ("row_major", n, B[: 16 * n].reshape(16, n)),
                    ("col_major", 16, B[: 16 * n].reshape(n, 16).T),
                )
                for layout, stride, right in layouts:
                    got = self.compute(
                        filled(WMMA, TYPE=kind, SHAPE=f"{m}, {n}, 16", LAYOUT=layout, STRIDE=stride, WIDTH=n)
                    )
                    assert_array_equal(got[:256].reshape(m, n), A[: 16 * m].reshape(m, 16) @ right + 1)
                    self.assertEqual(self.counters()["tensor"], 4096)

    def test_a_graph_keeps_its_arguments_and_runs_only_when_launched(self):
        self.compute("out[T] = 0;")
        self.call("cuStreamBeginCapture_v2", 0)
        self.launch("out[T] += a[T];")
        self.assertRaises(Fault, self.create, "cuMemAlloc_v2", 4)
        graph = c_size_t()
        self.call("cuStreamEndCapture", 0, byref(graph))
        for _ in range(2):
            self.call("cuGraphLaunch", graph, 0)
        assert_array_equal(self.read(self.out)[:32], 2 * A[:32])

    def test_sectors_bank_conflicts_and_multiply_adds_are_counted(self):
        for stride, sectors, conflicts in ((0, 1, 0), (1, 4, 0), (2, 8, 1), (32, 32, 31), (33, 32, 0)):
            self.compute(f"""__shared__ float s[1024]; s[T] = a[T * {stride}]; __syncthreads();
                out[T] = fmaf(s[T * {stride}], 3, 1);""")
            expected = {"tensor": 0, "scalar": 32, "sectors": sectors + 4, "passes": 2, "conflicts": conflicts}
            self.assertEqual(self.counters(), expected)


class Traffic(Driver):
    def setUp(self):
        self.label = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())) / "step"
        self.enterContext(unittest.mock.patch.dict(os.environ, FAKE_COUNT=str(self.label)))
        super().setUp()
        self.a = self.create("cuMemAlloc_v2", 64 << 20)

    def count(self, step, body, blocks):
        self.label.write_text(step)
        self.launch(body, blocks=blocks)
        self.read(self.out)
        numbers = map(int, (self.folder / "counts").read_text().split()[-len(COLUMNS) :])
        return dict(zip(COLUMNS, numbers, strict=True))

    def test_a_second_pass_is_free_only_within_40_mb(self):
        # A block reads one number from each of 32 lines, which span 4,096 bytes.
        for blocks, passes in ((9700, 1), (9800, 2)):
            counts = self.count(str(blocks), f"out[T] = a[blockIdx.x % {blocks} * 1024 + 32 * T];", 2 * blocks)
            self.assertEqual((counts["needed"], counts["moved"]), (32 * blocks, 32 * blocks * passes + 4))
            self.assertEqual((counts["useful"], counts["sectors"]), (2 * blocks * 256, 2 * blocks * 36))

    def test_a_traced_kernel_counts_all_of_its_blocks(self):
        counts = self.count("step", "a += 512 * blockIdx.x;" + filled(MMA, TYPE="half", KIND="f16"), 100)
        self.assertEqual((counts["tensor"], counts["blocks"]), (100 * 16 * 8 * 16, 100))
        self.assertEqual((counts["needed"], counts["moved"]), (101 * 64, 101 * 64 + 16))


class PlantedFaults(Driver):
    def test_a_missing_barrier(self):
        assert_array_equal(self.compute(REVERSE, 64)[:64], A[63::-1])
        self.assert_found("depends on the order of the warps", REVERSE.replace("__syncthreads();", ""), 64)

    def test_a_read_past_a_buffer(self):
        assert_array_equal(self.compute("out[T] = a[992 + T];")[:32], A[992:])
        self.assert_found("offset 4096 lie beyond a buffer of 4096 bytes, in `ld.global", "out[T] = a[993 + T];")

    def test_a_write_past_shared_memory(self):
        self.assert_found("beyond shared memory of 256 bytes", REVERSE, 96)

    def test_a_misaligned_vector(self):
        self.assert_found("16 bytes at offset 4 are misaligned", "*(float4 *)out = *(float4 *)(a + 1 + T);")

    def test_a_read_of_new_memory(self):
        self.assertTrue(numpy.isnan(self.compute("out[T] += a[T];")).all())

    def test_a_guessed_layout_of_a_wmma_fragment(self):
        right = filled(WMMA, TYPE="half", SHAPE="16, 16, 16", LAYOUT="col_major", STRIDE=16, WIDTH=16)
        self.assert_found("layout of wmma fragments", right + "out[T / 4 * 16 + T % 4 * 2] = sums.x[0];")

    def test_a_wrong_layout_of_an_mma_fragment(self):
        expected = (A[:256].reshape(16, 16) @ B[:128].reshape(16, 8)).ravel()
        for kind, name in TYPES.items():
            right = filled(MMA, TYPE=name, KIND=kind)
            assert_array_equal(self.compute(right)[:128], expected)
            for wrong in (right.replace("{%4,%5,%6,%7}", "{%4,%6,%5,%7}"), right.replace(".trans", "")):
                self.assertGreater((self.compute(wrong)[:128] != expected).sum(), 100)

    def test_a_missing_wait_for_an_asynchronous_copy(self):
        expected = A[:256] * numpy.tile([1, 1, 0, 0], 64)
        assert_array_equal(self.compute(COPY)[:256], expected)
        expected[128:] = numpy.nan
        assert_array_equal(self.compute(COPY.replace("wait_group 0", "wait_group 1"))[:256], expected)

    def test_a_shuffle_that_some_lanes_skip(self):
        body = "float x = a[T]; if (T < 9) x = __shfl_xor_sync(~0u, x, 1); __syncthreads(); out[T] = x;"
        self.assert_found("only the lanes 0x000001ff reach `shfl", body)

    def test_an_unknown_instruction(self):
        self.assert_found("unknown instruction, in `nanosleep", 'asm volatile("nanosleep.u32 5;");')

    def test_a_missing_wait_between_streams(self):
        other, event = self.create("cuStreamCreate"), self.create("cuEventCreate")
        self.launch("out[T] = a[T];")
        self.call("cuEventRecord", event, 0)
        self.assertTrue(numpy.isnan(self.read(self.out, other)).all())
        self.call("cuStreamWaitEvent", other, event)
        assert_array_equal(self.read(self.out, other)[:32], A[:32])


class Sums(Driver):
    def setUp(self):
        super().setUp()
        group, self.ranks = NcclId(), {}
        self.call("ncclGetUniqueId", byref(group))

        def join(rank, numbers):
            self.call("cuCtxSetCurrent", rank + 1)
            stream = self.create("cuStreamCreate")
            self.ranks[rank] = (self.upload(numbers, stream), self.create("ncclCommInitRank", 2, group, rank), stream)

        second = threading.Thread(target=join, args=(1, B))
        second.start()
        join(0, A)
        second.join()

    def start_sum(self, rank):
        address, communicator, stream = self.ranks[rank]
        self.call("ncclAllReduce", address, address, len(A), 7, 0, communicator, stream)
        return address, stream

    def test_a_sum_waits_for_all_cards(self):
        results = []
        first = threading.Thread(target=lambda: results.append(self.read(*self.start_sum(0))))
        first.start()
        first.join(0.3)
        self.assertEqual(results, [])
        results.append(self.read(*self.start_sum(1)))
        first.join()
        assert_array_equal(results, [A + B, A + B])

    def test_a_graph_has_the_sums_of_a_second_stream_that_it_joins(self):
        def follow(later, earlier):
            event = self.create("cuEventCreate")
            self.call("cuEventRecord", event, earlier)
            self.call("cuStreamWaitEvent", later, event)

        def record(is_joined):
            self.call("cuStreamBeginCapture_v2", 0)
            follow(self.ranks[0][2], 0)
            self.start_sum(0)
            if is_joined:
                follow(0, self.ranks[0][2])
            self.call("cuStreamEndCapture", 0, byref(graph))

        graph = c_size_t()
        self.assertRaisesRegex(Fault, "904", record, False)
        record(True)
        for _ in range(2):
            self.call("cuGraphLaunch", graph, 0)
            self.start_sum(1)
        assert_array_equal(self.read(self.ranks[0][0]), 2 * (A + B))

    def test_only_an_exempt_thread_may_wait_while_another_card_records(self):
        self.call("cuStreamBeginCapture_v2", self.ranks[1][2])
        self.assertRaisesRegex(Fault, "900", self.call, "cuStreamSynchronize", 0)
        self.call("cuThreadExchangeStreamCaptureMode", byref(ctypes.c_uint(1)))
        self.call("cuStreamSynchronize", 0)

    def test_loading_a_kernel_while_another_card_waits_in_a_sum_is_a_deadlock(self):
        self.start_sum(1)
        self.assert_found("cuModuleLoadData can deadlock", "out[T] = 0;")
