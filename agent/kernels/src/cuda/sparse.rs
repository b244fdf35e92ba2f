//! The indexer of sparse attention: scores every key of a row, and selects the top k.
//!
//! The selection needs no sorting. It reads the scores at most four times to find the threshold (see `radix`), and
//! twice to write the list. Among equal scores the lowest position wins, as on the CPU.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::IndexerCandidateSpec;

use super::gpu::{Gpu, GpuBuffer, MIN_LOGIT, element_type, grid};
use super::kv_cache::{BlockTable, GpuKvCache, key_count, key_slot};
use super::nvidia::{claim_registers, converge};
use super::radix::{
    MEMORY_LOADS_IN_FLIGHT, bin_of_thread, block_broadcast, find_crossing, matches_prefix,
    open_bits_after_digit, sum_earlier_warps, warp_part_len,
};
use super::rows::{WARPS_PER_WIDE_BLOCK, share_warp_value};
use crate::gpu_counters;

/// The heads whose dot products with a key a thread computes at once.
const INDEXER_HEADS_PER_PASS: usize = 8;

/// The most thread blocks that score the keys of one row; enough to fill an A100.
const MAX_INDEXER_THREAD_BLOCKS: usize = 256;

impl GpuKvCache {
    /// Scores each key of each row: `Σ weight · relu(query · key)` over the heads. `queries` is `[rows, heads, dim]`
    /// and `weights` is `[rows, heads]`. Returns `[rows, max_keys]`, of which each row fills as many as it has keys.
    pub fn index_scores(
        &self,
        queries: Tensor<3>,
        weights: Tensor<2>,
        block_table: &BlockTable,
    ) -> Tensor<2> {
        let gpu = &self.gpu;
        let heads = queries.dims()[1];
        let max_keys = block_table.max_keys.max(1);
        let queries = GpuBuffer::from_tensor(queries);
        let scores = gpu.alloc_growing(block_table.rows * max_keys);
        block_table.record_reads(self.slot_len * self.dtype.size());
        gpu_counters::record_traffic(queries.bytes, 0);
        let weights = GpuBuffer::from_tensor(weights);
        if self.can_score_on_tensor_cores(heads, block_table.block_size) {
            self.score_on_tensor_cores(&queries, &weights, block_table, &scores)
        } else {
            self.score_portable(&queries, &weights, block_table, &scores)
        }
        let scores = gpu.wrap(scores, [block_table.rows, max_keys]);
        #[cfg(feature = "cuda-tests")]
        let scores = super::score_replay::replace_near_scores(
            gpu,
            crate::score_replay::TopKScorerKind::Indexer,
            scores,
        );
        scores
    }

    pub(super) fn score_portable(
        &self,
        queries: &GpuBuffer,
        weights: &GpuBuffer,
        block_table: &BlockTable,
        scores: &GpuBuffer,
    ) {
        let gpu = &self.gpu;
        let heads = weights.bytes / 4 / block_table.rows;
        let max_keys = block_table.max_keys.max(1);
        // SAFETY: the block table names only slots of this cache, and no row has more than `max_keys`.
        unsafe {
            score::launch_unchecked(
                &gpu.client,
                grid(
                    max_keys
                        .div_ceil(gpu.block_dim().x as usize)
                        .min(MAX_INDEXER_THREAD_BLOCKS),
                    block_table.rows,
                    1,
                ),
                gpu.block_dim(),
                if self.slot_len.is_multiple_of(4) {
                    4
                } else {
                    1
                },
                queries.arg(),
                weights.arg(),
                self.arg(),
                block_table.buffer.arg(),
                scores.arg(),
                heads,
                self.slot_len,
                max_keys,
                block_table.block_size,
                element_type(self.dtype),
            );
        }
    }
}

impl Gpu {
    /// Returns the `top_k` keys of each row with the largest scores, in the order of their positions.
    pub fn select_top_k(
        &self,
        scores: Tensor<2>,
        block_table: &BlockTable,
        top_k: usize,
    ) -> BlockTable {
        self.select_top_blocks(scores, block_table, top_k, 1)
    }

    /// [`crate::host::entries::candidate_entries`] for each row.
    pub fn select_candidates(
        &self,
        scores: Tensor<2>,
        block_table: &BlockTable,
        rule: IndexerCandidateSpec,
    ) -> BlockTable {
        let shape @ [rows, width] = scores.dims();
        let best = self.alloc_growing(rows * width);
        block_table.record_reads(8);
        rank_blocks::launch(
            &self.client,
            self.grid_over([
                rows,
                width.min(MAX_INDEXER_THREAD_BLOCKS * self.block_dim().x as usize),
            ]),
            self.block_dim(),
            GpuBuffer::from_tensor(scores).arg(),
            block_table.buffer.arg(),
            best.arg(),
            width,
            rule.block_size,
        );
        self.select_top_blocks(
            self.wrap(best, shape),
            block_table,
            rule.top_k_blocks,
            rule.block_size,
        )
    }

