//! Paged attention: the portable kernel for GQA, MLA and sparse attention, in prefill and in decode.
//!
//! A warp takes a few heads of one row, and reads its keys in tiles: first each thread scores one key, then each
//! accumulates some columns of the tile's values. The tiles go round-robin to [`PORTABLE_ATTENTION_KV_SPLITS`] partial softmaxes, which
//! are merged in order. With few rows, each KV split has its own warp and a second kernel merges them; with many, one
//! warp does it all. Both give the same bits.
//!
//! Sources: Milakov and Gimelshein 2018 (online softmax); Dao et al. 2023 (Flash-Decoding).

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;

use super::gpu::{GpuBuffer, MIN_LOGIT, WARPS_PER_BLOCK, element_type, grid};
use super::kv_cache::{BlockTable, GpuKvCache, key_count, key_slot};
use super::nvidia::{claim_registers, converge};
use super::step::GpuAttentionMetadata;
use crate::{GqaShape, Linear, LinearInput, MlaShape, QkNorms, gpu_counters};

/// Enough to give each SM of an A100 several warps, with one row and 32 heads.
const PORTABLE_ATTENTION_KV_SPLITS: usize = 32;

/// With more partial results than this, there are enough rows to fill the GPU without KV splits.
const MAX_KV_SPLIT_PARTIAL_RESULT_BYTES: usize = 32 << 20;

/// With more heads than this in a step, a warp takes several, which share each key that it reads.
const ONE_WARP_PER_HEAD_MAX_STEP_HEADS: usize = 128;

/// The most accumulators that a thread keeps. More would not fit into its registers twice.
const MAX_ATTENTION_THREAD_ACCUMULATORS: usize = 32;

/// The result of attention over earlier keys, or the sinks. It is merged as if it were one more key.
pub struct PriorKeysAttentionResult {
    /// The log-sum-exp of its logits: `[rows, heads]`, or `[heads]` for all rows.
    pub(super) lse: GpuBuffer,
    /// `[rows, heads, value_dim]`; `None` stands for zeros.
    pub(super) values: Option<GpuBuffer>,
}

/// The heads of GQA or MLA, and where their keys and values lie in a slot of the KV cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AttentionShape {
    pub(super) heads: usize,
    pub(super) kv_heads: usize,
    /// The elements of a key, and of a value.
    pub(super) key_dim: usize,
    pub(super) value_dim: usize,
    /// Where the value begins within a KV head, and the elements of a whole KV head.
    pub(super) value_offset: usize,
    pub(super) head_stride: usize,
}

/// The compile-time parameters of the portable kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct AttentionKernelConfig {
    shape: AttentionShape,
    warp_size: usize,
    block_size: usize,
    heads_per_warp: usize,
    /// The elements of a vector, and the vectors of a value that each thread accumulates.
    vector_size: usize,
    thread_vectors: usize,
    splits_kv: bool,
}

impl GpuKvCache {
    /// See [`crate::DeviceOps::attend_gqa`].
    pub fn attend_gqa(
        &mut self,
        gqa: GqaShape,
        norms: Option<&QkNorms>,
        qkv: Tensor<2>,
        metadata: &GpuAttentionMetadata,
    ) -> Tensor<2> {
        let queries = self.rope_and_store(gqa, norms, qkv, metadata);
        self.attend_cached(gqa, &queries, &metadata.block_table, DType::F32)
    }

    /// See [`crate::DeviceOps::project_and_attend_gqa`].
    pub fn project_and_attend(
        &mut self,
        gqa: GqaShape,
        qkv: &Linear,
        norms: Option<&QkNorms>,
        x: LinearInput,
        metadata: &GpuAttentionMetadata,
        output_dtype: DType,
    ) -> Tensor<2> {
        let queries = match (qkv, norms) {
            (Linear::Gpu(qkv), None) => qkv.project_and_store(x, gqa, self, metadata),
            _ => self.rope_and_store(gqa, norms, qkv.forward(x), metadata),
        };
        self.attend_cached(gqa, &queries, &metadata.block_table, output_dtype)
    }

