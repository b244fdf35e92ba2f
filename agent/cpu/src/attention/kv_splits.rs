//! Divides GQA among threads, by tiles and by KV splits.
//!
//! A context is cut into KV splits at fixed positions. Each has its own softmax, and their results are merged from
//! first to last. So threads can share the context of a single token, and the bits do not depend on whether they do.
//! Source: Dao et al. 2023, "Flash-Decoding for long-context inference".

use super::tile::{HeadQuery, PagedKvHead, SoftmaxStats};
use super::{BLOCK_TOKENS, KvElement};
use crate::isa::{Isa, LANES, PortableSimd, Simd, dispatch};
use crate::memory::ScratchBuffer;
use crate::pool;
use crate::rows::exp;

/// Sharing a context of up to this length among threads only pays if some would otherwise have no tile.
const KV_SPLIT_THRESHOLD_TOKENS: usize = 1024;

/// With this many tasks for each thread, little time is lost in waiting for the last one.
const TASKS_PER_THREAD: usize = 8;

/// Long tiles are batched until they have this many KV splits for each thread. The limit bounds the memory for partial
/// results.
const BATCH_KV_SPLITS_PER_THREAD: usize = 32;

/// The minimum number of partial results (one query in one KV split each) that a task merges.
const MIN_PARTIALS_PER_MERGE_TASK: usize = 32;

/// Queries of adjacent rows that read the same keys, in the order of their rows.
pub struct GqaTile<'a, T> {
    pub kv: PagedKvHead<'a, T>,
    pub queries: Vec<HeadQuery<'a>>,
}

/// Tokens in a KV split. Small heads need more, to outweigh the fixed costs of a KV split.
pub const fn kv_split_tokens(head_dim: usize) -> usize {
    if head_dim < 128 { 512 } else { 256 }
}

/// Computes the tiles that `make_tile` returns. It is called once for each index of `kv_lens`, the tiles' context
/// lengths.
pub fn attend<'a, T: KvElement>(
    isa: Isa,
    head_dim: usize,
    kv_lens: &[usize],
    make_tile: &(dyn Fn(usize) -> GqaTile<'a, T> + Sync),
) {
    let threads = pool::threads();
    let min_task_tokens = if kv_lens.len() < threads {
        kv_split_tokens(head_dim)
    } else {
        KV_SPLIT_THRESHOLD_TOKENS
    };
    let tokens_per_task =
        min_task_tokens.max(kv_lens.iter().sum::<usize>() / (TASKS_PER_THREAD * threads));
    // Threads share the KV splits of any tile that would keep one of them busy for too long.
    let (long, short): (Vec<_>, Vec<_>) =
        (0..kv_lens.len()).partition(|tile| threads > 1 && kv_lens[*tile] > tokens_per_task);

    let mut first = 0;
    let mut kv_splits = 0;
    for (at, tile) in long.iter().enumerate() {
        kv_splits += kv_lens[*tile].div_ceil(kv_split_tokens(head_dim));
        if kv_splits >= BATCH_KV_SPLITS_PER_THREAD * threads || at + 1 == long.len() {
            attend_parallel(isa, pool::map(long[first..=at].iter().copied(), make_tile));
            first = at + 1;
            kv_splits = 0;
        }
    }
    pool::run(short.len(), &|at| make_tile(short[at]).attend_serial(isa));
}

fn attend_parallel<T: KvElement>(isa: Isa, mut tiles: Vec<GqaTile<'_, T>>) {
    let size = |tile: &GqaTile<'_, T>| tile.kv_splits() * tile.partial_len();
    let mut scratch = ScratchBuffer::with_floats(tiles.iter().map(size).sum());
    let mut rest = scratch.floats();
    let mut tasks = Vec::new();
    for tile in &tiles {
        let partials = rest.split_off_mut(..size(tile)).expect("the sizes add up");
        let partials = partials.chunks_mut(tile.partial_len()).enumerate();
        tasks.extend(partials.map(|(kv_split, partial)| (tile, kv_split, partial)));
    }
    // A task takes consecutive KV splits, because long sequential reads are fastest.
    let chunk_len = (tasks.len() / (TASKS_PER_THREAD * pool::threads())).max(1);
    pool::for_each_chunk(&mut tasks, chunk_len, |_, run| {
        for (left, (tile, kv_split, partial)) in (1..=run.len()).rev().zip(run) {
            tile.attend_kv_split(isa, *kv_split, left, partial);
        }
    });

    let mut rest = &*scratch.floats();
    let mut merges = Vec::new();
    for tile in &mut tiles {
        let partials = rest.split_off(..size(tile)).expect("the sizes add up");
        let partial_len = tile.partial_len();
        let record = tile.record_len();
        let chunk_len = MIN_PARTIALS_PER_MERGE_TASK.div_ceil(tile.kv_splits());
        let groups = tile.queries.chunks_mut(chunk_len).enumerate();
        merges.extend(groups.map(|(at, queries)| {
            (
                queries,
                partials[at * chunk_len * record..].chunks(partial_len),
            )
        }));
    }
    pool::for_each(&mut merges, |_, (queries, partials)| {
        // Other cores wrote the records. Without prefetching, each merge would stall on a cache miss.
        let size = queries.len() * (queries[0].out.len() + 2);
        for partial in partials.clone() {
            partial[..size]
                .iter()
                .step_by(LANES)
                .for_each(|x| PortableSimd.prefetch_l2(x));
        }
        for (kv_split, partial) in partials.enumerate() {
            merge_kv_split(isa, queries, kv_split, partial);
        }
    });
}

