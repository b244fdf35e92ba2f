// Paged flash attention. `attention.rs` describes the method and sets the constants.

struct Sizes {
    word rows, tasks;
    // A tile is split if it has more than the `share`th part of all keys, and if it finds `places`.
    word share, places;
    word prior_logits, has_prior_values;
    float scale;
};

// What the blocks of one task compute: some rows of a sequence, with all of their keys or with one split.
struct __align__(16) Task {
    word row, rows, keys, split;
};

// Logits are kept as powers of 2.
constexpr float LOWEST = -1e30f, LOG2_E = 1.442695041f;
// The words of a split's result: its average, rounded like the values, then its largest logit and its total weight.
constexpr word PARTIAL = RANK / 2 + 8;

INLINE word splits_of(word keys) { return min((keys + CHUNK - 1) / CHUNK, SPLITS); }

// The state of a softmax. Both kernels that merge splits use it, so they round alike.
struct Softmax {
    float largest = LOWEST, total = 0;
    // The factors of the last merge.
    float earlier, later;

    INLINE void begin(const float* logits, word head, const Sizes& s) {
        if (s.prior_logits) largest = __fmul_rn(logits[head % s.prior_logits], LOG2_E), total = 1;
    }
    INLINE void merge(float other_largest, float other_total) {
        const float both = fmaxf(largest, other_largest);
        earlier = power_of_two(largest - both), later = __fmul_rn(power_of_two(other_largest - both), other_total);
        largest = both, total = __fmaf_rn(total, earlier, later);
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
    INLINE float logarithm() const { return __fmul_rn(__fadd_rn(largest, __log2f(total)), 1 / LOG2_E); }
};

#ifdef flash_plan
// The tile that begins at a row. It has no rows if that row belongs to an earlier one.
INLINE Task tile_at(const uint2* table, word row, const Sizes& s) {
    Task tile = {row, 0, 0, NONE};
    if (row % TILE_ROWS != 0 && table[row - 1].y == table[row].y) return tile;
    do {
        tile.keys = max(tile.keys, table[row].x);
        ++tile.rows, ++row;
    } while (row % TILE_ROWS != 0 && row < s.rows && table[row].y == table[tile.row].y);
    return tile;
}

// One block lists the tasks, and the place of each row's partial results. Their order changes no result.
KERNEL(const uint2* __restrict__ table, Task* tasks, word* places, const Sizes s) {
    __shared__ word all_keys, listed, taken;
    if (threadIdx.x == 0) all_keys = listed = taken = 0;
    __syncthreads();
    word keys = 0;
    for (word row = threadIdx.x; row < s.rows; row += THREADS) keys += tile_at(table, row, s).keys;
    if (keys) atomicAdd(&all_keys, keys);
    __syncthreads();
    for (word row = threadIdx.x; row < s.rows; row += THREADS) {
        Task tile = tile_at(table, row, s);
        if (tile.rows == 0) continue;
        const word splits = splits_of(tile.keys);
        const bool is_long = splits > 1 && (size_t)tile.keys * s.share > all_keys;
        const word place = is_long ? atomicAdd(&taken, tile.rows * splits) : 0;
        const bool is_split = is_long && place + tile.rows * splits <= s.places;
        for (word r = 0; r < tile.rows; ++r) places[row + r] = is_split ? place + r * splits : NONE;
        const word count = is_split ? splits : 1, first = atomicAdd(&listed, count);
        for (word split = 0; split < count; ++split) {
            if (is_split) tile.split = split;
            tasks[first + split] = tile;
        }
    }
    __syncthreads();
    for (word task = listed + threadIdx.x; task < s.tasks; task += THREADS) tasks[task] = Task{};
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
// The keys in a stage.
constexpr word KEYS = WARPS == 1 ? 32 : 16, STAGE_BYTES = 16 * UNITS * KEYS;
constexpr word EXCHANGE_BYTES = WARPS == 1 ? 0 : THREADS * KEYS * 2;
constexpr word STAGES = 3 * STAGE_BYTES + EXCHANGE_BYTES <= SHARED_BYTES ? 3 : 2;
constexpr word GROUP = HEADS / KV_HEADS, HEAD_TILES = (GROUP + TILE_HEADS - 1) / TILE_HEADS;

// The next stage of the same split. It may lie beyond the last key.
INLINE word further(word key) { return key + KEYS + ((key + KEYS) % CHUNK ? 0 : (SPLITS - 1) * CHUNK); }

// The next stage of a task.
INLINE word following(word key, const Task& task) {
    const word split = key / CHUNK % SPLITS + 1;
    if (further(key) < task.keys) return further(key);
    return key < task.keys && task.split == NONE && split < SPLITS ? split * CHUNK : task.keys;
}

// Turns scores into weights, and refers the sums so far to the new largest logit. `seen` keys count.
INLINE void weigh(float (&scores)[KEYS / 8][4], word r, int seen, float scale, Softmax& state, float (&sums)[2 * VALUE_STEPS][4]) {
    float largest = state.largest, total = 0;
    EACH(n, KEYS / 8) EACH(c, 2) {
        float& score = scores[n][2 * r + c];
        score = (int)(8 * n + threadIdx.x % 4 * 2 + c) < seen ? __fmul_rn(score, scale) : -__uint_as_float(0x7f800000);
        largest = fmaxf(largest, score);
    }
    EACH(bit, 2) largest = fmaxf(largest, __shfl_xor_sync(WARP, largest, 1 << bit));
    EACH(n, KEYS / 8) EACH(c, 2) total += scores[n][2 * r + c] = power_of_two(scores[n][2 * r + c] - largest);
    const float earlier = power_of_two(state.largest - largest);
    state.largest = largest, state.total = __fmaf_rn(state.total, earlier, total);
    EACH(v, 2 * VALUE_STEPS) EACH(c, 2) sums[v][2 * r + c] *= earlier;
}

KERNEL(const float* __restrict__ queries, const uint4* __restrict__ cache, const word* __restrict__ table,
       const Task* __restrict__ tasks, const word* __restrict__ places, const float* prior_logits,
       const float* prior_values, word* partials, float* out, float* logits, const Sizes s) {
    __shared__ __align__(128) byte memory[STAGES * STAGE_BYTES + EXCHANGE_BYTES];
    const Task task = tasks[blockIdx.x / (KV_HEADS * HEAD_TILES)];
    if (task.rows == 0) return;
    const word shared = __cvta_generic_to_shared(memory), thread = threadIdx.x, lane = thread % 32;
    const word team = thread / 32 / WARPS, warp = thread / 32 % WARPS, kv_head = blockIdx.x / HEAD_TILES % KV_HEADS;
    const word first_column = 16 * VALUE_STEPS * warp + lane % 4 * 2;
    const bool is_busy = 16 * team < task.rows * TILE_HEADS, is_whole = task.split == NONE;

    // Each lane looks up a slot one stage ahead. Keys beyond the last one, and padding, become zeros.
    const word* list = table + table[2 * task.row + 1];
    word key = is_whole ? 0 : task.split * CHUNK, fetched = key;
    auto look_up = [&] { return fetched + lane % KEYS < task.keys ? list[(fetched + lane % KEYS) / RUN] : 0; };
    word item = look_up();
    auto fetch = [&](word stage) {
        constexpr word SHARERS = THREADS / KEYS < 8 ? 8 : THREADS / KEYS;
        if (fetched < task.keys) EACH(pass, KEYS * SHARERS / THREADS) {
            const word own = (pass * THREADS + thread) / SHARERS;
            const size_t slot = __shfl_sync(WARP, item, own) * RUN + (fetched + own) % RUN;
            const uint4* from = cache + (slot * KV_HEADS + kv_head) * (STRIDE / 8);
            EACH(i, (UNITS + SHARERS - 1) / SHARERS) {
                const word unit = i * SHARERS + thread % SHARERS;
                const word to = shared + stage % STAGES * STAGE_BYTES + 16 * SHARERS * i + swizzled<UNITS>(own, thread % SHARERS);
                if (unit < UNITS) copy(to, from + (unit < STRIDE / 8 ? unit : 0), unit < STRIDE / 8 && fetched + own < task.keys);
            }
        }
        commit_copies();
        fetched = following(fetched, task);
        item = look_up();
    };
    EACH(stage, STAGES - 1) fetch(stage);

    // A lane has a part of two queries. `head` counts those of all earlier rows too.
    word head[2], count[2], query[KEY_STEPS][4] = {};
    Softmax all[2], part[2];
    float2 merged[2 * VALUE_STEPS][2] = {};
    float sums[2 * VALUE_STEPS][4] = {};
    EACH(r, 2) {
        const word place = 16 * team + 8 * r + lane / 4, row = task.row + place / TILE_HEADS;
        const word member = blockIdx.x % HEAD_TILES * TILE_HEADS + place % TILE_HEADS;
        head[r] = NONE, count[r] = 0;
        if (row >= task.row + task.rows || member >= GROUP) continue;
        head[r] = row * HEADS + kv_head * GROUP + member, count[r] = table[2 * row];
        EACH(unit, 2 * KEY_STEPS) {
            const word column = 16 * KEY_STEPS * warp + 8 * unit + lane % 4 * 2;
            const float2 pair = column < WIDTH ? *(const float2*)(queries + (size_t)head[r] * WIDTH + column) : float2{};
            query[unit / 2][unit % 2 * 2 + r] = pack(pair.x, pair.y);
        }
        if (is_whole) all[r].begin(prior_logits, head[r], s);
        if (is_whole && s.has_prior_values) EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < RANK) {
            merged[v][r] = *(const float2*)(prior_values + (size_t)head[r] * RANK + first_column + 8 * v);
        }
    }
    auto rounded = [&](word v, word r) {
        const float2 average = part[r].average({sums[v][2 * r], sums[v][2 * r + 1]});
        return pack(average.x, average.y);
    };

#pragma unroll 1
    for (word stage = 0; key < task.keys; ++stage, key = following(key, task)) {
        await_copies<STAGES - 2>();
        fetch(stage + STAGES - 1);
        const word tile = shared + stage % STAGES * STAGE_BYTES;
        float scores[KEYS / 8][4] = {};
        word b[4];
        if (is_busy) EACH(k, KEY_STEPS) EACH(n, KEYS / 16) {
            load_tiles(b, tile + 256 * UNITS * n + swizzled<UNITS>(lane % 16, 2 * (KEY_STEPS * warp + k) + lane / 16));
            EACH(i, 2) multiply(scores[2 * n + i], query[k], b[i], b[2 + i]);
        }
        if constexpr (WARPS > 1) {
            float4* exchange = (float4*)(memory + STAGES * STAGE_BYTES);
            EACH(n, KEYS / 8) exchange[n * THREADS + thread] = {scores[n][0], scores[n][1], scores[n][2], scores[n][3]};
            __syncthreads();
            if (is_busy) EACH(n, KEYS / 8) EACH(other, WARPS) {
                const float4 term = exchange[n * THREADS + 32 * (team * WARPS + other) + lane];
                const float terms[4] = {term.x, term.y, term.z, term.w};
                EACH(i, 4) scores[n][i] = other ? scores[n][i] + terms[i] : terms[i];
            }
        }
        if (!is_busy) continue;
        EACH(r, 2) weigh(scores, r, count[r] - key, s.scale * LOG2_E, part[r], sums);
        EACH(n, KEYS / 16) {
            word weights[4];
            EACH(i, 4) weights[i] = pack(scores[2 * n + i / 2][i % 2 * 2], scores[2 * n + i / 2][i % 2 * 2 + 1]);
            EACH(v, VALUE_STEPS) {
                load_transposed(b, tile + 256 * UNITS * n + swizzled<UNITS>(lane % 16, VALUE / 8 + 2 * (VALUE_STEPS * warp + v) + lane / 16));
                EACH(i, 2) multiply(sums[2 * v + i], weights, b[2 * i], b[2 * i + 1]);
            }
        }
        if (further(key) < task.keys) continue;
        EACH(r, 2) part[r].total = sum_lanes<1, 4>(part[r].total);
        if (is_whole) EACH(r, 2) {
            all[r].merge(part[r].largest, part[r].total);
            EACH(v, 2 * VALUE_STEPS) {
                merged[v][r] = all[r].merged(merged[v][r], rounded(v, r));
                sums[v][2 * r] = sums[v][2 * r + 1] = 0;
            }
            part[r] = Softmax();
        }
    }

    EACH(r, 2) if (head[r] != NONE && is_whole) {
        float* to = out + (size_t)head[r] * RANK + first_column;
        EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < RANK) *(float2*)(to + 8 * v) = all[r].average(merged[v][r]);
        if (first_column == 0) logits[head[r]] = all[r].logarithm();
    } else if (head[r] != NONE) {
        word* to = partials + ((places[head[r] / HEADS] + task.split) * HEADS + head[r] % HEADS) * PARTIAL;
        EACH(v, 2 * VALUE_STEPS) if (first_column + 8 * v < RANK) to[first_column / 2 + 4 * v] = rounded(v, r);
        if (first_column == 0) *(float2*)(to + RANK / 2) = {part[r].largest, part[r].total};
    }
}
#endif
