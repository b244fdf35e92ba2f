// A block's share of a matmul, and how its operands get into shared memory.

// A stage of the pipeline has STAGE_INPUTS of each row of the weights and of the input. A step is one `mma` along them.
constexpr u32 INPUT_BITS = BITS == 32 ? 32 : 16;
constexpr u32 WEIGHT_UNITS = STAGE_INPUTS * BITS / 128, INPUT_UNITS = STAGE_INPUTS * INPUT_BITS / 128, STEPS = INPUT_UNITS / 2;
// The units in a row of a panel of weights.
constexpr u32 LINE = WEIGHT_UNITS < 8 ? WEIGHT_UNITS : 8;
// The products of a span are summed before their scale is applied, so it lies within a group.
constexpr u32 SPANS = STAGE_INPUTS / SPAN, SCALE_WORDS = (SCALE_BYTES + 3) / 4, SCALE_ROWS = COLUMN + 8;

// The parts of a stage in shared memory.
constexpr u32 INPUTS_AT = COLUMN * WEIGHT_UNITS * 16, SPAN_SUMS_AT = INPUTS_AT + TILE * INPUT_UNITS * 16;
constexpr u32 SCALES_AT = SPAN_SUMS_AT + HAS_OFFSETS * TILE * SPANS * 8;
static_assert(SCALES_AT + SPANS * SCALE_ROWS * SCALE_WORDS * 4 <= STAGE_BYTES && STAGE_BYTES % 1024 == 0, "a stage fits");
static_assert(TILE <= CONSUMERS && INPUT_UNITS % 8 == 0 && (!HAS_OFFSETS || SPANS % 4 == 0), "the tile is supported");
static_assert(TILE % EPILOGUE_ROWS == 0 && EPILOGUE_ROWS % 8 == 0 && (!PERSISTENT || PRODUCERS && !CLUSTER), "the epilogue is supported");

// With floats, `wgmma` still reads one stage while its warps go on to the next.
constexpr bool IS_STILL_READING = WGMMA && !IS_SCALED;

// So many tiles go through all columns together, so that their inputs stay in the L2 cache.
constexpr u32 GROUP_TILES = 16;

// One tile of rows with one column of outputs, or with one split of it. The whole columns come first.
struct Work {
    u32 tile, matrix, column, first_split = 0, first_stage, end_stage;
    bool is_whole;

    INLINE Work(u32 index, const u32* table, const Arguments& args) : is_whole(index < args.tiles * args.whole_columns) {
        if (!is_whole) {
            index -= args.tiles * args.whole_columns;
            first_split = index % args.splits, index /= args.splits;
        }
        const u32 columns = is_whole ? args.whole_columns : args.columns - args.whole_columns;
        const u32 first_tile = index / (GROUP_TILES * columns) * GROUP_TILES, tiles = min(args.tiles - first_tile, GROUP_TILES);
        index -= first_tile * columns;
        tile = first_tile + index % tiles, column = (is_whole ? 0 : args.whole_columns) + index / tiles;
        first_stage = stage_of(first_split, args), end_stage = stage_of(is_whole ? args.splits : first_split + 1, args);
        matrix = args.mapping == ROUND_ROBIN ? tile % args.matrices
                 : args.mapping == TILE_TABLE ? table[tile * (1 + TILE)] : table[tile] - args.first_matrix;
    }

    // Splits begin at multiples of SPLIT_INPUTS, whatever the size of a stage.
    INLINE u32 stage_of(u32 split, const Arguments& args) const {
        const u32 pieces = (args.inputs + SPLIT_INPUTS - 1) / SPLIT_INPUTS, splits = column < args.unsplit_columns ? 1 : args.splits;
        return min(pieces * split / splits * (SPLIT_INPUTS / STAGE_INPUTS), (args.inputs + STAGE_INPUTS - 1) / STAGE_INPUTS);
    }
};

// Visits this block's work: one piece, unless it is PERSISTENT. Empty tiles have none.
template <typename Visit> INLINE void each_work(const u32* table, const Arguments& args, Visit visit) {
    if (args.mapping != ROUND_ROBIN) wait_for_earlier_kernels();
    const u32 count = args.tiles * (args.whole_columns + (args.columns - args.whole_columns) * args.splits);
    u32 index = blockIdx.x;
#pragma unroll 1
    do {
        const Work work(index, table, args);
        if (work.matrix < args.matrices) visit(work);
    } while (PERSISTENT && (index += gridDim.x) < count);
}

