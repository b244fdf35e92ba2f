// Products with weights in any coding. `product.rs` describes the method and sets the constants.

struct Sizes {
    // Rows of the result, and how many of them share a row of the input.
    word rows, repeats;
    word width, inputs, outputs;
    // Of the stack: its matrices, the rows of each, and those that the second buffer lacks.
    word matrices, stored_rows, skipped_rows;
    // In a row of weights.
    word units, groups, stages;
    word splits, tile;
    word has_gain, has_table, has_bias, has_residual, has_gate;
    float epsilon, limit;
};

// The result's row for place `r` of a tile, or at least `rows` if the place is empty.
INLINE word row_of(const word* table, word tile, word r, const Sizes& s) {
    if (s.has_table) return table[tile * (1 + s.tile) + 1 + r];
    return (tile / s.matrices * s.tile + r) * s.matrices + tile % s.matrices;
}

// Writes an output of the first half and its partner in the second.
INLINE void finish(float low, float high, word row, word output, const float* bias, const float* residual, float* out,
                   const Sizes& s) {
    const word half = (s.outputs + 1) / 2, partner = min(half + output, s.outputs - 1);
    const size_t start = (size_t)row * s.outputs;
    if (s.has_bias) low += bias[output], high += bias[partner];
    if (s.has_residual) low += residual[start + output], high += residual[start + partner];
    if (s.has_gate) {
        // Unlike `min`, comparisons keep a NaN.
        const float gate = low > s.limit ? s.limit : low;
        const float up = high > s.limit ? s.limit : high < -s.limit ? -s.limit : high;
        out[start / 2 + output] = __fdividef(gate, 1 + power_of_two(-1.442695041f * gate)) * up;
    } else {
        out[start + output] = low;
        if (half + output < s.outputs) out[start + partner] = high;
    }
}

#ifdef conclude
// Adds the splits in their order.
KERNEL(const float* __restrict__ partials, const word* table, const float* bias, const float* residual,
       float* __restrict__ out, const Sizes s) {
    const word row = s.has_table ? row_of(table, blockIdx.x / s.tile, blockIdx.x % s.tile, s) : blockIdx.x;
    const word half = (s.outputs + 1) / 2, output = blockIdx.y * THREADS + threadIdx.x;
    if (row >= s.rows || output >= half) return;
    float low = 0, high = 0;
    for (word split = 0; split < s.splits; ++split) {
        const float* own = partials + ((size_t)split * s.rows + row) * s.outputs;
        low += own[output];
        high += own[min(half + output, s.outputs - 1)];
    }
    finish(low, high, row, output, bias, residual, out, s);
}
#else

enum Coding { FLOATS, INT8, INT4, FP8, FP4, EXACT };
constexpr bool SCALED = CODING != FLOATS, OFFSET = CODING == INT8 || CODING == INT4 || CODING == EXACT;
// A stage has four units of each row of weights. Each of them meets SPREAD units of the input.
constexpr word SPREAD = SCALED ? 16 / BITS : 1, UNITS = 4 * SPREAD, STAGE_INPUTS = 512 / BITS;
// SPAN inputs are summed before their scale is applied.
constexpr word SPANS = STAGE_INPUTS / SPAN;
// Codes become tiny numbers, so the input is enlarged, or their products would vanish.
constexpr float ENLARGED = SCALED ? 0x1p64f : 1;
#endif

