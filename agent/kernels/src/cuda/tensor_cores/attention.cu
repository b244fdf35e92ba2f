// Paged flash attention. `attention.rs` describes the method and sets the constants.

struct Sizes {
    word rows, tasks;
    // No task should have more than the `share`th part of all keys. A `wave` is a block for each processor.
    word share, wave;
    // The partial results that fit into the scratch memory.
    word places;
    word prior_logits, has_prior_values;
    float scale;
};

// What the blocks of one task compute: some rows of a sequence, with the splits from `first` to before `end`.
struct __align__(16) Task {
    word row, rows, keys;
    unsigned short first, end;
};

// Logits are kept as powers of 2.
constexpr float LOWEST = -1e30f, LOG2_E = 1.442695041f;
// The words of a split's result: its average, rounded like the values, then its base and its total weight.
constexpr word PARTIAL = RANK / 2 + 8;
constexpr word GROUP = HEADS / KV_HEADS, HEAD_TILES = (GROUP + TILE_HEADS - 1) / TILE_HEADS;
constexpr word TASK_BLOCKS = KV_HEADS * HEAD_TILES;

INLINE word chunks_of(word keys) { return (keys + CHUNK - 1) / CHUNK; }
INLINE word splits_of(word keys) { return min(chunks_of(keys), SPLITS); }

// The state of a softmax, in which the logit `base` has the weight 1.
// Both kernels that merge splits use it, so they round alike.
struct Softmax {
    float base = LOWEST, total = 0;
    // The factors of the last merge.
    float earlier, later;

    INLINE void begin(const float* logits, word head, const Sizes& s) {
        if (s.prior_logits) base = __fmul_rn(logits[head % s.prior_logits], LOG2_E), total = 1;
    }
    INLINE void merge(float other_base, float other_total) {
        const float both = fmaxf(base, other_base);
        earlier = power_of_two(base - both), later = __fmul_rn(power_of_two(other_base - both), other_total);
        base = both, total = __fmaf_rn(total, earlier, later);
    }
    INLINE float2 merged(float2 sums, word averages) const {
        const float2 other = unpack(averages);
        return {__fmaf_rn(other.x, later, __fmul_rn(sums.x, earlier)), __fmaf_rn(other.y, later, __fmul_rn(sums.y, earlier))};
    }
    // A row without keys gets zeros.
    INLINE float2 average(float2 sums) const {
        const float inverse = __frcp_rn(total);
        return total == 0 ? float2{} : float2{__fmul_rn(sums.x, inverse), __fmul_rn(sums.y, inverse)};
    }
    INLINE float logarithm() const { return __fmul_rn(__fadd_rn(base, __log2f(total)), 1 / LOG2_E); }
};

#ifdef flash_plan
// Waves count as balanced if this many percent of their places have a block.
constexpr word BALANCE = 85;

// The tile that begins at a row. It has no rows if that row belongs to an earlier one.
INLINE Task tile_at(const uint2* table, word row, const Sizes& s) {
    Task tile = {row};
    if (row % TILE_ROWS != 0 && table[row - 1].y == table[row].y) return tile;
    do {
        tile.keys = max(tile.keys, table[row].x);
        ++tile.rows, ++row;
    } while (row % TILE_ROWS != 0 && row < s.rows && table[row].y == table[tile.row].y);
    return tile;
}

// Visits this thread's tiles. The last come first, because those of a prompt have the most keys.
template <typename Visit> INLINE void each_tile(const uint2* table, const Sizes& s, Visit visit) {
#pragma unroll 1
    for (word back = threadIdx.x; back < s.rows; back += THREADS) {
        const Task tile = tile_at(table, s.rows - 1 - back, s);
        if (tile.rows) visit(tile, max(splits_of(tile.keys), 1u));
    }
    __syncthreads();
}

INLINE word waves_of(word tasks, const Sizes& s) { return (tasks * TASK_BLOCKS + s.wave - 1) / s.wave; }
INLINE word tasks_in(word waves, const Sizes& s) { return waves * s.wave / TASK_BLOCKS; }
INLINE bool is_balanced(word tasks, const Sizes& s) { return 100 * tasks * TASK_BLOCKS >= BALANCE * s.wave * waves_of(tasks, s); }

