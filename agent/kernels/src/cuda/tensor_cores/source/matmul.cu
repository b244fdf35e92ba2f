// Matmuls with weights in any encoding. `matmul.rs` describes the method and sets the constants.
//
// The weights are the operand `a` of the tensor cores, and the rows of the input are `b`, so that a tile can have as few
// as 8 rows. A block takes one tile of rows and one column of outputs, and its warps divide the outputs.

constexpr u32 WARPS = THREADS / 32, M_TILES = COLUMN / 16 / WARPS, N_TILES = TILE / 8;
typedef float Accumulators[M_TILES][N_TILES][4];

// A stage of the pipeline has STAGE_INPUTS of each row of the weights and of the input. A step is one `mma` along them.
constexpr u32 INPUT_BITS = BITS == 32 ? 32 : 16;
constexpr u32 WEIGHT_UNITS = STAGE_INPUTS * BITS / 128, INPUT_UNITS = STAGE_INPUTS * INPUT_BITS / 128, STEPS = INPUT_UNITS / 2;
// The products of a span are summed before their scale is applied, so it lies within a group.
constexpr u32 SPANS = STAGE_INPUTS / SPAN, SCALE_WORDS = (SCALE_BYTES + 3) / 4, SCALE_ROWS = COLUMN + 8;

// The parts of a stage in shared memory.
constexpr u32 INPUTS_AT = COLUMN * WEIGHT_UNITS * 16, SPAN_SUMS_AT = INPUTS_AT + TILE * INPUT_UNITS * 16;
constexpr u32 SCALES_AT = SPAN_SUMS_AT + HAS_OFFSETS * TILE * SPANS * 8;
static_assert(SCALES_AT + SPANS * SCALE_ROWS * SCALE_WORDS * 4 <= STAGE_BYTES && STAGE_BYTES % 1024 == 0, "a stage fits");
static_assert(TILE <= THREADS && INPUT_UNITS % 8 == 0 && (!HAS_OFFSETS || SPANS % 4 == 0), "the tile is supported");

// With floats, `wgmma` still reads one stage while the block goes on to the next.
constexpr u32 STAGES_AHEAD = STAGES - 1 - (WGMMA && !IS_SCALED);

// The first of the 16 outputs that a warp has in an `m` tile. Those of a warpgroup follow each other.
INLINE u32 first_place(u32 m) { return 16 * (m * WARPS + threadIdx.x / 32); }

// The bytes of the unit at `offset` that lie within a row.
INLINE u32 bytes_within(u32 row_bytes, u32 offset) { return min(max((int)(row_bytes - offset), 0), 16); }

// The row of the stack for a place of a column. Empty places repeat the last output, and are not written.
INLINE u32 stored_row(u32 matrix, u32 column, u32 place, const Arguments& args) {
    return matrix * args.stored_rows + min(output_at(column, place, args), args.outputs - 1);
}

// Copies a column's weights and scales to shared memory. Neighbouring threads take up to a cache line of a row.
struct WeightLoader {
    static constexpr u32 LINE = WEIGHT_UNITS < 8 ? WEIGHT_UNITS : 8, ROWS = COLUMN * LINE / THREADS;
    const Arguments& args;
    const u8 *rows[ROWS], *scales;
    u32 to;

    INLINE WeightLoader(const u8* first, const u8* second, const u8* all_scales, u32 matrix, u32 column, const Arguments& args)
        : args(args), to(opaque(swizzled<COLUMN, LINE>(threadIdx.x / LINE, threadIdx.x % LINE))) {
        EACH(i, ROWS) {
            const u32 row = stored_row(matrix, column, (i * THREADS + threadIdx.x) / LINE, args);
            const bool is_second = row >= args.skipped_rows;
            rows[i] = (is_second ? second : first) + (size_t)(row - is_second * args.skipped_rows) * args.weights_stride + offset();
        }
        const size_t row = stored_row(matrix, column, threadIdx.x % COLUMN, args);
        scales = all_scales + ((row / 8 * 8 * args.groups + row % 8) * SCALE_BYTES & ~(size_t)3);
    }
    static INLINE u32 offset() { return threadIdx.x % LINE * 16; }

