// Where the rows and outputs of a matmul's tile lie, and the epilogue that writes them.

// Which rows a tile has, and which matrix of the stack multiplies them.
enum RowMapping { ROUND_ROBIN, TILE_TABLE, ONE_PICK };
enum EpilogueKind { LINEAR, SWIGLU, ROPE_AND_STORE };

struct Arguments {
    // The rows of the result, and how many of them share a row of the input.
    u32 rows, repeats;
    u32 inputs, outputs;
    // The bytes from one row to the next.
    u32 x_stride, span_sums_stride, weights_stride;
    // Of the stack: its matrices, the stored rows of each, the rows that the second buffer lacks, and the groups of a row.
    u32 matrices, stored_rows, skipped_rows, groups;
    u32 mapping, first_matrix;
    // Columns from `unsplit_columns` on have `splits`. Those before `whole_columns` have only one block.
    u32 columns, splits, unsplit_columns, whole_columns;
    // With clusters, all columns are split, and the blocks of each form one.
    u32 tiles, has_clusters;
    u32 epilogue, output_type;
    float swiglu_limit;
    u32 heads, kv_heads, head_dim, kv_block_size;
};

// A block computes a column of 128 outputs, in two halves. They are gates and their up projections, or would be.
constexpr u32 COLUMN = 128, HALF_COLUMN = COLUMN / 2;

// The result's row at a place of a tile, or at least `rows` if the place is empty.
INLINE u32 row_at(const u32* table, u32 tile, u32 place, const Arguments& args) {
    if (args.mapping == TILE_TABLE) return table[tile * (1 + TILE) + 1 + place];
    if (args.mapping == ONE_PICK) return place == 0 ? tile : NONE;
    return (tile / args.matrices * TILE + place) * args.matrices + tile % args.matrices;
}

// The output at a place of a column, or at least `outputs` if the place is empty. RoPE needs whole heads in a column.
INLINE u32 output_at(u32 column, u32 place, const Arguments& args) {
    if (args.epilogue == ROPE_AND_STORE) return COLUMN * column + place;
    const u32 half = (args.outputs + 1) / 2, within = HALF_COLUMN * column + place % HALF_COLUMN;
    return within < half ? place / HALF_COLUMN * half + within : args.outputs;
}

// The accumulators pass through shared memory, so that a warp gets a whole row. The stride avoids bank conflicts.
struct StagedRow {
    float sums[COLUMN];
    u32 row, kv_slot, padding[2];
};

// The epilogue takes EPILOGUE_ROWS at a time, which go round-robin to the warps.
constexpr u32 WARPS = CONSUMERS / 32, WARP_ROWS = EPILOGUE_ROWS / WARPS;
INLINE StagedRow* staged_rows() { return (StagedRow*)(shared_memory + EPILOGUE_AT); }
INLINE StagedRow& warp_row(u32 index) { return staged_rows()[index * WARPS + threadIdx.x / 32]; }

// Two neighbouring outputs of a lane.
struct OutputPair {
    u32 first, second, place;
    float2 bias;

    INLINE OutputPair(u32 column, u32 place, const float* biases, const Arguments& args)
        : first(output_at(column, place, args)), second(output_at(column, place + 1, args)), place(place) {
        // Adding this zero changes no bit.
        bias = biases ? load(biases, args) : float2{-0.f, -0.f};
    }
    INLINE float2 sums(const StagedRow& staged) const {
        const float2 pair = *(const float2*)(staged.sums + place);
        return {pair.x + bias.x, pair.y + bias.y};
    }
    INLINE float2 load(const float* row, const Arguments& args) const {
        if (args.outputs % 4 == 0) return first < args.outputs ? *(const float2*)(row + first) : float2{};
        return {first < args.outputs ? row[first] : 0, second < args.outputs ? row[second] : 0};
    }
    // Only f32 can have rows of other lengths.
    INLINE void store(void* out, size_t row_start, float2 pair, const Arguments& args) const {
        if (args.outputs % 4 == 0) {
            if (first < args.outputs) store_pair(out, args.output_type, row_start + first, pair);
        } else {
            if (first < args.outputs) ((float*)out)[row_start + first] = pair.x;
            if (second < args.outputs) ((float*)out)[row_start + second] = pair.y;
        }
    }
};

struct Epilogue {
    static constexpr u32 BATCH = WARP_ROWS >= 8 && !CLUSTER ? 8 : WARP_ROWS >= 4 ? 4 : WARP_ROWS;
    const Arguments& args;
    // The part of its WARP_ROWS that a warp writes.
    u32 first = 0, end = WARP_ROWS;
    // A lane has two outputs, and their partners in SwiGLU or RoPE.
    const OutputPair low, high;