#ifdef factors
// Normalizes and rounds the input, in the order in which `decode` takes a word apart. Sums each span.
KERNEL(const float* __restrict__ x, const float* __restrict__ gain, const word* table, void* __restrict__ out,
       uint2* __restrict__ totals, const Sizes s) {
    __shared__ float of_warps[THREADS / 32];
    // Only the rows in a table exist, if each belongs to one expert.
    const word row = s.has_table && s.repeats == 1 ? row_of(table, blockIdx.x / s.tile, blockIdx.x % s.tile, s) : blockIdx.x;
    const word sources = s.rows / s.repeats, padded = s.stages * STAGE_INPUTS;
    if (row >= sources) return;
    x += (size_t)row * s.width;
    float scale = 1;
    if (s.has_gain) {
        float squares = 0;
        for (word k = threadIdx.x; k < s.inputs; k += THREADS) squares = fmaf(x[k], x[k], squares);
        squares = sum_lanes<1, 32>(squares);
        if (threadIdx.x % 32 == 0) of_warps[threadIdx.x / 32] = squares;
        __syncthreads();
        squares = 0;
        EACH(warp, THREADS / 32) squares += of_warps[warp];
        scale = rsqrtf(squares / s.inputs + s.epsilon);
    }
    for (word k = blockIdx.y * THREADS + threadIdx.x; k < padded; k += gridDim.y * THREADS) {
        const float value = k >= s.inputs ? 0 : s.has_gain ? x[k] * scale * gain[k] : x[k];
        if constexpr (BITS == 32) {
            ((float*)out)[(size_t)row * padded + k] = value;
        } else {
            const word rounded = pack(0, value * ENLARGED);
            const word place = k - k % (8 * SPREAD) + k % SPREAD * 8 + k / SPREAD % 8;
            ((unsigned short*)out)[(size_t)row * padded + place] = rounded >> 16;
            if constexpr (OFFSET) {
                const word total = __float_as_uint(sum_lanes<1, SPAN>(__uint_as_float(rounded)) * (1 / ENLARGED));
                const size_t at = ((size_t)(k / STAGE_INPUTS) * sources + row) * SPANS + k / SPAN % SPANS;
                if (k % SPAN == 0) totals[at] = make_uint2(leading(total), trailing(total));
            }
        }
    }
}
#endif

#ifdef matmul
// A block has 64 outputs from each half of the matrix, and a warp 16 from each.
constexpr word WEIGHT_BYTES = 128 * 64, STAGE_BYTES = WEIGHT_BYTES + TILE * UNITS * 16;
constexpr word STAGES = SHARED_BYTES / STAGE_BYTES < 4 ? SHARED_BYTES / STAGE_BYTES : 4;
constexpr word INPUT_COPIES = (TILE * UNITS + THREADS - 1) / THREADS;
// Units of the input in a span, and those that are multiplied at once.
constexpr word SPAN_UNITS = UNITS / SPANS, SLAB = SPAN_UNITS < 4 ? 4 : SPAN_UNITS;

// Moves the code `j` of each half of a word into a bf16. The exponent is left near zero, where bf16
// counts like an integer, so this is exact and takes no arithmetic. RESTORED undoes it.
INLINE word decode(word codes, word j) {
    const word top = SCALED ? codes << (16 - BITS * (j + 1)) : codes;
    if (CODING == FP8) return (top & 0x80008000) | (top >> 4 & 0x07f007f0);
    if (CODING == FP4) return (top & 0x80008000) | (top >> 6 & 0x01c001c0);
    return SCALED ? top >> 8 & (BITS == 8 ? 0x00ff00ff : 0x00f000f0) : codes;
}
constexpr float RESTORED = CODING == FP8 ? 0x1p56f : CODING == FP4 ? 0x1p62f : BITS == 8 ? 0x1p69f : 0x1p65f;

// Reading a group's scale is apart from using it, so that the warp does not wait for the memory.
INLINE uint2 read_scale(const byte* scales, word at) {
    if (CODING == EXACT) return ((const uint2*)scales)[at];
    if (CODING == FP4) return make_uint2(scales[at], 0);
    return make_uint2(CODING == INT8 ? ((const unsigned short*)scales)[at] : ((const word*)scales)[at], 0);
}

INLINE float scale_of(uint2 bits) {
    return CODING == INT8 || CODING == INT4 ? from_f16(bits.x) : __uint_as_float(CODING == FP4 ? bits.x << 23 : bits.x);
}

INLINE word offset_of(uint2 bits) {
    return CODING == EXACT ? bits.y : __float_as_uint(CODING == INT8 ? -128 * from_f16(bits.x) : from_f16(bits.x >> 16));
}

// For f32, three products in tf32 lose only the last bits.
INLINE void multiply_units(float (&sums)[4], const word (&a)[4], word b0, word b1) {
    if constexpr (BITS == 32) {
        const word most[4] = {leading(a[0]), leading(a[1]), leading(a[2]), leading(a[3])};
        multiply_tf32(sums, {trailing(a[0]), trailing(a[1]), trailing(a[2]), trailing(a[3])}, leading(b0), leading(b1));
        multiply_tf32(sums, most, trailing(b0), trailing(b1));
        multiply_tf32(sums, most, leading(b0), leading(b1));
    } else {
        multiply(sums, a, b0, b1);
    }
}