    INLINE void load(u32 stage, u32 buffer) const {
        EACH(panel, WEIGHT_UNITS / LINE) {
            const u32 start = 16 * (stage * WEIGHT_UNITS + panel * LINE), bytes = bytes_within(args.weights_stride, start + offset());
            EACH(i, ROWS) copy_unit(buffer + to + 16 * (panel * COLUMN * LINE + i * THREADS), rows[i] + start, bytes);
        }
        if constexpr (IS_SCALED) EACH(i, (SPANS * COLUMN + THREADS - 1) / THREADS) {
            const u32 span = (i * THREADS + threadIdx.x) / COLUMN, group = min((stage * SPANS + span) / (GROUP / SPAN), args.groups - 1);
            const u32 place = SCALES_AT + 4 * SCALE_WORDS * (span * SCALE_ROWS + threadIdx.x % COLUMN);
            if (span < SPANS) copy_small<4 * SCALE_WORDS>(buffer + place, scales + group * 8 * SCALE_BYTES);
        }
    }

    // Keeps the memory busy while an earlier kernel still runs.
    INLINE void prefetch(u32 stage, u32 end) const {
        const u32 last = min(16 * end * WEIGHT_UNITS, args.weights_stride);
        EACH(round, (PREFETCH_LINES + LINE - 1) / LINE) {
            const u32 line = round * LINE + threadIdx.x % LINE, start = 16 * stage * WEIGHT_UNITS + 128 * line;
            if (line < PREFETCH_LINES && start < last) EACH(i, ROWS) prefetch_to_l2(rows[i] - offset() + start);
        }
    }
};

// Copies a tile's inputs and their span sums to shared memory. Empty places, and inputs beyond the end, become zeros.
struct InputLoader {
    static constexpr u32 ROWS = (TILE * 8 + THREADS - 1) / THREADS;
    const Arguments& args;
    const u8 *x, *span_sums;
    u32 rows[ROWS], to;
    bool exists[ROWS];

    INLINE InputLoader(const u8* x, const u8* span_sums, const u32* table, u32 tile, const Arguments& args)
        : args(args), x(x + offset()), span_sums(span_sums + offset()),
          to(opaque(INPUTS_AT + swizzled<TILE>(threadIdx.x / 8, threadIdx.x % 8))) {
        EACH(i, ROWS) {
            const u32 row = is_in_tile(i) ? row_at(table, tile, place(i), args) : NONE;
            exists[i] = row < args.rows, rows[i] = opaque(exists[i] ? row / args.repeats : 0);
        }
    }
    static INLINE u32 offset() { return threadIdx.x % 8 * 16; }
    static INLINE u32 place(u32 i) { return (i * THREADS + threadIdx.x) / 8; }
    static INLINE bool is_in_tile(u32 i) { return (i + 1) * THREADS <= 8 * TILE || place(i) < TILE; }

    INLINE void load(u32 stage, u32 buffer) const {
        EACH(panel, INPUT_UNITS / 8) {
            const u32 start = 16 * stage * INPUT_UNITS + 128 * panel, bytes = bytes_within(args.inputs * (INPUT_BITS / 8), start + offset());
            EACH(i, ROWS) if (is_in_tile(i)) {
                copy_unit(buffer + to + 128 * TILE * panel + 16 * THREADS * i, x + start + (size_t)rows[i] * args.x_stride, exists[i] ? bytes : 0);
            }
        }
        if (HAS_OFFSETS && offset() < 8 * SPANS) EACH(i, ROWS) if (is_in_tile(i)) {
            const u8* from = span_sums + 8 * SPANS * stage + (size_t)rows[i] * args.span_sums_stride;
            copy_unit(buffer + SPAN_SUMS_AT + 8 * SPANS * place(i) + offset(), from, exists[i] ? 16 : 0);
        }
    }
};

