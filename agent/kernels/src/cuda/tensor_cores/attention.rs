//! Paged FlashAttention on tensor cores, for GQA, MLA and sparse attention.
//!
//! A thread block takes a *tile*: the heads that share keys, for some consecutive rows of one sequence. So it reads
//! each key once for all of them. Chunks of keys go round-robin to a fixed number of *KV splits*, which are merged in
//! order. One block may do all KV splits of a tile. But a tile that is long, or that would leave SMs idle in the last
//! *wave* of blocks, is cut into pieces of one or more KV splits, which are merged afterwards. Both give the same bits.
//! The GPU decides, once for all layers of a step, so one CUDA graph serves every length.
//!
//! The main loop takes a *stage* of keys. It masks only the stages in which a row ends, and rescales a row's
//! accumulators only when its largest logit has grown by much. Neither choice changes the bits of the tile's other
//! rows.
//!
//! Sources: Dao 2023, "FlashAttention-2"; Dao et al. 2023, "Flash-Decoding". Rescaling only when needed follows
//! FlashAttention-4.

mod check;
mod layout;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use burn::tensor::DType;

use self::layout::{AttentionPhase, FlashAttentionTiling, MAX_WARP_KEY_DIM, MAX_WARP_VALUE_DIM};
use super::{CudaKernel, KernelLaunch, element_type_id, float_bits};
use crate::cuda::attention::{AttentionShape, PriorKeysAttentionResult};
use crate::cuda::check::KernelCheckKey;
use crate::cuda::gpu::GpuBuffer;
use crate::cuda::kv_cache::{BlockTable, GpuKvCache};
use crate::{BLOCK_TOKENS, gpu_counters};

/// A step with more rows has a prompt.
const MAX_DECODE_ROWS: usize = 256;
const PLAN_THREADS: usize = 256;
/// The threads in a block of `flash_merge`. Each takes eight elements.
const MERGE_THREADS: usize = 64;

/// The plans that were made for a block table in the current step.
#[derive(Debug, Clone, Default)]
pub struct AttentionPlans(Arc<Mutex<Vec<AttentionPlan>>>);

/// The result of `flash_plan`; see `attention_splits.cu`.
#[derive(Debug, Clone)]
struct AttentionPlan {
    tiling: FlashAttentionTiling,
    policy: KvSplitPolicy,
    task_count: usize,
    tasks: GpuBuffer,
    partial_slots: GpuBuffer,
    counters: GpuBuffer,
}

/// How finely the tiles of a step are cut along their KV splits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KvSplitPolicy {
    FillGpu,
    /// The two extremes, for checks.
    OneBlockPerTile,
    OneBlockPerKvSplit,
}

/// What a call of attention computes, apart from its keys.
#[derive(Clone, Copy)]
struct FlashInputs<'a> {
    shape: AttentionShape,
    scale: f32,
    queries: &'a GpuBuffer,
    prior: Option<&'a PriorKeysAttentionResult>,
    output_dtype: DType,
}