// The first parameters of the kernel.
struct Operands {
    const u8 *x, *span_sums, *first_weights, *second_weights, *scales;
    const u32* table;
};

// The bytes of the unit at `offset` that lie within a row.
INLINE u32 bytes_within(u32 row_bytes, u32 offset) { return min(max((int)(row_bytes - offset), 0), 16); }

// The row of the stack for a place of a column. Empty places repeat the last output, and are not written.
INLINE u32 stored_row(u32 matrix, u32 column, u32 place, const Arguments& args) {
    return matrix * args.stored_rows + min(output_at(column, place, args), args.outputs - 1);
}

// Copies the scales of a column.
struct ScaleLoader {
    const u8* scales;

    INLINE ScaleLoader(const Operands& operands, const Work& work, const Arguments& args) {
        const size_t row = stored_row(work.matrix, work.column, loader() % COLUMN, args);
        scales = operands.scales + ((row / 8 * 8 * args.groups + row % 8) * SCALE_BYTES & ~(size_t)3);
    }
    INLINE void load(u32 stage, u32 buffer, const Arguments& args) const {
        if constexpr (IS_SCALED) EACH(i, (SPANS * COLUMN + LOADERS - 1) / LOADERS) {
            const u32 span = (i * LOADERS + loader()) / COLUMN, group = min((stage * SPANS + span) / (GROUP / SPAN), args.groups - 1);
            const u32 place = SCALES_AT + 4 * SCALE_WORDS * (span * SCALE_ROWS + loader() % COLUMN);
            if (span < SPANS) copy_small<4 * SCALE_WORDS>(buffer + place, scales + group * 8 * SCALE_BYTES);
        }
    }
};

// Copies a tile's inputs and their span sums, row by row. Empty places, and inputs beyond the end, become zeros.
struct InputLoader {
    static constexpr u32 ROWS = (TILE * 8 + LOADERS - 1) / LOADERS;
    const u8 *x, *span_sums;
    // The rows of the input, or NONE.
    u32 rows[ROWS], to;

    INLINE InputLoader(const Operands& operands, const Work& work, const Arguments& args)
        : x(operands.x + offset()), span_sums(operands.span_sums + offset()), to(opaque(INPUTS_AT + swizzled<TILE>(loader() / 8, loader() % 8))) {
        EACH(i, ROWS) {
            const u32 row = is_in_tile(i) ? row_at(operands.table, work.tile, place(i), args) : NONE;
            rows[i] = opaque(row < args.rows ? row / args.repeats : NONE);
        }
    }
    static INLINE u32 offset() { return loader() % 8 * 16; }
    static INLINE u32 place(u32 i) { return (i * LOADERS + loader()) / 8; }
    static INLINE bool is_in_tile(u32 i) { return (i + 1) * LOADERS <= 8 * TILE || place(i) < TILE; }
    // Otherwise the compiler would keep each product, in two more registers. Nothing is read for NONE.
    INLINE const u8* row(u32 i, const u8* first, u32 stride) const {
        asm("mad.wide.s32 %0, %1, %2, %0;" : "+l"(first) : "r"(rows[i]), "r"(stride));
        return first;
    }

    INLINE void load_rows(u32 stage, u32 buffer, const Arguments& args) const {
        EACH(panel, INPUT_UNITS / 8) {
            const u32 start = 16 * stage * INPUT_UNITS + 128 * panel, bytes = bytes_within(args.inputs * (INPUT_BITS / 8), start + offset());
            EACH(i, ROWS) if (is_in_tile(i)) {
                copy_unit(buffer + to + 128 * TILE * panel + 16 * LOADERS * i, row(i, x + start, args.x_stride), rows[i] != NONE ? bytes : 0);
            }
        }
    }
    INLINE void load_span_sums(u32 stage, u32 buffer, const Arguments& args) const {
        if (HAS_OFFSETS && offset() < 8 * SPANS) EACH(i, ROWS) if (is_in_tile(i)) {
            const u8* from = row(i, span_sums + 8 * SPANS * stage, args.span_sums_stride);
            copy_unit(buffer + SPAN_SUMS_AT + 8 * SPANS * place(i) + offset(), from, rows[i] != NONE ? 16 : 0);
        }
    }
};

#if !PRODUCERS
// Copies the weights of a column. Neighbouring threads take up to a cache line of a row.
struct WeightLoader {
    static constexpr u32 ROWS = COLUMN * LINE / THREADS;
    const u8* rows[ROWS];
    u32 to;

