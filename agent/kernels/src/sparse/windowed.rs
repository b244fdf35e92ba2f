//! Attention to a window of recent tokens and to chosen [`Entries`], for activations in host memory.

use std::sync::Arc;

use super::Entries;
use crate::cpu::memory::spare;
use crate::cpu::pool;
use crate::{Latent, Ops};

/// What one row attends to.
pub struct Visible<'a> {
    /// The recent keys of its sequence.
    pub window: &'a [Arc<[f32]>],
    /// The blocks of its sequence.
    pub blocks: &'a [u32],
    /// The numbers of its entries.
    pub entries: Vec<usize>,
}

impl Ops {
    /// Replaces the queries in `heads`, `[rows, heads, width]`, by the results of attention. Keys are
    /// also the values. For `sinks` see [`Ops::attend_chosen`].
    pub fn attend_windowed<'a>(
        &self,
        shape: Latent,
        heads: &mut [f32],
        sinks: &[f32],
        source: Option<&Entries>,
        visible: &(dyn Fn(usize) -> Visible<'a> + Sync),
    ) {
        pool::chunks(heads, shape.heads * shape.width, |row, heads| {
            let row = visible(row);
            let queries = heads.to_vec();
            let entries = source.map(|source| source.gather(row.blocks, &row.entries));
            let window = row.window.iter().map(|key| &key[..]);
            let chosen = entries.iter().flat_map(|all| all.chunks_exact(shape.width));
            let keys: Vec<_> = window.chain(chosen).collect();
            self.attend_chosen(shape, &queries, &keys, Some(sinks), heads);
            entries.into_iter().for_each(spare);
        });
    }

    /// [`Ops::index_scores`] for all `rows`, with `queries`, `[rows, heads, dim]`, and `weights`, `[rows,
    /// heads]`. `among` returns a row's blocks and the entries to score; `take` gets them with their scores.
    pub fn score_entries<'a, R: Send>(
        &self,
        keys: &Entries,
        queries: &[f32],
        weights: &[f32],
        rows: &mut [R],
        among: impl Fn(&R) -> (&'a [u32], Vec<usize>) + Sync,
        take: impl Fn(&mut R, &[usize], &[f32]) + Sync,
    ) {
        let heads = weights.len() / rows.len();
        let width = heads * keys.width;
        let visit = crate::choices::Visit::of(crate::choices::Chooser::Indexer);
        pool::each(rows, |index, row| {
            let (blocks, entries) = among(row);
            let queries = &queries[index * width..][..width];
            let weights = &weights[index * heads..][..heads];
            let scores = keys.scores(self, blocks, &entries, queries, weights);
            let scores = visit.settle(index, scores);
            take(row, &entries, &scores);
        });
    }
}
