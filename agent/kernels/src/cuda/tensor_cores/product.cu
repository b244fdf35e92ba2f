// Products with weights in any coding. `product.rs` describes the method and sets the constants.

struct Sizes {
    // Rows of the result and of the input, and how many of the former share one of the latter.
    word rows, sources, repeats;
    word width, inputs, outputs;
    // Of the stack: its matrices, the rows of each, and those that the second buffer lacks.
    word matrices, stored_rows, skipped_rows;
    // In a row of weights.
    word units, groups, stages;
    word splits, tile;
    // How many of the first columns have no splits, and how many have one block for all their splits.
    word unsplit, whole;
    word has_gain, has_table, has_bias, has_residual, has_gate;
    float epsilon, limit;
};

// The result's row for place `r` of a tile, or at least `rows` if the place is empty.
INLINE word row_of(const word* table, word tile, word r, const Sizes& s) {
    if (s.has_table) return table[tile * (1 + s.tile) + 1 + r];
    return (tile / s.matrices * s.tile + r) * s.matrices + tile % s.matrices;
}

// A column has 64 outputs from each half of the matrix, in 32 quads. A quad is what a thread has of one row: an output
// and the eighth after it, then their partners in the second half.
INLINE word output_of(word column, word quad) { return 64 * column + quad / 8 * 16 + quad % 8; }

// `partials` is [the other columns, splits, rows, quads].
INLINE size_t partial_of(word part, word row, word quad, const Sizes& s) {
    return ((size_t)part * s.rows + row) * 32 + quad;
}

// Every sum of splits is rounded here, whichever kernel takes it.
INLINE void add(float (&sums)[4], float4 other) {
    sums[0] = __fadd_rn(sums[0], other.x), sums[1] = __fadd_rn(sums[1], other.y);
    sums[2] = __fadd_rn(sums[2], other.z), sums[3] = __fadd_rn(sums[3], other.w);
}

INLINE float gated(float gate, float up, float limit) {
    // Unlike `min`, comparisons keep a NaN.
    gate = gate > limit ? limit : gate;
    up = up > limit ? limit : up < -limit ? -limit : up;
    return __fdividef(gate, 1 + power_of_two(-1.442695041f * gate)) * up;
}

// Writes the quads of N rows. Each step takes all rows, so that the warp waits for the memory only once.
template <word N>
INLINE void finish(float (&quads)[N][4], const word (&rows)[N], word output, const float* bias, const float* residual,
                   float* out, const Sizes& s) {
    const word half = (s.outputs + 1) / 2;
    word outputs[4];
    bool exists[4];
    EACH(i, 4) {
        const word own = output + i % 2 * 8;
        exists[i] = own < half && i / 2 * half + own < s.outputs;
        outputs[i] = min(i / 2 * half + own, s.outputs - 1);
    }
    if (s.has_bias) EACH(r, N) EACH(i, 4) quads[r][i] += bias[outputs[i]];
    if (s.has_residual) EACH(r, N) {
        const float* own = residual + (size_t)min(rows[r], s.rows - 1) * s.outputs;
        EACH(i, 4) quads[r][i] += own[outputs[i]];
    }
    if (s.has_gate) {
        EACH(r, N) EACH(i, 2) quads[r][i] = gated(quads[r][i], quads[r][2 + i], s.limit);
        exists[2] = exists[3] = false;
    }
    EACH(r, N) {
        float* own = out + (size_t)rows[r] * (s.has_gate ? half : s.outputs);
        EACH(i, 4) if (rows[r] < s.rows && exists[i]) own[outputs[i]] = quads[r][i];
    }
}