// The number of tasks from `least` to `most` that is balanced, and near to those `wanted`.
INLINE word balanced(word wanted, word least, word most, const Sizes& s) {
    if (is_balanced(wanted, s)) return wanted;
    const word waves = waves_of(wanted, s), more = min(tasks_in(waves, s), most), fewer = tasks_in(waves - 1, s);
    return is_balanced(more, s) || fewer < least ? more : fewer;
}

// One block lists the tasks, and the place of each row's partial results. None of its choices changes a result.
KERNEL(const uint2* __restrict__ table, Task* tasks, word* places, const Sizes s) {
    __shared__ word tiles, chunks, splits_of_all, taken, wanted, dealt, early, late;
    if (threadIdx.x == 0) tiles = chunks = splits_of_all = taken = wanted = dealt = early = late = 0;
    for (word task = threadIdx.x; task < s.tasks; task += THREADS) tasks[task] = Task{};
    __syncthreads();
    each_tile(table, s, [&](const Task& tile, word splits) {
        atomicAdd(&tiles, 1), atomicAdd(&chunks, chunks_of(tile.keys)), atomicAdd(&splits_of_all, splits);
    });

    // Long tiles are cut into pieces, as long as their partial results find room.
    const float pieces_of_chunk = BALANCE / 100.f * s.share / max(chunks, 1u);
    auto pieces_of = [&](const Task& tile, word splits) { return min((word)(chunks_of(tile.keys) * pieces_of_chunk) + 1, splits); };
    auto find_room = [&](const Task& tile, word splits) {
        const word place = atomicAdd(&taken, tile.rows * splits);
        return place + tile.rows * splits <= s.places ? place : NONE;
    };
    each_tile(table, s, [&](const Task& tile, word splits) {
        const word pieces = pieces_of(tile, splits), place = pieces > 1 ? find_room(tile, splits) : NONE;
        places[tile.row] = place;
        atomicAdd(&wanted, place == NONE ? 1 : pieces);
    });

    // The pieces of an unbalanced last wave are cut finer, until they fill it. If they cannot be, that wave goes.
    const word all = balanced(wanted, tiles, min(splits_of_all, s.tasks), s);
    const word last_wave = max(wanted - tasks_in(waves_of(wanted, s) - 1, s), 1u);
    const bool has_room = taken < s.places;
    __syncthreads();
    each_tile(table, s, [&](Task tile, word splits) {
        word place = places[tile.row], pieces = place == NONE ? 1 : pieces_of(tile, splits), finer = 0;
        if (all < wanted) {
            const word before = atomicAdd(&dealt, pieces - 1), excess = wanted - all, cuts = wanted - tiles;
            pieces -= (before + pieces - 1) * excess / cuts - before * excess / cuts;
        } else if (all > wanted && (place != NONE || has_room)) {
            const word lacking = all - wanted, asked = min(pieces * ((lacking + last_wave - 1) / last_wave), splits - pieces);
            finer = min(asked, lacking - min(atomicAdd(&dealt, asked), lacking));
            if (finer && place == NONE) place = find_room(tile, splits);
            if (place != NONE) pieces += finer;
        }
        for (word r = 0; r < tile.rows; ++r) places[tile.row + r] = pieces > 1 ? place + r * splits : NONE;
        // Blocks start in order, so the finest pieces fill the gaps that the others leave.
        Task* own = tasks + (finer ? all - pieces - atomicAdd(&late, pieces) : atomicAdd(&early, pieces));
        const word end = splits_of(tile.keys);
#pragma unroll 1
        for (word piece = 0; piece < pieces; ++piece) {
            tile.first = piece * end / pieces, tile.end = (piece + 1) * end / pieces;
            own[piece] = tile;
        }
    });
}
#endif

#ifdef flash_merge
// A warp takes 64 columns of one head of a row that was split.
KERNEL(const word* __restrict__ partials, const word* table, const word* places, const float* prior_logits,
       const float* prior_values, float* __restrict__ out, float* __restrict__ logits, const Sizes s) {
    const word row = blockIdx.x, own = blockIdx.y * (THREADS / 32) + threadIdx.x / 32, head = row * HEADS + own;
    const word column = blockIdx.z * 64 + threadIdx.x % 32 * 2;
    if (places[row] == NONE || own >= HEADS || column >= RANK) return;
    Softmax all;
    all.begin(prior_logits, head, s);
    float2 sums = s.has_prior_values ? *(const float2*)(prior_values + (size_t)head * RANK + column) : float2{};
    for (word split = 0; split < splits_of(table[2 * row]); ++split) {
        const word* partial = partials + ((places[row] + split) * HEADS + own) * PARTIAL;
        const float2 state = *(const float2*)(partial + RANK / 2);
        all.merge(state.x, state.y);
        sums = all.merged(sums, partial[column / 2]);
    }
    *(float2*)(out + (size_t)head * RANK + column) = all.average(sums);
    if (column == 0) logits[head] = all.logarithm();
}
#endif

