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
from ctypes import byref, c_char_p, c_size_t, c_uint

import numpy
from cards import WORK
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

# A warpgroup multiplies 64 rows of `a` with 16 of `b`. A row of a tile has 128 bytes, in swizzled units of 16.
WGMMA = """__shared__ __align__(1024) TYPE x[64 * 64], y[16 * 64];
auto at = [](int row, int column) { return 64 * row + (column ^ row % 8 * 8); };
for (int i = T; i < 1024; i += 128) x[at(i / 16, i % 16)] = a[i], y[at(i / 64, i % 64)] = b[i];
__syncthreads();
auto describe = [](void *tile) { return 1ull << 62 | 1024ull / 16 << 32 | SHARED(tile) / 16; };
unsigned l[4];
for (int i = 0; i < 4; i++) l[i] = *(unsigned *)&x[at(T / 32 * 16 + i % 2 * 8 + T % 32 / 4, i / 2 * 8 + T % 4 * 2)];
float d[8] = {1, 1, 1, 1, 1, 1, 1, 1};
asm volatile("wgmma.fence.sync.aligned;");
asm volatile("wgmma.mma_async.sync.aligned.m64n16k16.f32.KIND.KIND {%0,%1,%2,%3,%4,%5,%6,%7}, OPERANDS;"
    : "+f"(d[0]), "+f"(d[1]), "+f"(d[2]), "+f"(d[3]), "+f"(d[4]), "+f"(d[5]), "+f"(d[6]), "+f"(d[7])
    : "l"(describe(x)), "l"(describe(y + START)), "r"(l[0]), "r"(l[1]), "r"(l[2]), "r"(l[3]) : "memory");
asm volatile("wgmma.commit_group.sync.aligned; wgmma.wait_group.sync.aligned 0;" ::: "memory");
for (int i = 0; i < 8; i++) out[(T / 32 * 16 + i / 2 % 2 * 8 + T % 32 / 4) * 16 + i / 4 * 8 + T % 4 * 2 + i % 2] = d[i];
"""
# Both factors in shared memory, and the product is added to the sums.
BOTH_SHARED = "%8, %9, 1, 1, 1, 0, 0"

WAIT_FOR_GRID = 'asm volatile("griddepcontrol.wait;" ::: "memory");'
# The attributes of a cluster, and of a programmatic dependent launch.
CLUSTER_SIZE, STARTS_EARLY = 4, 6

# The second warp copies for the first.
PRODUCER = """__shared__ float s[32]; __shared__ unsigned long long full;
if (T == 0) asm volatile("mbarrier.init.shared::cta.b64 [%0], ARRIVALS;" :: "r"(SHARED(&full)) : "memory");
__syncthreads();
if (T >= 32) {
    asm volatile("cp.async.ca.shared.global [%0], [%1], 4;" :: "r"(SHARED(s + T - 32)), "l"(a + T) : "memory");
    asm volatile("cp.async.mbarrier.arrive.noinc.shared::cta.b64 [%0];" :: "r"(SHARED(&full)) : "memory");
    return;
}
for (unsigned done = 0; !done;) {
    asm volatile("{ .reg .pred p; mbarrier.try_wait.parity.shared::cta.b64 p, [%1], PARITY; selp.u32 %0, 1, 0, p; }"
        : "=r"(done) : "r"(SHARED(&full)) : "memory");
}
out[T] = s[T];"""

SYNC_CLUSTER = 'asm volatile("barrier.cluster.arrive.aligned; barrier.cluster.wait.aligned;" ::: "memory");'
# Two blocks swap their numbers.
SWAP = """__shared__ float4 s[32]; float4 x; unsigned other;
s[T] = ((float4 *)a)[32 * blockIdx.x + T]; BEFORE
asm("mapa.shared::cluster.u32 %0, %1, %2;" : "=r"(other) : "r"(SHARED(s + T)), "r"(1 - blockIdx.x));
asm volatile("ld.shared::cluster.v4.f32 {%0,%1,%2,%3}, [%4];"
    : "=f"(x.x), "=f"(x.y), "=f"(x.z), "=f"(x.w) : "r"(other) : "memory");
((float4 *)out)[32 * blockIdx.x + T] = x; AFTER"""