    /// Attends `queries`, `[rows, heads, head_dim]`, to any cached keys. Returns `[rows, heads * head_dim]`, in
    /// `output_dtype` or f32.
    pub(super) fn attend_cached(
        &self,
        gqa: GqaShape,
        queries: &GpuBuffer,
        block_table: &BlockTable,
        output_dtype: DType,
    ) -> Tensor<2> {
        self.attend_as(gqa.into(), gqa.scale, queries, block_table, output_dtype)
            .flatten(1, 2)
    }

    /// Attends `queries`, `[rows, heads, key_dim]`, to cached rows whose first `value_dim` elements are the values.
    /// Returns `[rows, heads, value_dim]`.
    pub fn attend_mla(
        &self,
        shape: MlaShape,
        queries: Tensor<3>,
        block_table: &BlockTable,
    ) -> Tensor<3> {
        self.attend_mla_as(shape, queries, block_table, DType::F32)
    }

    /// Like [`GpuKvCache::attend_mla`], with a result in `output_dtype` or f32.
    pub(super) fn attend_mla_as(
        &self,
        shape: MlaShape,
        queries: Tensor<3>,
        block_table: &BlockTable,
        output_dtype: DType,
    ) -> Tensor<3> {
        let queries = GpuBuffer::from_tensor(queries);
        self.attend_as(
            shape.into(),
            shape.scale,
            &queries,
            block_table,
            output_dtype,
        )
    }

    /// Like [`GpuKvCache::attend_mla`], with one softmax over the keys in several caches. `sinks`, `[heads]`, are
    /// further logits that only enlarge its denominator.
    pub fn attend_with_sinks(
        shape: MlaShape,
        queries: Tensor<3>,
        sinks: Tensor<1>,
        sources: &[(&Self, BlockTable)],
    ) -> Tensor<3> {
        let rows = queries.dims()[0];
        let queries = GpuBuffer::from_tensor(queries);
        let mut prior = PriorKeysAttentionResult {
            lse: GpuBuffer::from_tensor(sinks),
            values: None,
        };
        for (kv_cache, block_table) in sources {
            let (out, lse, _) = kv_cache.attend(
                shape.into(),
                shape.scale,
                &queries,
                block_table,
                Some(&prior),
                DType::F32,
            );
            prior = PriorKeysAttentionResult {
                lse,
                values: Some(out),
            };
        }
        let out = prior.values.expect("there is a source");
        sources[0]
            .0
            .gpu
            .wrap(out, [rows, shape.heads, shape.value_dim])
    }

    fn attend_as(
        &self,
        shape: AttentionShape,
        scale: f32,
        queries: &GpuBuffer,
        block_table: &BlockTable,
        output_dtype: DType,
    ) -> Tensor<3> {
        let (out, _, dtype) = self.attend(shape, scale, queries, block_table, None, output_dtype);
        self.gpu
            .wrap_as(out, [block_table.rows, shape.heads, shape.value_dim], dtype)
    }

    /// Returns the output, the log-sum-exp (LSE) of each softmax, and the output's type: `output_dtype` or f32.
    fn attend(
        &self,
        shape: AttentionShape,
        scale: f32,
        queries: &GpuBuffer,
        block_table: &BlockTable,
        prior: Option<&PriorKeysAttentionResult>,
        output_dtype: DType,
    ) -> (GpuBuffer, GpuBuffer, DType) {
        if self.can_use_flash(shape, block_table) {
            let (out, lse) =
                self.flash_attend(shape, scale, queries, block_table, prior, output_dtype);
            (out, lse, output_dtype)
        } else {
            let (out, lse) = self.attend_portable(shape, scale, queries, block_table, prior);
            (out, lse, DType::F32)
        }
    }

