//! Scores and attends to some [`Entries`] of each row, for activations in host memory.

use std::sync::Arc;

use super::Entries;
use crate::choices::{Chooser, Visit};
use crate::cpu::division::Part;
use crate::cpu::memory::{Scratch, room, spare};
use crate::cpu::pool;
use crate::cpu::sparse::{self, Key, Keys};
use crate::{Backend, Latent, Ops, reference};

/// What one row attends to.
pub struct Visible<'a> {
    /// The recent keys of its sequence.
    pub window: &'a [Arc<[f32]>],
    /// The blocks of its sequence.
    pub blocks: &'a [u32],
    pub entries: Among<'a>,
}

/// Some entries of a sequence, in ascending order.
#[derive(Debug, Clone, Copy)]
pub enum Among<'a> {
    First(usize),
    Listed(&'a [usize]),
    /// Some runs of `size` entries, as far as they are before `end`.
    Runs {
        numbers: &'a [usize],
        size: usize,
        end: usize,
    },
}

impl Among<'_> {
    pub fn count(&self) -> usize {
        match *self {
            Self::First(count) => count,
            Self::Listed(entries) => entries.len(),
            Self::Runs { numbers, size, end } => {
                let beyond = numbers
                    .last()
                    .map_or(0, |last| ((last + 1) * size).saturating_sub(end));
                numbers.len() * size - beyond
            }
        }
    }

    /// The number of the entry at an index.
    #[inline]
    pub fn get(&self, at: usize) -> usize {
        match *self {
            Self::First(_) => at,
            Self::Listed(entries) => entries[at],
            Self::Runs { numbers, size, .. } => numbers[at / size] * size + at % size,
        }
    }

    /// Replaces indexes by the numbers of their entries.
    pub fn resolve(&self, indexes: &mut [usize]) {
        indexes.iter_mut().for_each(|at| *at = self.get(*at));
    }
}

impl Ops {
    /// [`Ops::attend_chosen`] for all `rows`. `queries` is `[rows, heads, width]`. Returns `[rows, heads, rank]`.
    pub fn attend_visible(
        &self,
        shape: Latent,
        queries: Vec<f32>,
        sinks: Option<&[f32]>,
        source: Option<&Entries>,
        rows: &[Visible<'_>],
    ) -> Vec<f32> {
        let _part = Part::Attention.enter();
        let (width, rank) = (shape.heads * shape.width, shape.heads * shape.rank);
        let (mut out, queries) = if rank == width {
            (queries, None)
        } else {
            (room(rows.len() * rank), Some(queries))
        };
        pool::batches(&mut out, rank, |first, out| {
            let rows = &rows[first..][..out.len() / rank];
            let counts = rows
                .iter()
                .map(|row| row.window.len() + row.entries.count());
            let keys = Keys {
                counts: &Vec::from_iter(counts),
                get: &|row, key| {
                    let row = &rows[row];
                    match source.zip(key.checked_sub(row.window.len())) {
                        Some((source, at)) => source.get(row.blocks, row.entries.get(at)),
                        None => Key::F32(&row.window[key]),
                    }
                },
            };
            let queries = queries
                .as_ref()
                .map(|all| &all[first * width..][..rows.len() * width]);
            self.attend_rows(shape, queries, keys, sinks, out);
        });
        queries.into_iter().for_each(spare);
        out
    }

    /// [`Ops::index_scores`] for all `rows`, each with its blocks and the entries to score. `queries` is `[rows,
    /// heads, dim]`, and `weights` is `[rows, heads]`. Returns what `take` makes of each row's number and scores.
    pub fn score_entries<R: Send + Default>(
        &self,
        source: &Entries,
        queries: &[f32],
        weights: &[f32],
        rows: &[(&[u32], Among<'_>)],
        take: impl Fn(usize, &[f32]) -> R + Sync,
    ) -> Vec<R> {
        let heads = weights.len() / rows.len();
        let visit = Visit::of(Chooser::Indexer);
        let mut results: Vec<_> = rows.iter().map(|_| R::default()).collect();
        pool::batches(&mut results, 1, |first, results| {
            let rows = &rows[first..][..results.len()];
            let weights = &weights[first * heads..][..rows.len() * heads];
            let queries = &queries[first * heads * source.width..][..weights.len() * source.width];
            let counts: Vec<_> = rows.iter().map(|(_, among)| among.count()).collect();
            let keys = Keys {
                counts: &counts,
                get: &|row, key| source.get(rows[row].0, rows[row].1.get(key)),
            };
            let count = counts.iter().sum();
            let mut scratch = Scratch::of_numbers(count);
            let mut rest = &mut scratch.numbers()[..count];
            self.score_rows(queries, weights, keys, rest);

            let scores = counts
                .iter()
                .map(|count| rest.split_off_mut(..*count).expect("the counts add up"));
            pool::each(
                &mut Vec::from_iter(scores.zip(results)),
                |row, (scores, result)| {
                    visit.settle(first + row, scores);
                    **result = take(first + row, scores);
                },
            );
        });
        results
    }

    /// See [`sparse::attend`].
    pub(crate) fn attend_rows(
        &self,
        shape: Latent,
        queries: Option<&[f32]>,
        keys: Keys<'_, '_>,
        sinks: Option<&[f32]>,
        out: &mut [f32],
    ) {
        if let Backend::Cpu(isa) = self.backend {
            return sparse::attend(isa, shape, queries, keys, sinks, out);
        }
        let queries = queries.unwrap_or(out).to_vec();
        let rows = queries
            .chunks(shape.heads * shape.width)
            .zip(out.chunks_mut(shape.heads * shape.rank));
        for (row, (queries, out)) in rows.enumerate() {
            let keys = keys.widened(row);
            let keys: Vec<_> = keys.chunks(shape.width).collect();
            out.copy_from_slice(&reference::attend_chosen(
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
        keys: Keys<'_, '_>,
        mut out: &mut [f32],
    ) {
        if let Backend::Cpu(isa) = self.backend {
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
                    &keys.widened(row),
                    &self.device,
                ));
            }
        }
    }
}