impl AttentionPlans {
    /// Call it when the contents of the block table change, or a graph must record the planning.
    pub fn clear(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, Vec<AttentionPlan>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GpuKvCache {
    /// Whether the tensor cores compute this attention, and correctly.
    pub(in crate::cuda) fn can_use_flash(
        &self,
        shape: AttentionShape,
        block_table: &BlockTable,
    ) -> bool {
        self.can_use_flash_in(phase_of(block_table), shape, block_table.block_size)
    }

    /// Checks the tiles of long prompts, as their first use would.
    pub(crate) fn check_prefill(&self, shape: impl Into<AttentionShape>) {
        self.can_use_flash_in(AttentionPhase::Prefill, shape.into(), BLOCK_TOKENS);
    }

    fn can_use_flash_in(
        &self,
        phase: AttentionPhase,
        shape: AttentionShape,
        block_size: usize,
    ) -> bool {
        let fits =
            shape.head_stride <= 4 * MAX_WARP_KEY_DIM && shape.value_dim <= 4 * MAX_WARP_VALUE_DIM;
        let is_aligned = shape.key_dim.is_multiple_of(8) && shape.value_dim.is_multiple_of(8);
        self.dtype != DType::F32
            && fits
            && is_aligned
            && self.gpu.verify_tensor_cores(
                KernelCheckKey::Attention(
                    shape,
                    self.dtype,
                    block_size,
                    phase == AttentionPhase::Prefill,
                ),
                format_args!(
                    "the kernel flash_attend, with {} heads of {},",
                    shape.heads, shape.key_dim
                ),
                || self.check_flash(shape, block_size, phase),
            )
    }

    /// Like [`GpuKvCache::attend_portable`], with an output of `output_dtype`.
    pub(in crate::cuda) fn flash_attend(
        &self,
        shape: AttentionShape,
        scale: f32,
        queries: &GpuBuffer,
        block_table: &BlockTable,
        prior: Option<&PriorKeysAttentionResult>,
        output_dtype: DType,
    ) -> (GpuBuffer, GpuBuffer) {
        let inputs = FlashInputs {
            shape,
            scale,
            queries,
            prior,
            output_dtype,
        };
        self.flash_attend_with(
            phase_of(block_table),
            KvSplitPolicy::FillGpu,
            inputs,
            block_table,
        )
    }

    fn flash_attend_with(
        &self,
        phase: AttentionPhase,
        policy: KvSplitPolicy,
        inputs: FlashInputs<'_>,
        block_table: &BlockTable,
    ) -> (GpuBuffer, GpuBuffer) {
        let gpu = &self.gpu;
        let shape = inputs.shape;
        let rows = block_table.rows;
        let tiling = FlashAttentionTiling::new(shape, block_table.block_size, phase, &gpu.library);
        let mut plans = block_table.plans.lock();
        let known = plans
            .iter()
            .find(|plan| (plan.tiling, plan.policy) == (tiling, policy))
            .cloned();
        let was_planned = known.is_some();
        let plan = known.unwrap_or_else(|| {
            plans
                .push_mut(self.plan(shape, tiling, policy, block_table))
                .clone()
        });

        let out = gpu.empty(rows * shape.heads * shape.value_dim * inputs.output_dtype.size() / 4);
        let lse = gpu.empty(rows * shape.heads);
        let prior_lse = inputs.prior.map(|prior| &prior.lse);
        block_table.record_reads(self.slot_len * self.dtype.size());
        gpu_counters::record_traffic(inputs.queries.bytes, out.bytes);
        let workspace = gpu.workspace();
        let launch = KernelLaunch {
            grid: [plan.task_count * tiling.task_blocks(), 1],
            shared_bytes: tiling.shared_bytes(),
            inputs: &[
                Some(inputs.queries),
                Some(&self.buffer),
                Some(&block_table.buffer),
                Some(&plan.tasks),
                Some(&plan.partial_slots),
                prior_lse,
                inputs.prior.and_then(|prior| prior.values.as_ref()),
            ],
            outputs: &[
                Some(&plan.counters),
                Some(&workspace),
                Some(&out),
                Some(&lse),
            ],
            scalars: &[
                prior_lse.map_or(0, |lse| lse.bytes / 4),
                element_type_id(inputs.output_dtype),
                float_bits(inputs.scale),
            ],
            // It reads the plan without waiting.
            may_start_early: was_planned,
            ..KernelLaunch::default()
        };
        let merge = KernelLaunch {
            grid: [
                rows,
                (shape.heads * shape.value_dim).div_ceil(8 * MERGE_THREADS),
            ],
            shared_bytes: 0,
            may_start_early: true,
            ..launch
        };
        // SAFETY: the block table names only slots of this cache, no row has more than `max_keys`, and `queries` has
        // its rows.
        unsafe {
            let files = &[
                "wgmma.cu",
                "pipeline.cu",
                "attention_splits.cu",
                "attention.cu",
            ];
            self.kernel("flash_attend", files, tiling.threads(), &tiling)
                .launch(gpu, launch);
            if plan.task_count > rows && !tiling.merges_in_last_block() {
                self.kernel(
                    "flash_merge",
                    &["attention_splits.cu"],
                    MERGE_THREADS,
                    &tiling,
                )
                .launch(gpu, merge);
            }
        }
        (out, lse)
    }

    fn plan(
        &self,
        shape: AttentionShape,
        tiling: FlashAttentionTiling,
        policy: KvSplitPolicy,
        block_table: &BlockTable,
    ) -> AttentionPlan {
        let gpu = &self.gpu;
        let rows = block_table.rows;
        let sm_count = gpu.library.hardware.sm_count;
        // A tile is long if it has more work than one of the `target_blocks` should.
        let (target_blocks, wave_blocks) = match policy {
            KvSplitPolicy::FillGpu => (sm_count * tiling.blocks_per_sm, sm_count),
            KvSplitPolicy::OneBlockPerTile => (0, 1),
            KvSplitPolicy::OneBlockPerKvSplit => (1 << 20, 1),
        };
        let tasks_in = |blocks: usize| blocks.div_ceil(tiling.task_blocks());
        let target_tasks = tasks_in(target_blocks);
        let kv_splits = block_table
            .max_keys
            .div_ceil(tiling.chunk_keys)
            .clamp(1, tiling.kv_splits);
        // Long tiles add fewer than `target_tasks` tasks, and filling the last wave adds at most a wave.
        let task_count = rows + (target_tasks + tasks_in(wave_blocks)).min(rows * (kv_splits - 1));
        let partial_capacity =
            gpu.workspace().bytes / (4 * shape.heads * (shape.value_dim / 2 + 8));
        let plan = AttentionPlan {
            tiling,
            policy,
            task_count,
            tasks: gpu.alloc_growing(4 * task_count),
            partial_slots: gpu.empty(rows),
            counters: gpu.empty(rows * tiling.task_blocks()),
        };
        let launch = KernelLaunch {
            grid: [1, 1],
            shared_bytes: 0,
            inputs: &[Some(&block_table.buffer)],
            outputs: &[
                Some(&plan.tasks),
                Some(&plan.partial_slots),
                Some(&plan.counters),
            ],
            scalars: &[
                rows,
                task_count,
                target_tasks,
                wave_blocks,
                partial_capacity,
            ],
            may_start_early: false,
            ..KernelLaunch::default()
        };
        let kernel = self.kernel(
            "flash_plan",
            &["attention_splits.cu", "attention_plan.cu"],
            PLAN_THREADS,
            &tiling,
        );
        // SAFETY: the block table has its rows, and the kernel lists at most `task_count` tasks.
        unsafe { kernel.launch(gpu, launch) };
        plan
    }

    fn kernel(
        &self,
        name: &'static str,
        files: &'static [&'static str],
        threads: usize,
        tiling: &FlashAttentionTiling,
    ) -> CudaKernel {
        let operand = ("IS_F16", usize::from(self.dtype == DType::F16));
        CudaKernel {
            name,
            files,
            threads,
            defines: tiling.constants().into_iter().chain([operand]).collect(),
        }
    }
}

/// In sparse attention each row has its own list of keys, so rows cannot share a tile.
fn phase_of(block_table: &BlockTable) -> AttentionPhase {
    if block_table.rows > MAX_DECODE_ROWS && block_table.block_size > 1 {
        AttentionPhase::Prefill
    } else {
        AttentionPhase::Decode
    }
}
