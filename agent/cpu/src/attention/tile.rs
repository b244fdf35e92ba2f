//! The inner loop of attention, for a few queries that read the same blocks: computes scores, their
//! softmax, and the weighted sum of values. Sums stay in registers while keys and values stream
//! through, and the next ones are prefetched.

use std::ops::Range;

use super::super::isa::{Isa, LANES, Simd, dispatch};
use super::super::memory::Scratch;
use super::super::rows::{exp, total};
use super::{Stored, TOKENS};

/// The query of one head in one row.
pub struct Query<'a> {
    /// The query, already scaled.
    pub query: &'a [f32],
    /// How many positions it attends to.
    pub visible: usize,
    /// Set together with `out`.
    pub weights: Weights,
    pub out: &'a mut [f32],
}

/// The largest score of a query, and the sum of its weights relative to that.
#[derive(Debug, Clone, Copy, Default)]
pub struct Weights {
    pub largest: f32,
    pub sum: f32,
}

impl<'a> Query<'a> {
    pub fn new(query: &'a [f32], visible: usize, out: &'a mut [f32]) -> Self {
        Self {
            query,
            visible,
            weights: Weights::default(),
            out,
        }
    }
}

/// The keys and values of one head of a sequence.
pub struct GroupedBlocks<'a, T> {
    /// `[blocks, heads, dim, TOKENS]`.
    pub keys: &'a [T],
    /// `[blocks, heads, TOKENS, value_width]`.
    pub values: &'a [T],
    /// The sequence's blocks.
    pub table: &'a [u32],
    pub heads: usize,
    pub head: usize,
    pub dim: usize,
    pub value_width: usize,
}

impl<'a, T: Stored> GroupedBlocks<'a, T> {
    /// Computes attention for the queries of a tile. All callers share this copy of a large kernel.
    #[inline(never)]
    pub fn attend(&self, isa: Isa, queries: &mut [Query<'_>]) {
        dispatch!(isa, simd => tile(simd, queries, self));
    }

    #[inline(always)]
    fn key(&self, block: usize) -> &'a [T] {
        self.part(self.keys, block, self.dim * TOKENS)
    }

    #[inline(always)]
    fn value(&self, block: usize) -> &'a [T] {
        self.part(self.values, block, self.value_width * TOKENS)
    }

    #[inline(always)]
    fn part(&self, all: &'a [T], block: usize, size: usize) -> &'a [T] {
        &all[(self.table[block] as usize * self.heads + self.head) * size..][..size]
    }

    /// Computes the scores of `M` queries with `N` blocks, starting at `block`. `out` is `[M,
    /// context]`, starting at the position of that block.
    #[inline(always)]
    fn scores<S: Simd, const M: usize, const N: usize>(
        &self,
        simd: S,
        block: usize,
        blocks: usize,
        queries: [&[f32]; M],
        out: &mut [f32],
        context: usize,
    ) {
        let keys: [&[[T; LANES]]; N] =
            std::array::from_fn(|n| &self.key(block + n).as_chunks::<LANES>().0[..self.dim]);
        let queries = queries.map(|q| &q[..self.dim]);
        let mut sums = [[simd.splat(0.0); N]; M];
        // What to prefetch: the next blocks, or the first values after the last block.
        let next: [&[[T; LANES]]; N] = std::array::from_fn(|n| {
            let next = match block + n + ahead::<S>().min(blocks) {
                later if later < blocks => self.key(later),
                later => self.value(later - blocks),
            };
            &next.as_chunks::<LANES>().0[..self.dim]
        });
        for d in 0..self.dim {
            next.iter()
                .for_each(|next| prefetch(simd, next[d].as_ptr()));
            let keys: [S::Vector; N] = widened(simd, |n| &keys[n][d]);
            for (sums, query) in sums.iter_mut().zip(queries) {
                let q = simd.splat(query[d]);
                for (sum, key) in sums.iter_mut().zip(keys) {
                    *sum = simd.fused(q, key, *sum);
                }
            }
        }
        for (m, sums) in sums.into_iter().enumerate() {
            let out = out[m * context..][..N * TOKENS].as_chunks_mut::<LANES>().0;
            for (out, sum) in out.iter_mut().zip(sums) {
                simd.store(sum, out);
            }
        }
    }
}