#ifdef flash_attend
// A team of WARPS warps has 16 queries. Each warp has these many pairs of units of a key, and of a value.
constexpr word KEY_STEPS = (WIDTH + 16 * WARPS - 1) / (16 * WARPS), VALUE_STEPS = (RANK + 16 * WARPS - 1) / (16 * WARPS);
constexpr word KEY_END = 2 * WARPS * KEY_STEPS, VALUE_END = VALUE / 8 + 2 * WARPS * VALUE_STEPS;
constexpr word UNITS = ((KEY_END > VALUE_END ? KEY_END : VALUE_END) + 7) / 8 * 8;
// The keys in a stage. They are copied and multiplied in slabs of 16.
constexpr word KEYS = WARPS == 1 ? 32 : 16, SLABS = KEYS / 16, SLAB_BYTES = 256 * UNITS, STAGE_BYTES = SLABS * SLAB_BYTES;
constexpr word EXCHANGE_BYTES = WARPS == 1 ? 0 : THREADS * KEYS * 2;
constexpr word STAGES = 3 * STAGE_BYTES + EXCHANGE_BYTES <= SHARED_BYTES ? 3 : 2;
// A row keeps its base until a logit exceeds it by this much, so the sums are seldom scaled. f16 holds such weights.
constexpr float SLACK = 8;
constexpr word ONES = HALF ? 0x3c003c00 : 0x3f803f80;
static_assert(16 % RUN == 0, "a slab begins with a run");

// Keeps a number in its register. Otherwise the compiler computes it anew in each stage.
INLINE word pinned(word number) { return __shfl_xor_sync(WARP, number, 0); }

// The next stage of the same split. It may lie beyond the last key.
INLINE word further(word key) { return key + KEYS + ((key + KEYS) % CHUNK ? 0 : (SPLITS - 1) * CHUNK); }

// Copies the stages of a task to shared memory, in their order. Keys beyond the last one, and padding, become zeros.
struct Fetcher {
    // The threads that copy one key.
    static constexpr word SHARERS = THREADS / 16;
    const Task task;
    const word* list;
    const byte* cache;
    // The next stage, and the items of the list that this thread needs for it.
    word split, key, items[SLABS] = {};

    INLINE Fetcher(const Task& task, const word* list, const uint4* head) : task(task), list(list + own() / RUN), split(task.first), key(split * CHUNK) {
        cache = (const byte*)(head + own() % RUN * KV_HEADS * (STRIDE / 8) + threadIdx.x % SHARERS);
        look_up();
    }
    static INLINE word own() { return threadIdx.x / SHARERS; }
    INLINE bool exists(word slab) const { return (int)key < (int)(task.keys - own() - 16 * slab); }
    INLINE void look_up() {
        const word* first = list + key / RUN;
        EACH(slab, SLABS) if (exists(slab)) items[slab] = first[16 / RUN * slab];
    }
    INLINE void fetch(word stage) {
        const word to = stage + swizzled<UNITS>(own(), threadIdx.x % SHARERS);
        EACH(slab, SLABS) {
            const uint4* from = (const uint4*)(cache + (size_t)items[slab] * (2 * RUN * KV_HEADS * STRIDE));
            EACH(i, (UNITS + SHARERS - 1) / SHARERS) {
                const word unit = i * SHARERS + threadIdx.x % SHARERS;
                if (unit < UNITS) copy(to + SLAB_BYTES * slab + 16 * SHARERS * i, from + i * SHARERS, unit < STRIDE / 8 && exists(slab));
            }
        }
        commit_copies();
        key = further(key);
        if (key >= task.keys) key = ++split < task.end ? split * CHUNK : task.keys;
        look_up();
    }
};

// Where a lane's rows of four tiles lie in a slab, for each pair of units from `unit` on. The swizzle repeats after four.
struct Columns {
    word offsets[4];

    INLINE Columns(word key, word unit) { EACH(step, 4) offsets[step] = pinned(swizzled<UNITS>(key, unit + 2 * step)); }
    INLINE word operator[](word step) const { return offsets[step % 4] + 128 * (step / 4); }
};