impl<T: KvElement> GqaTile<'_, T> {
    fn attend_serial(mut self, isa: Isa) {
        if self.kv_splits() == 1 {
            return self.kv.attend(isa, &mut self.queries);
        }
        let mut partial = ScratchBuffer::with_floats(self.partial_len());
        for kv_split in 0..self.kv_splits() {
            self.attend_kv_split(isa, kv_split, self.kv_splits(), partial.floats());
            merge_kv_split(isa, &mut self.queries, kv_split, partial.floats());
        }
    }

    /// Writes a record for each query that sees the KV split: its result, then its [`SoftmaxStats`]. This thread will
    /// read `splits_ahead` consecutive KV splits, and prefetches no further.
    fn attend_kv_split(&self, isa: Isa, kv_split: usize, splits_ahead: usize, partial: &mut [f32]) {
        let split_tokens = kv_split_tokens(self.kv.head_dim);
        let first = kv_split * split_tokens;
        let table = &self.kv.block_table[first / BLOCK_TOKENS..];
        let kv = PagedKvHead {
            block_table: &table[..table.len().min(splits_ahead * split_tokens / BLOCK_TOKENS)],
            ..self.kv
        };
        let mut queries = Vec::with_capacity(self.queries.len());
        let mut tails = Vec::with_capacity(self.queries.len());
        for (query, record) in self
            .queries
            .iter()
            .zip(partial.chunks_mut(self.record_len()))
        {
            if query.kv_len > first {
                let (out, tail) = record.split_at_mut(kv.head_dim);
                queries.push(HeadQuery::new(
                    query.query,
                    split_tokens.min(query.kv_len - first),
                    out,
                ));
                tails.push(tail);
            }
        }
        kv.attend(isa, &mut queries);
        for (tail, query) in tails.into_iter().zip(queries) {
            tail.copy_from_slice(&[query.stats.max_score, query.stats.weight_sum]);
        }
    }

    fn kv_splits(&self) -> usize {
        self.queries.last().map_or(0, |query| {
            query.kv_len.div_ceil(kv_split_tokens(self.kv.head_dim))
        })
    }

    fn record_len(&self) -> usize {
        self.kv.head_dim + 2
    }

    fn partial_len(&self) -> usize {
        self.queries.len() * self.record_len()
    }
}

/// Merges the records of a KV split into the results of the earlier ones.
fn merge_kv_split(isa: Isa, queries: &mut [HeadQuery<'_>], kv_split: usize, partial: &[f32]) {
    let head_dim = queries[0].out.len();
    dispatch!(isa, _simd => for (query, record) in queries.iter_mut().zip(partial.chunks(head_dim + 2)) {
        let new_stats = SoftmaxStats { max_score: record[head_dim], weight_sum: record[head_dim + 1] };
        if kv_split == 0 {
            query.out.copy_from_slice(&record[..head_dim]);
            query.stats = new_stats;
        } else if query.kv_len > kv_split * kv_split_tokens(head_dim) {
            let max_score = query.stats.max_score.max(new_stats.max_score);
            let old_weight = query.stats.weight_sum * exp(query.stats.max_score - max_score);
            let new_weight = new_stats.weight_sum * exp(new_stats.max_score - max_score);
            let weight_sum = old_weight + new_weight;
            let old_share = old_weight / weight_sum;
            let new_share = new_weight / weight_sum;
            for (out, added) in query.out.iter_mut().zip(record) {
                *out = added.mul_add(new_share, *out * old_share);
            }
            query.stats = SoftmaxStats { max_score, weight_sum };
        }
    });
}