    INLINE WeightLoader(const Operands& operands, const Work& work, const Arguments& args)
        : to(opaque(swizzled<COLUMN, LINE>(threadIdx.x / LINE, threadIdx.x % LINE))) {
        EACH(i, ROWS) {
            const u32 row = stored_row(work.matrix, work.column, (i * THREADS + threadIdx.x) / LINE, args);
            const bool is_second = row >= args.skipped_rows;
            const u8* weights = is_second ? operands.second_weights : operands.first_weights;
            rows[i] = weights + (size_t)(row - is_second * args.skipped_rows) * args.weights_stride + offset();
        }
    }
    static INLINE u32 offset() { return threadIdx.x % LINE * 16; }

    INLINE void load(u32 stage, u32 buffer, const Arguments& args) const {
        EACH(panel, WEIGHT_UNITS / LINE) {
            const u32 start = 16 * (stage * WEIGHT_UNITS + panel * LINE), bytes = bytes_within(args.weights_stride, start + offset());
            EACH(i, ROWS) copy_unit(buffer + to + 16 * (panel * COLUMN * LINE + i * THREADS), rows[i] + start, bytes);
        }
    }

    // Keeps the memory busy while an earlier kernel still runs.
    INLINE void prefetch(u32 stage, u32 end, const Arguments& args) const {
        const u32 last = min(16 * end * WEIGHT_UNITS, args.weights_stride);
        EACH(round, (PREFETCH_LINES + LINE - 1) / LINE) {
            const u32 line = round * LINE + threadIdx.x % LINE, start = 16 * stage * WEIGHT_UNITS + 128 * line;
            if (line < PREFETCH_LINES && start < last) EACH(i, ROWS) prefetch_to_l2(rows[i] - offset() + start);
        }
    }
};

// The stages of one piece of work, which the consumers copy themselves.
struct Stages {
    static constexpr u32 AHEAD = STAGES - 1 - IS_STILL_READING;
    const Arguments& args;
    const u32 base = __cvta_generic_to_shared(shared_memory), end;
    const WeightLoader weights;
    const ScaleLoader scales;
    const InputLoader inputs;
    u32 read = 0, filled = AHEAD * STAGE_BYTES;

    INLINE Stages(const Operands& operands, const Work& work, const Arguments& args)
        : args(args), end(work.end_stage), weights(operands, work, args), scales(operands, work, args), inputs(operands, work, args) {
        // The weights do not depend on earlier kernels.
        EACH(ahead, AHEAD) if (work.first_stage + ahead < end) load_weights(work.first_stage + ahead, base + ahead * STAGE_BYTES);
        weights.prefetch(work.first_stage + AHEAD, end, args);
        wait_for_earlier_kernels();
        EACH(ahead, AHEAD) {
            if (work.first_stage + ahead < end) load_inputs(work.first_stage + ahead, base + ahead * STAGE_BYTES);
            commit_copies();
        }
    }
    INLINE void load_weights(u32 stage, u32 buffer) const { weights.load(stage, buffer, args), scales.load(stage, buffer, args); }
    INLINE void load_inputs(u32 stage, u32 buffer) const { inputs.load_rows(stage, buffer, args), inputs.load_span_sums(stage, buffer, args); }

    // Returns the offset of the next stage's buffer.
    INLINE u32 acquire() const { return wait_for_copies<AHEAD - 1>(), read; }
    INLINE void refill(u32 stage) const {
        if (stage + AHEAD < end) load_weights(stage + AHEAD, base + filled), load_inputs(stage + AHEAD, base + filled);
        commit_copies();
    }
    INLINE void advance() { read = next(read), filled = next(filled); }
    INLINE void release() const {}
    static INLINE u32 next(u32 buffer) { return buffer == (STAGES - 1) * STAGE_BYTES ? 0 : buffer + STAGE_BYTES; }
};
#else

// The input, and the buffers with each half of a column's weights.
struct TensorMaps {
    TensorMap x, weights[2];
};

// Copies the weights of a column, as a box for each half and panel.
struct WeightBoxes {
    const TensorMap* maps;
    u32 rows[2];

    INLINE WeightBoxes(const TensorMaps& maps, const Work& work, const Arguments& args) : maps(maps.weights) {
        EACH(half, 2) rows[half] = stored_row(work.matrix, work.column, half * HALF_COLUMN, args) - half * args.skipped_rows;
    }
    static INLINE u32 byte(u32 stage, u32 panel) { return 16 * (stage * WEIGHT_UNITS + panel * LINE); }

