// The row-wise kernels before a matmul. `activations.rs` sets the constants.

#ifdef cast_input
struct Arguments {
    u32 x_stride;
    float epsilon;
};

// Each thread keeps four neighbours of every chunk.
constexpr u32 CHUNKS = (INPUTS + 4 * THREADS - 1) / (4 * THREADS);

INLINE void load_four(float (&four)[4], const float* row, u32 k) {
    if constexpr (IS_ALIGNED) {
        const float4 vector = k < INPUTS ? *(const float4*)(row + k) : float4{};
        four[0] = vector.x, four[1] = vector.y, four[2] = vector.z, four[3] = vector.w;
    } else {
        EACH(i, 4) four[i] = k + i < INPUTS ? row[k + i] : 0;
    }
}

// A block applies the RMSNorm to one row, if there is a `gain`, and writes the forms that have a pointer.
KERNEL(const float* x,     // [rows, x_stride]
       const float* gain,  // [INPUTS]
       uint2* rounded,     // [rows, STRIDE] operands
       float4* floats,     // [rows, STRIDE]
       uint2* span_sums,   // [rows, SPANS]: the sum of every SPAN rounded inputs, as two tf32
       const Arguments args) {
    const size_t row = blockIdx.x;
    launch_dependents();
    if (gain) for (u32 k = 32 * threadIdx.x; k < INPUTS; k += 32 * THREADS) prefetch_to_l2(gain + k);
    wait_for_earlier_kernels();

    float values[CHUNKS][4];
    EACH(chunk, CHUNKS) load_four(values[chunk], x + row * args.x_stride, 4 * (chunk * THREADS + threadIdx.x));
    if (gain) {
        float gains[CHUNKS][4], squares = 0;
        EACH(chunk, CHUNKS) load_four(gains[chunk], gain, 4 * (chunk * THREADS + threadIdx.x));
        EACH(chunk, CHUNKS) EACH(i, 4) squares = fmaf(values[chunk][i], values[chunk][i], squares);
        float* warp_squares = (float*)shared_memory;
        squares = sum_lanes<1, 32>(squares);
        if (threadIdx.x % 32 == 0) warp_squares[threadIdx.x / 32] = squares;
        __syncthreads();
        squares = 0;
        EACH(warp, THREADS / 32) squares += warp_squares[warp];
        const float scale = rsqrtf(fmaf(squares, 1.f / INPUTS, args.epsilon));
        EACH(chunk, CHUNKS) EACH(i, 4) values[chunk][i] = values[chunk][i] * scale * gains[chunk][i];
    }

    EACH(chunk, CHUNKS) {
        const u32 k = 4 * (chunk * THREADS + threadIdx.x);
        const float(&four)[4] = values[chunk];
        const uint2 pairs = {pack(four[0], four[1]), pack(four[2], four[3])};
        if (rounded && k < STRIDE) rounded[(row * STRIDE + k) / 4] = pairs;
        if (floats && k < STRIDE) floats[(row * STRIDE + k) / 4] = {four[0], four[1], four[2], four[3]};
#if SPAN
        const float2 first = unpack(pairs.x), second = unpack(pairs.y);
        const u32 sum = __float_as_uint(sum_lanes<1, SPAN / 4>((first.x + first.y) + (second.x + second.y)));
        if (k % SPAN == 0 && k / SPAN < SPANS) span_sums[row * SPANS + k / SPAN] = {tf32_high(sum), tf32_low(sum)};
#endif
    }
}
#endif

#ifdef swiglu_rows
struct Arguments {
    u32 width;
    float limit;
};

// The matmul's SwiGLU as a kernel of its own, with the same bits.
KERNEL(const float* gate_up,  // [rows, 2, width]
       float* out,            // [rows, width]
       const Arguments args) {
    launch_dependents();
    wait_for_earlier_kernels();
    const size_t start = (size_t)blockIdx.x * args.width;
    const u32 column = blockIdx.y * THREADS + threadIdx.x;
    if (column >= args.width) return;
    out[start + column] = swiglu(gate_up[2 * start + column], gate_up[2 * start + args.width + column], args.limit);
}
#endif