// For f32, three products in tf32 lose only the last bits.
INLINE void multiply_fragments(float (&sums)[4], const u32 (&a)[4], u32 b0, u32 b1) {
    if constexpr (BITS == 32) {
        const u32 high[4] = {tf32_high(a[0]), tf32_high(a[1]), tf32_high(a[2]), tf32_high(a[3])};
        mma_tf32(sums, {tf32_low(a[0]), tf32_low(a[1]), tf32_low(a[2]), tf32_low(a[3])}, tf32_high(b0), tf32_high(b1));
        mma_tf32(sums, high, tf32_low(b0), tf32_low(b1));
        mma_tf32(sums, high, tf32_high(b0), tf32_high(b1));
    } else {
        mma(sums, a, b0, b1);
    }
}

// Multiplies the stages in shared memory. `buffer` is the offset of one.
struct Multiplier {
    const u32 base = __cvta_generic_to_shared(shared_memory), lane = threadIdx.x % 32;
    // Where this lane points `ldmatrix` in the first step. A tile of 8 rows reads them twice.
    const u32 weights = opaque(swizzled<COLUMN, WeightLoader::LINE>(first_place(0) + lane % 16, lane / 16));
    const u32 inputs = opaque(swizzled<TILE>((lane / 16 * 8 + lane % 8) % TILE, lane / 8 % 2));
    // The rows of the stack that this lane has, for scales of less than a word.
    u32 rows[M_TILES][2];

    INLINE Multiplier(u32 matrix, u32 column, const Arguments& args) {
        EACH(m, M_TILES) EACH(h, 2) rows[m][h] = stored_row(matrix, column, first_place(m) + 8 * h + lane / 4, args);
    }

    INLINE void load_weights(u32 (&fragments)[M_TILES][4], u32 buffer, u32 unit) const {
        EACH(m, M_TILES) ldmatrix(fragments[m], base + buffer + units_further<COLUMN>(weights, unit) + m * WARPS * 256 * WeightLoader::LINE);
    }

    INLINE Group group(u32 buffer, u32 span, u32 m, u32 h) const {
        const u32* scales = (const u32*)(shared_memory + buffer + SCALES_AT);
        return Group(scales + SCALE_WORDS * (span * SCALE_ROWS + first_place(m) + 8 * h + lane / 4), rows[m][h]);
    }

    INLINE void multiply_step(Accumulators& sums, const u32 (&a)[M_TILES][4], u32 buffer, u32 step, bool accumulates) const {
#if WGMMA
        const u64 b = describe<TILE>(base + buffer + INPUTS_AT) + units_further<TILE>(0, 2 * step) / 16;
        wgmma_fence();
        EACH(m, M_TILES) accumulates ? wgmma<true>(sums[m], a[m], b) : wgmma<false>(sums[m], a[m], b);
#else
        if (!accumulates) EACH(m, M_TILES) EACH(n, N_TILES) EACH(i, 4) sums[m][n][i] = 0;
        EACH(pair, (N_TILES + 1) / 2) {
            u32 b[4];
            ldmatrix(b, base + buffer + INPUTS_AT + units_further<TILE>(inputs, 2 * step) + 2048 * pair);
            EACH(n, N_TILES < 2 ? 1 : 2) EACH(m, M_TILES) multiply_fragments(sums[m][2 * pair + n], a[m], b[2 * n], b[2 * n + 1]);
        }
#endif
    }

    // Adds the offsets of four spans, times the sums of their inputs. Each of four lanes has one span. Both factors have
    // two parts in tf32, unless an offset is an f16.
    INLINE void add_offsets(Accumulators& sums, u32 buffer, u32 first_span) const {
        const u32 span = first_span + lane % 4;
        const uint2* span_sums = (const uint2*)(shared_memory + buffer + SPAN_SUMS_AT) + lane / 4 * SPANS + span;
        EACH(part, ENCODING == INT4 ? 1 : 2) EACH(m, M_TILES) {
            u32 a[4];
            EACH(h, 2) {
                const u32 offset = __float_as_uint(group(buffer, span, m, h).offset);
                a[h] = a[2 + h] = ENCODING == INT4 ? offset : part ? tf32_low(offset) : tf32_high(offset);
            }
            EACH(n, N_TILES) mma_tf32(sums[m][n], a, span_sums[8 * n * SPANS].x, span_sums[8 * n * SPANS].y);
        }
    }

