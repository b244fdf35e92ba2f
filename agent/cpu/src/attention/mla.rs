//! Multi-head latent attention (MLA) over a paged KV cache, `[blocks, BLOCK_TOKENS, key_dim]`. The row of a position is
//! the key of all heads, and its first `value_dim` elements are their value.
//!
//! A context is cut into KV splits at fixed positions. Each has its own softmax, and their results are merged from
//! first to last. So threads can share the context of a single token, and the bits do not depend on whether they do.
//! Source: Dao et al. 2023, "Flash-Decoding for long-context inference".

mod kv_split;

use super::shared_keys::{
    ATTENTION_VALUE_VECTORS_PER_PASS, ValueBandAccumulators, ZERO_VECTOR, mul_scalar, pack_queries,
    write_normalized,
};
use super::{BLOCK_TOKENS, KvElement, SequenceSpan, span_indexes, store_row};
use crate::isa::{F32Lanes, Isa, LANES, Simd, dispatch};
use crate::memory::{CacheAlignedF32Lanes, ScratchBuffer};
use crate::pool::{self, DisjointSlice};
use crate::rows::exp;
use crate::scaling::ProfileSection;
use kv_split::{MAX_QUERY_TILES_PER_GROUP, MLA_KV_SPLIT_TOKENS, MlaKvSplit};

/// With this many tasks for each thread, little time is lost in waiting for the last one.
const TASKS_PER_THREAD: usize = 8;

/// Long tile groups are batched until they have this many KV splits for each thread. The limit bounds the memory for
/// partial results.
const BATCH_KV_SPLITS_PER_THREAD: usize = 8;

/// The minimum number of partial results (one band of one KV split each) that a task merges.
const MIN_PARTIALS_PER_MERGE_TASK: usize = 64;

/// The shape of MLA, in which every head reads the same row of each position.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MlaShape {
    pub heads: usize,
    /// The length of a cached row: the latent vector, then the RoPE part of the key.
    pub key_dim: usize,
    /// How many of a row's first elements are its value (`kv_lora_rank`).
    pub value_dim: usize,
    /// The softmax scale, applied to all scores.
    pub scale: f32,
}

impl MlaShape {
    /// The number of elements in a KV cache block.
    pub fn block_len(&self) -> usize {
        self.padded_key_dim() * BLOCK_TOKENS
    }
    fn bands(&self) -> usize {
        self.value_dim
            .div_ceil(ATTENTION_VALUE_VECTORS_PER_PASS * LANES)
    }
    fn padded_key_dim(&self) -> usize {
        self.key_dim.next_multiple_of(LANES)
    }
}

/// Writes the rows of new positions to the KV cache, and computes MLA. `queries` is `[rows, heads, key_dim]`, `new_kv`
/// is `[rows, key_dim]`, and `out` is `[rows, heads, value_dim]`.
pub fn paged_mla<T: KvElement>(
    isa: Isa,
    shape: MlaShape,
    queries: &[f32],
    new_kv: &[f32],
    spans: &[SequenceSpan],
    kv_cache: &mut [T],
    out: &mut [f32],
) {
    let _section = ProfileSection::Attention.enter();
    let rows = new_kv.len() / shape.key_dim;
    assert_eq!(
        queries.len(),
        rows * shape.heads * shape.key_dim,
        "a query for each head"
    );
    assert_eq!(
        out.len(),
        rows * shape.heads * shape.value_dim,
        "a result for each row"
    );
    let span_of_row = span_indexes(rows, spans);
    let padded_key_dim = shape.padded_key_dim();
    for row in 0..rows {
        let slot = spans[span_of_row[row]].kv_slot(row);
        let to = &mut kv_cache[(slot.block * BLOCK_TOKENS + slot.offset) * padded_key_dim..]
            [..padded_key_dim];
        dispatch!(isa, simd => store_row(simd, &new_kv[row * shape.key_dim..][..shape.key_dim], to));
    }

    let mut tiles = Vec::with_capacity(rows * shape.heads.div_ceil(LANES));
    let rows = queries
        .chunks(shape.heads * shape.key_dim)
        .zip(out.chunks_mut(shape.heads * shape.value_dim));
    for (row, (queries, out)) in rows.enumerate() {
        let span = &spans[span_of_row[row]];
        let heads = queries
            .chunks(LANES * shape.key_dim)
            .zip(out.chunks_mut(LANES * shape.value_dim));
        tiles.extend(heads.map(|(queries, out)| MlaTile {
            queries,
            block_table: &span.block_table,
            kv_len: span.start_position + row - span.rows.start + 1,
            out: DisjointSlice::new(out),
        }));
    }
    MlaKernel {
        isa,
        shape,
        kv_cache,
    }
    .attend_tiles(&tiles);
}