    static INLINE u32 distance(const Arguments& args) { return args.epilogue == ROPE_AND_STORE ? args.head_dim / 2 : HALF_COLUMN; }
    static INLINE u32 low_place(const Arguments& args) {
        const u32 pair = threadIdx.x % 32 * 2;
        return pair + (pair & ~(distance(args) - 1));
    }
    INLINE Epilogue(u32 column, const float* biases, const Arguments& args)
        : args(args), low(column, low_place(args), biases, args), high(column, low_place(args) + distance(args), biases, args) {}

    // Visits this warp's rows in batches, so that it waits for what they `load` only once for each.
    template <typename Load, typename Finish> INLINE void each_row(Load load, Finish finish) const {
#pragma unroll 1
        for (u32 done = first; done < end; done += BATCH) {
            u32 rows[BATCH];
            float4 loaded[BATCH];
            EACH(r, BATCH) rows[r] = done + r < end ? warp_row(done + r).row : NONE;
            EACH(r, BATCH) loaded[r] = load(min(rows[r], args.rows - 1));
            EACH(r, BATCH) if (rows[r] < args.rows) {
                const StagedRow& staged = warp_row(done + r);
                finish(staged, low.sums(staged), high.sums(staged), loaded[r]);
            }
        }
    }

    INLINE void add_residual(const float* residual, void* out) const {
        auto load = [&](size_t row) {
            if (!residual) return float4{-0.f, -0.f, -0.f, -0.f};
            const float2 a = low.load(residual + row * args.outputs, args), b = high.load(residual + row * args.outputs, args);
            return float4{a.x, a.y, b.x, b.y};
        };
        each_row(load, [&](const StagedRow& staged, float2 a, float2 b, float4 terms) {
            const size_t start = (size_t)staged.row * args.outputs;
            low.store(out, start, {a.x + terms.x, a.y + terms.y}, args);
            high.store(out, start, {b.x + terms.z, b.y + terms.w}, args);
        });
    }

    INLINE void apply_swiglu(void* out) const {
        each_row([](u32) { return float4{}; }, [&](const StagedRow& staged, float2 gate, float2 up, float4) {
            const float2 pair = {swiglu(gate.x, up.x, args.swiglu_limit), swiglu(gate.y, up.y, args.swiglu_limit)};
            low.store(out, (size_t)staged.row * (args.outputs / 2), pair, args);
        });
    }

    // Gives the bits of the portable `split_heads`. The queries stay in f32, and `output_type` is that of the cache.
    INLINE void rotate_and_store(const float* cos_sin, float* queries, void* kv_cache) const {
        if (low.first >= args.outputs) return;
        const u32 head = low.first / args.head_dim, channel = low.first % args.head_dim, pairs = args.head_dim / 2;
        const bool is_query = head < args.heads, is_value = head >= args.heads + args.kv_heads;
        const u32 in_slot = (2 * (head - args.heads - is_value * args.kv_heads) + is_value) * args.head_dim + channel;
        auto load = [&](size_t row) { return *(const float4*)(cos_sin + 2 * (row * pairs + channel)); };
        each_row(load, [&](const StagedRow& staged, float2 a, float2 b, float4 angles) {
            if (!is_value) {
                const float2 rotated = {fmaf(a.x, angles.x, __fmul_rn(b.x, -angles.y)), fmaf(a.y, angles.z, __fmul_rn(b.y, -angles.w))};
                b = {fmaf(b.x, angles.x, __fmul_rn(a.x, angles.y)), fmaf(b.y, angles.z, __fmul_rn(a.y, angles.w))};
                a = rotated;
            }
            if (is_query) {
                float* to = queries + (size_t)staged.row * args.heads * args.head_dim + low.first;
                *(float2*)to = a, *(float2*)(to + pairs) = b;
            } else if (staged.kv_slot != NONE) {
                const size_t start = (size_t)staged.kv_slot * 2 * args.kv_heads * args.head_dim + in_slot;
                store_pair(kv_cache, args.output_type, start, a), store_pair(kv_cache, args.output_type, start + pairs, b);
            }
        });
    }
};

// The slot of a row's own key. A padding row has none.
INLINE u32 kv_slot_of(const u32* block_table, u32 row, const Arguments& args) {
    const uint2 entry = ((const uint2*)block_table)[row];
    if (entry.x == 0) return NONE;
    return block_table[entry.y + (entry.x - 1) / args.kv_block_size] * args.kv_block_size + (entry.x - 1) % args.kv_block_size;
}