    /// The keys in a candidate block of `candidate_size` must have one score, and an incomplete block the best.
    fn select_top_blocks(
        &self,
        scores: Tensor<2>,
        block_table: &BlockTable,
        blocks: usize,
        candidate_size: usize,
    ) -> BlockTable {
        let count = blocks.min(block_table.max_keys.div_ceil(candidate_size)) * candidate_size;
        let width = scores.dims()[1];
        let max_keys = count.min(block_table.max_keys);
        let buffer = self.empty(block_table.rows * (2 + max_keys));
        block_table.record_reads(8);
        gpu_counters::record_traffic(0, buffer.bytes);
        choose::launch(
            &self.client,
            grid(block_table.rows, 1, 1),
            CubeDim::new_1d((WARPS_PER_WIDE_BLOCK * self.warp_size) as u32),
            GpuBuffer::from_tensor(scores).arg(),
            block_table.buffer.arg(),
            buffer.arg(),
            width,
            max_keys,
            count,
            candidate_size,
            block_table.block_size,
            self.warp_size,
        );
        BlockTable::new(buffer, block_table.rows, 1, max_keys)
    }
}

#[cube(launch_unchecked)]
fn score<C: Float, V: Size>(
    queries: &[Vector<f32, V>],
    weights: &[f32],
    cache: &[Vector<C, V>],
    table: &[u32],
    scores: &mut [f32],
    heads: usize,
    width: usize,
    max_keys: usize,
    #[comptime] block_size: usize,
    #[define(C)] _type: ElemType,
) {
    claim_registers();
    let row = CUBE_POS_Y as usize;
    let vectors = width / V::value();
    let threads = (CUBE_COUNT_X * CUBE_DIM) as usize;
    for key in range_stepped(ABSOLUTE_POS_X as usize, key_count(table, row), threads) {
        let start = key_slot(table, row, key, block_size) * vectors;
        let mut score = 0.0f32;
        for first in range_stepped(0usize, heads, INDEXER_HEADS_PER_PASS) {
            let mut products = Array::<f32>::new(INDEXER_HEADS_PER_PASS);
            #[unroll]
            for h in 0..INDEXER_HEADS_PER_PASS {
                products[h] = 0.0;
            }
            for vector in 0..vectors {
                let elements = Vector::<f32, V>::cast_from(cache[start + vector]);
                #[unroll]
                for h in 0..INDEXER_HEADS_PER_PASS {
                    let query =
                        queries[(row * heads + (first + h).min(heads - 1)) * vectors + vector];
                    #[unroll]
                    for k in 0..V::value() {
                        products[h] = fma(query.extract(k), elements.extract(k), products[h]);
                    }
                }
            }
            #[unroll]
            for h in 0..INDEXER_HEADS_PER_PASS {
                if first + h < heads {
                    score = fma(
                        weights[row * heads + first + h],
                        products[h].max(0.0),
                        score,
                    );
                }
            }
        }
        scores[row * max_keys + key] = score;
    }
}

/// Gives each key the best score in its block, and those of the newest block the best of all.
#[cube(launch)]
fn rank_blocks(
    scores: &[f32],
    table: &[u32],
    best: &mut [f32],
    width: usize,
    candidate_size: usize,
) {
    let row = CUBE_POS_Y as usize;
    let count = key_count(table, row);
    let threads = (CUBE_COUNT_X * CUBE_DIM) as usize;
    for key in range_stepped(ABSOLUTE_POS_X as usize, count, threads) {
        let first = key / candidate_size * candidate_size;
        let mut score = -MIN_LOGIT.runtime();
        if first + candidate_size < count {
            score = MIN_LOGIT;
            for other in key..key + candidate_size {
                score = score.max(scores[row * width + first + other % candidate_size]);
            }
        }
        best[row * width + key] = score;
    }
}

