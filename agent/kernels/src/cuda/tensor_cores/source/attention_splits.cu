// The tasks and KV splits of paged FlashAttention, and how splits are merged. `attention.rs` describes the method and
// sets the constants.

// What the blocks of one task compute: a tile of rows of one sequence, with the splits from `first` to before `end`.
struct __align__(16) Task {
    u32 row, rows, keys;
    u16 first, end;
};

// The blocks of a task divide the KV heads, and the query heads that share one.
constexpr u32 GROUP = HEADS / KV_HEADS, HEAD_TILES = (GROUP + TILE_HEADS - 1) / TILE_HEADS, TASK_BLOCKS = KV_HEADS * HEAD_TILES;

// Logits are kept as powers of 2.
constexpr float LOWEST = -1e30f;
// The words of a split's result: its average, rounded like the values, then its base and its total weight.
constexpr u32 PARTIAL_WORDS = VALUE_DIM / 2 + 8;

INLINE u32 chunks_of(u32 keys) { return (keys + CHUNK - 1) / CHUNK; }
INLINE u32 splits_of(u32 keys) { return min(chunks_of(keys), SPLITS); }

// The parameters of `flash_attend` and `flash_merge`. Their `head` counts those of all earlier rows too.
struct Attention {
    const float* queries;       // [rows, HEADS, KEY_DIM]
    const uint4* kv_cache;      // [slots, KV_HEADS, HEAD_STRIDE] operands
    const u32* block_table;     // see `BlockTable`
    const Task* tasks;          // [gridDim.x / TASK_BLOCKS]
    const u32* partial_slots;   // [rows]: where a row's partial results begin, or NONE if one block has all its splits
    const float* prior_lse;     // [prior_heads], or null
    const float* prior_values;  // [rows, HEADS, VALUE_DIM], or null
    u32* counters;              // [rows, TASK_BLOCKS], all zero
    u32* partials;              // [slots, HEADS, PARTIAL_WORDS]
    void* out;                  // [rows, HEADS, VALUE_DIM] of `output_type`
    float* lse;                 // [rows, HEADS]
    u32 prior_heads, output_type;
    float scale;

    INLINE u32* partial(u32 head, u32 split) const {
        return partials + ((partial_slots[head / HEADS] + split) * HEADS + head % HEADS) * PARTIAL_WORDS;
    }
    INLINE float2 prior_pair(u32 head, u32 column) const {
        return prior_values ? *(const float2*)(prior_values + (size_t)head * VALUE_DIM + column) : float2{};
    }
};

// The state of a softmax, in which the logit `base` has the weight 1. Every merge of splits uses it, so they round alike.
struct Softmax {
    float base = LOWEST, total = 0;
    // The factors of the last merge.
    float earlier, later;

    INLINE void begin(const Attention& args, u32 head) {
        if (args.prior_lse) base = __fmul_rn(args.prior_lse[head % args.prior_heads], LOG2_E), total = 1;
    }
    INLINE void merge(float other_base, float other_total) {
        const float both = fmaxf(base, other_base);
        earlier = exp2_approx(base - both), later = __fmul_rn(exp2_approx(other_base - both), other_total);
        base = both, total = __fmaf_rn(total, earlier, later);
    }
    INLINE float2 merged(float2 sums, u32 averages) const {
        const float2 other = unpack(averages);
        return {__fmaf_rn(other.x, later, __fmul_rn(sums.x, earlier)), __fmaf_rn(other.y, later, __fmul_rn(sums.y, earlier))};
    }
    // A row without keys gets zeros.
    INLINE void store(const Attention& args, u32 head, u32 column, float2 sums) const {
        const float inverse = __frcp_rn(total);
        const float2 average = total == 0 ? float2{} : float2{__fmul_rn(sums.x, inverse), __fmul_rn(sums.y, inverse)};
        store_pair(args.out, args.output_type, (size_t)head * VALUE_DIM + column, average);
        if (column == 0) args.lse[head] = __fmul_rn(__fadd_rn(base, __log2f(total)), 1 / LOG2_E);
    }
};

// Merges eight columns of a head from its partial results, in their order.
INLINE void merge_splits(const Attention& args, u32 head, u32 column) {
    constexpr u32 BATCH = 16;
    const u32 splits = splits_of(args.block_table[head / HEADS * 2]);
    const u32* partial = args.partial(head, 0);
    Softmax softmax;
    softmax.begin(args, head);
    float2 sums[4];
    EACH(i, 4) sums[i] = args.prior_pair(head, column + 2 * i);
#pragma unroll 1
    for (u32 first = 0; first < splits; first += BATCH) {
        float2 states[BATCH];
        uint4 averages[BATCH];
        EACH(i, BATCH) {
            const u32* from = partial + min(first + i, splits - 1) * HEADS * PARTIAL_WORDS;
            states[i] = __ldcg((const float2*)(from + VALUE_DIM / 2)), averages[i] = __ldcg((const uint4*)(from + column / 2));
        }
        EACH(i, BATCH) if (first + i < splits) {
            softmax.merge(states[i].x, states[i].y);
            const u32 pairs[4] = {averages[i].x, averages[i].y, averages[i].z, averages[i].w};
            EACH(j, 4) sums[j] = softmax.merged(sums[j], pairs[j]);
        }
    }
    EACH(i, 4) softmax.store(args, head, column + 2 * i, sums[i]);
}

#define ATTENTION_KERNEL                                                                                             \
    KERNEL(const float* queries, const uint4* kv_cache, const u32* block_table, const Task* tasks,                   \
           const u32* partial_slots, const float* prior_lse, const float* prior_values, u32* counters, u32* partials, \
           void* out, float* lse, const uint3 scalars)
#define ATTENTION_ARGUMENTS                                                                                          \
    {queries, kv_cache, block_table, tasks, partial_slots, prior_lse, prior_values, counters, partials, out, lse,    \
     scalars.x, scalars.y, __uint_as_float(scalars.z)}

#ifdef flash_merge
// For values that are too wide for the last block to merge. The grid is rows by pieces of a row.
ATTENTION_KERNEL {
    const Attention args = ATTENTION_ARGUMENTS;
    launch_dependents();
    const u32 row = blockIdx.x, element = 8 * (blockIdx.y * THREADS + threadIdx.x);
    const bool is_split = args.partial_slots[row] != NONE;
    wait_for_earlier_kernels();
    if (is_split && element < HEADS * VALUE_DIM) merge_splits(args, row * HEADS + element / VALUE_DIM, element % VALUE_DIM);
}
#endif