    pub(super) fn attend_portable(
        &self,
        shape: AttentionShape,
        scale: f32,
        queries: &GpuBuffer,
        block_table: &BlockTable,
        prior: Option<&PriorKeysAttentionResult>,
    ) -> (GpuBuffer, GpuBuffer) {
        let gpu = &self.gpu;
        let total_heads = block_table.rows * shape.heads;
        let config = AttentionKernelConfig::new(shape, block_table, gpu.warp_size);
        let out = gpu.empty(total_heads * shape.value_dim);
        let lse = gpu.empty(total_heads);
        let (splits, partials) = if config.splits_kv {
            (
                PORTABLE_ATTENTION_KV_SPLITS,
                gpu.empty(total_heads * PORTABLE_ATTENTION_KV_SPLITS * (shape.value_dim + 2)),
            )
        } else {
            (1, out.clone())
        };
        let prior_lse = || prior.map(|prior| prior.lse.arg()).into();
        let prior_values = || {
            prior
                .and_then(|prior| Some(prior.values.as_ref()?.arg()))
                .into()
        };

        block_table.record_reads(self.slot_len * self.dtype.size());
        gpu_counters::record_traffic(queries.bytes, partials.bytes);
        // SAFETY: the block table names only slots of this cache, and `queries` has its rows.
        unsafe {
            attend::launch_unchecked(
                &gpu.client,
                grid(
                    (shape.heads / config.heads_per_warp * splits).div_ceil(WARPS_PER_BLOCK),
                    block_table.rows,
                    1,
                ),
                gpu.block_dim(),
                config.vector_size,
                queries.arg(),
                self.arg(),
                block_table.buffer.arg(),
                prior_lse(),
                prior_values(),
                partials.arg(),
                lse.arg(),
                scale,
                config,
                element_type(self.dtype),
            );
        }
        if config.splits_kv {
            gpu_counters::record_traffic(partials.bytes, out.bytes);
            merge::launch(
                &gpu.client,
                grid(shape.heads, block_table.rows, 1),
                gpu.block_dim(),
                partials.arg(),
                block_table.buffer.arg(),
                prior_lse(),
                prior_values(),
                out.arg(),
                lse.arg(),
                shape.value_dim,
                gpu.warp_size,
            );
        }
        (out, lse)
    }
}

/// The fewest rows that are computed without KV splits, and the fewest with several heads in a warp.
pub fn row_thresholds(heads: usize, value_dim: usize) -> [usize; 2] {
    [
        MAX_KV_SPLIT_PARTIAL_RESULT_BYTES / (4 * PORTABLE_ATTENTION_KV_SPLITS * (value_dim + 2)),
        ONE_WARP_PER_HEAD_MAX_STEP_HEADS,
    ]
    .map(|limit| limit / heads + 1)
}

impl From<GqaShape> for AttentionShape {
    fn from(gqa: GqaShape) -> Self {
        Self {
            heads: gqa.heads,
            kv_heads: gqa.kv_heads,
            key_dim: gqa.head_dim,
            value_dim: gqa.head_dim,
            value_offset: gqa.head_dim,
            head_stride: 2 * gqa.head_dim,
        }
    }
}

impl From<MlaShape> for AttentionShape {
    fn from(mla: MlaShape) -> Self {
        Self {
            heads: mla.heads,
            kv_heads: 1,
            key_dim: mla.key_dim,
            value_dim: mla.value_dim,
            value_offset: 0,
            head_stride: mla.key_dim,
        }
    }
}

impl AttentionKernelConfig {
    fn new(shape: AttentionShape, block_table: &BlockTable, warp_size: usize) -> Self {
        let [min_unsplit_rows, min_tiled_rows] = row_thresholds(shape.heads, shape.value_dim);
        let is_aligned = shape.key_dim.is_multiple_of(4) && shape.value_dim.is_multiple_of(4);
        let vector_size = if is_aligned { 4 } else { 1 };
        let thread_vectors = shape.value_dim.div_ceil(vector_size * warp_size);
        let max_heads = if block_table.rows < min_tiled_rows {
            1
        } else {
            (MAX_ATTENTION_THREAD_ACCUMULATORS / (thread_vectors * vector_size)).clamp(1, 8)
        };
        let group_size = shape.heads / shape.kv_heads;
        Self {
            shape,
            warp_size,
            block_size: block_table.block_size,
            heads_per_warp: (1..=max_heads)
                .rfind(|tile| group_size.is_multiple_of(*tile))
                .unwrap_or(1),
            vector_size,
            thread_vectors,
            splits_kv: block_table.rows < min_unsplit_rows,
        }
    }
}

