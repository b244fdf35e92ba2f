//! Divides grouped-query attention among threads.
//!
//! A context is cut into segments at fixed positions. Each has its own softmax, and their results are
//! merged from first to last. So threads can share the context of a single token, and the bits do not
//! depend on whether they do. Source: Dao et al. 2023, "Flash-Decoding for long-context inference".

use super::tile::{GroupedBlocks, Query, Weights};
use super::{Stored, TOKENS};
use crate::isa::{Isa, LANES, Portable, Simd, dispatch};
use crate::memory::Scratch;
use crate::pool;
use crate::rows::exp;

/// Sharing a context of this length only pays if threads would otherwise have no tile.
const SHORT: usize = 1024;

/// With this many tasks for each thread, little time is lost in waiting for the last one.
const TASKS: usize = 8;

/// Tiles are shared together until they have this many segments for each thread, whose results take memory.
const ROUND: usize = 32;

/// Fewest results of segments that a thread merges.
const MERGED: usize = 32;

/// Queries of adjacent rows that read the same keys, in the order of their rows.
pub struct Tile<'a, T> {
    pub source: GroupedBlocks<'a, T>,
    pub queries: Vec<Query<'a>>,
}

/// Positions in a segment, for heads of this width. Narrow ones need more, to outweigh a segment's fixed costs.
pub const fn length(dim: usize) -> usize {
    if dim < 128 { 512 } else { 256 }
}

/// Computes the tiles that `make` returns, once for each index of `lengths`, which are their contexts.
pub fn attend<'a, T: Stored>(
    isa: Isa,
    dim: usize,
    lengths: &[usize],
    make: &(dyn Fn(usize) -> Tile<'a, T> + Sync),
) {
    let threads = pool::threads();
    let shortest = if lengths.len() < threads {
        length(dim)
    } else {
        SHORT
    };
    let share = shortest.max(lengths.iter().sum::<usize>() / (TASKS * threads));
    // Threads share the segments of any tile that would keep one of them busy for too long.
    let (long, short): (Vec<_>, Vec<_>) =
        (0..lengths.len()).partition(|tile| threads > 1 && lengths[*tile] > share);

    let (mut first, mut segments) = (0, 0);
    for (at, tile) in long.iter().enumerate() {
        segments += lengths[*tile].div_ceil(length(dim));
        if segments >= ROUND * threads || at + 1 == long.len() {
            attend_together(isa, pool::map(long[first..=at].iter().copied(), make));
            (first, segments) = (at + 1, 0);
        }
    }
    pool::run(short.len(), &|at| make(short[at]).attend_alone(isa));
}

fn attend_together<T: Stored>(isa: Isa, mut tiles: Vec<Tile<'_, T>>) {
    let size = |tile: &Tile<'_, T>| tile.segments() * tile.part_size();
    let mut scratch = Scratch::of_numbers(tiles.iter().map(size).sum());
    let mut rest = scratch.numbers();
    let mut tasks = Vec::new();
    for tile in &tiles {
        let parts = rest.split_off_mut(..size(tile)).expect("the sizes add up");
        let parts = parts.chunks_mut(tile.part_size()).enumerate();
        tasks.extend(parts.map(|(segment, part)| (tile, segment, part)));
    }
    // Memory is fastest in long runs.
    let each = (tasks.len() / (TASKS * pool::threads())).max(1);
    pool::chunks(&mut tasks, each, |_, run| {
        for (left, (tile, segment, part)) in (1..=run.len()).rev().zip(run) {
            tile.segment(isa, *segment, left, part);
        }
    });

    let mut rest = &*scratch.numbers();
    let mut merges = Vec::new();
    for tile in &mut tiles {
        let parts = rest.split_off(..size(tile)).expect("the sizes add up");
        let (part_size, record) = (tile.part_size(), tile.record());
        let each = MERGED.div_ceil(tile.segments());
        let groups = tile.queries.chunks_mut(each).enumerate();
        merges.extend(
            groups.map(|(at, queries)| (queries, parts[at * each * record..].chunks(part_size))),
        );
    }
    pool::each(&mut merges, |_, (queries, parts)| {
        // Other cores wrote the records. Each merge would wait for its own.
        let size = queries.len() * (queries[0].out.len() + 2);
        for part in parts.clone() {
            part[..size]
                .iter()
                .step_by(LANES)
                .for_each(|x| Portable.later(x));
        }
        for (segment, part) in parts.enumerate() {
            merge(isa, queries, segment, part);
        }
    });
}

impl<T: Stored> Tile<'_, T> {
    fn attend_alone(mut self, isa: Isa) {
        if self.segments() == 1 {
            return self.source.attend(isa, &mut self.queries);
        }
        let mut part = Scratch::of_numbers(self.part_size());
        for segment in 0..self.segments() {
            self.segment(isa, segment, self.segments(), part.numbers());
            merge(isa, &mut self.queries, segment, part.numbers());
        }
    }

    /// Writes a record for each query that sees the segment: its result, then its [`Weights`]. This thread
    /// will read a `run` of segments, and prefetches no further.
    fn segment(&self, isa: Isa, segment: usize, run: usize, part: &mut [f32]) {
        let length = length(self.source.dim);
        let first = segment * length;
        let table = &self.source.table[first / TOKENS..];
        let source = GroupedBlocks {
            table: &table[..table.len().min(run * length / TOKENS)],
            ..self.source
        };
        let mut queries = Vec::with_capacity(self.queries.len());
        let mut tails = Vec::with_capacity(self.queries.len());
        for (query, record) in self.queries.iter().zip(part.chunks_mut(self.record())) {
            if query.visible > first {
                let (out, tail) = record.split_at_mut(source.dim);
                queries.push(Query::new(
                    query.query,
                    length.min(query.visible - first),
                    out,
                ));
                tails.push(tail);
            }
        }
        source.attend(isa, &mut queries);
        for (tail, query) in tails.into_iter().zip(queries) {
            tail.copy_from_slice(&[query.weights.largest, query.weights.sum]);
        }
    }

    fn segments(&self) -> usize {
        self.queries
            .last()
            .map_or(0, |query| query.visible.div_ceil(length(self.source.dim)))
    }

    fn record(&self) -> usize {
        self.source.dim + 2
    }

    fn part_size(&self) -> usize {
        self.queries.len() * self.record()
    }
}

/// Adds the records of a segment to the results of the earlier ones.
fn merge(isa: Isa, queries: &mut [Query<'_>], segment: usize, part: &[f32]) {
    let dim = queries[0].out.len();
    dispatch!(isa, _simd => for (query, record) in queries.iter_mut().zip(part.chunks(dim + 2)) {
        let later = Weights { largest: record[dim], sum: record[dim + 1] };
        if segment == 0 {
            query.out.copy_from_slice(&record[..dim]);
            query.weights = later;
        } else if query.visible > segment * length(dim) {
            let largest = query.weights.largest.max(later.largest);
            let own = query.weights.sum * exp(query.weights.largest - largest);
            let other = later.sum * exp(later.largest - largest);
            let sum = own + other;
            let (own, other) = (own / sum, other / sum);
            for (out, added) in query.out.iter_mut().zip(record) {
                *out = added.mul_add(other, *out * own);
            }
            query.weights = Weights { largest, sum };
        }
    });
}
