// The main kernel of paged FlashAttention.

// A team of TEAM_WARPS has 16 queries. Its warps divide the elements of a value, and the PARTS of a key. Those take turns in
// steps of 16 elements.
constexpr u32 KEY_STEPS = (KEY_DIM + 16 * PARTS - 1) / (16 * PARTS), WARP_PARTS = PARTS / TEAM_WARPS;
constexpr u32 VALUE_STEPS = (VALUE_DIM + 16 * TEAM_WARPS - 1) / (16 * TEAM_WARPS);
// A stage has STAGE_KEYS slots of UNITS. They are copied and multiplied in blocks of 16 keys.
constexpr u32 KEY_BLOCKS = STAGE_KEYS / 16, STAGE_BYTES = 16 * UNITS * STAGE_KEYS;
static_assert(UNITS % 8 == 0 && UNITS >= 2 * PARTS * KEY_STEPS && UNITS >= VALUE_OFFSET / 8 + 2 * TEAM_WARPS * VALUE_STEPS, "a slot fits");
static_assert(16 % BLOCK_SIZE == 0 && CHUNK % STAGE_KEYS == 0, "no KV block crosses a block of keys, and no stage a chunk");

// With `wgmma`, a warp has too much of a wide head for its registers. Shared memory has the queries after the stages and the
// team's scores.
constexpr bool SHARES_QUERIES = WGMMA && PARTS > 1;
constexpr u32 SCORES_AT = STAGES * STAGE_BYTES, QUERIES_AT = SCORES_AT + 2 * STAGE_KEYS * CONSUMERS;
static_assert(WARP_PARTS == 1 || WARP_PARTS == 2 && WGMMA, "the parts are added in pairs");
static_assert(!SHARES_QUERIES || TEAMS == 4, "a warpgroup has a warp of each team");

// A row keeps its base until a logit exceeds it by this much, so the sums are seldom rescaled. f16 holds such weights.
constexpr float SLACK = 8;
constexpr u32 ONES = IS_F16 ? 0x3c003c00 : 0x3f803f80;

typedef float Scores[STAGE_KEYS / 8][4];

// Keeps a number in its register. Otherwise ptxas computes it anew in each stage.
INLINE u32 pinned(u32 number) { return __shfl_xor_sync(FULL_WARP, number, 0); }

// The next stage of the same split. It may lie beyond the last key.
INLINE u32 next_stage(u32 key) { return key + STAGE_KEYS + ((key + STAGE_KEYS) % CHUNK ? 0 : (SPLITS - 1) * CHUNK); }

// Copies the stages of a task to shared memory, in their order. Keys beyond the last one, and padding, become zeros.
struct KvLoader {
    static constexpr u32 KEY_THREADS = LOADERS / 16;
    const Task task;
    const u32* list;
    const u8* cache;
    // The next stage, and the items of the block list that this thread needs for it.
    u32 split, key, items[KEY_BLOCKS] = {};

    INLINE KvLoader(const Task& task, const u32* list, const uint4* head)
        : task(task), list(list + own_key() / BLOCK_SIZE), split(task.first), key(split * CHUNK) {
        cache = (const u8*)(head + own_key() % BLOCK_SIZE * KV_HEADS * (HEAD_STRIDE / 8) + loader() % KEY_THREADS);
        look_up();
    }
    static INLINE u32 own_key() { return loader() / KEY_THREADS; }
    INLINE bool exists(u32 block) const { return (int)key < (int)(task.keys - own_key() - 16 * block); }
    INLINE void look_up() {
        const u32* first = list + key / BLOCK_SIZE;
        EACH(block, KEY_BLOCKS) if (exists(block)) items[block] = first[16 / BLOCK_SIZE * block];
    }
    INLINE void load(u32 buffer) {
        const u32 to = buffer + swizzled<STAGE_KEYS>(own_key(), loader() % KEY_THREADS);
        if (key < task.keys) EACH(block, KEY_BLOCKS) {
            const uint4* from = (const uint4*)(cache + (size_t)items[block] * (2 * BLOCK_SIZE * KV_HEADS * HEAD_STRIDE));
            EACH(i, (UNITS + KEY_THREADS - 1) / KEY_THREADS) {
                const u32 unit = i * KEY_THREADS + loader() % KEY_THREADS, bytes = unit < HEAD_STRIDE / 8 && exists(block) ? 16 : 0;
                if (unit < UNITS) copy_unit(to + 2048 * block + 16 * STAGE_KEYS * KEY_THREADS * i, from + i * KEY_THREADS, bytes);
            }
        }
        key = next_stage(key);
        if (key >= task.keys) key = ++split < task.end ? split * CHUNK : task.keys;
        look_up();
    }
};