/// The state of an online softmax over some keys, for each head of a warp.
#[derive(CubeType)]
struct OnlineSoftmax {
    /// The largest logit, to which the other two refer.
    max_logit: Array<f32>,
    /// The sum of the weights.
    weight_sum: Array<f32>,
    /// The weighted sums of this thread's columns, `[heads_per_warp, thread_vectors, vector_size]`.
    accumulators: Array<f32>,
}

#[cube]
impl OnlineSoftmax {
    fn new(#[comptime] config: AttentionKernelConfig) -> OnlineSoftmax {
        let count = comptime!(config.heads_per_warp * config.thread_vectors * config.vector_size);
        let mut state = OnlineSoftmax {
            max_logit: Array::new(config.heads_per_warp),
            weight_sum: Array::new(config.heads_per_warp),
            accumulators: Array::new(count),
        };
        #[unroll]
        for h in 0..config.heads_per_warp {
            state.max_logit[h] = MIN_LOGIT;
            state.weight_sum[h] = 0.0;
        }
        #[unroll]
        for i in 0..count {
            state.accumulators[i] = 0.0;
        }
        state
    }
}

/// Writes to `out`: the result, or `[rows, heads, PORTABLE_ATTENTION_KV_SPLITS, value_dim + 2]` for [`merge`].
#[cube(launch_unchecked)]
fn attend<C: Float, V: Size>(
    queries: &[Vector<f32, V>],
    cache: &[Vector<C, V>],
    table: &[u32],
    prior_lse: ComptimeOption<&[f32]>,
    prior_values: ComptimeOption<&[f32]>,
    out: &mut [f32],
    lse: &mut [f32],
    scale: f32,
    #[comptime] config: AttentionKernelConfig,
    #[define(C)] _type: ElemType,
) {
    claim_registers();
    let shape = config.shape;
    let head_accumulators = comptime!(config.thread_vectors * config.vector_size);
    let tiles = comptime!(shape.heads / config.heads_per_warp);
    let row = CUBE_POS_Y as usize;
    let warp = ABSOLUTE_POS_X as usize / config.warp_size;
    let first_head = row * shape.heads + warp % tiles * config.heads_per_warp;
    let splits = key_count(table, row)
        .div_ceil(config.warp_size)
        .min(PORTABLE_ATTENTION_KV_SPLITS);

    if config.splits_kv {
        let split = warp / tiles;
        if split < splits {
            let partial = attend_kv_split(queries, cache, table, first_head, split, scale, config);
            #[unroll]
            for h in 0..config.heads_per_warp {
                let start = ((first_head + h) * PORTABLE_ATTENTION_KV_SPLITS + split)
                    * (shape.value_dim + 2);
                out[start + shape.value_dim] = partial.max_logit[h];
                out[start + shape.value_dim + 1] = partial.weight_sum[h];
                #[unroll]
                for i in 0..head_accumulators {
                    if accumulator_column(i, config) < shape.value_dim {
                        out[start + accumulator_column(i, config)] =
                            partial.accumulators[h * head_accumulators + i];
                    }
                }
            }
        }
    } else if warp < tiles {
        let mut merged = OnlineSoftmax::new(config);
        #[unroll]
        for h in 0..config.heads_per_warp {
            let (max_logit, weight_sum) = prior_weight(prior_lse, first_head + h);
            merged.max_logit[h] = max_logit;
            merged.weight_sum[h] = weight_sum;
            #[unroll]
            for i in 0..head_accumulators {
                let at = (first_head + h) * shape.value_dim
                    + accumulator_column(i, config).min(shape.value_dim - 1);
                merged.accumulators[h * head_accumulators + i] = prior_value(prior_values, at);
            }
        }
        for split in 0..splits {
            let partial = attend_kv_split(queries, cache, table, first_head, split, scale, config);
            #[unroll]
            for h in 0..config.heads_per_warp {
                let (max_logit, old_scale, new_scale) =
                    rescale_factors(merged.max_logit[h], partial.max_logit[h]);
                merged.max_logit[h] = max_logit;
                merged.weight_sum[h] = fma(
                    partial.weight_sum[h],
                    new_scale,
                    merged.weight_sum[h] * old_scale,
                );
                #[unroll]
                for i in h * head_accumulators..(h + 1) * head_accumulators {
                    merged.accumulators[i] = fma(
                        partial.accumulators[i],
                        new_scale,
                        merged.accumulators[i] * old_scale,
                    );
                }
            }
        }
        #[unroll]
        for h in 0..config.heads_per_warp {
            lse[first_head + h] = merged.max_logit[h] + merged.weight_sum[h].ln();
            #[unroll]
            for i in 0..head_accumulators {
                if accumulator_column(i, config) < shape.value_dim {
                    out[(first_head + h) * shape.value_dim + accumulator_column(i, config)] =
                        normalize_output(
                            merged.accumulators[h * head_accumulators + i],
                            merged.weight_sum[h],
                        );
                }
            }
        }
    }
}