/// How many queries have their sums in registers at once. Widening costs as much as two multiplications, so
/// more queries share it.
const fn together<S: Simd, T>() -> usize {
    match S::SUMS {
        6 => 6,
        16 if size_of::<T>() == 2 => 8,
        _ => 4,
    }
}

/// How many blocks ahead keys and values are prefetched.
const fn ahead<S: Simd>() -> usize {
    if S::SUMS >= 16 { 8 } else { 4 }
}

/// Eight blocks of wide heads would push the current ones out of the fastest cache.
#[inline(always)]
fn prefetch<S: Simd, T>(simd: S, x: *const T) {
    if const { together::<S, T>() == 8 } {
        simd.later(x);
    } else {
        simd.soon(x);
    }
}

/// The bytes of blocks that all queries of a tile read before the next ones. They stay in the fastest cache.
const RUN_BYTES: usize = 16 << 10;

/// Runs `$run` with constants for the number of queries, `$m` (at most [`together`]), and for the number
/// of blocks or vectors at once, `$n`, as the registers allow.
macro_rules! sized {
    ($simd:ident, $queries:expr, $m:ident, $n:ident => $run:expr) => {{
        macro_rules! with {
            ($many:literal, $each:literal) => {{
                const $m: usize = $many;
                const $n: usize = $each;
                $run
            }};
        }
        // With `const`, the compiler never instantiates the sizes of the other branch.
        if const { $simd::SUMS >= 16 } {
            match $queries {
                1 => with!(1, 8),
                2 => with!(2, 4),
                3 => with!(3, 4),
                5 if const { together::<$simd, T>() > 4 } => with!(5, 2),
                6 if const { together::<$simd, T>() > 4 } => with!(6, 2),
                7 if const { together::<$simd, T>() > 4 } => with!(7, 2),
                8 if const { together::<$simd, T>() > 4 } => with!(8, 2),
                _ => with!(4, 4),
            }
        } else if const { $simd::SUMS == 1 } {
            match $queries {
                1 => with!(1, 1),
                2 => with!(2, 1),
                3 => with!(3, 1),
                _ => with!(4, 1),
            }
        } else {
            match $queries {
                1 => with!(1, 4),
                2 => with!(2, 2),
                3 => with!(3, 1),
                5 if const { together::<$simd, T>() > 4 } => with!(5, 1),
                6 if const { together::<$simd, T>() > 4 } => with!(6, 1),
                _ => with!(4, 1),
            }
        }
    }};
}