#if PRODUCERS
INLINE void produce(KvLoader loader) {
    wait_for_earlier_kernels();
#pragma unroll 1
    for (Ring ring; loader.split < loader.task.end; ring.advance()) {
        ring.wait_until_empty();
        loader.load(__cvta_generic_to_shared(shared_memory) + ring.slot * STAGE_BYTES);
        ring.arrive_after_copies();
    }
    Ring::finish_copies();
}

// The stages of a task, as its consumers see them.
struct Stages {
    Ring ring;

    INLINE void begin() {}
    // Returns the address of the next stage.
    INLINE u32 acquire() const {
        ring.wait_until_full();
        fence_copies();
        return __cvta_generic_to_shared(shared_memory) + ring.slot * STAGE_BYTES;
    }
    INLINE void refill() const {}
    INLINE void advance() { ring.advance(); }
    // Gives back the stage before the current one.
    INLINE void release() const { ring.release_previous(); }
};
#else
// The stages of a task, which the consumers copy themselves. The buffer that was read last is filled next.
struct Stages {
    KvLoader loader;
    const u32 first = __cvta_generic_to_shared(shared_memory), last = first + (STAGES - 1) * STAGE_BYTES;
    u32 previous = last;

    INLINE void begin() { EACH(stage, STAGES - 1) loader.load(first + stage * STAGE_BYTES), commit_copies(); }
    INLINE u32 current() const { return previous == last ? first : previous + STAGE_BYTES; }
    INLINE u32 acquire() const { return wait_for_copies<STAGES - 2>(), current(); }
    INLINE void refill() { loader.load(previous), commit_copies(); }
    INLINE void advance() { previous = current(); }
    INLINE void release() const {}
};
#endif

// The values of one stage are still being multiplied while its warps go on to the next.
constexpr bool IS_STILL_READING = WGMMA && PRODUCERS;

// Where a lane points `ldmatrix` in a block of keys, for every STRIDE-th step from `unit` on. The swizzle repeats after four.
template <u32 STRIDE> struct FragmentOffsets {
    static constexpr u32 PERIOD = 4 / STRIDE;
    u32 offsets[PERIOD];

    INLINE FragmentOffsets(u32 key, u32 unit) { EACH(step, PERIOD) offsets[step] = pinned(swizzled<STAGE_KEYS>(key, unit + 2 * STRIDE * step)); }
    INLINE u32 at(u32 block, u32 step) const { return offsets[step % PERIOD] + 128 * STAGE_KEYS * (step / PERIOD) + 2048 * block; }
};

// One split's online softmax for the two queries of a lane. The total weights are one more column of the sums.
struct Split {
    float base[2] = {LOWEST, LOWEST}, totals[4] = {}, sums[2 * VALUE_STEPS][4] = {};

    // Raises the bases that these scores exceed by far. The other rows of the warp keep their bits.
    INLINE void rescale_for(const Scores& scores) {
        float top[2];
        EACH(r, 2) {
            top[r] = scores[0][2 * r];
            EACH(n, STAGE_KEYS / 8) EACH(c, 2) if (n + c) top[r] = fmaxf(top[r], scores[n][2 * r + c]);
        }
        if (!__any_sync(FULL_WARP, (top[0] > base[0] + SLACK) | (top[1] > base[1] + SLACK))) return;
        EACH(r, 2) {
            EACH(bit, 2) top[r] = fmaxf(top[r], __shfl_xor_sync(FULL_WARP, top[r], 1 << bit));
            const float raised = top[r] > base[r] + SLACK ? top[r] : base[r], factor = exp2_approx(base[r] - raised);
            base[r] = raised;
            EACH(c, 2) totals[2 * r + c] *= factor;
            EACH(v, 2 * VALUE_STEPS) EACH(c, 2) sums[v][2 * r + c] *= factor;
        }
    }

