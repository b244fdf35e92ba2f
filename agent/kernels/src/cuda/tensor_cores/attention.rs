//! Paged FlashAttention on tensor cores, for GQA, MLA and sparse attention.
//!
//! A thread block takes a *tile*: the heads that share keys, for some consecutive rows of one sequence. So it reads
//! each key once for all of them. Chunks of keys go round-robin to a fixed number of *KV splits*, which are merged in
//! order. One block may do all KV splits of a tile. But a tile that is long, or that would leave SMs idle in the last
//! *wave* of blocks, is cut into pieces of one or more KV splits, and a second kernel merges them. Both give the same
//! bits. The GPU decides, so one CUDA graph serves every length.
//!
//! The main loop takes a *stage* of 16 or 32 keys. It masks only the stages in which a row ends, and rescales a row's
//! accumulators only when its largest logit has grown by much. Neither choice changes the bits of the tile's other
//! rows.
//!
//! Sources: Dao 2023, "FlashAttention-2"; Dao et al. 2023, "Flash-Decoding". Rescaling only when needed follows
//! FlashAttention-4.

mod check;
mod layout;

use burn::tensor::DType;

use self::layout::{
    FlashAttentionShape, FlashAttentionTiling, MAX_WARP_KEY_DIM, MAX_WARP_VALUE_DIM,
};
use super::{ASSUMED_SM_COUNT, CudaKernelSource};
use crate::cuda::attention::{AttentionShape, PriorKeysAttentionResult};
use crate::cuda::check::KernelCheckKey;
use crate::cuda::gpu::{GpuBuffer, grid};
use crate::cuda::kv_cache::{BlockTable, GpuKvCache};
use crate::gpu_counters;

/// How finely the tiles of a step are cut along their KV splits.
#[derive(Clone, Copy)]
struct KvSplitPolicy {
    /// A tile is long if it has more work than one of this many blocks should.
    target_blocks: usize,
    /// The blocks of a wave.
    wave_blocks: usize,
}

impl GpuKvCache {
    /// Whether the tensor cores compute this attention, and correctly.
    pub(in crate::cuda) fn can_use_flash(&self, shape: AttentionShape, block_size: usize) -> bool {
        let fits =
            shape.head_stride <= 4 * MAX_WARP_KEY_DIM && shape.value_dim <= 4 * MAX_WARP_VALUE_DIM;
        let is_aligned = shape.key_dim.is_multiple_of(8) && shape.value_dim.is_multiple_of(8);
        self.dtype != DType::F32
            && fits
            && is_aligned
            && self.gpu.verify_tensor_cores(
                KernelCheckKey::Attention(shape, self.dtype, block_size),
                format_args!("attention with {} heads of {}", shape.heads, shape.key_dim),
                || self.check_flash(shape, block_size),
            )
    }

    /// Like [`GpuKvCache::attend_portable`].
    pub(in crate::cuda) fn flash_attend(
        &self,
        shape: AttentionShape,
        scale: f32,
        queries: &GpuBuffer,
        block_table: &BlockTable,
        prior: Option<&PriorKeysAttentionResult>,
    ) -> (GpuBuffer, GpuBuffer) {
        let policy = KvSplitPolicy::fill_gpu(&shape.flash_tiling(block_table.block_size));
        self.flash_attend_with(policy, shape, scale, queries, block_table, prior)
    }

