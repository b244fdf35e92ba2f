//! Scores and attends to some entries of a [`SparseKvCache`] for each row, for activations in host memory.

use std::sync::Arc;

use super::SparseKvCache;
use crate::cpu::memory::{ScratchBuffer, recycle_buffer, take_buffer};
use crate::cpu::pool;
use crate::cpu::scaling::ProfileSection;
use crate::cpu::sparse::{self, AttentionKeySlice, SparseAttentionKeyAccessor};
use crate::score_replay::{ScoreReplayHook, TopKScorerKind};
use crate::{ComputeBackend, DeviceOps, MlaShape, reference};

/// The keys that one row attends to.
pub struct VisibleKeys<'a> {
    /// The recent keys of its sequence.
    pub window: &'a [Arc<[f32]>],
    /// The block table of its sequence.
    pub block_table: &'a [u32],
    pub entries: KvEntrySubset<'a>,
}

/// Some entries of a sequence, in ascending order.
#[derive(Debug, Clone, Copy)]
pub enum KvEntrySubset<'a> {
    First(usize),
    Listed(&'a [usize]),
    /// Some blocks of `size` consecutive entries, as far as they are before `end`.
    Blocks {
        indexes: &'a [usize],
        size: usize,
        end: usize,
    },
}

impl KvEntrySubset<'_> {
    pub fn count(&self) -> usize {
        match *self {
            Self::First(count) => count,
            Self::Listed(entries) => entries.len(),
            Self::Blocks { indexes, size, end } => {
                let beyond = indexes
                    .last()
                    .map_or(0, |last| ((last + 1) * size).saturating_sub(end));
                indexes.len() * size - beyond
            }
        }
    }

    /// The position in the sequence of the subset's entry `at`.
    #[inline]
    pub fn get(&self, at: usize) -> usize {
        match *self {
            Self::First(_) => at,
            Self::Listed(entries) => entries[at],
            Self::Blocks { indexes, size, .. } => indexes[at / size] * size + at % size,
        }
    }

    /// Replaces indexes into the subset by the positions of their entries in the sequence.
    pub fn resolve(&self, indexes: &mut [usize]) {
        indexes.iter_mut().for_each(|at| *at = self.get(*at));
    }
}

impl DeviceOps {
    /// [`DeviceOps::attend_selected`] for all `rows`. `queries` is `[rows, heads, key_dim]`. Returns
    /// `[rows, heads, value_dim]`.
    pub fn attend_visible(
        &self,
        shape: MlaShape,
        queries: Vec<f32>,
        sinks: Option<&[f32]>,
        kv_cache: Option<&SparseKvCache>,
        rows: &[VisibleKeys<'_>],
    ) -> Vec<f32> {
        let _section = ProfileSection::Attention.enter();
        let row_width = shape.heads * shape.key_dim;
        let out_width = shape.heads * shape.value_dim;
        let (mut out, queries) = if out_width == row_width {
            (queries, None)
        } else {
            (take_buffer(rows.len() * out_width), Some(queries))
        };
        pool::for_each_batch(&mut out, out_width, |first, out| {
            let rows = &rows[first..][..out.len() / out_width];
            let counts = rows
                .iter()
                .map(|row| row.window.len() + row.entries.count());
            let keys = SparseAttentionKeyAccessor {
                counts: &Vec::from_iter(counts),
                get: &|row, key| {
                    let row = &rows[row];
                    match kv_cache.zip(key.checked_sub(row.window.len())) {
                        Some((kv_cache, at)) => kv_cache.get(row.block_table, row.entries.get(at)),
                        None => AttentionKeySlice::F32(&row.window[key]),
                    }
                },
            };
            let queries = queries
                .as_ref()
                .map(|all| &all[first * row_width..][..rows.len() * row_width]);
            self.attend_rows(shape, queries, keys, sinks, out);
        });
        queries.into_iter().for_each(recycle_buffer);
        out
    }

    /// [`DeviceOps::index_scores`] for all `rows`, each with its block table and the entries to score. `queries` is
    /// `[rows, heads, dim]`, and `weights` is `[rows, heads]`. Returns what `select` makes of each row's index and
    /// scores.
    pub fn score_entries<R: Send + Default>(
        &self,
        kv_cache: &SparseKvCache,
        queries: &[f32],
        weights: &[f32],
        rows: &[(&[u32], KvEntrySubset<'_>)],
        select: impl Fn(usize, &[f32]) -> R + Sync,
    ) -> Vec<R> {
        let heads = weights.len() / rows.len();
        let hook = ScoreReplayHook::for_scorer(TopKScorerKind::Indexer);
        let mut results: Vec<_> = rows.iter().map(|_| R::default()).collect();
        pool::for_each_batch(&mut results, 1, |first, results| {
            let rows = &rows[first..][..results.len()];
            let weights = &weights[first * heads..][..rows.len() * heads];
            let queries =
                &queries[first * heads * kv_cache.width..][..weights.len() * kv_cache.width];
            let counts: Vec<_> = rows.iter().map(|(_, subset)| subset.count()).collect();
            let keys = SparseAttentionKeyAccessor {
                counts: &counts,
                get: &|row, key| kv_cache.get(rows[row].0, rows[row].1.get(key)),
            };
            let count = counts.iter().sum();
            let mut scratch = ScratchBuffer::with_floats(count);
            let mut rest = &mut scratch.floats()[..count];
            self.score_rows(queries, weights, keys, rest);

            let scores = counts
                .iter()
                .map(|count| rest.split_off_mut(..*count).expect("the counts add up"));
            pool::for_each(
                &mut Vec::from_iter(scores.zip(results)),
                |row, (scores, result)| {
                    hook.record_or_replace(first + row, scores);
                    **result = select(first + row, scores);
                },
            );
        });
        results
    }

    /// See [`sparse::attend`].
    pub(crate) fn attend_rows(
        &self,
        shape: MlaShape,
        queries: Option<&[f32]>,
        keys: SparseAttentionKeyAccessor<'_, '_>,
        sinks: Option<&[f32]>,
        out: &mut [f32],
    ) {
        if let ComputeBackend::Cpu(isa) = self.backend {
            return sparse::attend(isa, shape, queries, keys, sinks, out);
        }
        let queries = queries.unwrap_or(out).to_vec();
        let rows = queries
            .chunks(shape.heads * shape.key_dim)
            .zip(out.chunks_mut(shape.heads * shape.value_dim));
        for (row, (queries, out)) in rows.enumerate() {
            let keys = keys.to_f32(row);
            let keys: Vec<_> = keys.chunks(shape.key_dim).collect();
            out.copy_from_slice(&reference::attend_selected(
                shape,
                queries,
                &keys,
                sinks,
                &self.device,
            ));
        }
    }

    pub(crate) fn score_rows(
        &self,
        queries: &[f32],
        weights: &[f32],
        keys: SparseAttentionKeyAccessor<'_, '_>,
        mut out: &mut [f32],
    ) {
        if let ComputeBackend::Cpu(isa) = self.backend {
            return sparse::index_scores(isa, queries, weights, keys, out);
        }
        let [queries, weights] =
            [queries, weights].map(|all| all.chunks(all.len() / keys.counts.len()));
        for (row, (queries, weights)) in queries.zip(weights).enumerate() {
            let out = out
                .split_off_mut(..keys.counts[row])
                .expect("each key has a score");
            if !out.is_empty() {
                out.copy_from_slice(&reference::index_scores(
                    queries,
                    weights,
                    &keys.to_f32(row),
                    &self.device,
                ));
            }
        }
    }
}
