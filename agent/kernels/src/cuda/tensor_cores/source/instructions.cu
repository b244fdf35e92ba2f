// The PTX instructions that all kernels share. IS_F16 says whether operands are f16 or bf16.
//
// Shared memory is read in *units* of 16 bytes. A *core matrix* is one unit from each of 8 rows. In a fragment, lane l
// holds word l % 4 of its row l / 4.

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

#define INLINE __device__ __forceinline__
#define EACH(i, count) _Pragma("unroll") for (u32 i = 0; i < (count); ++i)
#ifndef RESIDENT_BLOCKS
#define RESIDENT_BLOCKS 1
#endif
#ifndef PRODUCERS
#define PRODUCERS 0u
#endif
#define KERNEL extern "C" __global__ void __launch_bounds__(THREADS, RESIDENT_BLOCKS) NAME
#if IS_F16
#define OPERAND "f16"
#else
#define OPERAND "bf16"
#endif

constexpr u32 NONE = ~0u, FULL_WARP = ~0u;
// The threads that compute. The PRODUCERS follow them; see `pipeline.cu`.
constexpr u32 CONSUMERS = THREADS - PRODUCERS;
constexpr float LOG2_E = 1.442695041f;

extern __shared__ __align__(1024) u8 shared_memory[];

// Waits until COUNT threads have named the same barrier. `__syncthreads` has the barrier 0.
template <u32 COUNT> INLINE void sync_threads(u32 barrier) { asm volatile("bar.sync %0, %1;" :: "r"(barrier), "n"(COUNT) : "memory"); }

INLINE void sync_consumers() {
    if constexpr (PRODUCERS) sync_threads<CONSUMERS>(1);
    else __syncthreads();
}

// Programmatic dependent launch

// Lets the next kernel's blocks start, as far as there is room for them.
INLINE void launch_dependents() {
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.launch_dependents;");
#endif
}

// Waits until all earlier kernels have ended. Before it, a kernel may write nothing, and read only what no step changes.
// For that reason no pointer is `__restrict__`: the compiler could move its loads up.
INLINE void wait_for_earlier_kernels() {
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.wait;" ::: "memory");
#endif
}

// Numbers

enum ElementType { F32, F16, BF16 };

template <bool TO_F16 = IS_F16> INLINE u32 pack(float low, float high) {
    u32 pair;
    if constexpr (TO_F16) asm("cvt.rn.f16x2.f32 %0, %1, %2;" : "=r"(pair) : "f"(high), "f"(low));
    else asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(pair) : "f"(high), "f"(low));
    return pair;
}

INLINE float from_f16(u16 bits) {
    float number;
    asm("cvt.f32.f16 %0, %1;" : "=f"(number) : "h"(bits));
    return number;
}

INLINE float2 unpack(u32 pair) {
    if constexpr (IS_F16) return {from_f16(pair), from_f16(pair >> 16)};
    else return {__uint_as_float(pair << 16), __uint_as_float(pair & 0xffff0000)};
}

// Stores the elements `index` and `index + 1` of an array of any ElementType. `index` is even.
INLINE void store_pair(void* array, u32 type, size_t index, float2 pair) {
    if (type == F32) ((float2*)array)[index / 2] = pair;
    else ((u32*)array)[index / 2] = type == F16 ? pack<true>(pair.x, pair.y) : pack<false>(pair.x, pair.y);
}

INLINE float exp2_approx(float exponent) {
    float power;
    asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(power) : "f"(exponent));
    return power;
}

// silu(gate) * up, after clamping both. Unlike `min`, comparisons keep a NaN.
INLINE float swiglu(float gate, float up, float limit) {
    gate = gate > limit ? limit : gate;
    up = up > limit ? limit : up < -limit ? -limit : up;
    return __fmul_rn(__fdividef(gate, 1 + exp2_approx(-LOG2_E * gate)), up);
}