    // `refill` starts the next copies. With `wgmma`, the tensor cores work meanwhile.
    template <typename Refill> INLINE void multiply_floats(Accumulators& sums, u32 buffer, Refill refill) const {
#if WGMMA
        const u64 a = describe<COLUMN>(base + buffer + threadIdx.x / 128 * 64 * 128), b = describe<TILE>(base + buffer + INPUTS_AT);
        wgmma_fence();
        EACH(step, STEPS) EACH(m, M_TILES) {
            wgmma(sums[m], a + (units_further<COLUMN>(0, 2 * step) + m * 64 * 128) / 16, b + units_further<TILE>(0, 2 * step) / 16);
        }
        wgmma_commit();
        refill();
        wgmma_wait<1>();
#else
        refill();
        EACH(step, STEPS) {
            u32 a[M_TILES][4];
            load_weights(a, buffer, 2 * step);
            multiply_step(sums, a, buffer, step, true);
        }
#endif
    }

    template <typename Refill> INLINE void multiply_codes(Accumulators& sums, u32 buffer, Refill refill) const {
        // Two units of codes last for this many steps.
        constexpr u32 LOAD_STEPS = IS_SCALED ? 16 / BITS : 1, SPAN_STEPS = SPAN / 16;
        u32 codes[M_TILES][4];
        if (!WGMMA) refill();
        EACH(span, SPANS) {
            if (HAS_OFFSETS && span % 4 == 0) add_offsets(sums, buffer, span);
            Accumulators products;
            float scales[M_TILES][2];
            u32 addends[M_TILES][2];
            EACH(m, M_TILES) EACH(h, 2) {
                const Group shared = group(buffer, span, m, h);
                scales[m][h] = shared.scale, addends[m][h] = shared.addend;
            }
            EACH(within, SPAN_STEPS) {
                const u32 step = span * SPAN_STEPS + within;
                if (step % LOAD_STEPS == 0) load_weights(codes, buffer, step / LOAD_STEPS * 2);
                u32 a[M_TILES][4];
                EACH(m, M_TILES) EACH(i, 4) {
                    const u32 pair = 2 * (step % LOAD_STEPS) + i / 2;
                    a[m][i] = dequantize(codes[m][pair / LOAD_STEPS * 2 + i % 2], pair % LOAD_STEPS, addends[m][i % 2]);
                }
                multiply_step(products, a, buffer, step, within > 0);
            }
#if WGMMA
            wgmma_commit();
            if (span == 0) refill();
            wgmma_wait<0>();
            EACH(m, M_TILES) pin(products[m]);
#endif
            EACH(m, M_TILES) EACH(n, N_TILES) EACH(i, 4) sums[m][n][i] = fmaf(products[m][n][i], scales[m][i / 2], sums[m][n][i]);
        }
    }
};

// Splits are added in their order by these functions alone, so they round alike whichever block adds them.
INLINE void add(float (&sums)[4], float4 other) {
    sums[0] = __fadd_rn(sums[0], other.x), sums[1] = __fadd_rn(sums[1], other.y);
    sums[2] = __fadd_rn(sums[2], other.z), sums[3] = __fadd_rn(sums[3], other.w);
}
INLINE float4 as_vector(const float (&sums)[4]) { return {sums[0], sums[1], sums[2], sums[3]}; }

