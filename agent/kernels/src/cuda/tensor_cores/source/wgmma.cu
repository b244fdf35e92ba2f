// Hopper's `wgmma`: a warpgroup of four warps multiplies 64 rows `a` with N rows `b`, asynchronously.
//
// Each warp has the fragments that `mma` would give it for 16 of the rows, and gets the same bits. NVIDIA does not promise
// that, so every kernel that uses it is compared with one that does not.

#if WGMMA
// Describes a `swizzled` tile of ROWS, from `address` on.
template <u32 ROWS> INLINE u64 describe(u32 address) {
    constexpr u64 SWIZZLE_128_BYTES = 1, EIGHT_ROWS = 1024, PANEL = 128 * ROWS;
    return SWIZZLE_128_BYTES << 62 | EIGHT_ROWS / 16 << 32 | PANEL / 16 << 16 | (address & 0x3ffff) / 16;
}

// Orders earlier writes of registers before the next `wgmma`.
INLINE void wgmma_fence() { asm volatile("wgmma.fence.sync.aligned;" ::: "memory"); }
INLINE void wgmma_commit() { asm volatile("wgmma.commit_group.sync.aligned;" ::: "memory"); }
template <u32 NEWEST> INLINE void wgmma_wait() { asm volatile("wgmma.wait_group.sync.aligned %0;" :: "n"(NEWEST) : "memory"); }

// Keeps the compiler from moving its own accesses of the accumulators across a fence or a wait.
template <u32 N_TILES> INLINE void pin(float (&sums)[N_TILES][4]) {
    EACH(n, N_TILES) EACH(i, 4) asm volatile("" : "+f"(sums[n][i]) :: "memory");
}

// The instruction names each accumulator.
#define NAMES_8 "%0, %1, %2, %3"
#define NAMES_16 NAMES_8 ", %4, %5, %6, %7"
#define NAMES_32 NAMES_16 ", %8, %9, %10, %11, %12, %13, %14, %15"
#define NAMES_64 NAMES_32 ", %16, %17, %18, %19, %20, %21, %22, %23, %24, %25, %26, %27, %28, %29, %30, %31"
#define NAMES_96 NAMES_64 ", %32, %33, %34, %35, %36, %37, %38, %39, %40, %41, %42, %43, %44, %45, %46, %47"
#define NAMES_128 NAMES_96 ", %48, %49, %50, %51, %52, %53, %54, %55, %56, %57, %58, %59, %60, %61, %62, %63"
#define NAMES_160 NAMES_128 ", %64, %65, %66, %67, %68, %69, %70, %71, %72, %73, %74, %75, %76, %77, %78, %79"
#define NAMES_192 NAMES_160 ", %80, %81, %82, %83, %84, %85, %86, %87, %88, %89, %90, %91, %92, %93, %94, %95"
#define NAMES_224 NAMES_192 ", %96, %97, %98, %99, %100, %101, %102, %103, %104, %105, %106, %107, %108, %109, %110, %111"
#define NAMES_240 NAMES_224 ", %112, %113, %114, %115, %116, %117, %118, %119"
#define NAMES_256 NAMES_240 ", %120, %121, %122, %123, %124, %125, %126, %127"
#define TILE_OF_SUMS(n) "+f"(sums[n][0]), "+f"(sums[n][1]), "+f"(sums[n][2]), "+f"(sums[n][3])
#define FOUR_TILES(n) TILE_OF_SUMS(n), TILE_OF_SUMS(n + 1), TILE_OF_SUMS(n + 2), TILE_OF_SUMS(n + 3)
#define SUMS_8 TILE_OF_SUMS(0)
#define SUMS_16 SUMS_8, TILE_OF_SUMS(1)
#define SUMS_32 FOUR_TILES(0)
#define SUMS_64 SUMS_32, FOUR_TILES(4)
#define SUMS_96 SUMS_64, FOUR_TILES(8)
#define SUMS_128 SUMS_96, FOUR_TILES(12)
#define SUMS_160 SUMS_128, FOUR_TILES(16)
#define SUMS_192 SUMS_160, FOUR_TILES(20)
#define SUMS_224 SUMS_192, FOUR_TILES(24)
#define SUMS_240 SUMS_224, TILE_OF_SUMS(28), TILE_OF_SUMS(29)
#define SUMS_256 SUMS_224, FOUR_TILES(28)

// `a` is a descriptor, or a fragment. Unless it ACCUMULATES, the product replaces the sums. The numbers after N are those
// of the operands that follow the sums.
#define WGMMA_HEAD(N) "wgmma.mma_async.sync.aligned.m64n" #N "k16.f32." OPERAND "." OPERAND " {" NAMES_##N "}, "
#define DEFINE_WGMMA(N, i0, i1, i2, i3, i4, i5, i6)                                                         \
    template <bool ACCUMULATES> INLINE void wgmma(float (&sums)[N / 8][4], u64 a, u64 b) {                  \
        asm volatile(WGMMA_HEAD(N) "%" #i0 ", %" #i1 ", %" #i2 ", 1, 1, 0, 0;"                              \
                     : SUMS_##N : "l"(a), "l"(b), "n"((int)ACCUMULATES));                                   \
    }                                                                                                       \
    template <bool ACCUMULATES, bool TRANSPOSES_B = false>                                                  \
    INLINE void wgmma(float (&sums)[N / 8][4], const u32 (&a)[4], u64 b) {                                  \
        asm volatile(WGMMA_HEAD(N) "{%" #i0 ", %" #i1 ", %" #i2 ", %" #i3 "}, %" #i4 ", %" #i5 ", 1, 1, %" #i6 ";" \
                     : SUMS_##N                                                                             \
                     : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "l"(b), "n"((int)ACCUMULATES), "n"((int)TRANSPOSES_B)); \
    }
DEFINE_WGMMA(8, 4, 5, 6, 7, 8, 9, 10)
DEFINE_WGMMA(16, 8, 9, 10, 11, 12, 13, 14)
DEFINE_WGMMA(32, 16, 17, 18, 19, 20, 21, 22)
DEFINE_WGMMA(64, 32, 33, 34, 35, 36, 37, 38)
DEFINE_WGMMA(96, 48, 49, 50, 51, 52, 53, 54)
DEFINE_WGMMA(128, 64, 65, 66, 67, 68, 69, 70)
DEFINE_WGMMA(160, 80, 81, 82, 83, 84, 85, 86)
DEFINE_WGMMA(192, 96, 97, 98, 99, 100, 101, 102)
DEFINE_WGMMA(224, 112, 113, 114, 115, 116, 117, 118)
DEFINE_WGMMA(240, 120, 121, 122, 123, 124, 125, 126)
DEFINE_WGMMA(256, 128, 129, 130, 131, 132, 133, 134)
#endif
