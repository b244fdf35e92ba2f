// Turns the codes of quantized weights into fragments of bf16, exactly. `matrix.rs` describes how they are stored.

enum Encoding { FLOATS, INT8, INT4, FP8, FP4, SCALE_AND_OFFSET, ZERO_POINT };

constexpr bool IS_SCALED = ENCODING != FLOATS, HAS_OFFSETS = ENCODING == INT4 || ENCODING == SCALE_AND_OFFSET;

// A dequantized code is too small by this factor, because bf16 has no 2^133.
constexpr float CODE_FACTOR = 128;

INLINE u32 fma_bf16x2(u32 a, u32 b, u32 c) {
    u32 result;
    asm("fma.rn.bf16x2 %0, %1, %2, %3;" : "=r"(result) : "r"(a), "r"(b), "r"(c));
    return result;
}

// Twice 2 to this power, in bf16.
INLINE constexpr u32 powers_of_two(int exponent) { return (exponent + 127) * 0x800080u; }

// What a group of weights shares. `stored` is the aligned word or words that contain it, for the matrix's `row`.
struct Group {
    float scale, offset;
    // Minus the zero point, twice, in the units of `dequantize`.
    u32 addend;

    INLINE Group(const u32* stored, u32 row) {
        const u32 word = stored[0];
        scale = CODE_FACTOR * (ENCODING == INT8   ? from_f16(word >> row % 2 * 16)
                               : ENCODING == INT4 ? from_f16(word)
                               : ENCODING == FP4  ? __uint_as_float((word >> row % 4 * 8 & 0xff) << 23)
                               : ENCODING == ZERO_POINT ? __uint_as_float(word & ~0xffu)
                                                        : __uint_as_float(word));
        offset = ENCODING == SCALE_AND_OFFSET ? __uint_as_float(stored[1]) : from_f16(word >> 16);
        const u32 zero_points = ENCODING == INT8 ? 0x800080 : ENCODING == ZERO_POINT ? __byte_perm(word, 0, 0x4040) : 0;
        addend = ENCODING == INT8 || ENCODING == ZERO_POINT ? fma_bf16x2(zero_points, powers_of_two(126) | 0x80008000, 0) : 0;
    }
};

// Returns the code `j` of each half of a word. Its bits go where the exponent is near zero and bf16 counts like an
// integer. One multiplication then brings it into the normal range, and subtracts the zero point.
INLINE u32 dequantize(u32 codes, u32 j, u32 addend) {
    if (ENCODING == FP8) {
        // Each byte gets its sign as a second byte, which the shift leaves in the highest bit.
        u32 with_signs;
        asm("prmt.b32 %0, %1, 0, %2;" : "=r"(with_signs) : "r"(codes), "r"(j ? 0xb391 : 0xa280));
        return fma_bf16x2(with_signs << 4 & 0x87f087f0, powers_of_two(113), 0);
    }
    if (BITS == 8) return fma_bf16x2(__byte_perm(codes, 0, j ? 0x4341 : 0x4240), powers_of_two(126), addend);
    // A nibble stays where it is in its byte.
    const u32 nibbles = (j < 2 ? codes : codes >> 8) & (j % 2 ? 0x00f000f0 : 0x000f000f);
    // The product has two copies of it: one gives the sign, and the other the magnitude.
    if (ENCODING == FP4) return fma_bf16x2(nibbles * (j % 2 ? 0x104 : 0x1040) & 0x81c081c0, powers_of_two(119), 0);
    return fma_bf16x2(nibbles, powers_of_two(j % 2 ? 122 : 126), addend);
}