// Leaves one split in `partials`, [splits, M_TILES, N_TILES, THREADS]. The last block to do so gets the sum of all.
INLINE bool reduce_splits(Accumulators& sums, float4* partials, u32* counter, u32 own_split, u32 splits) {
    auto at = [&](u32 split, u32 m, u32 n) { return partials + ((split * M_TILES + m) * N_TILES + n) * THREADS + threadIdx.x; };
    EACH(m, M_TILES) EACH(n, N_TILES) *at(own_split, m, n) = as_vector(sums[m][n]);
    if (!is_last_block(counter, 1, splits)) return false;

    // The loads of several splits are under way together. Adding this zero changes no bit.
    constexpr u32 BATCH = M_TILES * N_TILES <= 2 ? 8 : M_TILES * N_TILES <= 4 ? 4 : M_TILES * N_TILES <= 8 ? 2 : 1;
    constexpr float4 ZERO = {-0.f, -0.f, -0.f, -0.f};
    EACH(m, M_TILES) EACH(n, N_TILES) EACH(i, 4) sums[m][n][i] = ZERO.x;
#pragma unroll 1
    for (u32 first = 0; first < splits; first += BATCH) EACH(m, M_TILES) EACH(n, N_TILES) {
        float4 terms[BATCH];
        EACH(i, BATCH) terms[i] = i == 0 || first + i < splits ? __ldcg(at(first + i, m, n)) : ZERO;
        EACH(i, BATCH) add(sums[m][n], terms[i]);
    }
    return true;
}