struct MlaKernel<'a, T> {
    isa: Isa,
    shape: MlaShape,
    kv_cache: &'a [T],
}

/// Up to [`LANES`] heads of one token. A tile group is adjacent tiles of one sequence, which read keys together.
struct MlaTile<'a> {
    /// `[heads, key_dim]`.
    queries: &'a [f32],
    block_table: &'a [u32],
    /// How many positions it attends to.
    kv_len: usize,
    /// `[heads, value_dim]`.
    out: DisjointSlice<'a, f32>,
}

/// The online softmax of a tile over the KV splits so far.
#[derive(Clone, Copy, Default)]
struct OnlineSoftmax {
    /// For each head, the largest score, and the sum of the weights relative to it.
    max_score: F32Lanes,
    weight_sum: F32Lanes,
    /// The rescaling factors for the earlier KV splits and for the latest one; `None` after the first.
    rescale: Option<[F32Lanes; 2]>,
}

impl<T: KvElement> MlaKernel<'_, T> {
    fn attend_tiles(&self, tiles: &[MlaTile<'_>]) {
        let threads = pool::threads();
        let splits_per_task =
            tiles.iter().map(MlaTile::kv_splits).sum::<usize>() / (TASKS_PER_THREAD * threads);
        let sequences = tiles.chunk_by(|a, b| std::ptr::eq(a.block_table, b.block_table));
        let groups = sequences.flat_map(|tiles| {
            tiles
                .chunks(splits_per_task.clamp(1, MAX_QUERY_TILES_PER_GROUP))
                .rev()
        });
        // Threads share the KV splits of any group that would keep one of them busy for too long.
        let (long, short): (Vec<_>, Vec<_>) = groups.partition(|group| {
            threads > 1
                && group_kv_splits(group) > 1
                && group.len() * group_kv_splits(group) > splits_per_task
        });

        let mut first = 0;
        let mut tasks = 0;
        for (at, group) in long.iter().enumerate() {
            tasks += group_kv_splits(group);
            if tasks >= BATCH_KV_SPLITS_PER_THREAD * threads || at + 1 == long.len() {
                self.attend_parallel(&long[first..=at]);
                first = at + 1;
                tasks = 0;
            }
        }
        pool::run(short.len(), &|at| self.attend_serial(short[at]));
    }

    /// Computes a tile group on this thread.
    fn attend_serial(&self, group: &[MlaTile<'_>]) {
        let queries = self.packed_queries(&[group]);
        let bands = self.shape.bands();
        let mut totals =
            ScratchBuffer::new(group.len() * bands * ATTENTION_VALUE_VECTORS_PER_PASS * LANES);
        let totals: &mut [ValueBandAccumulators] = totals.as_chunks_mut().0.as_chunks_mut().0;
        let mut online_softmax = [OnlineSoftmax::default(); MAX_QUERY_TILES_PER_GROUP];
        for kv_split in 0..group_kv_splits(group) {
            self.kv_split(group, kv_split)
                .attend(&queries, &mut |tile, band, softmax, sums| {
                    dispatch!(self.isa, simd => {
                        if band == 0 {
                            online_softmax[tile].merge_stats(kv_split, softmax);
                        }
                        let total = &mut totals[band * group.len() + tile];
                        online_softmax[tile].merge_band(simd, total, sums);
                        if kv_split + 1 == group[tile].kv_splits() {
                            group[tile].write_output(simd, self.shape, band, total, &online_softmax[tile]);
                        }
                    });
                });
        }
    }

    /// Computes the KV splits of some tile groups on all threads, and then merges them.
    fn attend_parallel(&self, groups: &[&[MlaTile<'_>]]) {
        let queries = self.packed_queries(groups);
        let bands = self.shape.bands();
        // The partial result of a tile in a KV split: its softmax statistics, then its bands.
        let record = 2 + bands * ATTENTION_VALUE_VECTORS_PER_PASS * LANES;
        let size = |group: &&[MlaTile<'_>]| group_kv_splits(group) * group.len() * record;
        let mut records = ScratchBuffer::new(groups.iter().map(size).sum());

        let mut queries = &queries[..];
        let mut rest = &mut records[..];
        let mut tasks = Vec::new();
        for group in groups {
            let queries = queries
                .split_off(..group.len() * self.shape.padded_key_dim())
                .expect("each tile has queries");
            let group_records = rest.split_off_mut(..size(group)).expect("the sizes add up");
            let kv_splits = group_records.chunks_mut(group.len() * record).enumerate();
            tasks.extend(kv_splits.map(|(kv_split, records)| (group, queries, kv_split, records)));
        }
        pool::for_each(&mut tasks, |_, (group, queries, kv_split, records)| {
            self.kv_split(group, *kv_split)
                .attend(queries, &mut |tile, band, softmax, sums| {
                    let record = &mut records[tile * record..];
                    record[..2].copy_from_slice(softmax);
                    record[2..].as_chunks_mut().0.as_chunks_mut().0[band] = *sums;
                });
        });

        let mut rest = &records[..];
        let mut tiles = Vec::new();
        for group in groups {
            let group_records = rest.split_off(..size(group)).expect("the sizes add up");
            let records = |at: usize| group_records[at * record..].chunks(group.len() * record);
            tiles.extend(
                group
                    .iter()
                    .enumerate()
                    .map(|(at, tile)| (tile, records(at))),
            );
        }
        pool::for_each_range(
            tiles.len() * bands,
            MIN_PARTIALS_PER_MERGE_TASK / group_kv_splits(groups[0]),
            |from, to| {
                dispatch!(self.isa, simd => for at in from..to {
                    let (tile, records) = &tiles[at / bands];
                    let band = at % bands;
                    let mut online_softmax = OnlineSoftmax::default();
                    let mut total = [[ZERO_VECTOR; ATTENTION_VALUE_VECTORS_PER_PASS]; LANES];
                    for (kv_split, record) in records.clone().take(tile.kv_splits()).enumerate() {
                        online_softmax.merge_stats(kv_split, &record.as_chunks().0[0]);
                        online_softmax.merge_band(simd, &mut total, &record[2..].as_chunks().0.as_chunks().0[band]);
                    }
                    tile.write_output(simd, self.shape, band, &total, &online_softmax);
                });
            },
        );
    }

    /// The queries of all tiles, as [`pack_queries`] writes them.
    fn packed_queries(&self, groups: &[&[MlaTile<'_>]]) -> ScratchBuffer {
        let tiles: Vec<_> = groups.iter().copied().flatten().collect();
        let mut queries = ScratchBuffer::new(tiles.len() * self.shape.padded_key_dim());
        pool::for_each_chunk(&mut queries, self.shape.padded_key_dim(), |tile, lines| {
            pack_queries(tiles[tile].queries, self.shape.key_dim, 0, lines);
        });
        queries
    }

    fn kv_split(&self, group: &[MlaTile<'_>], kv_split: usize) -> MlaKvSplit<'_, T> {
        let first = kv_split * MLA_KV_SPLIT_TOKENS;
        let padded_key_dim = self.shape.padded_key_dim();
        let count = |tile: &MlaTile<'_>| tile.kv_len.saturating_sub(first).min(MLA_KV_SPLIT_TOKENS);
        let row = |position: usize| {
            let slot = group[0].block_table[position / BLOCK_TOKENS] as usize * BLOCK_TOKENS
                + position % BLOCK_TOKENS;
            self.kv_cache[slot * padded_key_dim..][..padded_key_dim]
                .as_chunks()
                .0
        };
        MlaKvSplit {
            isa: self.isa,
            shape: self.shape,
            rows: (first..first + group.last().map_or(0, count))
                .map(row)
                .collect(),
            kv_lens: group.iter().map(count).collect(),
        }
    }
}

fn group_kv_splits(group: &[MlaTile<'_>]) -> usize {
    group.last().map_or(0, MlaTile::kv_splits)
}

impl MlaTile<'_> {
    fn kv_splits(&self) -> usize {
        self.kv_len.div_ceil(MLA_KV_SPLIT_TOKENS)
    }

    #[inline(always)]
    fn write_output<S: Simd>(
        &self,
        simd: S,
        shape: MlaShape,
        band: usize,
        total: &ValueBandAccumulators,
        online_softmax: &OnlineSoftmax,
    ) {
        let first = band * ATTENTION_VALUE_VECTORS_PER_PASS * LANES;
        let count = (shape.value_dim - first).min(ATTENTION_VALUE_VECTORS_PER_PASS * LANES);
        let heads = 0..self.queries.len() / shape.key_dim;
        // SAFETY: each band of a tile is finished once.
        let out =
            heads.map(|head| unsafe { self.out.slice_mut(head * shape.value_dim + first, count) });
        write_normalized(simd, total, &online_softmax.weight_sum, out);
    }
}

impl OnlineSoftmax {
    /// Merges the softmax statistics of the next KV split.
    #[inline(always)]
    fn merge_stats(
        &mut self,
        kv_split: usize,
        [max_score, weight_sum]: &[CacheAlignedF32Lanes; 2],
    ) {
        if kv_split == 0 {
            self.max_score = max_score.0;
            self.weight_sum = weight_sum.0;
            return;
        }
        let [mut old_scale, mut new_scale] = [ZERO_VECTOR.0; 2];
        for head in 0..LANES {
            let merged_max = self.max_score[head].max(max_score.0[head]);
            old_scale[head] = exp(self.max_score[head] - merged_max);
            new_scale[head] = exp(max_score.0[head] - merged_max);
            self.weight_sum[head] =
                self.weight_sum[head] * old_scale[head] + weight_sum.0[head] * new_scale[head];
            self.max_score[head] = merged_max;
        }
        self.rescale = Some([old_scale, new_scale]);
    }

    /// Adds a band of the latest KV split to the `total` of the earlier ones.
    #[inline(always)]
    fn merge_band<S: Simd>(
        &self,
        simd: S,
        total: &mut ValueBandAccumulators,
        sums: &ValueBandAccumulators,
    ) {
        let Some([old_scale, new_scale]) = &self.rescale else {
            *total = *sums;
            return;
        };
        for (head, (total, sums)) in total.iter_mut().zip(sums).enumerate() {
            for (total, sum) in total.iter_mut().zip(sums) {
                let earlier = mul_scalar(simd, simd.load(&total.0), old_scale[head]);
                simd.store(
                    simd.mul_add(simd.load(&sum.0), simd.splat(new_scale[head]), earlier),
                    &mut total.0,
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use half::f16;

    use super::*;
    use crate::tests::{assert_close, isas, numbers};

    /// No size is a whole number of vectors.
    const SHAPE: MlaShape = MlaShape {
        heads: 19,
        key_dim: 104,
        value_dim: 40,
        scale: 0.1,
    };
    const ROWS: usize = 2 * MLA_KV_SPLIT_TOKENS + 5;
    const BLOCKS: usize = ROWS.div_ceil(BLOCK_TOKENS);

    fn rows(range: &Range<usize>, width: usize) -> Vec<f32> {
        numbers(range.end * width, width as _)[range.start * width..].to_vec()
    }

    /// Computes a sequence in steps with these ends. Its blocks are out of order, and full of `old`.
    fn run<T: KvElement>(isa: Isa, ends: &[usize], old: T) -> Vec<f32> {
        let mut cache = vec![old; BLOCKS * SHAPE.block_len()];
        let mut all = Vec::new();
        let mut start_position = 0;
        for &end in ends {
            let queries = rows(&(start_position..end), SHAPE.heads * SHAPE.key_dim);
            let new = rows(&(start_position..end), SHAPE.key_dim);
            let spans = [SequenceSpan {
                rows: 0..end - start_position,
                start_position,
                block_table: (0..BLOCKS as u32).rev().collect(),
            }];
            let mut out = vec![f32::NAN; (end - start_position) * SHAPE.heads * SHAPE.value_dim];
            // The portable kernels would take seconds for the long steps.
            let isa = if end - start_position > 20 {
                Isa::best()
            } else {
                isa
            };
            paged_mla(isa, SHAPE, &queries, &new, &spans, &mut cache, &mut out);
            all.extend(out);
            start_position = end;
        }
        all
    }

    #[test]
    fn pieces_threads_and_instruction_sets_give_the_same_bits() {
        let bits = |x: Vec<f32>| x.into_iter().map(f32::to_bits).collect::<Vec<_>>();
        let whole = bits(run(Isa::best(), &[ROWS], f16::ZERO));
        let ends = [
            15,
            16,
            MLA_KV_SPLIT_TOKENS,
            MLA_KV_SPLIT_TOKENS + 1,
            ROWS - 7,
            ROWS - 1,
            ROWS,
        ];
        for isa in isas() {
            assert!(whole == bits(run(isa, &ends, f16::NAN)), "{isa:?}");
        }
        for threads in [1, 7, 64] {
            let (out, _) = crate::scaling::record(threads, || run(Isa::best(), &ends, f16::NAN));
            assert!(whole == bits(out), "{threads} threads");
        }
    }

    #[test]
    fn segments_add_up_to_one_softmax_over_the_first_part_of_rows() {
        let out = run(Isa::best(), &[ROWS], 0.0_f32);
        let queries = rows(&(0..ROWS), SHAPE.heads * SHAPE.key_dim);
        let keys = rows(&(0..ROWS), SHAPE.key_dim);
        for (index, query) in queries.chunks(SHAPE.key_dim).enumerate().step_by(11) {
            let mut sums = [0.0; SHAPE.value_dim];
            let mut total = 0.0;
            for key in keys.chunks(SHAPE.key_dim).take(index / SHAPE.heads + 1) {
                let score: f32 = query.iter().zip(key).map(|(q, k)| q * k).sum();
                let weight = f64::from(SHAPE.scale * score).exp();
                total += weight;
                for (sum, value) in sums.iter_mut().zip(key) {
                    *sum += weight * f64::from(*value);
                }
            }
            assert_close(
                &out[index * SHAPE.value_dim..][..SHAPE.value_dim],
                &sums.map(|sum| (sum / total) as f32),
            );
        }
    }
}