/// Computes one KV split for a warp's heads. `first_head` counts the heads of all earlier rows too.
#[cube]
fn attend_kv_split<C: Float, V: Size>(
    queries: &[Vector<f32, V>],
    cache: &[Vector<C, V>],
    table: &[u32],
    first_head: usize,
    split: usize,
    scale: f32,
    #[comptime] config: AttentionKernelConfig,
) -> OnlineSoftmax {
    let shape = config.shape;
    let size = config.vector_size;
    let head_accumulators = comptime!(config.thread_vectors * size);
    let lane = UNIT_POS as usize % config.warp_size;
    let row = first_head / shape.heads;
    let kv_head = first_head % shape.heads / comptime!(shape.heads / shape.kv_heads);
    let count = key_count(table, row);
    let mut partial = OnlineSoftmax::new(config);

    for begin in range_stepped(
        split * config.warp_size,
        count,
        PORTABLE_ATTENTION_KV_SPLITS * config.warp_size,
    ) {
        let slot = key_slot(table, row, (begin + lane).min(count - 1), config.block_size);
        let key = (slot * shape.kv_heads + kv_head) * comptime!(shape.head_stride / size);
        let mut weights = Array::<f32>::new(config.heads_per_warp);
        #[unroll]
        for h in 0..config.heads_per_warp {
            weights[h] = 0.0;
        }
        for vector in 0..comptime!(shape.key_dim / size) {
            let elements = Vector::<f32, V>::cast_from(cache[key + vector]);
            #[unroll]
            for h in 0..config.heads_per_warp {
                let query = queries[(first_head + h) * comptime!(shape.key_dim / size) + vector];
                #[unroll]
                for k in 0..size {
                    weights[h] = fma(query.extract(k), elements.extract(k), weights[h]);
                }
            }
        }

        #[unroll]
        for h in 0..config.heads_per_warp {
            converge();
            let logit = select(begin + lane < count, weights[h] * scale, MIN_LOGIT);
            let (max_logit, old_scale, _) = rescale_factors(partial.max_logit[h], plane_max(logit));
            weights[h] = (logit - max_logit).exp();
            partial.max_logit[h] = max_logit;
            partial.weight_sum[h] = fma(partial.weight_sum[h], old_scale, plane_sum(weights[h]));
            #[unroll]
            for i in h * head_accumulators..(h + 1) * head_accumulators {
                partial.accumulators[i] *= old_scale;
            }
        }

        converge();
        // Threads beyond the last key repeat it with a weight of 0.
        for source_lane in 0..config.warp_size {
            let value = plane_shuffle(key as u32, source_lane as u32) as usize
                + comptime!(shape.value_offset / size);
            let mut key_weights = Array::<f32>::new(config.heads_per_warp);
            #[unroll]
            for h in 0..config.heads_per_warp {
                key_weights[h] = plane_shuffle(weights[h], source_lane as u32);
            }
            #[unroll]
            for v in 0..config.thread_vectors {
                let vector =
                    (v * config.warp_size + lane).min(comptime!(shape.value_dim / size - 1));
                let elements = Vector::<f32, V>::cast_from(cache[value + vector]);
                #[unroll]
                for h in 0..config.heads_per_warp {
                    #[unroll]
                    for k in 0..size {
                        let i = h * head_accumulators + v * size + k;
                        partial.accumulators[i] =
                            fma(key_weights[h], elements.extract(k), partial.accumulators[i]);
                    }
                }
            }
        }
    }
    partial
}