// The grid is tiles by columns. Each block after the `whole_columns` takes one split of a column.
KERNEL(const u8* x,              // [rows / repeats, x_stride]
       const u8* span_sums,      // [rows / repeats, span_sums_stride], with offsets; see `cast_input`
       const u8* first_weights,  // [matrices, stored_rows, weights_stride]
       const u8* second_weights, // the same, from `skipped_rows` on
       const u8* scales,         // [matrices * stored_rows / 8, groups, 8, SCALE_BYTES]
       const u32* table,         // TILE_TABLE: [tiles, 1 + TILE], a matrix and its rows; ONE_PICK: [tiles], an expert
       const float* bias,        // [outputs], or null
       const float* residual,    // [rows, outputs], or null
       const float* cos_sin,     // ROPE_AND_STORE: [rows, head_dim / 2, 2]
       const u32* block_table,   // ROPE_AND_STORE: see `BlockTable`
       float4* partials,         // [tiles, columns - whole_columns, splits, COLUMN * TILE / 4]
       u32* counters,            // [tiles, columns - whole_columns], all zero
       void* out,                // [rows, outputs], or half as wide after SWIGLU, or the queries
       void* kv_cache,           // ROPE_AND_STORE: [slots, kv_heads, 2, head_dim]
       const Arguments args) {
    launch_dependents();
    const u32 tile = blockIdx.x, base = __cvta_generic_to_shared(shared_memory);
    u32 matrix = tile % args.matrices;
    if (args.mapping != ROUND_ROBIN) {
        wait_for_earlier_kernels();
        matrix = args.mapping == TILE_TABLE ? table[tile * (1 + TILE)] : table[tile] - args.first_matrix;
        if (matrix >= args.matrices) return;
    }

    const bool is_whole = blockIdx.y < args.whole_columns;
    const u32 column = is_whole ? blockIdx.y : args.whole_columns + (blockIdx.y - args.whole_columns) / args.splits;
    const u32 first_split = is_whole ? 0 : (blockIdx.y - args.whole_columns) % args.splits;
    // Splits begin at multiples of SPLIT_INPUTS, whatever the size of a stage.
    auto first_stage = [&](u32 split) {
        const u32 pieces = (args.inputs + SPLIT_INPUTS - 1) / SPLIT_INPUTS, splits = column < args.unsplit_columns ? 1 : args.splits;
        return min(pieces * split / splits * (SPLIT_INPUTS / STAGE_INPUTS), (args.inputs + STAGE_INPUTS - 1) / STAGE_INPUTS);
    };
    const u32 end = first_stage(is_whole ? args.splits : first_split + 1);
    u32 stage = first_stage(first_split);

    // The weights do not depend on earlier kernels.
    const WeightLoader weights(first_weights, second_weights, scales, matrix, column, args);
    EACH(ahead, STAGES_AHEAD) if (stage + ahead < end) weights.load(stage + ahead, base + ahead * STAGE_BYTES);
    weights.prefetch(stage + STAGES_AHEAD, end);
    const InputLoader inputs(x, span_sums, table, tile, args);
    const Multiplier multiplier(matrix, column, args);
    wait_for_earlier_kernels();
    EACH(ahead, STAGES_AHEAD) {
        if (stage + ahead < end) inputs.load(stage + ahead, base + ahead * STAGE_BYTES);
        commit_copies();
    }
    const u32 own_row = threadIdx.x < TILE ? row_at(table, tile, threadIdx.x, args) : NONE;
    const u32 kv_slot = args.epilogue == ROPE_AND_STORE && own_row < args.rows ? kv_slot_of(block_table, own_row, args) : NONE;

    // The buffers of the stages form a ring.
    u32 read = 0, filled = STAGES_AHEAD * STAGE_BYTES;
    auto next = [](u32 buffer) { return buffer == (STAGES - 1) * STAGE_BYTES ? 0 : buffer + STAGE_BYTES; };
    auto refill = [&] {
        if (stage + STAGES_AHEAD < end) weights.load(stage + STAGES_AHEAD, base + filled), inputs.load(stage + STAGES_AHEAD, base + filled);
        commit_copies();
    };

    // The sum of the earlier splits. If registers are short, an opaque index puts it into local memory.
    constexpr bool FITS_REGISTERS = 4 * M_TILES * N_TILES <= (IS_SCALED ? 32 : WGMMA ? 96 : 64);
    float4 running_sums[M_TILES * N_TILES];
    Accumulators sums;
#pragma unroll 1
    for (u32 split = first_split;; ++split) {
        EACH(m, M_TILES) EACH(n, N_TILES) EACH(i, 4) sums[m][n][i] = 0;
#if WGMMA
        EACH(m, M_TILES) pin(sums[m]);
#endif
        const u32 split_end = first_stage(split + 1);
#pragma unroll 1
        do {
            wait_for_copies<STAGES_AHEAD - 1>();
            if constexpr (IS_SCALED) multiplier.multiply_codes(sums, read, refill);
            else multiplier.multiply_floats(sums, read, refill);
            read = next(read), filled = next(filled);
        } while (++stage < split_end);
#if WGMMA
        wgmma_wait<0>();
        EACH(m, M_TILES) pin(sums[m]);
#endif
        float4* running = running_sums + (FITS_REGISTERS ? 0 : opaque(0));
        if (split > first_split) EACH(m, M_TILES) EACH(n, N_TILES) add(sums[m][n], running[m * N_TILES + n]);
        if (stage == end) break;
        EACH(m, M_TILES) EACH(n, N_TILES) running[m * N_TILES + n] = as_vector(sums[m][n]);
    }

    const Epilogue epilogue(column, bias, args);
    if (is_whole) {
        __syncthreads();
    } else {
        const u32 index = tile * (args.columns - args.whole_columns) + column - args.whole_columns;
        if (!reduce_splits(sums, partials + index * args.splits * (COLUMN * TILE / 4), counters + index, first_split, args.splits)) return;
    }
    StagedRow* staged = (StagedRow*)shared_memory;
    EACH(m, M_TILES) EACH(n, N_TILES) EACH(i, 4) {
        staged[8 * n + threadIdx.x % 4 * 2 + i % 2].sums[first_place(m) + i / 2 * 8 + threadIdx.x % 32 / 4] = sums[m][n][i];
    }
    if (threadIdx.x < TILE) staged[threadIdx.x].row = own_row, staged[threadIdx.x].kv_slot = kv_slot;
    __syncthreads();
    if (args.epilogue == LINEAR) epilogue.add_residual(residual, out);
    else if (args.epilogue == SWIGLU) epilogue.apply_swiglu(out);
    else epilogue.rotate_and_store(cos_sin, (float*)out, kv_cache);
}