// Adds a stage. Of the four lanes that share a row of weights, each has the scale of another span.
INLINE void multiply_stage(float (&sums)[TILE / 8][2][4], word stage, const float (&scales)[4]) {
    const word lane = threadIdx.x % 32, warp = threadIdx.x / 32;
    // Unrolled, a large tile would make ptxas start more products than it has registers for.
#pragma unroll(TILE < 32 ? 4 : 1)
    for (word slab = 0; slab < UNITS / SLAB; ++slab) {
        word codes[4], a[2][SLAB / 2][4];
        EACH(u, SLAB) {
            const word row = lane / 16 * 64 + 16 * warp + lane % 16, unit = slab * (SLAB / SPREAD) + u / SPREAD;
            if (u % SPREAD == 0) load_tiles(codes, stage + swizzled<4>(row, unit));
            EACH(i, 4) a[i / 2][u / 2][u % 2 * 2 + i % 2] = decode(codes[i], u % SPREAD);
        }
        float scale[SLAB / SPAN_UNITS][4];
        EACH(span, SLAB / SPAN_UNITS) EACH(i, 4) {
            scale[span][i] = SPANS == 1 ? scales[i] : __shfl_sync(WARP, scales[i], slab * SLAB / SPAN_UNITS + span, 4);
        }
        EACH(n, TILE / 8) {
            word b[SLAB / 4][4];
            EACH(i, SLAB / 4) {
                load_tiles(b[i], stage + WEIGHT_BYTES + 128 * UNITS * n + swizzled<UNITS>(lane % 8, slab * SLAB + 4 * i + lane / 8));
            }
            EACH(h, 2) EACH(span, SLAB / SPAN_UNITS) {
                float part[4] = {};
                EACH(i, SPAN_UNITS / 2) {
                    const word k = span * SPAN_UNITS / 2 + i;
                    multiply_units(SCALED ? part : sums[n][h], a[h][k], b[k / 2][k % 2 * 2], b[k / 2][k % 2 * 2 + 1]);
                }
                if (SCALED) EACH(i, 4) sums[n][h][i] = fmaf(part[i], scale[span][2 * h + i / 2], sums[n][h][i]);
            }
        }
    }
}

