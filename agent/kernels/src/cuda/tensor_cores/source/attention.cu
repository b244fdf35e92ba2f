// The main kernel of paged FlashAttention.

// A team of TEAM_WARPS has 16 queries. Its warps divide the elements of a key and of a value, in steps of 16.
constexpr u32 KEY_STEPS = (KEY_DIM + 16 * TEAM_WARPS - 1) / (16 * TEAM_WARPS);
constexpr u32 VALUE_STEPS = (VALUE_DIM + 16 * TEAM_WARPS - 1) / (16 * TEAM_WARPS);
// A stage has STAGE_KEYS slots of UNITS. They are copied and multiplied in blocks of 16 keys.
constexpr u32 KEY_BLOCKS = STAGE_KEYS / 16, STAGE_BYTES = 16 * UNITS * STAGE_KEYS;
static_assert(UNITS % 8 == 0 && UNITS >= 2 * TEAM_WARPS * KEY_STEPS && UNITS >= VALUE_OFFSET / 8 + 2 * TEAM_WARPS * VALUE_STEPS, "a slot fits");
static_assert(16 % BLOCK_SIZE == 0 && CHUNK % STAGE_KEYS == 0, "no KV block crosses a block of keys, and no stage a chunk");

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
    static constexpr u32 KEY_THREADS = THREADS / 16;
    const Task task;
    const u32* list;
    const u8* cache;
    // The next stage, and the items of the block list that this thread needs for it.
    u32 split, key, items[KEY_BLOCKS] = {};

    INLINE KvLoader(const Task& task, const u32* list, const uint4* head)
        : task(task), list(list + own_key() / BLOCK_SIZE), split(task.first), key(split * CHUNK) {
        cache = (const u8*)(head + own_key() % BLOCK_SIZE * KV_HEADS * (HEAD_STRIDE / 8) + threadIdx.x % KEY_THREADS);
        look_up();
    }
    static INLINE u32 own_key() { return threadIdx.x / KEY_THREADS; }
    INLINE bool exists(u32 block) const { return (int)key < (int)(task.keys - own_key() - 16 * block); }
    INLINE void look_up() {
        const u32* first = list + key / BLOCK_SIZE;
        EACH(block, KEY_BLOCKS) if (exists(block)) items[block] = first[16 / BLOCK_SIZE * block];
    }
    INLINE void load(u32 buffer) {
        const u32 to = buffer + swizzled<STAGE_KEYS>(own_key(), threadIdx.x % KEY_THREADS);
        if (key < task.keys) EACH(block, KEY_BLOCKS) {
            const uint4* from = (const uint4*)(cache + (size_t)items[block] * (2 * BLOCK_SIZE * KV_HEADS * HEAD_STRIDE));
            EACH(i, (UNITS + KEY_THREADS - 1) / KEY_THREADS) {
                const u32 unit = i * KEY_THREADS + threadIdx.x % KEY_THREADS, bytes = unit < HEAD_STRIDE / 8 && exists(block) ? 16 : 0;
                if (unit < UNITS) copy_unit(to + 2048 * block + 16 * STAGE_KEYS * KEY_THREADS * i, from + i * KEY_THREADS, bytes);
            }
        }
        commit_copies();
        key = next_stage(key);
        if (key >= task.keys) key = ++split < task.end ? split * CHUNK : task.keys;
        look_up();
    }
};

// Where a lane points `ldmatrix` in a block of keys, for each step from `unit` on. The swizzle repeats after four.
struct FragmentOffsets {
    u32 offsets[4];

    INLINE FragmentOffsets(u32 key, u32 unit) { EACH(step, 4) offsets[step] = pinned(swizzled<STAGE_KEYS>(key, unit + 2 * step)); }
    INLINE u32 at(u32 block, u32 step) const { return offsets[step % 4] + 128 * STAGE_KEYS * (step / 4) + 2048 * block; }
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