#ifdef conclude
// Adds the splits in their order. A warp takes a row of a column.
KERNEL(const float4* __restrict__ partials, const word* __restrict__ table, const float* __restrict__ bias,
       const float* __restrict__ residual, float* __restrict__ out, const Sizes s) {
    const word place = blockIdx.x * (THREADS / 32) + threadIdx.x / 32, quad = threadIdx.x % 32;
    const word row = s.has_table ? row_of(table, place / s.tile, place % s.tile, s) : place;
    if (row >= s.rows) return;
    // Adding this zero changes no bit.
    float sums[1][4] = {{-0.f, -0.f, -0.f, -0.f}};
#pragma unroll 4
    for (word split = 0; split < s.splits; ++split) {
        add(sums[0], partials[partial_of(blockIdx.y * s.splits + split, row, quad, s)]);
    }
    finish(sums, {row}, output_of(s.whole + blockIdx.y, quad), bias, residual, out, s);
}
#else

enum Coding { FLOATS, INT8, INT4, FP8, FP4, EXACT };
constexpr bool SCALED = CODING != FLOATS, OFFSET = CODING == INT8 || CODING == INT4 || CODING == EXACT;
// A stage has four units of each row of weights. Each of them meets SPREAD units of the input.
constexpr word SPREAD = SCALED ? 16 / BITS : 1, UNITS = 4 * SPREAD, STAGE_INPUTS = 512 / BITS;
// The products of a span are summed before their scale is applied, so it lies within a group and a stage. For an offset,
// one warp sums its inputs.
constexpr word GROUP_SPAN = SCALED ? GROUP & (~GROUP + 1) : STAGE_INPUTS, LONGEST_SPAN = OFFSET ? 32 : STAGE_INPUTS;
constexpr word SPAN = GROUP_SPAN < LONGEST_SPAN ? GROUP_SPAN : LONGEST_SPAN, SPANS = STAGE_INPUTS / SPAN;
static_assert(SPANS <= 4, "each of four lanes has the scale of one span");

// Codes become tiny numbers, so the input is enlarged, or their products would vanish. Every other nibble becomes a
// number that is 16 times too large; see `decode`.
INLINE float enlargement(word k) { return !SCALED ? 1 : OFFSET && BITS == 4 && k % 2 ? 0x1p60f : 0x1p64f; }
// Sums remain too small by this factor until the end of their split.
constexpr float RESTORED = !SCALED ? 1 : CODING == FP8 ? 0x1p56f : CODING == FP4 ? 0x1p62f : 0x1p69f;
#endif

#ifdef factors
// Normalizes and rounds the input, in the order in which `decode` takes a word apart. Sums each span.
KERNEL(const float* __restrict__ x, const float* __restrict__ gain, const word* table, void* __restrict__ out,
       uint2* __restrict__ totals, const Sizes s) {
    __shared__ float of_warps[THREADS / 32];
    // Only the rows in a table exist, if each belongs to one expert.
    const word row = s.has_table && s.repeats == 1 ? row_of(table, blockIdx.x / s.tile, blockIdx.x % s.tile, s) : blockIdx.x;
    const word padded = s.stages * STAGE_INPUTS;
    if (row >= s.sources) return;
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
    const float enlarged = enlargement(threadIdx.x), restored = 1 / enlarged;
    for (word k = blockIdx.y * THREADS + threadIdx.x; k < padded; k += gridDim.y * THREADS) {
        const float value = k >= s.inputs ? 0 : s.has_gain ? x[k] * scale * gain[k] : x[k];
        if constexpr (BITS == 32) {
            ((float*)out)[(size_t)row * padded + k] = value;
        } else {
            const word rounded = pack(0, value * enlarged);
            const word place = k - k % (8 * SPREAD) + k % SPREAD * 8 + k / SPREAD % 8;
            ((unsigned short*)out)[(size_t)row * padded + place] = rounded >> 16;
            if constexpr (OFFSET) {
                const word total = __float_as_uint(sum_lanes<1, SPAN>(__uint_as_float(rounded) * restored) * (1 / RESTORED));
                const size_t at = ((size_t)(k / STAGE_INPUTS) * s.sources + row) * SPANS + k / SPAN % SPANS;
                if (k % SPAN == 0) totals[at] = make_uint2(leading(total), trailing(total) ^ 0x80000000);
            }
        }
    }
}
#endif