// A block takes one split, and leaves it in `partials` for `conclude`. If the grid has no third axis, it
// takes them all, and keeps their running sum there, which may then be `out` itself.
KERNEL(const uint4* __restrict__ x, const uint2* __restrict__ totals, const uint4* first, const uint4* second,
       const byte* __restrict__ scales, const word* __restrict__ table, const float* __restrict__ bias,
       const float* __restrict__ residual, float* partials, float* out, const Sizes s) {
    __shared__ __align__(128) byte memory[STAGES * STAGE_BYTES];
    const word shared = __cvta_generic_to_shared(memory), thread = threadIdx.x, lane = thread % 32, tile = blockIdx.x;
    const word matrix = s.has_table ? table[tile * (1 + TILE)] : tile % s.matrices;
    if (matrix == NONE) return;
    const word half = (s.outputs + 1) / 2, lowest = 64 * blockIdx.y + thread / 32 * 16;
    auto begin = [&](word split) { return s.stages * split / s.splits; };
    const bool is_whole = gridDim.z == 1;
    const word end = is_whole ? s.stages : begin(blockIdx.z + 1);
    // Outputs beyond the end repeat the last one, and are not written.
    auto stored_row = [&](word h, word output) {
        return matrix * s.stored_rows + min(h * half + min(output, half - 1), s.outputs - 1);
    };
    auto source = [&](word r) {
        const word row = row_of(table, tile, r, s);
        return row < s.rows ? row / s.repeats : NONE;
    };

    const uint4* weights[4];
    word scale_rows[4], inputs[INPUT_COPIES], total_rows[TILE / 8];
    EACH(i, 4) {
        const word row = stored_row(i / 2, 64 * blockIdx.y + i % 2 * 32 + thread / 4);
        weights[i] = i < 2 ? first + (size_t)row * s.units : second + (size_t)(row - s.skipped_rows) * s.units;
        const word own = stored_row(i / 2, lowest + i % 2 * 8 + lane / 4);
        scale_rows[i] = own / 8 * 8 * s.groups + own % 8;
    }
    EACH(i, INPUT_COPIES) inputs[i] = source((i * THREADS + thread) / UNITS % TILE);
    if (OFFSET) EACH(n, TILE / 8) total_rows[n] = source(8 * n + lane / 4);

    auto fetch = [&](word stage) {
        const word to = shared + stage % STAGES * STAGE_BYTES, unit = 4 * stage + thread % 4;
        if (stage < end) {
            EACH(i, 4) copy(to + 2048 * i + swizzled<4>(thread / 4, thread % 4), weights[i] + min(unit, s.units - 1), unit < s.units);
            // An empty place keeps whatever is there, because no result depends on another row.
            EACH(i, INPUT_COPIES) if (thread < TILE * UNITS && inputs[i] != NONE) {
                const word place = WEIGHT_BYTES + 16 * THREADS * i + swizzled<UNITS>(thread / UNITS, thread % UNITS);
                copy(to + place, x + ((inputs[i] * s.stages + stage) * UNITS + thread % UNITS), true);
            }
        }
        commit_copies();
    };
    uint2 coming[4] = {};
    auto fetch_scales = [&](word stage) {
        const word group = min((stage * SPANS + lane % SPANS) * SPAN / GROUP, s.groups - 1);
        if (SCALED && stage < end) EACH(i, 4) coming[i] = read_scale(scales, scale_rows[i] + 8 * group);
    };

    word stage = begin(blockIdx.z);
    EACH(ahead, STAGES - 1) fetch(stage + ahead);
    fetch_scales(stage);
#pragma unroll 1
    for (word split = blockIdx.z; stage < end; ++split) {
        float sums[TILE / 8][2][4] = {};
#pragma unroll 1
        for (const word last = begin(split + 1); stage < last; ++stage) {
            uint2 total[TILE / 8] = {};
            if (OFFSET) EACH(n, TILE / 8) if (total_rows[n] != NONE) {
                total[n] = totals[(stage * (s.rows / s.repeats) + total_rows[n]) * SPANS + lane % SPANS];
            }
            await_copies<STAGES - 2>();
            fetch(stage + STAGES - 1);
            if (lowest >= half) continue;
            float scale[4];
            word offset[4];
            EACH(i, 4) scale[i] = scale_of(coming[i]) * RESTORED, offset[i] = lane % 4 < SPANS ? offset_of(coming[i]) : 0;
            fetch_scales(stage + 1);
            if (OFFSET) EACH(n, TILE / 8) EACH(h, 2) EACH(part, CODING == EXACT ? 2 : 1) {
                const word top = part ? trailing(offset[2 * h]) : leading(offset[2 * h]);
                const word bottom = part ? trailing(offset[2 * h + 1]) : leading(offset[2 * h + 1]);
                multiply_tf32(sums[n][h], {top, bottom, top, bottom}, total[n].x, total[n].y);
            }
            multiply_stage(sums, shared + stage % STAGES * STAGE_BYTES, scale);
        }

        // A loop keeps the epilogue's code short. Registers have no index, so the sums move up instead.
#pragma unroll 1
        for (word r = lane % 4 * 2; r < TILE; r += 8) {
            EACH(i, 4) {
                const word row = row_of(table, tile, r + i % 2, s), output = lowest + i / 2 * 8 + lane / 4;
                if (row >= s.rows || output >= half) continue;
                float* own = partials + ((size_t)blockIdx.z * s.rows + row) * s.outputs + output;
                float both[2] = {sums[0][0][i], sums[0][1][i]};
                const bool is_last = is_whole && stage == end;
                EACH(h, 2) if (h * half + output < s.outputs) {
                    if (split > blockIdx.z) both[h] += own[h * half];
                    if (!is_last) own[h * half] = both[h];
                }
                if (is_last) finish(both[0], both[1], row, output, bias, residual, out, s);
            }
            EACH(n, TILE / 8 - 1) EACH(h, 2) EACH(i, 4) sums[n][h][i] = sums[n + 1][h][i];
        }
    }
}
#endif