// One split's softmax for the two queries of a lane. The total weights are one more column of the sums.
struct Split {
    float base[2] = {LOWEST, LOWEST}, totals[4] = {}, sums[2 * VALUE_STEPS][4] = {};

    // Raises the bases that these scores exceed by far. The other rows of the warp keep their bits.
    INLINE void admit(const float (&scores)[KEYS / 8][4]) {
        float top[2];
        EACH(r, 2) {
            top[r] = scores[0][2 * r];
            EACH(n, KEYS / 8) EACH(c, 2) if (n + c) top[r] = fmaxf(top[r], scores[n][2 * r + c]);
        }
        if (!__any_sync(WARP, (top[0] > base[0] + SLACK) | (top[1] > base[1] + SLACK))) return;
        EACH(r, 2) {
            EACH(bit, 2) top[r] = fmaxf(top[r], __shfl_xor_sync(WARP, top[r], 1 << bit));
            const float raised = top[r] > base[r] + SLACK ? top[r] : base[r], factor = power_of_two(base[r] - raised);
            base[r] = raised;
            EACH(c, 2) totals[2 * r + c] *= factor;
            EACH(v, 2 * VALUE_STEPS) EACH(c, 2) sums[v][2 * r + c] *= factor;
        }
    }
    INLINE void add(const float (&scores)[KEYS / 8][4], word stage, const Columns& values) {
        EACH(slab, SLABS) {
            word weights[4], b[4];
            EACH(i, 4) {
                const float* pair = &scores[2 * slab + i / 2][i % 2 * 2];
                weights[i] = pack(power_of_two(pair[0] - base[i % 2]), power_of_two(pair[1] - base[i % 2]));
            }
            multiply(totals, weights, ONES, ONES);
            EACH(v, VALUE_STEPS) {
                load_transposed(b, stage + SLAB_BYTES * slab + values[v]);
                EACH(i, 2) multiply(sums[2 * v + i], weights, b[2 * i], b[2 * i + 1]);
            }
        }
    }
    // The averages of a query, rounded like the values. One without keys gets zeros.
    INLINE void conclude(word r, word (&averages)[2 * VALUE_STEPS]) const {
        const float inverse = totals[2 * r] == 0 ? 0 : __fdividef(1, totals[2 * r]);
        EACH(v, 2 * VALUE_STEPS) averages[v] = pack(sums[v][2 * r] * inverse, sums[v][2 * r + 1] * inverse);
    }
};

KERNEL(const float* __restrict__ queries, const uint4* __restrict__ cache, const word* __restrict__ table,
       const Task* __restrict__ tasks, const word* __restrict__ places, const float* prior_logits,
       const float* prior_values, word* partials, float* out, float* logits, const Sizes s) {
    __shared__ __align__(128) byte memory[STAGES * STAGE_BYTES + EXCHANGE_BYTES];
    const Task task = tasks[blockIdx.x / TASK_BLOCKS];
    if (task.rows == 0) return;
    const word shared = __cvta_generic_to_shared(memory), thread = threadIdx.x, lane = thread % 32;
    // The shuffle tells the compiler that a warp branches as one.
    const word team = __shfl_sync(WARP, thread / 32 / WARPS, 0), warp = thread / 32 % WARPS, kv_head = blockIdx.x / HEAD_TILES % KV_HEADS;
    const word first_column = 16 * VALUE_STEPS * warp + lane % 4 * 2;
    const bool is_busy = 16 * team < task.rows * TILE_HEADS, is_whole = task.end - task.first == splits_of(task.keys);

    Fetcher fetcher(task, table + table[2 * task.row + 1], cache + kv_head * (STRIDE / 8));
    EACH(stage, STAGES - 1) fetcher.fetch(shared + stage * STAGE_BYTES);

    // A lane has a part of two queries. `head` counts those of all earlier rows too.
    word head[2], count[2], query[KEY_STEPS][4] = {};
    Softmax all[2];
    float2 merged[2 * VALUE_STEPS][2] = {};
    EACH(r, 2) {
        const word place = 16 * team + 8 * r + lane / 4, row = task.row + place / TILE_HEADS;
        const word member = blockIdx.x % HEAD_TILES * TILE_HEADS + place % TILE_HEADS;
        head[r] = NONE, count[r] = task.keys;
        if (row >= task.row + task.rows || member >= GROUP) continue;
        head[r] = row * HEADS + kv_head * GROUP + member, count[r] = table[2 * row];
        EACH(unit, 2 * KEY_STEPS) {
            const word column = 16 * KEY_STEPS * warp + 8 * unit + lane % 4 * 2;
            const float2 pair = column < WIDTH ? *(const float2*)(queries + (size_t)head[r] * WIDTH + column) : float2{};
            query[unit / 2][unit % 2 * 2 + r] = pack(pair.x * (s.scale * LOG2_E), pair.y * (s.scale * LOG2_E));
        }
        if (is_whole) all[r].begin(prior_logits, head[r], s);
        if (is_whole && s.has_prior_values) EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < RANK) {
            merged[v][r] = *(const float2*)(prior_values + (size_t)head[r] * RANK + first_column + 8 * v);
        }
    }

    const Columns keys(lane / 16 * 8 + lane % 8, 2 * KEY_STEPS * warp + lane / 8 % 2);
    const Columns values(lane % 16, VALUE / 8 + 2 * VALUE_STEPS * warp + lane / 16);
    // The warps of a team add up their parts of the scores here.
    byte* exchange = memory + STAGES * STAGE_BYTES;
    float4* own_part = (float4*)(exchange + pinned(16 * thread));
    const float4* parts = (const float4*)(exchange + pinned(16 * (32 * WARPS * team + lane)));
    // Stages take turns in shared memory. The one that was just used is refilled.
    word stage = shared + (STAGES - 1) * STAGE_BYTES;
