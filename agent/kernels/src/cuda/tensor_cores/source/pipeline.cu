// Asynchronous copies into a ring of STAGES buffers in shared memory.
//
// Without PRODUCERS, all threads copy, and meet once in each stage. With them, a warpgroup of its own copies, and gives most
// of its registers to the consumers. Each buffer then has two barriers, so no consumer waits for another: the tensor cores
// work for one warpgroup while the other dequantizes, or computes its softmax.

// The threads that copy, and this one's place among them.
constexpr u32 LOADERS = PRODUCERS ? PRODUCERS : THREADS;
INLINE u32 loader() { return threadIdx.x % LOADERS; }

// Starts to copy `bytes` to a unit of shared memory. The rest of it becomes zero.
INLINE void copy_unit(u32 to, const void* from, u32 bytes) {
    asm volatile("cp.async.cg.shared.global.L2::128B [%0], [%1], 16, %2;" :: "r"(to), "l"(from), "r"(bytes) : "memory");
}

template <u32 BYTES> INLINE void copy_small(u32 to, const void* from) {
    asm volatile("cp.async.ca.shared.global [%0], [%1], %2;" :: "r"(to), "l"(from), "n"(BYTES) : "memory");
}

// Lets `wgmma` see what those copies have written.
INLINE void fence_copies() {
#if WGMMA
    asm volatile("fence.proxy.async.shared::cta;" ::: "memory");
#endif
}

#if !PRODUCERS
INLINE void commit_copies() { asm volatile("cp.async.commit_group;" ::: "memory"); }

// Waits for the whole block's copies, except for the NEWEST groups.
template <u32 NEWEST> INLINE void wait_for_copies() {
    asm volatile("cp.async.wait_group %0;" :: "n"(NEWEST) : "memory");
    fence_copies();
    __syncthreads();
}
#else

// Warp specialization

constexpr u32 PRODUCER_REGISTERS = 40, BLOCK_REGISTERS = 65536 / RESIDENT_BLOCKS / THREADS / 8 * 8 * THREADS;
constexpr u32 FREE_REGISTERS = (BLOCK_REGISTERS - PRODUCER_REGISTERS * PRODUCERS) / CONSUMERS / 8 * 8;
constexpr u32 CONSUMER_REGISTERS = FREE_REGISTERS < 232 ? FREE_REGISTERS : 232;
static_assert(CONSUMERS % 128 == 0 && BLOCK_REGISTERS / THREADS <= CONSUMER_REGISTERS, "registers move between whole warpgroups");

// The shuffle tells the compiler that a warp branches as one.
INLINE bool is_producer() { return __shfl_sync(FULL_WARP, threadIdx.x, 0) >= CONSUMERS; }
INLINE void become_producer() { asm volatile("setmaxnreg.dec.sync.aligned.u32 %0;" :: "n"(PRODUCER_REGISTERS)); }
INLINE void become_consumer() { asm volatile("setmaxnreg.inc.sync.aligned.u32 %0;" :: "n"(CONSUMER_REGISTERS)); }

// A thread's place in the ring. The barriers tell one round from the next by its `parity`.
struct Ring {
    u32 slot = 0, parity = 0;

    static INLINE u32 full(u32 slot) { return __cvta_generic_to_shared(shared_memory) + BARRIERS_AT + 16 * slot; }
    static INLINE u32 empty(u32 slot) { return full(slot) + 8; }

    // A buffer is full after so many `arrivals`, and the bytes that they announce. All threads call this.
    static INLINE void set_up(u32 arrivals) {
        static_assert(STAGES <= 16, "the barriers fit");
        if (threadIdx.x < STAGES) {
            asm volatile("mbarrier.init.shared::cta.b64 [%0], %1;" :: "r"(full(threadIdx.x)), "r"(arrivals) : "memory");
            asm volatile("mbarrier.init.shared::cta.b64 [%0], %1;" :: "r"(empty(threadIdx.x)), "n"(CONSUMERS / 32) : "memory");
            asm volatile("fence.proxy.async.shared::cta;" ::: "memory");
        }
        __syncthreads();
    }
    static INLINE void wait(u32 barrier, u32 parity) {
        u32 has_ended;
        do {
            asm volatile("{ .reg .pred p; mbarrier.try_wait.parity.shared::cta.b64 p, [%1], %2; selp.u32 %0, 1, 0, p; }"
                         : "=r"(has_ended) : "r"(barrier), "r"(parity) : "memory");
        } while (!has_ended);
    }
    INLINE void advance() {
        if (++slot == STAGES) slot = 0, parity ^= 1;
    }