TYPES = {"f16": "half", "bf16": "__nv_bfloat16"}

# Small integers, whose products are exact in every format.
A, B = numpy.random.default_rng(1).integers(-9, 10, (2, 1024)).astype(numpy.float32)


def filled(template, **values):
    for name, value in values.items():
        template = template.replace(name, str(value))
    return template


def compiled(body, target="compute_80"):
    """Returns the PTX of a kernel with the arguments `out`, `a` and `b`, or its cubin for a target with `sm_`."""
    nvrtc, program, text = ctypes.CDLL("libnvrtc.so.12"), c_size_t(), ctypes.create_string_buffer(1 << 22)
    source = f'{HEAD} extern "C" __global__ void kernel(float *out, const float *a, const float *b) {{ {body} }}'
    options = (c_char_p * 2)(f"-arch={target}".encode(), f"-I{os.environ['CUDA_PATH']}/include".encode())
    nvrtc.nvrtcCreateProgram(byref(program), source.encode(), None, 0, None, None)
    if nvrtc.nvrtcCompileProgram(program, 2, options):
        nvrtc.nvrtcGetProgramLog(program, text)
        raise AssertionError(text.value.decode())
    if target.startswith("sm_"):
        nvrtc.nvrtcGetCUBIN(program, text)
        return text.raw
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


class LaunchConfig(ctypes.Structure):
    _fields_ = (
        ("grid", c_uint * 3),
        ("block", c_uint * 3),
        ("shared_bytes", c_uint),
        ("stream", c_size_t),
        ("attributes", ctypes.POINTER(c_uint)),
        ("attribute_count", c_uint),
    )


class Driver(unittest.TestCase):
    """Each test loads its own copy of the library, because a fault stays."""

    CARD, TARGET = "A100:80:81920", "compute_80"

    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        cards = f"{self.CARD},{self.CARD}"
        self.enterContext(unittest.mock.patch.dict(os.environ, FAKE_FOLDER=str(self.folder), FAKE_CARDS=cards))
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

    def arguments(self):
        pointers = [ctypes.pointer(c_size_t(address)) for address in (self.out, self.a, self.b)]
        return (ctypes.POINTER(c_size_t) * 3)(*pointers)

    def launch(self, body, threads=32):
        module = self.create("cuModuleLoadData", compiled(body, self.TARGET))
        self.call("cuLaunchKernel", module, 1, 1, 1, threads, 1, 1, 0, 0, self.arguments())

    def launch_ex(self, body, shared_bytes=0, attribute=None):
        """Launches two blocks of one warp with `cuLaunchKernelEx`."""
        config = LaunchConfig((1, 2, 1), (32, 1, 1), shared_bytes)
        if attribute:
            # Its id, padding, and a value of 64 bytes.
            config.attributes, config.attribute_count = (c_uint * 18)(attribute, 0, 1), 1
        module = self.create("cuModuleLoadData", compiled(body, self.TARGET))
        self.call("cuLaunchKernelEx", byref(config), module, self.arguments(), 0)

    def check_dynamic_shared_memory(self, most_bytes):
        body = f"""extern __shared__ float s[]; float *end = s + {most_bytes // 4}; int first = 32 * blockIdx.y;
            *(end - 1 - T) = a[first + T]; __syncthreads(); out[first + T] = *(end - 32 + T);"""
        self.launch_ex(body, most_bytes)
        assert_array_equal(self.read(self.out)[:64], [*A[31::-1], *A[63:31:-1]])
        self.assertRaisesRegex(Fault, "Ex: 1$", self.launch_ex, body, most_bytes + 1)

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