    INLINE void add_values(const Scores& scores, u32 buffer, const FragmentOffsets<1>& values, u32 warp) {
#if WGMMA
        pin(sums);
#endif
        EACH(block, KEY_BLOCKS) {
            u32 weights[4];
            EACH(i, 4) {
                const float* pair = &scores[2 * block + i / 2][i % 2 * 2];
                weights[i] = pack(exp2_approx(pair[0] - base[i % 2]), exp2_approx(pair[1] - base[i % 2]));
            }
            mma(totals, weights, ONES, ONES);
#if WGMMA
            wgmma_fence();
            wgmma<true, true>(sums, weights, describe<STAGE_KEYS>(buffer) + (2 * (VALUE_OFFSET + 16 * VALUE_STEPS * warp) * STAGE_KEYS + 2048 * block) / 16);
#else
            EACH(v, VALUE_STEPS) {
                u32 b[4];
                ldmatrix_transposed(b, buffer + values.at(block, v));
                EACH(i, 2) mma(sums[2 * v + i], weights, b[2 * i], b[2 * i + 1]);
            }
#endif
        }
#if WGMMA
        wgmma_commit();
        if (!IS_STILL_READING) finish_values();
#endif
    }

    INLINE void finish_values() {
#if WGMMA
        wgmma_wait<0>();
        pin(sums);
#endif
    }

    // The averages of a query, rounded like the values. One without keys gets zeros.
    INLINE void normalize(u32 r, u32 (&averages)[2 * VALUE_STEPS]) const {
        const float inverse = totals[2 * r] == 0 ? 0 : __fdividef(1, totals[2 * r]);
        EACH(v, 2 * VALUE_STEPS) averages[v] = pack(sums[v][2 * r] * inverse, sums[v][2 * r + 1] * inverse);
    }
};

// Multiplies a warp's part of the queries with a stage of keys. `refill` starts the next copies.
template <typename Refill>
INLINE void multiply_keys(Scores& scores, const u32 (&query)[KEY_STEPS][4], u32 buffer, const FragmentOffsets<PARTS>& keys, u32 warp, Refill refill) {
#if WGMMA
    Scores parts[WARP_PARTS];
    const u64 queries = describe<64>(__cvta_generic_to_shared(shared_memory) + QUERIES_AT + 32 * WARP_PARTS * warp);
    const u64 all_keys = describe<STAGE_KEYS>(buffer + 32 * WARP_PARTS * warp);
    wgmma_fence();
    EACH(step, KEY_STEPS) EACH(part, WARP_PARTS) {
        const u32 unit = 2 * (step * PARTS + part);
        const u64 a = queries + units_further<64>(0, unit) / 16, b = all_keys + units_further<STAGE_KEYS>(0, unit) / 16;
        if constexpr (SHARES_QUERIES) step ? wgmma<true>(parts[part], a, b) : wgmma<false>(parts[part], a, b);
        else step ? wgmma<true>(parts[part], query[step], b) : wgmma<false>(parts[part], query[step], b);
    }
    wgmma_commit();
    refill();
    wgmma_wait<0>();
    EACH(part, WARP_PARTS) pin(parts[part]);
    EACH(n, STAGE_KEYS / 8) EACH(i, 4) scores[n][i] = WARP_PARTS == 1 ? parts[0][n][i] : parts[0][n][i] + parts[WARP_PARTS - 1][n][i];
#else
    refill();
    EACH(n, STAGE_KEYS / 8) EACH(i, 4) scores[n][i] = 0;
    EACH(step, KEY_STEPS) EACH(block, KEY_BLOCKS) {
        u32 b[4];
        ldmatrix(b, buffer + keys.at(block, step));
        EACH(i, 2) mma(scores[2 * block + i], query[step], b[2 * i], b[2 * i + 1]);
    }
#endif
}

