// An indexer's scores. A warp keeps the queries of one row in its registers, and takes 16 keys at a time.
// A lane reads four neighbours of both factors, because any order of the columns gives the same product.

constexpr u32 TILES = (HEADS + 15) / 16, STEPS = (KEY_DIM + 15) / 16;

KERNEL(const float* queries,  // [rows, HEADS, KEY_DIM]
       const float* weights,  // [rows, HEADS]
       const uint2* cache,    // [slots, KEY_DIM] operands
       const u32* table,      // see `BlockTable`
       float* scores,         // [rows, max_keys]
       const u32 max_keys) {
    launch_dependents();
    wait_for_earlier_kernels();
    const u32 row = blockIdx.y, lane = threadIdx.x % 32, count = table[2 * row];
    const u32 first = (blockIdx.x * THREADS + threadIdx.x) / 32 * 16;
    if (first >= count) return;
    u32 query[TILES][STEPS][4] = {};
    float weight[TILES][2] = {};
    EACH(m, TILES) EACH(r, 2) if (16 * m + 8 * r + lane / 4 < HEADS) {
        const size_t head = row * HEADS + 16 * m + 8 * r + lane / 4;
        weight[m][r] = weights[head];
        EACH(k, STEPS) if (4 * k + lane % 4 < KEY_DIM / 4) {
            const float4 four = ((const float4*)(queries + head * KEY_DIM))[4 * k + lane % 4];
            query[m][k][r] = pack(four.x, four.y), query[m][k][2 + r] = pack(four.z, four.w);
        }
    }
    const u32* list = table + table[2 * row + 1];
#pragma unroll 1
    for (u32 begin = first; begin < count; begin += gridDim.x * THREADS / 2) {
        uint2 keys[2][STEPS] = {};
        EACH(n, 2) {
            const u32 key = min(begin + 8 * n + lane / 4, count - 1);
            const uint2* own = cache + (size_t)(list[key / BLOCK_SIZE] * BLOCK_SIZE + key % BLOCK_SIZE) * (KEY_DIM / 4);
            EACH(k, STEPS) if (4 * k + lane % 4 < KEY_DIM / 4) keys[n][k] = own[4 * k + lane % 4];
        }
        EACH(n, 2) {
            float score[2] = {};
            EACH(m, TILES) {
                float products[4] = {};
                EACH(k, STEPS) mma(products, query[m][k], keys[n][k].x, keys[n][k].y);
                EACH(i, 4) score[i % 2] = fmaf(weight[m][i / 2], fmaxf(products[i], 0), score[i % 2]);
            }
            EACH(c, 2) score[c] = sum_lanes<4, 32>(score[c]);
            const u32 key = begin + 8 * n + lane % 4 * 2 + lane / 4;
            if (lane < 8 && key < count) scores[(size_t)row * max_keys + key] = lane < 4 ? score[0] : score[1];
        }
    }
}