/// Computes attention for the queries of a tile.
#[inline(always)]
fn tile<S: Simd, T: Stored>(simd: S, queries: &mut [Query<'_>], source: &GroupedBlocks<'_, T>) {
    let longest = queries.iter().map(|q| q.visible).max().unwrap_or(0);
    let blocks = longest.div_ceil(TOKENS);
    // With one more cache line, the rows of scores do not compete for the same sets of the cache.
    let (context, width) = ((blocks + 1) * TOKENS, source.value_width);
    let mut scratch = Scratch::of_numbers(queries.len() * (context + width));
    // First scores, then weights, `[queries, context]`; and the weighted sums of values, `[queries, width]`.
    let (scores, sums) = scratch.numbers().split_at_mut(queries.len() * context);
    sums.fill(0.0);
    let each = together::<S, T>();
    let is_small = ahead::<S>() * TOKENS * width * size_of::<T>() <= RUN_BYTES;
    let run = if is_small || queries.len() == 1 {
        ahead::<S>()
    } else {
        4
    };

    for first in (0..blocks).step_by(run) {
        let part = first..blocks.min(first + run);
        for (queries, scores) in queries.chunks(each).zip(scores.chunks_mut(each * context)) {
            sized!(S, queries.len(), M, N => score::<S, T, M, N>(simd, source, part.clone(), blocks, queries, scores, context));
        }
    }
    for (query, scores) in queries.iter_mut().zip(scores.chunks_exact_mut(context)) {
        let scores = &mut scores[..query.visible.next_multiple_of(TOKENS)];
        query.weights = softmax(scores, query.visible);
    }

    // First the positions that all queries of a group see, then those that only some see.
    let common = |queries: &[Query<'_>]| queries.iter().map(|q| q.visible).min().unwrap_or(0);
    for first in (0..longest).step_by(run * TOKENS) {
        let groups = queries.chunks(each).zip(scores.chunks(each * context));
        for ((queries, scores), sums) in groups.zip(sums.chunks_mut(each * width)) {
            let part = first..common(queries).min(first + run * TOKENS);
            sized!(S, queries.len(), M, N => mix::<S, T, M, N>(simd, source, part, blocks, scores, context, sums));
        }
    }
    let mut rows = scores.chunks(context).zip(sums.chunks_mut(width));
    for queries in queries.chunks_mut(each) {
        let common = common(queries);
        for (query, (scores, sums)) in queries.iter_mut().zip(&mut rows) {
            if query.visible > common {
                mix::<S, T, 1, 4>(
                    simd,
                    source,
                    common..query.visible,
                    blocks,
                    scores,
                    context,
                    sums,
                );
            }
            let share = 1.0 / query.weights.sum;
            for (out, sum) in query.out.iter_mut().zip(sums) {
                *out = *sum * share;
            }
        }
    }
}

/// Computes the scores of `M` queries with a `part` of all `blocks`, `N` at once.
#[inline(always)]
fn score<S: Simd, T: Stored, const M: usize, const N: usize>(
    simd: S,
    source: &GroupedBlocks<'_, T>,
    part: Range<usize>,
    blocks: usize,
    queries: &[Query<'_>],
    out: &mut [f32],
    context: usize,
) {
    let queries: [&[f32]; M] = std::array::from_fn(|m| queries[m].query);
    let mut block = part.start;
    while const { N > 1 } && block + N <= part.end {
        source.scores::<S, M, N>(
            simd,
            block,
            blocks,
            queries,
            &mut out[block * TOKENS..],
            context,
        );
        block += N;
    }
    while block < part.end {
        source.scores::<S, M, 1>(
            simd,
            block,
            blocks,
            queries,
            &mut out[block * TOKENS..],
            context,
        );
        block += 1;
    }
}

/// Converts the first `visible` scores to weights relative to the largest, and the rest to 0.
#[inline(always)]
fn softmax(scores: &mut [f32], visible: usize) -> Weights {
    scores[visible..].fill(f32::NEG_INFINITY);
    let (vectors, _) = scores.as_chunks_mut::<LANES>();
    let mut largest = [f32::NEG_INFINITY; LANES];
    for scores in vectors.iter() {
        (0..LANES).for_each(|i| {
            largest[i] = if scores[i] > largest[i] {
                scores[i]
            } else {
                largest[i]
            }
        });
    }
    let largest = largest
        .into_iter()
        .fold(f32::NEG_INFINITY, |a, b| if b > a { b } else { a });
    let mut sum = [0.0; LANES];
    for scores in vectors {
        for i in 0..LANES {
            scores[i] = exp(scores[i] - largest);
            sum[i] += scores[i];
        }
    }
    Weights {
        largest,
        sum: total(&sum),
    }
}

/// Adds the weighted values of some positions to the sums of `M` queries, `[M, width]`, `N` vectors
/// at once.
#[inline(always)]
fn mix<S: Simd, T: Stored, const M: usize, const N: usize>(
    simd: S,
    source: &GroupedBlocks<'_, T>,
    positions: Range<usize>,
    blocks: usize,
    weights: &[f32],
    context: usize,
    sums: &mut [f32],
) {
    let vectors = source.value_width / LANES;
    let mut at = 0;
    while const { N > 1 } && at + N <= vectors {
        mix_vectors::<S, T, M, N>(
            simd,
            source,
            positions.clone(),
            blocks,
            weights,
            context,
            sums,
            at,
        );
        at += N;
    }
    // The heads of small encoders have two vectors.
    if const { M == 4 && N == 4 } && at + 2 <= vectors {
        mix_vectors::<S, T, M, 2>(
            simd,
            source,
            positions.clone(),
            blocks,
            weights,
            context,
            sums,
            at,
        );
        at += 2;
    }
    while at < vectors {
        mix_vectors::<S, T, M, 1>(
            simd,
            source,
            positions.clone(),
            blocks,
            weights,
            context,
            sums,
            at,
        );
        at += 1;
    }
}

/// [`mix`] for the vectors `at` to `at + N` of the values.
#[inline(always)]
#[allow(clippy::too_many_arguments)]
fn mix_vectors<S: Simd, T: Stored, const M: usize, const N: usize>(
    simd: S,
    source: &GroupedBlocks<'_, T>,
    positions: Range<usize>,
    blocks: usize,
    weights: &[f32],
    context: usize,
    sums: &mut [f32],
    at: usize,
) {
    let width = source.value_width;
    let weights: [&[f32]; M] = std::array::from_fn(|m| &weights[m * context..][..positions.end]);
    let mut held = [[simd.splat(0.0); N]; M];
    for (m, held) in held.iter_mut().enumerate() {
        let sums = sums[m * width + at * LANES..][..N * LANES]
            .as_chunks::<LANES>()
            .0;
        for (held, sum) in held.iter_mut().zip(sums) {
            *held = simd.load(sum);
        }
    }
    let mut position = positions.start;
    while position < positions.end {
        let (values, stride) = (source.value(position / TOKENS), width);
        let end = positions.end.min((position / TOKENS + 1) * TOKENS);
        // What to prefetch: later values, or the keys of the next segment.
        let next = match position / TOKENS + ahead::<S>() {
            later if later < blocks => source.value(later),
            later => source.key(later.min(source.table.len() - 1)),
        };
        let (from, count) = (position % TOKENS * stride + at * LANES, end - position);
        let last = from + (count - 1) * stride + N * LANES;
        let (values, next) = (&values[from..last], next.as_ptr().wrapping_add(from));
        let mut weights = weights;
        for weights in &mut weights {
            *weights = &weights[position..][..count];
        }
        for i in 0..count {
            // SAFETY: the slice ends with the vectors of the last position.
            let value = unsafe { values.get_unchecked(i * stride..i * stride + N * LANES) };
            for n in (0..N).step_by(2) {
                prefetch(simd, next.wrapping_add(i * stride + n * LANES));
            }
            let value = value.as_chunks::<LANES>().0;
            let value: [S::Vector; N] = widened(simd, |n| &value[n]);
            for (held, weights) in held.iter_mut().zip(weights) {
                let weight = simd.splat(weights[i]);
                for (held, value) in held.iter_mut().zip(value) {
                    *held = simd.fused(weight, value, *held);
                }
            }
        }
        position = end;
    }
    for (m, held) in held.into_iter().enumerate() {
        let sums = sums[m * width + at * LANES..][..N * LANES]
            .as_chunks_mut::<LANES>()
            .0;
        for (sum, held) in sums.iter_mut().zip(held) {
            simd.store(held, sum);
        }
    }
}

/// Loads `N` stored vectors into registers. `array::from_fn` is not always inlined, and outside of
/// the kernel it would be compiled without the kernel's instructions.
#[inline(always)]
fn widened<'a, S: Simd, T: Stored + 'a, const N: usize>(
    simd: S,
    stored: impl Fn(usize) -> &'a [T; LANES],
) -> [S::Vector; N] {
    let mut vectors = [simd.splat(0.0); N];
    for (n, vector) in vectors.iter_mut().enumerate() {
        *vector = T::widen(simd, stored(n));
    }
    vectors
}
