//! The scores of sparse attention's indexer, on tensor cores.

use burn::tensor::DType;

use super::{CudaKernel, KernelLaunch};
use crate::cuda::check::{KernelCheckKey, compare, seeded_values};
use crate::cuda::gpu::GpuBuffer;
use crate::cuda::kv_cache::{BlockTable, GpuKvCache};
use crate::values;

/// The most tiles of 16 by 16 numbers of a row's queries that fit into the registers of a warp.
const MAX_INDEXER_QUERY_TILES: usize = 32;
/// With fewer keys, a thread block would mostly read queries.
const MIN_INDEXER_KEYS_PER_THREAD_BLOCK: usize = 256;
/// The keys that a thread block takes at a time.
const INDEXER_KEYS_PER_STAGE: usize = 64;

impl GpuKvCache {
    /// Whether the tensor cores compute these scores, and correctly.
    pub(in crate::cuda) fn can_score_on_tensor_cores(
        &self,
        heads: usize,
        block_size: usize,
    ) -> bool {
        self.dtype != DType::F32
            && self.slot_len.is_multiple_of(4)
            && heads.div_ceil(16) * self.slot_len.div_ceil(16) <= MAX_INDEXER_QUERY_TILES
            && self.gpu.verify_tensor_cores(
                KernelCheckKey::Indexer([heads, self.slot_len], self.dtype, block_size),
                format_args!(
                    "the kernel index_keys, with {heads} heads of {},",
                    self.slot_len
                ),
                || self.check_scores(heads, block_size),
            )
    }

    /// Like [`GpuKvCache::score_portable`].
    pub(in crate::cuda) fn score_on_tensor_cores(
        &self,
        queries: &GpuBuffer,
        weights: &GpuBuffer,
        block_table: &BlockTable,
        scores: &GpuBuffer,
    ) {
        let max_keys = block_table.max_keys.max(1);
        let kernel = CudaKernel {
            name: "index_keys",
            files: &["indexer.cu"],
            threads: 128,
            defines: vec![
                ("IS_F16", (self.dtype == DType::F16).into()),
                ("HEADS", weights.bytes / 4 / block_table.rows),
                ("KEY_DIM", self.slot_len),
                ("BLOCK_SIZE", block_table.block_size),
            ],
        };
        let sm_count = self.gpu.library.hardware.sm_count;
        let launch = KernelLaunch {
            grid: [
                blocks_per_row(block_table.rows, max_keys, sm_count),
                block_table.rows,
            ],
            shared_bytes: 0,
            inputs: &[queries, weights, &self.buffer, &block_table.buffer].map(Some),
            outputs: &[Some(scores)],
            scalars: &[max_keys],
            may_start_early: true,
            ..KernelLaunch::default()
        };
        // SAFETY: the block table names only slots of this cache, and no row has more than `max_keys`.
        unsafe { kernel.launch(&self.gpu, launch) }
    }

    /// Compares with the portable kernel, which `self_test` has compared with the CPU.
    fn check_scores(&self, heads: usize, block_size: usize) -> Result<(), String> {
        let gpu = &self.gpu;
        let (kv_cache, block_table) = self.seeded_fixture(block_size);
        let numbers = |width, seed| {
            GpuBuffer::from_tensor(gpu.tensor(
                seeded_values(block_table.rows * width, seed),
                [block_table.rows, width],
            ))
        };
        let queries = numbers(heads * self.slot_len, 2);
        let weights = numbers(heads, 3);
        let [got, expected] = [Self::score_on_tensor_cores, Self::score_portable].map(|score| {
            let scores = numbers(block_table.max_keys, 4);
            score(&kv_cache, &queries, &weights, &block_table, &scores);
            values(gpu.wrap(scores, [block_table.rows, block_table.max_keys]))
        });
        compare(&got, &expected, self.tolerance())
    }
}

/// The thread blocks that share a row's keys. If they can, all blocks together fill their waves to 85 %.
fn blocks_per_row(rows: usize, max_keys: usize, sm_count: usize) -> usize {
    let enough = max_keys
        .div_ceil(MIN_INDEXER_KEYS_PER_THREAD_BLOCK)
        .min((8 * sm_count).div_ceil(rows));
    let is_balanced = |parts: &usize| {
        let blocks = parts * rows;
        100 * blocks >= 85 * blocks.next_multiple_of(sm_count)
    };
    (enough..=max_keys.div_ceil(INDEXER_KEYS_PER_STAGE))
        .find(is_balanced)
        .unwrap_or(enough)
}