    // For producers.
    INLINE void wait_until_empty() const { wait(empty(slot), parity ^ 1); }
    INLINE void arrive_with_boxes(u32 bytes) const {
        asm volatile("mbarrier.arrive.expect_tx.shared::cta.b64 _, [%0], %1;" :: "r"(full(slot)), "r"(bytes) : "memory");
    }
    INLINE void arrive_after_copies() const {
        asm volatile("cp.async.mbarrier.arrive.noinc.shared::cta.b64 [%0];" :: "r"(full(slot)) : "memory");
    }
    static INLINE void finish_copies() { asm volatile("cp.async.wait_all;" ::: "memory"); }

    // For consumers.
    INLINE void wait_until_full() const { wait(full(slot), parity); }
    INLINE void release_previous() const {
        __syncwarp();
        if (threadIdx.x % 32 == 0) asm volatile("mbarrier.arrive.shared::cta.b64 _, [%0];" :: "r"(empty((slot ? slot : STAGES) - 1)) : "memory");
    }
};

// The TMA

// What is read only once should leave the L2 cache first, or it would push out the activations and the kernels' code.
INLINE u64 cache_policy(bool is_read_once) {
    u64 first, normal;
    asm("createpolicy.fractional.L2::evict_first.b64 %0;" : "=l"(first));
    asm("createpolicy.fractional.L2::evict_normal.b64 %0;" : "=l"(normal));
    return is_read_once ? first : normal;
}

// See `TensorMap` in `tensor_cores.rs`. One thread copies a whole box, from a byte of a row of a matrix on.
struct __align__(64) TensorMap {
    u64 encoded[16];

    INLINE void prefetch() const { asm volatile("prefetch.tensormap [%0];" :: "l"(this)); }
    INLINE void copy_box(u32 to, u32 byte, u32 matrix, u32 row, const Ring& ring, u64 policy) const {
        asm volatile("cp.async.bulk.tensor.3d.shared::cluster.global.mbarrier::complete_tx::bytes.L2::cache_hint"
                     " [%0], [%1, {%2, %3, %4}], [%5], %6;"
                     :: "r"(to), "l"(this), "r"(byte), "r"(matrix), "r"(row), "r"(Ring::full(ring.slot)), "l"(policy) : "memory");
    }
    INLINE void prefetch_box(u32 byte, u32 matrix, u32 row) const {
        asm volatile("cp.async.bulk.prefetch.tensor.3d.L2.global [%0, {%1, %2, %3}];" :: "l"(this), "r"(byte), "r"(matrix), "r"(row));
    }
};
#endif

// Clusters

#if CLUSTER
// Waits for all threads of the cluster that have not ended.
INLINE void sync_cluster() { asm volatile("barrier.cluster.arrive.aligned; barrier.cluster.wait.aligned;" ::: "memory"); }
// The same, but what they have stored may not be visible yet.
INLINE void meet_cluster() { asm volatile("barrier.cluster.arrive.relaxed.aligned; barrier.cluster.wait.aligned;" ::: "memory"); }

// Reads from the same place in the shared memory of another block.
INLINE float4 load_from_block(u32 rank, const float4* own) {
    u32 address;
    float4 four;
    asm("mapa.shared::cluster.u32 %0, %1, %2;" : "=r"(address) : "r"((u32)__cvta_generic_to_shared(own)), "r"(rank));
    asm volatile("ld.shared::cluster.v4.f32 {%0, %1, %2, %3}, [%4];"
                 : "=f"(four.x), "=f"(four.y), "=f"(four.z), "=f"(four.w) : "r"(address) : "memory");
    return four;
}
#endif