/// Merges the KV splits. A thread block takes one head of one row.
#[cube(launch)]
fn merge(
    partials: &[f32],
    table: &[u32],
    prior_lse: ComptimeOption<&[f32]>,
    prior_values: ComptimeOption<&[f32]>,
    out: &mut [f32],
    lse: &mut [f32],
    value_dim: usize,
    #[comptime] warp_size: usize,
) {
    let head = CUBE_POS;
    let splits = key_count(table, CUBE_POS_Y as usize)
        .div_ceil(warp_size)
        .min(PORTABLE_ATTENTION_KV_SPLITS);
    for column in range_stepped(UNIT_POS as usize, value_dim, CUBE_DIM as usize) {
        let prior = prior_weight(prior_lse, head);
        let mut max_logit = prior.0;
        let mut weight_sum = prior.1;
        let mut sum = prior_value(prior_values, head * value_dim + column);
        for split in 0..splits {
            let start = (head * PORTABLE_ATTENTION_KV_SPLITS + split) * (value_dim + 2);
            let (new_max, old_scale, new_scale) =
                rescale_factors(max_logit, partials[start + value_dim]);
            max_logit = new_max;
            weight_sum = fma(
                partials[start + value_dim + 1],
                new_scale,
                weight_sum * old_scale,
            );
            sum = fma(partials[start + column], new_scale, sum * old_scale);
        }
        out[head * value_dim + column] = normalize_output(sum, weight_sum);
        if column == 0 {
            lse[head] = max_logit + weight_sum.ln();
        }
    }
}

/// The column of a value that a thread's `i`th accumulator belongs to.
#[cube]
fn accumulator_column(#[comptime] i: usize, #[comptime] config: AttentionKernelConfig) -> usize {
    let vector =
        comptime!(i / config.vector_size * config.warp_size) + UNIT_POS as usize % config.warp_size;
    vector * config.vector_size + comptime!(i % config.vector_size)
}

/// The larger of two maximum logits, and the factors that rescale the sums of each to it.
#[cube]
fn rescale_factors(old: f32, new: f32) -> (f32, f32, f32) {
    let max_logit = old.max(new);
    (max_logit, (old - max_logit).exp(), (new - max_logit).exp())
}

/// Divides by the softmax's denominator. A row without keys gets zeros.
#[cube]
fn normalize_output(sum: f32, weight_sum: f32) -> f32 {
    select(weight_sum == 0.0, 0.0, sum / weight_sum)
}

/// The largest logit and the sum of the weights before the first key.
#[cube]
fn prior_weight(lse: ComptimeOption<&[f32]>, head: usize) -> (f32, f32) {
    let mut max_logit = MIN_LOGIT.runtime();
    let mut weight_sum = 0.0f32;
    #[comptime]
    if let ComptimeOption::Some(lse) = lse {
        max_logit = lse[head % lse.len()];
        weight_sum = 1.0;
    }
    (max_logit, weight_sum)
}

#[cube]
fn prior_value(values: ComptimeOption<&[f32]>, at: usize) -> f32 {
    let mut value = 0.0f32;
    #[comptime]
    if let ComptimeOption::Some(values) = values {
        value = values[at];
    }
    value
}