    INLINE void add_values(const Scores& scores, u32 buffer, const FragmentOffsets& values) {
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
            wgmma<true, true>(sums, weights, describe<STAGE_KEYS>(buffer) + (2 * VALUE_OFFSET * STAGE_KEYS + 2048 * block) / 16);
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
INLINE void multiply_keys(Scores& scores, const u32 (&query)[KEY_STEPS][4], u32 buffer, const FragmentOffsets& keys, Refill refill) {
#if WGMMA
    wgmma_fence();
    EACH(step, KEY_STEPS) {
        const u64 b = describe<STAGE_KEYS>(buffer) + units_further<STAGE_KEYS>(0, 2 * step) / 16;
        step ? wgmma<true>(scores, query[step], b) : wgmma<false>(scores, query[step], b);
    }
    wgmma_commit();
    refill();
    wgmma_wait<0>();
    pin(scores);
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

// The warps of a team add up their parts of the scores, behind the stages in shared memory.
INLINE void add_team_scores(Scores& scores, bool is_busy) {
    float4* parts = (float4*)(shared_memory + STAGES * STAGE_BYTES);
    if (is_busy) EACH(n, STAGE_KEYS / 8) parts[n * THREADS + threadIdx.x] = {scores[n][0], scores[n][1], scores[n][2], scores[n][3]};
    __syncthreads();
    parts += threadIdx.x / (32 * TEAM_WARPS) * 32 * TEAM_WARPS + threadIdx.x % 32;
    if (is_busy) EACH(n, STAGE_KEYS / 8) EACH(warp, TEAM_WARPS) {
        const float4 part = parts[n * THREADS + 32 * warp];
        const float terms[4] = {part.x, part.y, part.z, part.w};
        EACH(i, 4) scores[n][i] = warp ? scores[n][i] + terms[i] : terms[i];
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
    const u32 base = __cvta_generic_to_shared(shared_memory), lane = threadIdx.x % 32, warp = threadIdx.x / 32 % TEAM_WARPS;
    // The shuffle tells the compiler that a warp branches as one.
    const u32 team = __shfl_sync(FULL_WARP, threadIdx.x / 32 / TEAM_WARPS, 0);
    const u32 first_column = 16 * VALUE_STEPS * warp + lane % 4 * 2;
    const bool is_busy = WGMMA || 16 * team < task.rows * TILE_HEADS, is_whole = task.end - task.first == splits_of(task.keys);
    const uint4* kv_head = args.kv_cache + blockIdx.x / HEAD_TILES % KV_HEADS * (HEAD_STRIDE / 8);
    KvLoader loader(task, args.block_table + args.block_table[2 * task.row + 1], kv_head);

    // A lane has a part of two queries.
    u32 head[2], key_count[2];
    EACH(r, 2) {
        head[r] = head_at(task, 16 * team + 8 * r + lane / 4);
        key_count[r] = head[r] == NONE ? task.keys : args.block_table[head[r] / HEADS * 2];
    }
    wait_for_earlier_kernels();
    EACH(stage, STAGES - 1) loader.load(base + stage * STAGE_BYTES);

    u32 query[KEY_STEPS][4] = {};
    Softmax softmax[2];
    float2 merged[2 * VALUE_STEPS][2] = {};
    EACH(r, 2) if (head[r] != NONE) {
        EACH(unit, 2 * KEY_STEPS) {
            const u32 column = 16 * KEY_STEPS * warp + 8 * unit + lane % 4 * 2;
            const float2 pair = column < KEY_DIM ? *(const float2*)(args.queries + (size_t)head[r] * KEY_DIM + column) : float2{};
            query[unit / 2][unit % 2 * 2 + r] = pack(pair.x * (args.scale * LOG2_E), pair.y * (args.scale * LOG2_E));
        }
        if (is_whole && args.prior_lse) {
            softmax[r].begin(args, head[r]);
            EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < VALUE_DIM) merged[v][r] = args.prior_pair(head[r], first_column + 8 * v);
        }
    }

    const FragmentOffsets keys(lane / 16 * 8 + lane % 8, 2 * KEY_STEPS * warp + lane / 8 % 2);
    const FragmentOffsets values(lane % 16, VALUE_OFFSET / 8 + 2 * VALUE_STEPS * warp + lane / 16);
    // The buffers of the stages form a ring. The one that was read last is filled next.
    u32 buffer = base + (STAGES - 1) * STAGE_BYTES;
#pragma unroll 1
    for (u32 split = task.first; split < task.end; ++split) {
        Split part;
        u32 key = split * CHUNK;
#pragma unroll 1
        do {
            wait_for_copies<STAGES - 2>();
            auto refill = [&loader, buffer] { loader.load(buffer); };
            buffer = buffer == base + (STAGES - 1) * STAGE_BYTES ? base : buffer + STAGE_BYTES;
            Scores scores;
            if (is_busy) multiply_keys(scores, query, buffer, keys, refill);
            else refill();
            if constexpr (TEAM_WARPS > 1) add_team_scores(scores, is_busy);
            if (!is_busy) continue;
            if (__any_sync(FULL_WARP, key + STAGE_KEYS > min(key_count[0], key_count[1]))) EACH(n, STAGE_KEYS / 8) EACH(i, 4) {
                const int visible = key_count[i / 2] - key - lane % 4 * 2;
                if ((int)(8 * n + i % 2) >= visible) scores[n][i] = -__uint_as_float(0x7f800000);
            }
            part.rescale_for(scores);
            part.add_values(scores, buffer, values);
        } while ((key = next_stage(key)) < task.keys);

        if (is_busy) EACH(r, 2) {
            u32 averages[2 * VALUE_STEPS];
            part.normalize(r, averages);
            if (is_whole) {
                softmax[r].merge(part.base[r], part.totals[2 * r]);
                EACH(v, 2 * VALUE_STEPS) merged[v][r] = softmax[r].merged(merged[v][r], averages[v]);
            } else if (head[r] != NONE) {
                u32* to = args.partial(head[r], split);
                EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < VALUE_DIM) (to + first_column / 2)[4 * v] = averages[v];
                if (first_column == 0) *(float2*)(to + VALUE_DIM / 2) = {part.base[r], part.totals[2 * r]};
            }
        }
    }

    if (is_whole) {
        EACH(r, 2) if (head[r] != NONE) EACH(v, 2 * VALUE_STEPS) {
            if (first_column + 8 * v < VALUE_DIM) softmax[r].store(args, head[r], first_column + 8 * v, merged[v][r]);
        }
    } else if (MERGES_SPLITS) {
        u32* counter = args.counters + task.row * TASK_BLOCKS + blockIdx.x % TASK_BLOCKS;
        if (!is_last_block(counter, task.end - task.first, splits_of(task.keys))) return;
#pragma unroll 1
        for (u32 element = 8 * threadIdx.x; element < task.rows * TILE_HEADS * VALUE_DIM; element += 8 * THREADS) {
            const u32 merged_head = head_at(task, element / VALUE_DIM);
            if (merged_head != NONE) merge_splits(args, merged_head, element % VALUE_DIM);
        }
    }
}