#ifdef matmul
// A block takes a column, and a warp 16 outputs from each half.
constexpr word WEIGHT_BYTES = 128 * 64, STAGE_BYTES = WEIGHT_BYTES + TILE * UNITS * 16;
constexpr word STAGES = SHARED_BYTES / STAGE_BYTES < 4 ? SHARED_BYTES / STAGE_BYTES : 4;
// Neighbouring threads copy up to a cache line of a row of the input. Each takes this many rows.
constexpr word LINE = UNITS < 8 ? UNITS : 8, INPUT_ROWS = (TILE * LINE + THREADS - 1) / THREADS;
// Units of the input in a span, and those that are multiplied at once.
constexpr word SPAN_UNITS = UNITS / SPANS, SLAB = SPAN_UNITS < 4 ? 4 : SPAN_UNITS;
// Unrolled, the slabs of a large tile would make ptxas start more products than it has registers for.
constexpr bool LOOPS = TILE >= 32;
// The places of a tile that each lane looks up, and the quads that it writes at once.
constexpr word LANE_PLACES = (TILE + 31) / 32, QUADS = TILE < 16 ? 2 : 4;

// Moves the code `j` of each half of a word into a bf16. The exponent is left near zero, where bf16 counts like an
// integer, so this is exact and takes no arithmetic. A nibble stays where it is in its byte.
INLINE word decode(word codes, word j) {
    if (CODING == FP8) {
        // Each byte gets its sign as a second byte, which the shift leaves in the highest bit.
        word with_signs;
        asm("prmt.b32 %0, %1, 0, %2;" : "=r"(with_signs) : "r"(codes), "r"(j ? 0xb391 : 0xa280));
        return with_signs << 4 & 0x87f087f0;
    }
    if (BITS == 8) return __byte_perm(codes, 0, j ? 0x4341 : 0x4240);
    const word nibbles = (j < 2 ? codes : codes >> 8) & (j % 2 ? 0x00f000f0 : 0x000f000f);
    // The product has two copies: one gives the sign, and the other the magnitude.
    return CODING == FP4 ? nibbles * (j % 2 ? 0x104 : 0x1040) & 0x81c081c0 : nibbles;
}

// A group's scale and offset as they are stored.
template <word> struct Stored { word bits; };
template <> struct Stored<INT8> { unsigned short bits; };
template <> struct Stored<FP4> { byte bits; };
template <> struct __align__(8) Stored<EXACT> { word bits; float offset; };
typedef Stored<CODING> Scale;

INLINE float scale_of(Scale own) {
    if (CODING == INT8 || CODING == INT4) return from_f16(own.bits);
    return __uint_as_float(CODING == FP4 ? own.bits << 23 : own.bits);
}