    fn flash_attend_with(
        &self,
        policy: KvSplitPolicy,
        shape: AttentionShape,
        scale: f32,
        queries: &GpuBuffer,
        block_table: &BlockTable,
        prior: Option<&PriorKeysAttentionResult>,
    ) -> (GpuBuffer, GpuBuffer) {
        let gpu = &self.gpu;
        let rows = block_table.rows;
        let tiling = shape.flash_tiling(block_table.block_size);
        let cache_defines = [
            ("HALF", usize::from(self.dtype == DType::F16)),
            ("VALUE", shape.value_offset),
            ("STRIDE", shape.head_stride),
        ];
        let source = |name, threads| CudaKernelSource {
            text: include_str!("attention.cu"),
            name,
            threads,
            defines: cache_defines
                .into_iter()
                .chain(tiling.constants())
                .collect(),
        };

        let partials = gpu.workspace();
        let partial_capacity = partials.bytes / (4 * shape.heads * (shape.value_dim / 2 + 8));
        let tasks_in = |blocks: usize| blocks.div_ceil(tiling.task_blocks);
        let target_tasks = tasks_in(policy.target_blocks);
        let kv_splits = block_table
            .max_keys
            .div_ceil(tiling.chunk_keys)
            .clamp(1, tiling.kv_splits);
        // Long tiles add fewer than `target_tasks` tasks, and filling the last wave adds at most a wave.
        let extra_tasks = (target_tasks + tasks_in(policy.wave_blocks)).min(rows * (kv_splits - 1));
        let tasks = gpu.alloc_growing(4 * (rows + extra_tasks));
        let partial_slots = gpu.empty(rows);
        let out = gpu.empty(rows * shape.heads * shape.value_dim);
        let lse = gpu.empty(rows * shape.heads);
        let prior_buffers = [
            prior.map(|prior| &prior.lse),
            prior.and_then(|prior| prior.values.as_ref()),
        ];
        let sizes = [
            rows,
            rows + extra_tasks,
            target_tasks,
            policy.wave_blocks,
            partial_capacity,
            prior_buffers[0].map_or(0, |lse| lse.bytes / 4),
            prior_buffers[1].is_some().into(),
            scale.to_bits() as usize,
        ];
        // Any buffer stands in for an absent one.
        let [prior_lse, prior_values] = prior_buffers.map(|buffer| buffer.unwrap_or(queries));
        let table = &block_table.buffer;
        block_table.record_reads(self.slot_len * self.dtype.size());
        gpu_counters::record_traffic(queries.bytes, out.bytes);
        // SAFETY: the block table names only slots of this cache, no row has more than `max_keys`, and `queries` has
        // its rows.
        unsafe {
            source("flash_plan", 256).launch(
                gpu,
                grid(1, 1, 1),
                &[table],
                &[&tasks, &partial_slots],
                &sizes,
            );
            source("flash_attend", tiling.threads()).launch(
                gpu,
                grid((rows + extra_tasks) * tiling.task_blocks, 1, 1),
                &[
                    queries,
                    &self.buffer,
                    table,
                    &tasks,
                    &partial_slots,
                    prior_lse,
                    prior_values,
                ],
                &[&partials, &out, &lse],
                &sizes,
            );
            if extra_tasks > 0 {
                source("flash_merge", 128).launch(
                    gpu,
                    grid(rows, shape.heads.div_ceil(4), shape.value_dim.div_ceil(64)),
                    &[&partials, table, &partial_slots, prior_lse, prior_values],
                    &[&out, &lse],
                    &sizes,
                );
            }
        }
        (out, lse)
    }
}

impl AttentionShape {
    fn flash_tiling(self, block_size: usize) -> FlashAttentionTiling {
        let sizes = FlashAttentionShape {
            heads: self.heads,
            kv_heads: self.kv_heads,
            key_dim: self.key_dim,
            value_dim: self.value_dim,
            kv_block_size: block_size,
        };
        FlashAttentionTiling::new(sizes, ASSUMED_SM_COUNT)
    }
}

impl KvSplitPolicy {
    const ONE_BLOCK_PER_TILE: Self = Self {
        target_blocks: 0,
        wave_blocks: 1,
    };
    const ONE_BLOCK_PER_KV_SPLIT: Self = Self {
        target_blocks: 1 << 20,
        wave_blocks: 1,
    };

    fn fill_gpu(tiling: &FlashAttentionTiling) -> Self {
        Self {
            target_blocks: ASSUMED_SM_COUNT * tiling.blocks_per_sm(),
            wave_blocks: ASSUMED_SM_COUNT,
        }
    }
}