// The part of an f32 that tf32 holds, and the rest.
INLINE u32 tf32_high(u32 bits) { return bits & ~0x1fffu; }
INLINE u32 tf32_low(u32 bits) { return __float_as_uint(__uint_as_float(bits) - __uint_as_float(tf32_high(bits))); }

// Sums over the lanes whose numbers differ only in the bits from FIRST up to, but without, END.
template <u32 FIRST, u32 END> INLINE float sum_lanes(float value) {
#pragma unroll
    for (u32 bit = FIRST; bit < END; bit *= 2) value = __fadd_rn(value, __shfl_xor_sync(FULL_WARP, value, bit));
    return value;
}

// Tensor cores

// Adds the product of 16 rows `a` and 8 rows `b`, two units long. Lane l gets the rows l / 4 and l / 4 + 8 of `a`, each
// with the rows 2 (l % 4) and 2 (l % 4) + 1 of `b`.
#define MMA(name, shape, type)                                                                      \
    INLINE void name(float (&sums)[4], const u32 (&a)[4], u32 b0, u32 b1) {                         \
        asm volatile("mma.sync.aligned." shape ".row.col.f32." type "." type ".f32 "                \
                     "{%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"              \
                     : "+f"(sums[0]), "+f"(sums[1]), "+f"(sums[2]), "+f"(sums[3])                   \
                     : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));               \
    }
MMA(mma, "m16n8k16", OPERAND)
MMA(mma_tf32, "m16n8k8", "tf32")

// Reads four core matrices from shared memory. Eight lanes name the rows of each.
#define LDMATRIX(name, order)                                                                       \
    INLINE void name(u32 (&fragment)[4], u32 address) {                                             \
        asm volatile("ldmatrix.sync.aligned.m8n8.x4" order ".shared.b16 {%0, %1, %2, %3}, [%4];"    \
                     : "=r"(fragment[0]), "=r"(fragment[1]), "=r"(fragment[2]), "=r"(fragment[3])   \
                     : "r"(address) : "memory");                                                    \
    }
LDMATRIX(ldmatrix, "")
LDMATRIX(ldmatrix_transposed, ".trans")

// Memory

// The offset of a unit in a tile of ROWS x ROW_UNITS. Wide tiles consist of panels of 128 bytes with the swizzle that
// `wgmma` expects. In either layout, a core matrix meets every bank once.
template <u32 ROWS, u32 ROW_UNITS = 8> INLINE u32 swizzled(u32 row, u32 unit) {
    if constexpr (ROW_UNITS == 4) return 64 * row + 16 * (unit ^ row / 2 % 4);
    else return unit / 8 * 128 * ROWS + 128 * row + 16 * (unit % 8 ^ row % 8);
}

// Given `swizzled(row, 0 or 1)`, moves on by a constant, even number of units.
template <u32 ROWS> INLINE u32 units_further(u32 offset, u32 units) {
    return (offset ^ 16 * (units % 8)) + units / 8 * 128 * ROWS;
}

INLINE void prefetch_to_l2(const void* address) { asm volatile("prefetch.global.L2 [%0];" :: "l"(address)); }

// Counts `parts` of a result as stored, and returns whether that completes all `total`. Only that block goes on, and it
// sees the others' stores. So no block ever waits for another. The counter returns to zero. `flag` is a free word of shared
// memory.
INLINE bool is_last_block(u32* counter, u32 parts, u32 total, u32* flag) {
    sync_consumers();
    if (threadIdx.x == 0) {
        __threadfence();
        const bool is_last = atomicAdd(counter, parts) + parts == total;
        __threadfence();
        if (is_last) *counter = 0;
        *flag = is_last;
    }
    sync_consumers();
    const bool is_last = *flag;
    sync_consumers();
    return is_last;
}

// Hides a number from the compiler. It can then neither work it out again in each pass of a loop, nor turn an array with
// that index into registers.
INLINE u32 opaque(u32 number) {
    asm("" : "+r"(number));
    return number;
}