    INLINE void load(u32 stage, u32 buffer, const Ring& ring, u64 policy) const {
        EACH(half, 2) EACH(panel, WEIGHT_UNITS / LINE) {
            maps[half].copy_box(buffer + 16 * LINE * (panel * COLUMN + half * HALF_COLUMN), byte(stage, panel), 0, rows[half], ring, policy);
        }
    }
    INLINE void prefetch(u32 stage) const {
        EACH(half, 2) EACH(panel, WEIGHT_UNITS / LINE) maps[half].prefetch_box(byte(stage, panel), 0, rows[half]);
    }
};

// The TMA cannot gather an expert's rows, or copy scales. All producers do that; otherwise one thread is enough.
INLINE bool gathers_rows(const Arguments& args) { return args.mapping != ROUND_ROBIN; }
INLINE bool has_small_copies(const Arguments& args) { return IS_SCALED || gathers_rows(args); }

// The stages of all of a block's work, as its consumers see them.
struct Stages {
    const Arguments& args;
    Ring ring;

    INLINE Stages(const Arguments& args) : args(args) {}
    INLINE u32 acquire() const {
        ring.wait_until_full();
        if (gathers_rows(args)) fence_copies();
        return ring.slot * STAGE_BYTES;
    }
    INLINE void refill(u32) const {}
    INLINE void advance() { ring.advance(); }
    // Gives back the stage before the current one.
    INLINE void release() const { ring.release_previous(); }
};

template <bool GATHERS> INLINE void produce_as(const Operands& operands, const TensorMaps& maps, const Arguments& args) {
    constexpr u32 PREFETCH_STAGES = 8 * PREFETCH_LINES / WEIGHT_UNITS;
    const u32 base = __cvta_generic_to_shared(shared_memory);
    const bool uses_tma = loader() == 0;
    // Small tiles seldom share their weights with another.
    const u64 policy = cache_policy(TILE <= 64 || args.tiles == args.matrices);
    if (uses_tma) maps.x.prefetch();
    Ring ring;
    bool has_waited = false;
    each_work(operands.table, args, [&](const Work& work) {
        const ScaleLoader scales(operands, work, args);
        const WeightBoxes weights(maps, work, args);
        auto load_weights = [&](u32 stage, const Ring& ring) {
            const u32 buffer = base + ring.slot * STAGE_BYTES;
            if (uses_tma) ring.arrive_with_boxes(GATHERS ? INPUTS_AT : SPAN_SUMS_AT), weights.load(stage, buffer, ring, policy);
            scales.load(stage, buffer, args);
        };

        // The weights do not depend on earlier kernels, so they keep the memory busy while the last one ends.
        u32 early_end = work.first_stage;
        if (!has_waited) {
#pragma unroll 1
            for (Ring early; !early.parity && early_end < work.end_stage; early.advance()) load_weights(early_end++, early);
#pragma unroll 1
            for (u32 stage = early_end; uses_tma && stage < min(early_end + PREFETCH_STAGES, work.end_stage); ++stage) weights.prefetch(stage);
            wait_for_earlier_kernels();
            has_waited = true;
        }
        const InputLoader inputs(operands, work, args);
        const u32 first_row = work.tile / args.matrices * TILE;
#pragma unroll 1
        for (u32 stage = work.first_stage; stage < work.end_stage; ++stage, ring.advance()) {
            if (stage >= early_end) ring.wait_until_empty(), load_weights(stage, ring);
            const u32 buffer = base + ring.slot * STAGE_BYTES;
            if (GATHERS) inputs.load_rows(stage, buffer, args);
            else if (uses_tma) EACH(panel, INPUT_UNITS / 8) {
                maps.x.copy_box(buffer + INPUTS_AT + 128 * TILE * panel, 16 * stage * INPUT_UNITS + 128 * panel, work.matrix, first_row, ring, cache_policy(false));
            }
            inputs.load_span_sums(stage, buffer, args);
            if (IS_SCALED || GATHERS) ring.arrive_after_copies();
        }
    });
    Ring::finish_copies();
}

// Fills the stages for all of this block's work.
INLINE void produce(const Operands& operands, const TensorMaps& maps, const Arguments& args) {
    if (gathers_rows(args)) produce_as<true>(operands, maps, args);
    else if (IS_SCALED || loader() == 0) produce_as<false>(operands, maps, args);
}
#endif