// The warps of a team add up their parts of the scores, in pairs.
INLINE void add_team_scores(Scores& scores, u32 team, u32 warp) {
    float4* parts = (float4*)(shared_memory + SCORES_AT) + team * 32 * TEAM_WARPS + threadIdx.x % 32;
    // Otherwise all warps have met since they read those of the last stage.
    if (PRODUCERS) sync_threads<32 * TEAM_WARPS>(2 + team);
    EACH(n, STAGE_KEYS / 8) parts[n * CONSUMERS + 32 * warp] = {scores[n][0], scores[n][1], scores[n][2], scores[n][3]};
    sync_threads<32 * TEAM_WARPS>(2 + team);
    EACH(n, STAGE_KEYS / 8) {
        // Neither sum depends on the order of its two terms.
        auto part = [&](u32 other) { return parts[n * CONSUMERS + 32 * (warp ^ other)]; };
        auto plus = [](float4 a, float4 b) { return float4{a.x + b.x, a.y + b.y, a.z + b.z, a.w + b.w}; };
        float4 sum = plus({scores[n][0], scores[n][1], scores[n][2], scores[n][3]}, part(1));
        if (TEAM_WARPS == 4) sum = plus(sum, plus(part(2), part(3)));
        scores[n][0] = sum.x, scores[n][1] = sum.y, scores[n][2] = sum.z, scores[n][3] = sum.w;
    }
}

// The head of the query at a place of this block's tile, or NONE.
INLINE u32 head_at(const Task& task, u32 place) {
    const u32 row = place / TILE_HEADS, member = blockIdx.x % HEAD_TILES * TILE_HEADS + place % TILE_HEADS;
    return row < task.rows && member < GROUP ? (task.row + row) * HEADS + blockIdx.x / HEAD_TILES % KV_HEADS * GROUP + member : NONE;
}

ATTENTION_KERNEL {
    const Attention args = ATTENTION_ARGUMENTS;
    launch_dependents();
    // The plan and the block table are older than any kernel that may still run. The first task always has rows.
    const Task task = args.tasks[blockIdx.x / TASK_BLOCKS];
    if (task.rows == 0) return;
    const uint4* kv_head = args.kv_cache + blockIdx.x / HEAD_TILES % KV_HEADS * (HEAD_STRIDE / 8);
    const u32* list = args.block_table + args.block_table[2 * task.row + 1];
#if PRODUCERS
    Ring::set_up(PRODUCERS);
    if (is_producer()) {
        become_producer();
        produce(KvLoader(task, list, kv_head));
        return;
    }
    become_consumer();
    Stages stages;
#else
    Stages stages = {KvLoader(task, list, kv_head)};
#endif
    // The shuffle tells the compiler that a warp branches as one.
    const u32 lane = threadIdx.x % 32, block_warp = __shfl_sync(FULL_WARP, threadIdx.x / 32, 0);
    const u32 team = SHARES_QUERIES ? block_warp % TEAMS : block_warp / TEAM_WARPS;
    const u32 warp = SHARES_QUERIES ? block_warp / TEAMS : block_warp % TEAM_WARPS;
    const u32 first_column = 16 * VALUE_STEPS * warp + lane % 4 * 2;
    const bool is_busy = WGMMA || 16 * team < task.rows * TILE_HEADS, is_whole = task.end - task.first == splits_of(task.keys);

    // A lane has a part of two queries.
    u32 head[2], key_count[2];
    EACH(r, 2) {
        head[r] = head_at(task, 16 * team + 8 * r + lane / 4);
        key_count[r] = head[r] == NONE ? task.keys : args.block_table[head[r] / HEADS * 2];
    }
    wait_for_earlier_kernels();
    stages.begin();

    u32 query[KEY_STEPS][4];
    EACH(r, 2) EACH(step, KEY_STEPS) EACH(unit, 2 * WARP_PARTS) {
        const u32 column = 16 * (step * PARTS + WARP_PARTS * warp) + 8 * unit + lane % 4 * 2;
        const bool exists = head[r] != NONE && column < KEY_DIM;
        const float2 pair = exists ? *(const float2*)(args.queries + (size_t)head[r] * KEY_DIM + column) : float2{};
        const u32 scaled = pack(pair.x * (args.scale * LOG2_E), pair.y * (args.scale * LOG2_E));
        if constexpr (SHARES_QUERIES) *(u32*)(shared_memory + QUERIES_AT + swizzled<64>(16 * team + 8 * r + lane / 4, column / 8) + lane % 4 * 4) = scaled;
        else query[step][2 * unit + r] = scaled;
    }
    if (SHARES_QUERIES) fence_copies(), sync_consumers();

    // The sum of the earlier splits. If registers are short, an opaque index puts it into local memory.
    __align__(16) float2 merged_sums[2][2 * VALUE_STEPS] = {};
    auto* merged = merged_sums + (WARP_PARTS > 1 ? opaque(0) : 0);
    Softmax softmax[2];
    if (is_whole && args.prior_lse) EACH(r, 2) if (head[r] != NONE) {
        softmax[r].begin(args, head[r]);
        EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < VALUE_DIM) merged[r][v] = args.prior_pair(head[r], first_column + 8 * v);
    }

    const FragmentOffsets<PARTS> keys(lane / 16 * 8 + lane % 8, 2 * warp + lane / 8 % 2);
    const FragmentOffsets<1> values(lane % 16, VALUE_OFFSET / 8 + 2 * VALUE_STEPS * warp + lane / 16);
