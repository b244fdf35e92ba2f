//! Multi-head latent attention (MLA) over a paged KV cache, `[blocks, BLOCK_TOKENS, key_dim]`. The row of a position is
//! the key of all heads, and its first `value_dim` elements are their value.
//!
//! A context is cut into KV splits at fixed positions. Each has its own softmax, and their results are merged from
//! first to last. So threads can share the context of a single token, and the bits do not depend on whether they do.
//! Source: Dao et al. 2023, "Flash-Decoding for long-context inference".

mod integers;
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
use kv_split::{MAX_QUERY_TILES_PER_GROUP, MLA_KV_SPLIT_TOKENS, MlaKvSplit, MlaValueBandCallback};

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

/// The input of MLA.
#[derive(Debug, Clone, Copy)]
pub struct MlaInput<'a> {
    /// `[rows, heads, key_dim]`.
    pub queries: &'a [f32],
    /// `[rows, key_dim]`.
    pub new_kv: &'a [f32],
    pub spans: &'a [SequenceSpan],
    /// Whether it may be computed in 16-bit integers, which changes results by about a thousandth.
    pub allows_integers: bool,
}

/// Writes the rows of new positions to the KV cache, and computes MLA. `out` is `[rows, heads, value_dim]`.
pub fn paged_mla<T: KvElement>(
    isa: Isa,
    shape: MlaShape,
    input: MlaInput<'_>,
    kv_cache: &mut [T],
    out: &mut [f32],
) {
    let MlaInput {
        queries,
        new_kv,
        spans,
        allows_integers,
    } = input;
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
        uses_integers: allows_integers && shape.suits_integers(),
    }
    .attend_tiles(&tiles);
}

struct MlaKernel<'a, T> {
    isa: Isa,
    shape: MlaShape,
    kv_cache: &'a [T],
    uses_integers: bool,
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
            self.attend_kv_split(group, kv_split, &queries, &mut |tile, band, softmax, sums| {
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
                .split_off(..group.len() * self.query_vectors())
                .expect("each tile has queries");
            let group_records = rest.split_off_mut(..size(group)).expect("the sizes add up");
            let kv_splits = group_records.chunks_mut(group.len() * record).enumerate();
            tasks.extend(kv_splits.map(|(kv_split, records)| (group, queries, kv_split, records)));
        }
        pool::for_each(&mut tasks, |_, (group, queries, kv_split, records)| {
            self.attend_kv_split(
                group,
                *kv_split,
                queries,
                &mut |tile, band, softmax, sums| {
                    let record = &mut records[tile * record..];
                    record[..2].copy_from_slice(softmax);
                    record[2..].as_chunks_mut().0.as_chunks_mut().0[band] = *sums;
                },
            );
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

    /// The size of a tile's packed queries.
    fn query_vectors(&self) -> usize {
        if self.uses_integers {
            self.shape.integer_query_vectors()
        } else {
            self.shape.padded_key_dim()
        }
    }

    /// The queries of all tiles, in the form that their scores are computed from.
    fn packed_queries(&self, groups: &[&[MlaTile<'_>]]) -> ScratchBuffer {
        let tiles: Vec<_> = groups.iter().copied().flatten().collect();
        let mut queries = ScratchBuffer::new(tiles.len() * self.query_vectors());
        pool::for_each_chunk(&mut queries, self.query_vectors(), |tile, lines| {
            let queries = tiles[tile].queries;
            if self.uses_integers {
                dispatch!(self.isa, simd => integers::pack_queries(simd, self.shape, queries, lines));
            } else {
                pack_queries(queries, self.shape.key_dim, 0, lines);
            }
        });
        queries
    }

    fn attend_kv_split(
        &self,
        group: &[MlaTile<'_>],
        kv_split: usize,
        queries: &[CacheAlignedF32Lanes],
        on_band: &mut MlaValueBandCallback<'_>,
    ) {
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
        let kv_split = MlaKvSplit {
            isa: self.isa,
            shape: self.shape,
            rows: (first..first + group.last().map_or(0, count))
                .map(row)
                .collect(),
            kv_lens: group.iter().map(count).collect(),
        };
        if self.uses_integers {
            kv_split.attend_in_integers(queries, on_band);
        } else {
            kv_split.attend(queries, on_band);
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
mod tests;
