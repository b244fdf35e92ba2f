// Matmuls with weights in any encoding. `matmul.rs` describes the method and sets the constants.
//
// The weights are the operand `a` of the tensor cores, and the rows of the input are `b`, so that a tile can have as few
// as 8 rows. A block takes one tile of rows and one column of outputs, and its warps divide the outputs.

constexpr u32 M_TILES = COLUMN / 16 / WARPS, N_TILES = TILE / 8;
typedef float Accumulators[M_TILES][N_TILES][4];

// The first of the 16 outputs that a warp has in an `m` tile. Those of a warpgroup follow each other.
INLINE u32 first_place(u32 m) { return 16 * (m * WARPS + threadIdx.x / 32); }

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
    // The shuffle keeps descriptors in the registers that a whole warp shares.
    const u32 warpgroup = __shfl_sync(FULL_WARP, threadIdx.x / 128, 0);
    // Where this lane points `ldmatrix` in the first step. A tile of 8 rows reads them twice.
    const u32 weights = opaque(swizzled<COLUMN, LINE>(first_place(0) + lane % 16, lane / 16));
    const u32 inputs = opaque(swizzled<TILE>((lane / 16 * 8 + lane % 8) % TILE, lane / 8 % 2));
    // The rows of the stack that this lane has, for scales of less than a word.
    u32 rows[M_TILES][2];

    INLINE Multiplier(u32 matrix, u32 column, const Arguments& args) {
        EACH(m, M_TILES) EACH(h, 2) rows[m][h] = stored_row(matrix, column, first_place(m) + 8 * h + lane / 4, args);
    }

    INLINE void load_weights(u32 (&fragments)[M_TILES][4], u32 buffer, u32 unit) const {
        EACH(m, M_TILES) ldmatrix(fragments[m], base + buffer + units_further<COLUMN>(weights, unit) + m * WARPS * 256 * LINE);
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
        const u64 a = describe<COLUMN>(base + buffer + warpgroup * 64 * 128), b = describe<TILE>(base + buffer + INPUTS_AT);
        wgmma_fence();
        EACH(step, STEPS) EACH(m, M_TILES) {
            wgmma<true>(sums[m], a + (units_further<COLUMN>(0, 2 * step) + m * 64 * 128) / 16, b + units_further<TILE>(0, 2 * step) / 16);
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
// Adding this zero changes no bit.
#define NO_TERM float4{-0.f, -0.f, -0.f, -0.f}
INLINE float4 as_vector(const float (&sums)[4]) { return {sums[0], sums[1], sums[2], sums[3]}; }

// Leaves one split in `partials`, [splits, M_TILES, N_TILES, CONSUMERS]. The last block to do so gets the sum of all.
INLINE bool reduce_splits(Accumulators& sums, float4* partials, u32* counter, u32 own_split, u32 splits) {
    auto at = [&](u32 split, u32 m, u32 n) { return partials + ((split * M_TILES + m) * N_TILES + n) * CONSUMERS + threadIdx.x; };
    EACH(m, M_TILES) EACH(n, N_TILES) *at(own_split, m, n) = as_vector(sums[m][n]);
    if (!is_last_block(counter, 1, splits, (u32*)staged_rows())) return false;

    // The loads of several splits are under way together.
    constexpr u32 BATCH = M_TILES * N_TILES <= 2 ? 8 : M_TILES * N_TILES <= 4 ? 4 : M_TILES * N_TILES <= 8 ? 2 : 1;
    EACH(m, M_TILES) EACH(n, N_TILES) EACH(i, 4) sums[m][n][i] = -0.f;
#pragma unroll 1
    for (u32 first = 0; first < splits; first += BATCH) EACH(m, M_TILES) EACH(n, N_TILES) {
        float4 terms[BATCH];
        EACH(i, BATCH) terms[i] = i == 0 || first + i < splits ? __ldcg(at(first + i, m, n)) : NO_TERM;
        EACH(i, BATCH) add(sums[m][n], terms[i]);
    }
    return true;
}

#if CLUSTER
// Each block of the cluster has staged one split. It adds all of them for a part of the rows, to which it limits the epilogue.
INLINE void reduce_in_cluster(Epilogue& epilogue, u32 own_split, u32 splits) {
    constexpr u32 MAX_SPLITS = 8, BATCH = WARP_ROWS >= 8 ? 2 : 1;
    epilogue.first = WARP_ROWS * own_split / splits, epilogue.end = WARP_ROWS * (own_split + 1) / splits;
    sync_cluster();
#pragma unroll 1
    for (u32 done = epilogue.first; done < epilogue.end; done += BATCH) {
        auto own = [&](u32 r) { return (float4*)warp_row(min(done + r, epilogue.end - 1)).sums + threadIdx.x % 32; };
        float4 terms[BATCH][MAX_SPLITS];
        EACH(r, BATCH) EACH(split, MAX_SPLITS) terms[r][split] = split < splits ? load_from_block(split, own(r)) : NO_TERM;
        EACH(r, BATCH) {
            float sums[4] = {-0.f, -0.f, -0.f, -0.f};
            EACH(split, MAX_SPLITS) add(sums, terms[r][split]);
            *own(r) = as_vector(sums);
        }
    }
    __syncwarp();
}
#endif

// Multiplies all stages of a piece of work, and adds its splits.
INLINE void multiply(Accumulators& sums, const Work& work, Stages& stages, const Arguments& args) {
    const Multiplier multiplier(work.matrix, work.column, args);
    // The sum of the earlier splits. If registers are short, an opaque index puts it into local memory.
    constexpr bool FITS_REGISTERS = 4 * M_TILES * N_TILES <= (RESIDENT_BLOCKS > 1 && PRODUCERS ? (IS_SCALED ? 8 : 32) : IS_SCALED ? 32 : WGMMA ? 96 : 64);
    float4 running_sums[M_TILES * N_TILES];
    u32 stage = work.first_stage;
#pragma unroll 1
    for (u32 split = work.first_split;; ++split) {
        EACH(m, M_TILES) EACH(n, N_TILES) EACH(i, 4) sums[m][n][i] = 0;
#if WGMMA
        EACH(m, M_TILES) pin(sums[m]);
#endif
        const u32 split_start = stage, split_end = work.stage_of(split + 1, args);
#pragma unroll 1
        do {
            const u32 buffer = stages.acquire();
            auto refill = [&] { stages.refill(stage); };
            if constexpr (IS_SCALED) multiplier.multiply_codes(sums, buffer, refill);
            else multiplier.multiply_floats(sums, buffer, refill);
            if (IS_STILL_READING && stage > split_start) stages.release();
            stages.advance();
            if (!IS_STILL_READING) stages.release();
        } while (++stage < split_end);
#if WGMMA
        wgmma_wait<0>();
        EACH(m, M_TILES) pin(sums[m]);
#endif
        if (IS_STILL_READING) stages.release();
        float4* running = running_sums + (FITS_REGISTERS ? 0 : opaque(0));
        if (split > work.first_split) EACH(m, M_TILES) EACH(n, N_TILES) add(sums[m][n], running[m * N_TILES + n]);
        if (stage == work.end_stage) break;
        EACH(m, M_TILES) EACH(n, N_TILES) running[m * N_TILES + n] = as_vector(sums[m][n]);
    }
}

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
       const Arguments args
#if PRODUCERS
       , const __grid_constant__ TensorMaps maps
#endif
) {
    launch_dependents();
    const Operands operands = {x, span_sums, first_weights, second_weights, scales, table};
#if PRODUCERS
    Ring::set_up(1 + PRODUCERS * has_small_copies(args));
    if (is_producer()) {
        become_producer();
        produce(operands, maps, args);
        return;
    }
    become_consumer();
    Stages stages(args);
#endif

    each_work(table, args, [&](const Work& work) {
        if (bias && threadIdx.x < COLUMN) prefetch_to_l2(bias + min(output_at(work.column, threadIdx.x, args), args.outputs - 1));
#if PRODUCERS
        wait_for_earlier_kernels();
#else
        Stages stages(operands, work, args);
#endif
        const u32 own_row = threadIdx.x < TILE ? row_at(table, work.tile, threadIdx.x, args) : NONE;
        const u32 kv_slot = args.epilogue == ROPE_AND_STORE && own_row < args.rows ? kv_slot_of(block_table, own_row, args) : NONE;
        if (PERSISTENT && residual && own_row < args.rows) EACH(line, COLUMN / 32) {
            prefetch_to_l2(residual + (size_t)own_row * args.outputs + min(output_at(work.column, 32 * line, args), args.outputs - 1));
        }
        Accumulators sums;
        multiply(sums, work, stages, args);

        Epilogue epilogue(work.column, bias, args);
        const bool is_clustered = CLUSTER && args.has_clusters;
        if (!work.is_whole && !is_clustered) {
            const u32 index = work.tile * (args.columns - args.whole_columns) + work.column - args.whole_columns;
            if (!reduce_splits(sums, partials + index * args.splits * (COLUMN * TILE / 4), counters + index, work.first_split, args.splits)) return;
        }
#pragma unroll 1
        for (u32 first = 0; first < TILE; first += EPILOGUE_ROWS) {
            sync_consumers();
            EACH(part, TILE / EPILOGUE_ROWS) if (part * EPILOGUE_ROWS == first) EACH(m, M_TILES) EACH(n, EPILOGUE_ROWS / 8) EACH(i, 4) {
                StagedRow& staged = staged_rows()[8 * n + threadIdx.x % 4 * 2 + i % 2];
                staged.sums[first_place(m) + i / 2 * 8 + threadIdx.x % 32 / 4] = sums[m][part * EPILOGUE_ROWS / 8 + n][i];
            }
            if (threadIdx.x - first < EPILOGUE_ROWS) {
                StagedRow& staged = staged_rows()[threadIdx.x - first];
                staged.row = own_row, staged.kv_slot = kv_slot;
            }
#if CLUSTER
            if (is_clustered) reduce_in_cluster(epilogue, work.first_split, args.splits);
#endif
            if (!is_clustered) sync_consumers();
            if (args.epilogue == LINEAR) epilogue.add_residual(residual, out);
            else if (args.epilogue == SWIGLU) epilogue.apply_swiglu(out);
            else epilogue.rotate_and_store(cos_sin, (float*)out, kv_cache);
        }
#if CLUSTER
        // The other blocks may still read this one's shared memory.
        if (is_clustered) meet_cluster();
#endif
    });
}