template <word C> INLINE float offset_of(Stored<C> own) {
    if constexpr (C == EXACT) return own.offset;
    else return C == INT8 ? -128 * from_f16(own.bits) : from_f16((word)own.bits >> 16);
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

// Hides a number from the compiler. It can then neither work it out again in each pass of a loop, nor turn an array
// with that index into registers.
INLINE word opaque(word number) {
    asm volatile("" : "+r"(number));
    return number;
}

// Fetches the number for the place `first + offset` from the lane that has it. Both lie in the same 32 places.
INLINE word of_place(const word (&own)[LANE_PLACES], word first, word offset) {
    return __shfl_sync(WARP, own[first / 32], first + offset);
}

// Where in a stage a lane points `load_tiles`: for each unit of the weights, and for each four of the input.
struct Addresses {
    word weights[4], inputs[4];

    INLINE Addresses() {
        const word lane = threadIdx.x % 32, row = threadIdx.x / 32 * 16 + lane % 16;
        // An `mma` needs four neighbouring registers. Floats are read in that order, and codes are decoded into it.
        const word weight = SCALED ? swizzled<4>(lane / 16 * 64 + row, 0) : swizzled<4>(row, lane / 16);
        const word input = WEIGHT_BYTES + swizzled<UNITS>(lane % 8, lane / 8);
        // After a shuffle, ptxas keeps a number instead of working it out in each pass.
        EACH(i, 4) {
            weights[i] = __shfl_sync(WARP, weight ^ 16 * i, lane);
            inputs[i] = __shfl_sync(WARP, input ^ 64 * i, lane);
        }
    }
};

// Counts the slabs of a stage. Its first span, its weights and its inputs are bits of one number, which saves a loop
// some instructions. Registers have no index, so a loop flips bits of the first address instead.
struct Slab {
    static constexpr word STEP = SLAB / SPAN_UNITS + 16 * SLAB / SPREAD + 16 * SLAB, END = UNITS / SLAB * STEP;
    word bits;

    // A shuffle among four lanes ignores the higher bits.
    INLINE word span(word i) const { return (LOOPS ? bits : bits % 4) + i; }
    INLINE word weights(const Addresses& at, word i) const {
        return LOOPS ? at.weights[i] ^ (bits & 0x30) : at.weights[bits / 16 % 4 + i];
    }
    INLINE word inputs(const Addresses& at, word i) const {
        return LOOPS ? at.inputs[i] ^ (bits & 0xc0) : at.inputs[bits / 64 + i];
    }
};

// Reads a warp's weights for a slab, from both halves.
INLINE void load_weights(word (&a)[2][SLAB / 2][4], word stage, const Addresses& at, Slab slab) {
    if constexpr (SCALED) {
        word codes[4];
        EACH(u, SLAB) {
            if (u % SPREAD == 0) load_tiles(codes, stage + slab.weights(at, u / SPREAD));
            EACH(i, 4) a[i / 2][u / 2][u % 2 * 2 + i % 2] = decode(codes[i], u % SPREAD);
        }
    } else {
        EACH(h, 2) EACH(k, 2) load_tiles(a[h][k], stage + at.weights[2 * k] + WEIGHT_BYTES / 2 * h);
    }
}

// Adds a stage. Of the four lanes that share a row of weights, each has the scale of another span.
INLINE void multiply_stage(float (&sums)[TILE / 8][2][4], word stage, const Addresses& at, const float (&scales)[4]) {
#pragma unroll(LOOPS ? 1 : 4)
    for (Slab slab = {0}; slab.bits != Slab::END; slab.bits += Slab::STEP) {
        word a[2][SLAB / 2][4];
        load_weights(a, stage, at, slab);
        float scale[SLAB / SPAN_UNITS][4];
        EACH(span, SLAB / SPAN_UNITS) EACH(i, 4) {
            scale[span][i] = SPANS == 1 ? scales[i] : __shfl_sync(WARP, scales[i], slab.span(span), 4);
        }
        EACH(n, TILE / 8) {
            word b[SLAB / 4][4];
            EACH(i, SLAB / 4) load_tiles(b[i], stage + slab.inputs(at, i) + 128 * UNITS * n);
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

// Adds each span's offset times the total of its inputs. A total has two parts in tf32. Its second part and the
// offset for it are both negated, or ptxas would copy the offset for each product. An offset in f32 has two parts, too.
INLINE void add_offsets(float (&sums)[TILE / 8][2][4], const float (&offsets)[4], const uint2 (&totals)[TILE / 8]) {
    EACH(part, CODING == EXACT ? 2 : 1) EACH(h, 2) {
        word a[4];
        EACH(i, 4) {
            const float offset = offsets[2 * h + i % 2];
            const word own = __float_as_uint(i < 2 ? offset : -offset);
            a[i] = CODING != EXACT ? own : part ? trailing(own) : leading(own);
        }
        EACH(n, TILE / 8) multiply_tf32(sums[n][h], a, totals[n].x, totals[n].y);
    }
}

// The first blocks along y each take a whole column, and keep the running sum of its splits. Each of the others takes
// one split, and leaves it in `partials` for `conclude`.
KERNEL(const uint4* __restrict__ x, const uint2* __restrict__ totals, const uint4* first, const uint4* second,
       const Scale* __restrict__ scales, const word* __restrict__ table, const float* __restrict__ bias,
       const float* __restrict__ residual, float4* partials, float* out, const Sizes s) {
    __shared__ __align__(128) byte memory[STAGES * STAGE_BYTES];
    const word shared = __cvta_generic_to_shared(memory), thread = threadIdx.x, lane = thread % 32, tile = blockIdx.x;
    const word matrix = s.has_table ? table[tile * (1 + TILE)] : tile % s.matrices;
    if (matrix == NONE) return;
    const bool is_whole = blockIdx.y < s.whole;
    const word column = is_whole ? blockIdx.y : s.whole + (blockIdx.y - s.whole) / s.splits;
    const word first_split = is_whole ? 0 : (blockIdx.y - s.whole) % s.splits;
    auto begin = [&](word split) { return s.stages * split / (column < s.unsplit ? 1 : s.splits); };
    const word end = is_whole ? s.stages : begin(first_split + 1);
    const word half = (s.outputs + 1) / 2, quad = thread / 4;
    // After a shuffle, ptxas knows that the whole warp branches alike.
    const word warp = __shfl_sync(WARP, thread / 32, 0);
    // Outputs beyond the end repeat the last one, and are not written.
    auto stored_row = [&](word h, word output) {
        return matrix * s.stored_rows + min(h * half + min(output, half - 1), s.outputs - 1);
    };

    // The lanes of each warp share out the places of the tile. An empty one repeats the first, which always has a row.
    word own_rows[LANE_PLACES], own_sources[LANE_PLACES];
    EACH(i, LANE_PLACES) own_rows[i] = row_of(table, tile, (32 * i + lane) % TILE, s);
    const word first_row = __shfl_sync(WARP, own_rows[0], 0);
    EACH(i, LANE_PLACES) own_sources[i] = (own_rows[i] < s.rows ? own_rows[i] : first_row) / s.repeats;

    // Where this thread reads in the first stage. Indexes take half the registers of pointers.
    word weight_at[4], scale_at[4], input_at[INPUT_ROWS], total_at[TILE / 8];
    EACH(i, 4) {
        const word row = stored_row(i / 2, 64 * column + i % 2 * 32 + thread / 4) - i / 2 * s.skipped_rows;
        const word own = stored_row(i / 2, output_of(column, quad) + i % 2 * 8);
        weight_at[i] = opaque(row * s.units), scale_at[i] = opaque(own / 8 * 8 * s.groups + own % 8);
    }
    EACH(i, INPUT_ROWS) {
        input_at[i] = of_place(own_sources, i * THREADS / LINE, thread / LINE) * s.stages * UNITS + thread % LINE;
    }
    if (OFFSET) EACH(n, TILE / 8) total_at[n] = opaque(of_place(own_sources, 8 * n, lane / 4) * SPANS + lane % SPANS);
    const word weight_to = opaque(swizzled<4>(thread / 4, thread % 4));
    const word input_to = opaque(WEIGHT_BYTES + swizzled<UNITS>(thread / LINE, thread % LINE));
    const Addresses addresses;

    auto fetch = [&](word stage, word to) {
        if (stage < end) {
            // Beyond a row's end the inputs are zero. Any code will do there, but a float might be infinite.
            const word unit = 4 * stage + thread % 4, clamped = min(unit, s.units - 1);
            EACH(i, 4) {
                const uint4* from = (i < 2 ? first : second) + (weight_at[i] + clamped);
                copy(to + weight_to + 2048 * i, from, SCALED || unit < s.units);
            }
            if (TILE * LINE >= THREADS || 32 * warp < TILE * LINE) EACH(i, INPUT_ROWS) EACH(line, UNITS / LINE) {
                const word place = 16 * (i * THREADS / LINE * UNITS + line * LINE);
                copy(to + input_to + place, x + (input_at[i] + stage * UNITS) + line * LINE, true);
            }
        }
        commit_copies();
    };
    // These are read a stage ahead, so that the warp does not wait for them. `totals` has room for one stage too many.
    Scale coming[4] = {};
    uint2 coming_totals[TILE / 8];
    auto fetch_scales = [&](word stage) {
        if (OFFSET) EACH(n, TILE / 8) coming_totals[n] = totals[total_at[n] + stage * s.sources * SPANS];
        const word group = min((stage * SPANS + lane % SPANS) / (SCALED ? GROUP / SPAN : 1), s.groups - 1);
        if constexpr (SCALED) EACH(i, 4) coming[i] = scales[scale_at[i] + 8 * group];
    };

    // The buffers of the stages form a ring. The one that was read last is filled next.
    word stage = begin(first_split), read = shared, filled = shared + (STAGES - 1) * STAGE_BYTES;
    EACH(ahead, STAGES - 1) fetch(stage + ahead, shared + ahead * STAGE_BYTES);
    fetch_scales(stage);
    // The sum of the splits so far. It lies in the thread's local memory, which leaves the registers to the main loop,
    // and lets the epilogue be a loop.
    float4 running[TILE / 8][2];
#pragma unroll 1
    for (word split = first_split; stage < end; ++split) {
        float sums[TILE / 8][2][4] = {};
        const word last = begin(split + 1);
#pragma unroll 1
        do {
            await_copies<STAGES - 2>();
            fetch(stage + STAGES - 1, filled);
            if (64 * column + 16 * warp < half) {
                float scale[4], offset[4];
                EACH(i, 4) scale[i] = scale_of(coming[i]);
                EACH(i, 4) offset[i] = lane % 4 < SPANS ? offset_of(coming[i]) : 0;
                if (OFFSET) add_offsets(sums, offset, coming_totals);
                fetch_scales(stage + 1);
                multiply_stage(sums, read, addresses, scale);
            }
            filled = read;
            read = read == shared + (STAGES - 1) * STAGE_BYTES ? shared : read + STAGE_BYTES;
        } while (++stage < last);

        if (SCALED) EACH(n, TILE / 8) EACH(h, 2) EACH(i, 4) sums[n][h][i] = __fmul_rn(sums[n][h][i], RESTORED);
        float4(*const sum)[2] = running + opaque(0);
        if (split > first_split) EACH(n, TILE / 8) EACH(h, 2) add(sums[n][h], sum[n][h]);
        EACH(n, TILE / 8) EACH(h, 2) sum[n][h] = {sums[n][h][0], sums[n][h][1], sums[n][h][2], sums[n][h][3]};
    }

#pragma unroll 1
    for (word first_place = 0; first_place < TILE; first_place += 4 * QUADS) {
        float quads[QUADS][4];
        word rows[QUADS];
        EACH(r, QUADS) {
            rows[r] = row_of(table, tile, first_place + r / 2 * 8 + lane % 4 * 2 + r % 2, s);
            EACH(h, 2) {
                const float4 own = running[first_place / 8 + r / 2][h];
                quads[r][2 * h] = r % 2 ? own.y : own.x, quads[r][2 * h + 1] = r % 2 ? own.w : own.z;
            }
        }
        if (is_whole) {
            finish(quads, rows, output_of(column, quad), bias, residual, out, s);
        } else EACH(r, QUADS) if (rows[r] < s.rows) {
            const float4 own = {quads[r][0], quads[r][1], quads[r][2], quads[r][3]};
            partials[partial_of(blockIdx.y - s.whole, rows[r], quad, s)] = own;
        }
    }
}
#endif