#pragma unroll 1
    for (u32 split = task.first; split < task.end; ++split) {
        Split part;
        u32 key = split * CHUNK;
#pragma unroll 1
        do {
            const u32 buffer = stages.acquire();
            auto refill = [&] { stages.refill(); };
            Scores scores;
            if (is_busy) multiply_keys(scores, query, buffer, keys, warp, refill);
            else refill();
            if (IS_STILL_READING) {
                part.finish_values();
                if (key > split * CHUNK) stages.release();
            }
            if (is_busy) {
                if constexpr (TEAM_WARPS > 1) add_team_scores(scores, team, warp);
                if (__any_sync(FULL_WARP, key + STAGE_KEYS > min(key_count[0], key_count[1]))) EACH(n, STAGE_KEYS / 8) EACH(i, 4) {
                    const int visible = key_count[i / 2] - key - lane % 4 * 2;
                    if ((int)(8 * n + i % 2) >= visible) scores[n][i] = -__uint_as_float(0x7f800000);
                }
                part.rescale_for(scores);
                part.add_values(scores, buffer, values, warp);
            }
            stages.advance();
            if (!IS_STILL_READING) stages.release();
        } while ((key = next_stage(key)) < task.keys);
        if (IS_STILL_READING) part.finish_values(), stages.release();

        if (is_busy) EACH(r, 2) {
            u32 averages[2 * VALUE_STEPS];
            part.normalize(r, averages);
            if (is_whole) {
                softmax[r].merge(part.base[r], part.totals[2 * r]);
                EACH(v, 2 * VALUE_STEPS) merged[r][v] = softmax[r].merged(merged[r][v], averages[v]);
            } else if (head[r] != NONE) {
                u32* to = args.partial(head[r], split);
                EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < VALUE_DIM) (to + first_column / 2)[4 * v] = averages[v];
                if (first_column == 0) *(float2*)(to + VALUE_DIM / 2) = {part.base[r], part.totals[2 * r]};
            }
        }
    }

    if (is_whole) {
        EACH(r, 2) if (head[r] != NONE) EACH(v, 2 * VALUE_STEPS) {
            if (first_column + 8 * v < VALUE_DIM) softmax[r].store(args, head[r], first_column + 8 * v, merged[r][v]);
        }
    } else if (MERGES_SPLITS) {
        u32* counter = args.counters + task.row * TASK_BLOCKS + blockIdx.x % TASK_BLOCKS;
        if (!is_last_block(counter, task.end - task.first, splits_of(task.keys), (u32*)shared_memory)) return;
#pragma unroll 1
        for (u32 element = 8 * threadIdx.x; element < task.rows * TILE_HEADS * VALUE_DIM; element += 8 * CONSUMERS) {
            const u32 merged_head = head_at(task, element / VALUE_DIM);
            if (merged_head != NONE) merge_splits(args, merged_head, element % VALUE_DIM);
        }
    }
}