/// Writes the block table of the selected keys. Counts are floats, which are exact up to 16 million.
#[cube(launch)]
fn choose(
    scores: &[f32],
    table: &[u32],
    selected: &mut [u32],
    width: usize,
    max_keys: usize,
    capacity: usize,
    candidate_size: usize,
    #[comptime] block_size: usize,
    #[comptime] warp_size: usize,
) {
    claim_registers();
    let mut shared = Shared::<[f32]>::new_slice(WARPS_PER_WIDE_BLOCK);
    let row = CUBE_POS_X as usize;
    let count = key_count(table, row);
    let top_k = count.min(capacity - (candidate_size - count % candidate_size) % candidate_size);
    let list = 2 * CUBE_COUNT_X as usize + row * max_keys;
    if UNIT_POS == 0 {
        selected[2 * row] = top_k as u32;
        selected[2 * row + 1] = list as u32;
    }

    let (threshold, ties) =
        find_threshold(scores, row * width, count, top_k, &mut shared, warp_size);

    // Each warp lists a part of the keys. First it counts them, for the offsets of the later warps.
    let length = warp_part_len(count);
    let (begin, lane) = (
        UNIT_POS as usize / warp_size * length,
        UNIT_POS as usize % warp_size,
    );
    let end = (begin + length).min(count);
    let mut above = 0.0f32;
    let mut tied = 0.0f32;
    for key in range_stepped(begin + lane, end, warp_size) {
        let score_bits = ordered_bits(scores[row * width + key]);
        above += f32::cast_from(score_bits > threshold);
        tied += f32::cast_from(score_bits == threshold);
    }
    converge();
    let (warp_above, warp_tied) = (plane_sum(above), plane_sum(tied));
    share_warp_value(warp_above, &mut shared, warp_size);
    above = sum_earlier_warps(&shared, warp_size);
    share_warp_value(warp_tied, &mut shared, warp_size);
    tied = sum_earlier_warps(&shared, warp_size);

    for first in range_stepped(begin, end, warp_size) {
        let key = first + lane;
        let score_bits = ordered_bits(scores[row * width + key.min(end - 1)]);
        let (is_above, is_tied) = (
            key < end && score_bits > threshold,
            key < end && score_bits == threshold,
        );
        let (lane_above, lane_tied) = (f32::cast_from(is_above), f32::cast_from(is_tied));
        converge();
        let earlier_above = above + plane_exclusive_sum(lane_above);
        let earlier_tied = tied + plane_exclusive_sum(lane_tied);
        above += plane_sum(lane_above);
        tied += plane_sum(lane_tied);
        if is_above || (is_tied && earlier_tied < ties) {
            let offset = (earlier_above + earlier_tied.min(ties)) as usize;
            selected[list + offset] = key_slot(table, row, key, block_size) as u32;
        }
    }
}

/// Returns the [`ordered_bits`] above which all scores are selected, and how many ties with these bits are selected
/// too.
#[cube]
fn find_threshold(
    scores: &[f32],
    start: usize,
    count: usize,
    top_k: usize,
    shared: &mut [f32],
    #[comptime] warp_size: usize,
) -> (u32, f32) {
    let bins = Shared::<[Atomic<u32>]>::new_slice(comptime!(WARPS_PER_WIDE_BLOCK * warp_size));
    let (bin, step) = (bin_of_thread(UNIT_POS) as usize, CUBE_DIM as usize);
    bins[bin].store(0u32);
    sync_cube();

    let mut threshold = 0u32;
    let mut remaining = top_k as f32;
    let mut open_bits = select(top_k < count, 32u32, 0u32);
    while open_bits > 0u32 {
        let shift = open_bits_after_digit(open_bits, warp_size);
        for first in range_stepped(UNIT_POS as usize, count, MEMORY_LOADS_IN_FLIGHT * step) {
            let mut loaded = Array::<f32>::new(MEMORY_LOADS_IN_FLIGHT);
            #[unroll]
            for load in 0..MEMORY_LOADS_IN_FLIGHT {
                loaded[load] = 0.0;
                if first + load * step < count {
                    loaded[load] = scores[start + first + load * step];
                }
            }
            #[unroll]
            for load in 0..MEMORY_LOADS_IN_FLIGHT {
                let score_bits = ordered_bits(loaded[load]);
                if first + load * step < count && matches_prefix(score_bits, threshold, open_bits) {
                    bins[((score_bits - threshold) >> shift) as usize].fetch_add(1u32);
                }
            }
        }
        sync_cube();
        let members = f32::cast_from(bins[bin].exchange(0u32));
        let (thread, before) = find_crossing(members, remaining, shared, warp_size);
        threshold += bin_of_thread(thread) << shift;
        remaining -= before;
        // If the whole bin is selected, the other digits do not matter.
        open_bits = select(
            block_broadcast(members, thread, shared) > remaining,
            shift,
            0u32,
        );
    }
    (threshold, remaining)
}

/// Bits that have the order of the scores, and are never 0. Both zeros are equal, and NaN is last.
#[cube]
fn ordered_bits(score: f32) -> u32 {
    let bits = u32::reinterpret(select(score > MIN_LOGIT, score, MIN_LOGIT));
    select(bits > 0x8000_0000, bits ^ 0xffff_ffff, bits | 0x8000_0000)
}