class Launches(Driver):
    def test_a_block_gets_up_to_163_kib_of_shared_memory(self):
        self.check_dynamic_shared_memory(163 << 10)

    def test_an_a100_has_no_dependent_launches(self):
        self.TARGET = "compute_90"
        self.assertRaisesRegex(Fault, "Ex: 1$", self.launch_ex, WAIT_FOR_GRID, attribute=STARTS_EARLY)

    def test_a_cubin_is_refused_like_one_for_another_gpu(self):
        # CUDA_ERROR_NO_BINARY_FOR_GPU, after which Izar loads the PTX.
        self.assertRaisesRegex(Fault, "209", self.create, "cuModuleLoadData", compiled("out[T] = a[T];", "sm_80"))
        assert_array_equal(self.compute("out[T] = a[T];")[:32], A[:32])


class Hopper(Driver):
    CARD, TARGET = "H200:90:81920", "compute_90a"

    def test_a_block_gets_up_to_227_kib_of_shared_memory(self):
        self.check_dynamic_shared_memory(227 << 10)

    def test_dependent_launches_run_in_order(self):
        self.launch_ex('asm volatile("griddepcontrol.launch_dependents;"); out[32 * blockIdx.y + T] = a[T];')
        self.launch_ex(WAIT_FOR_GRID + "out[32 * blockIdx.y + T] *= b[T];", attribute=STARTS_EARLY)
        assert_array_equal(self.read(self.out)[:64], numpy.tile((A * B)[:32], 2))

    def test_a_dependent_launch_that_never_waits_and_an_unknown_attribute_are_refused(self):
        self.assertRaisesRegex(Fault, "Ex: 1$", self.launch_ex, "out[T] = a[T];", attribute=STARTS_EARLY)
        self.assertRaisesRegex(Fault, "Ex: 1$", self.launch_ex, WAIT_FOR_GRID, attribute=STARTS_EARLY + 1)

    def test_a_barrier_in_shared_memory_opens_when_its_copies_have_arrived(self):
        assert_array_equal(self.compute(filled(PRODUCER, ARRIVALS=32, PARITY=0), 64)[:32], A[32:64])

    def test_a_wait_for_the_wrong_phase_is_found(self):
        self.assert_found("depends on the order|wait for ever", filled(PRODUCER, ARRIVALS=32, PARITY=1), 64)

    def test_a_barrier_that_never_opens_is_found(self):
        self.assert_found("all warps wait for ever", filled(PRODUCER, ARRIVALS=33, PARITY=0), 64)

    def swap_in_cluster(self, after):
        config = LaunchConfig((2, 1, 1), (32, 1, 1), 0, 0, (c_uint * 18)(CLUSTER_SIZE, 0, 2, 1, 1), 1)
        module = self.create("cuModuleLoadData", compiled(filled(SWAP, BEFORE=SYNC_CLUSTER, AFTER=after), self.TARGET))
        self.call("cuLaunchKernelEx", byref(config), module, self.arguments(), 0)
        return self.read(self.out)[:256]

    def test_the_blocks_of_a_cluster_read_each_other_until_they_end(self):
        assert_array_equal(self.swap_in_cluster(SYNC_CLUSTER), numpy.roll(A[:256], 128))
        self.assertRaises(Fault, self.swap_in_cluster, "")

    def test_wgmma_multiplies_tiles_and_fragments(self):
        left, right = A.reshape(64, 16), B.reshape(16, 64)[:, 16:32]
        for kind, operands, expected in (
            ("f16", BOTH_SHARED, left @ right.T + 1),
            ("bf16", "{%10,%11,%12,%13}, %9, 0, 1, 1, 0", left @ right.T),
            ("bf16", "{%10,%11,%12,%13}, %9, 1, 1, 1, 1", left @ right + 1),
        ):
            with self.subTest(operands):
                got = self.compute(filled(WGMMA, TYPE=TYPES[kind], KIND=kind, OPERANDS=operands, START=16), 128)
                assert_array_equal(got.reshape(64, 16), expected)
                self.assertEqual(self.counters()["tensor"], 64 * 16 * 16)

    def with_descriptor(self, right, wrong):
        return filled(WGMMA, TYPE="half", KIND="f16", OPERANDS=BOTH_SHARED, START=0).replace(right, wrong)

    def test_a_descriptor_with_a_wrong_stride_gives_wrong_numbers(self):
        expected = A.reshape(64, 16) @ B.reshape(16, 64)[:, :16].T + 1
        got = self.compute(self.with_descriptor("1024ull", "512ull"), 128).reshape(64, 16)
        # The stride leads from eight rows to the next eight.
        assert_array_equal(got[:8, :8], expected[:8, :8])
        self.assertGreater((got != expected).sum(), 900)

    def test_a_descriptor_that_leaves_the_shared_memory_is_found(self):
        self.assert_found("a tile lies beyond the shared memory", self.with_descriptor("1024ull", "2048ull"), 128)

    def test_a_descriptor_with_another_swizzle_is_found(self):
        self.assert_found("only the swizzle of 128 bytes", self.with_descriptor("1ull << 62", "2ull << 62"), 128)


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


