// The PTX instructions that all kernels for tensor cores share. HALF says whether factors are f16 or bf16.
//
// A tile of a factor has 8 rows of 16 bytes, called units. Lane l holds word l % 4 of row l / 4.

typedef unsigned char byte;
typedef unsigned int word;

#define INLINE __device__ __forceinline__
#define EACH(i, count) _Pragma("unroll") for (word i = 0; i < (count); ++i)
#define KERNEL extern "C" __global__ void __launch_bounds__(THREADS, 1) NAME
#if HALF
#define FACTOR "f16"
#else
#define FACTOR "bf16"
#endif

constexpr word NONE = ~0u, WARP = ~0u;

// Rounds two numbers to factors.
INLINE word pack(float low, float high) {
    word both;
    asm("cvt.rn." FACTOR "x2.f32 %0, %1, %2;" : "=r"(both) : "f"(high), "f"(low));
    return both;
}

INLINE float from_f16(unsigned short bits) {
    float number;
    asm("cvt.f32.f16 %0, %1;" : "=f"(number) : "h"(bits));
    return number;
}

INLINE float2 unpack(word both) {
#if HALF
    return {from_f16(both), from_f16(both >> 16)};
#else
    return {__uint_as_float(both << 16), __uint_as_float(both & 0xffff0000)};
#endif
}

INLINE float power_of_two(float exponent) {
    float power;
    asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(power) : "f"(exponent));
    return power;
}

// The part of an f32 that tf32 holds, and the rest.
INLINE word leading(word bits) { return bits & ~0x1fffu; }
INLINE word trailing(word bits) { return __float_as_uint(__uint_as_float(bits) - __uint_as_float(leading(bits))); }

// Adds the product of 16 rows `a` and 8 rows `b`, two units long. Lane l gets the rows l / 4 and l / 4 + 8
// of `a`, each with the rows 2 (l % 4) and 2 (l % 4) + 1 of `b`.
#define MULTIPLY(name, shape, type)                                                                 \
    INLINE void name(float (&sums)[4], const word (&a)[4], word b0, word b1) {                      \
        asm volatile("mma.sync.aligned." shape ".row.col.f32." type "." type ".f32 "                \
                     "{%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"              \
                     : "+f"(sums[0]), "+f"(sums[1]), "+f"(sums[2]), "+f"(sums[3])                   \
                     : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));               \
    }
MULTIPLY(multiply, "m16n8k16", FACTOR)
MULTIPLY(multiply_tf32, "m16n8k8", "tf32")

// Reads four tiles from shared memory. Eight lanes name the rows of each.
#define LOAD_TILES(name, order)                                                                     \
    INLINE void name(word (&tiles)[4], word address) {                                              \
        asm volatile("ldmatrix.sync.aligned.m8n8.x4" order ".shared.b16 {%0, %1, %2, %3}, [%4];"    \
                     : "=r"(tiles[0]), "=r"(tiles[1]), "=r"(tiles[2]), "=r"(tiles[3])               \
                     : "r"(address) : "memory");                                                    \
    }
LOAD_TILES(load_tiles, "")
LOAD_TILES(load_transposed, ".trans")

// Where a unit lies among rows of UNITS, a multiple of 4. The rows of a tile fall into different banks.
template <word UNITS> INLINE word swizzled(word row, word unit) {
    return 16 * (row * UNITS + (unit ^ (UNITS % 8 == 0 ? row % 8 : row / 2 % 4)));
}

// Starts to copy a unit to shared memory, or zeros.
INLINE void copy(word to, const void* from, bool exists) {
    asm volatile("cp.async.cg.shared.global.L2::128B [%0], [%1], 16, %2;"
                 :: "r"(to), "l"(from), "r"(exists ? 16 : 0) : "memory");
}

INLINE void commit_copies() { asm volatile("cp.async.commit_group;" ::: "memory"); }

// Waits for the whole block's copies, except for the NEWEST groups.
template <word NEWEST> INLINE void await_copies() {
    asm volatile("cp.async.wait_group %0;" :: "n"(NEWEST) : "memory");
    __syncthreads();
}

// Sums over the lanes whose numbers differ only in the bits from FIRST up to, but without, END.
template <word FIRST, word END> INLINE float sum_lanes(float value) {
#pragma unroll
    for (word bit = FIRST; bit < END; bit *= 2) value = __fadd_rn(value, __shfl_xor_sync(WARP, value, bit));
    return value;
}
