// An indexer's scores. A warp keeps the queries of one row in its registers, and takes 16 keys at a time.
// A lane reads four neighbours of both factors, because any order of the columns gives the same product.

constexpr word TILES = (HEADS + 15) / 16, STEPS = (WIDTH + 15) / 16;

KERNEL(const float* __restrict__ queries, const float* __restrict__ weights, const uint2* __restrict__ cache,
       const word* __restrict__ table, float* __restrict__ scores, const word most) {
    const word row = blockIdx.y, lane = threadIdx.x % 32, count = table[2 * row];
    const word first = (blockIdx.x * THREADS + threadIdx.x) / 32 * 16;
    if (first >= count) return;
    word query[TILES][STEPS][4] = {};
    float weight[TILES][2] = {};
    EACH(m, TILES) EACH(r, 2) if (16 * m + 8 * r + lane / 4 < HEADS) {
        const size_t head = row * HEADS + 16 * m + 8 * r + lane / 4;
        weight[m][r] = weights[head];
        EACH(k, STEPS) if (4 * k + lane % 4 < WIDTH / 4) {
            const float4 four = ((const float4*)(queries + head * WIDTH))[4 * k + lane % 4];
            query[m][k][r] = pack(four.x, four.y), query[m][k][2 + r] = pack(four.z, four.w);
        }
    }
    const word* list = table + table[2 * row + 1];
#pragma unroll 1
    for (word begin = first; begin < count; begin += gridDim.x * THREADS / 2) {
        uint2 keys[2][STEPS] = {};
        EACH(n, 2) {
            const word key = min(begin + 8 * n + lane / 4, count - 1);
            const uint2* own = cache + (size_t)(list[key / RUN] * RUN + key % RUN) * (WIDTH / 4);
            EACH(k, STEPS) if (4 * k + lane % 4 < WIDTH / 4) keys[n][k] = own[4 * k + lane % 4];
        }
        EACH(n, 2) {
            float score[2] = {};
            EACH(m, TILES) {
                float products[4] = {};
                EACH(k, STEPS) multiply(products, query[m][k], keys[n][k].x, keys[n][k].y);
                EACH(i, 4) score[i % 2] = fmaf(weight[m][i / 2], fmaxf(products[i], 0), score[i % 2]);
            }
            EACH(c, 2) score[c] = sum_lanes<4, 32>(score[c]);
            const word key = begin + 8 * n + lane % 4 * 2 + lane / 4;
            if (lane < 8 && key < count) scores[(size_t)row * most + key] = lane < 4 ? score[0] : score[1];
        }
    }
}