class Collectives(Driver):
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

    def start_gather(self, rank):
        address, communicator, stream = self.ranks[rank]
        self.call("ncclAllGather", address, address, 8, 1, communicator, stream)
        return address, stream

    def test_a_gather_waits_for_all_cards(self):
        results = []
        first = threading.Thread(target=lambda: results.append(self.read(*self.start_gather(0))))
        first.start()
        first.join(0.3)
        self.assertEqual(results, [])
        results.append(self.read(*self.start_gather(1)))
        first.join()
        assert_array_equal([own[:4] for own in results], [[*A[:2], *B[:2]]] * 2)

    def test_a_message_needs_a_receiver_of_its_size(self):
        def exchange(received_bytes):
            for rank, (call, size) in enumerate((("ncclSend", 8), ("ncclRecv", received_bytes))):
                address, communicator, stream = self.ranks[rank]
                self.call("ncclGroupStart")
                self.call(call, address, size, 1, 1 - rank, communicator, stream)
                self.call("ncclGroupEnd")
            return self.read(address, stream)

        assert_array_equal(exchange(8)[:4], [*A[:2], *B[2:4]])
        self.assertRaises(Fault, exchange, 4)

    def test_a_graph_has_the_collectives_of_a_second_stream_that_it_joins(self):
        def follow(later, earlier):
            event = self.create("cuEventCreate")
            self.call("cuEventRecord", event, earlier)
            self.call("cuStreamWaitEvent", later, event)

        def record(is_joined):
            self.call("cuStreamBeginCapture_v2", 0)
            follow(self.ranks[0][2], 0)
            self.start_gather(0)
            if is_joined:
                follow(0, self.ranks[0][2])
            self.call("cuStreamEndCapture", 0, byref(graph))

        graph = c_size_t()
        self.assertRaisesRegex(Fault, "904", record, False)
        record(True)
        for _ in range(2):
            self.call("cuGraphLaunch", graph, 0)
            self.start_gather(1)
        # The first gather has replaced the numbers of the second card.
        assert_array_equal(self.read(self.ranks[0][0])[:4], [*A[:2], *A[:2]])

    def test_only_an_exempt_thread_may_wait_while_another_card_records(self):
        self.call("cuStreamBeginCapture_v2", self.ranks[1][2])
        self.assertRaisesRegex(Fault, "900", self.call, "cuStreamSynchronize", 0)
        self.call("cuThreadExchangeStreamCaptureMode", byref(c_uint(1)))
        self.call("cuStreamSynchronize", 0)

    def test_loading_a_kernel_while_another_card_waits_in_a_sum_is_a_deadlock(self):
        self.start_gather(1)
        self.assert_found("cuModuleLoadData can deadlock", "out[T] = 0;")