#pragma unroll 1
    for (word split = task.first; split < task.end; ++split) {
        Split part;
        word key = split * CHUNK;
#pragma unroll 1
        do {
            await_copies<STAGES - 2>();
            fetcher.fetch(stage);
            stage = stage == shared + (STAGES - 1) * STAGE_BYTES ? shared : stage + STAGE_BYTES;
            float scores[KEYS / 8][4] = {};
            if (is_busy) {
                word b[4];
                EACH(k, KEY_STEPS) EACH(slab, SLABS) {
                    load_tiles(b, stage + SLAB_BYTES * slab + keys[k]);
                    EACH(i, 2) multiply(scores[2 * slab + i], query[k], b[2 * i], b[2 * i + 1]);
                }
                if constexpr (WARPS > 1) EACH(n, KEYS / 8) own_part[n * THREADS] = {scores[n][0], scores[n][1], scores[n][2], scores[n][3]};
            }
            if constexpr (WARPS > 1) __syncthreads();
            if (!is_busy) continue;
            if constexpr (WARPS > 1) EACH(n, KEYS / 8) EACH(other, WARPS) {
                const float4 term = parts[n * THREADS + 32 * other];
                const float terms[4] = {term.x, term.y, term.z, term.w};
                EACH(i, 4) scores[n][i] = other ? scores[n][i] + terms[i] : terms[i];
            }
            if (__any_sync(WARP, key + KEYS > min(count[0], count[1]))) EACH(n, KEYS / 8) EACH(i, 4) {
                const int seen = count[i / 2] - key - lane % 4 * 2;
                if ((int)(8 * n + i % 2) >= seen) scores[n][i] = -__uint_as_float(0x7f800000);
            }
            part.admit(scores);
            part.add(scores, stage, values);
        } while ((key = further(key)) < task.keys);

        if (is_busy) EACH(r, 2) {
            word averages[2 * VALUE_STEPS];
            part.conclude(r, averages);
            if (is_whole) {
                all[r].merge(part.base[r], part.totals[2 * r]);
                EACH(v, 2 * VALUE_STEPS) merged[v][r] = all[r].merged(merged[v][r], averages[v]);
            } else if (head[r] != NONE) {
                word* to = partials + ((places[head[r] / HEADS] + split) * HEADS + head[r] % HEADS) * PARTIAL;
                EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < RANK) (to + first_column / 2)[4 * v] = averages[v];
                if (first_column == 0) *(float2*)(to + RANK / 2) = {part.base[r], part.totals[2 * r]};
            }
        }
    }
    // No copy may outlive the block.
    await_copies<0>();

    EACH(r, 2) if (head[r] != NONE && is_whole) {
        float* to = out + (size_t)head[r] * RANK + first_column;
        EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < RANK) *(float2*)(to + 8 * v) = all[r].average(merged[v][r]);
        if (first_column == 0) logits[head[r]] = all[r].logarithm();
    }
}
#endif
