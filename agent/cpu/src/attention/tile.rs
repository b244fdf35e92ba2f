//! The inner loop of GQA, for a few queries that read the same KV cache blocks: computes scores, their softmax, and the
//! weighted sum of values. Accumulators stay in registers while keys and values stream through, and the next ones are
//! prefetched.

use std::ops::Range;

use super::super::isa::{Isa, LANES, Simd, dispatch};
use super::super::memory::ScratchBuffer;
use super::super::rows::{exp, horizontal_sum};
use super::{BLOCK_TOKENS, KvElement};

/// The query of one head in one row.
pub struct HeadQuery<'a> {
    /// The query, already scaled.
    pub query: &'a [f32],
    /// How many positions it attends to.
    pub kv_len: usize,
    /// Set together with `out`.
    pub stats: SoftmaxStats,
    pub out: &'a mut [f32],
}

/// The maximum score of a query, and the sum of its weights relative to that.
#[derive(Debug, Clone, Copy, Default)]
pub struct SoftmaxStats {
    pub max_score: f32,
    pub weight_sum: f32,
}

impl<'a> HeadQuery<'a> {
    pub fn new(query: &'a [f32], kv_len: usize, out: &'a mut [f32]) -> Self {
        Self {
            query,
            kv_len,
            stats: SoftmaxStats::default(),
            out,
        }
    }
}

/// The keys and values of one KV head of a sequence.
pub struct PagedKvHead<'a, T> {
    /// `[blocks, kv_heads, head_dim, BLOCK_TOKENS]`.
    pub keys: &'a [T],
    /// `[blocks, kv_heads, BLOCK_TOKENS, padded_value_dim]`.
    pub values: &'a [T],
    /// The sequence's blocks.
    pub block_table: &'a [u32],
    pub kv_heads: usize,
    pub kv_head: usize,
    pub head_dim: usize,
    pub padded_value_dim: usize,
}

impl<'a, T: KvElement> PagedKvHead<'a, T> {
    /// Computes attention for the queries of a tile. All callers share this copy of a large kernel.
    #[inline(never)]
    pub fn attend(&self, isa: Isa, queries: &mut [HeadQuery<'_>]) {
        dispatch!(isa, simd => attend_tile(simd, queries, self));
    }

    #[inline(always)]
    fn key_block(&self, block: usize) -> &'a [T] {
        self.block_slice(self.keys, block, self.head_dim * BLOCK_TOKENS)
    }

    #[inline(always)]
    fn value_block(&self, block: usize) -> &'a [T] {
        self.block_slice(self.values, block, self.padded_value_dim * BLOCK_TOKENS)
    }

    #[inline(always)]
    fn block_slice(&self, cache: &'a [T], block: usize, size: usize) -> &'a [T] {
        &cache[(self.block_table[block] as usize * self.kv_heads + self.kv_head) * size..][..size]
    }

    /// Computes the scores of `M` queries with `N` blocks, starting at `block`. `out` is `[M, score_stride]`, starting
    /// at the position of that block.
    #[inline(always)]
    fn score_blocks<S: Simd, const M: usize, const N: usize>(
        &self,
        simd: S,
        block: usize,
        blocks: usize,
        queries: [&[f32]; M],
        out: &mut [f32],
        score_stride: usize,
    ) {
        let keys: [&[[T; LANES]]; N] = std::array::from_fn(|n| {
            &self.key_block(block + n).as_chunks::<LANES>().0[..self.head_dim]
        });
        let queries = queries.map(|q| &q[..self.head_dim]);
        let mut sums = [[simd.splat(0.0); N]; M];
        // What to prefetch: the next blocks, or the first values after the last block.
        let next: [&[[T; LANES]]; N] = std::array::from_fn(|n| {
            let next = match block + n + prefetch_distance::<S>().min(blocks) {
                later if later < blocks => self.key_block(later),
                later => self.value_block(later - blocks),
            };
            &next.as_chunks::<LANES>().0[..self.head_dim]
        });
        for d in 0..self.head_dim {
            next.iter()
                .for_each(|next| prefetch(simd, next[d].as_ptr()));
            let keys: [S::RegisterVector; N] = load_widened(simd, |n| &keys[n][d]);
            for (sums, query) in sums.iter_mut().zip(queries) {
                let q = simd.splat(query[d]);
                for (sum, key) in sums.iter_mut().zip(keys) {
                    *sum = simd.mul_add(q, key, *sum);
                }
            }
        }
        for (m, sums) in sums.into_iter().enumerate() {
            let out = out[m * score_stride..][..N * BLOCK_TOKENS]
                .as_chunks_mut::<LANES>()
                .0;
            for (out, sum) in out.iter_mut().zip(sums) {
                simd.store(sum, out);
            }
        }
    }
}

/// How many queries have their accumulators in registers at once. Converting to f32 costs as much as two
/// multiplications, so more queries share it.
const fn queries_in_registers<S: Simd, T>() -> usize {
    match S::ACCUMULATOR_VECTORS {
        6 => 6,
        16 if size_of::<T>() == 2 => 8,
        _ => 4,
    }
}

/// How many blocks ahead keys and values are prefetched.
const fn prefetch_distance<S: Simd>() -> usize {
    if S::ACCUMULATOR_VECTORS >= 16 { 8 } else { 4 }
}

/// Prefetches to L2 where eight blocks of large heads would push the current ones out of L1.
#[inline(always)]
fn prefetch<S: Simd, T>(simd: S, x: *const T) {
    if const { queries_in_registers::<S, T>() == 8 } {
        simd.prefetch_l2(x);
    } else {
        simd.prefetch_l1(x);
    }
}

/// The bytes of KV blocks that all queries of a tile read before the next ones. They stay in L1.
const L1_KV_CHUNK_BYTES: usize = 16 << 10;

/// Runs `$run` with constants for the number of queries, `$m` (at most [`queries_in_registers`]), and for the number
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
        if const { $simd::ACCUMULATOR_VECTORS >= 16 } {
            match $queries {
                1 => with!(1, 8),
                2 => with!(2, 4),
                3 => with!(3, 4),
                5 if const { queries_in_registers::<$simd, T>() > 4 } => with!(5, 2),
                6 if const { queries_in_registers::<$simd, T>() > 4 } => with!(6, 2),
                7 if const { queries_in_registers::<$simd, T>() > 4 } => with!(7, 2),
                8 if const { queries_in_registers::<$simd, T>() > 4 } => with!(8, 2),
                _ => with!(4, 4),
            }
        } else if const { $simd::ACCUMULATOR_VECTORS == 1 } {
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
                5 if const { queries_in_registers::<$simd, T>() > 4 } => with!(5, 1),
                6 if const { queries_in_registers::<$simd, T>() > 4 } => with!(6, 1),
                _ => with!(4, 1),
            }
        }
    }};
}

/// Computes attention for the queries of a tile.
#[inline(always)]
fn attend_tile<S: Simd, T: KvElement>(
    simd: S,
    queries: &mut [HeadQuery<'_>],
    kv: &PagedKvHead<'_, T>,
) {
    let max_kv_len = queries.iter().map(|q| q.kv_len).max().unwrap_or(0);
    let blocks = max_kv_len.div_ceil(BLOCK_TOKENS);
    // With one more cache line, the rows of scores do not compete for the same sets of the cache.
    let score_stride = (blocks + 1) * BLOCK_TOKENS;
    let value_dim = kv.padded_value_dim;
    let mut scratch = ScratchBuffer::with_floats(queries.len() * (score_stride + value_dim));
    // First scores, then weights, `[queries, score_stride]`; and the weighted sums of values, `[queries, value_dim]`.
    let (scores, sums) = scratch.floats().split_at_mut(queries.len() * score_stride);
    sums.fill(0.0);
    let group_size = queries_in_registers::<S, T>();
    let is_small =
        prefetch_distance::<S>() * BLOCK_TOKENS * value_dim * size_of::<T>() <= L1_KV_CHUNK_BYTES;
    let chunk_blocks = if is_small || queries.len() == 1 {
        prefetch_distance::<S>()
    } else {
        4
    };

    for first in (0..blocks).step_by(chunk_blocks) {
        let chunk = first..blocks.min(first + chunk_blocks);
        for (queries, scores) in queries
            .chunks(group_size)
            .zip(scores.chunks_mut(group_size * score_stride))
        {
            sized!(S, queries.len(), M, N => compute_scores::<S, T, M, N>(simd, kv, chunk.clone(), blocks, queries, scores, score_stride));
        }
    }
    for (query, scores) in queries
        .iter_mut()
        .zip(scores.chunks_exact_mut(score_stride))
    {
        let scores = &mut scores[..query.kv_len.next_multiple_of(BLOCK_TOKENS)];
        query.stats = softmax(scores, query.kv_len);
    }

    // First the positions that all queries of a group see, then those that only some see.
    let min_kv_len =
        |queries: &[HeadQuery<'_>]| queries.iter().map(|q| q.kv_len).min().unwrap_or(0);
    for first in (0..max_kv_len).step_by(chunk_blocks * BLOCK_TOKENS) {
        let groups = queries
            .chunks(group_size)
            .zip(scores.chunks(group_size * score_stride));
        for ((queries, scores), sums) in groups.zip(sums.chunks_mut(group_size * value_dim)) {
            let chunk = first..min_kv_len(queries).min(first + chunk_blocks * BLOCK_TOKENS);
            sized!(S, queries.len(), M, N => accumulate_values::<S, T, M, N>(simd, kv, chunk, blocks, scores, score_stride, sums));
        }
    }
    let mut rows = scores.chunks(score_stride).zip(sums.chunks_mut(value_dim));
    for queries in queries.chunks_mut(group_size) {
        let min_kv_len = min_kv_len(queries);
        for (query, (scores, sums)) in queries.iter_mut().zip(&mut rows) {
            if query.kv_len > min_kv_len {
                accumulate_values::<S, T, 1, 4>(
                    simd,
                    kv,
                    min_kv_len..query.kv_len,
                    blocks,
                    scores,
                    score_stride,
                    sums,
                );
            }
            let inverse_sum = 1.0 / query.stats.weight_sum;
            for (out, sum) in query.out.iter_mut().zip(sums) {
                *out = *sum * inverse_sum;
            }
        }
    }
}

/// Computes the scores of `M` queries with a `chunk` of all `blocks`, `N` at once.
#[inline(always)]
fn compute_scores<S: Simd, T: KvElement, const M: usize, const N: usize>(
    simd: S,
    kv: &PagedKvHead<'_, T>,
    chunk: Range<usize>,
    blocks: usize,
    queries: &[HeadQuery<'_>],
    out: &mut [f32],
    score_stride: usize,
) {
    let queries: [&[f32]; M] = std::array::from_fn(|m| queries[m].query);
    let mut block = chunk.start;
    while const { N > 1 } && block + N <= chunk.end {
        kv.score_blocks::<S, M, N>(
            simd,
            block,
            blocks,
            queries,
            &mut out[block * BLOCK_TOKENS..],
            score_stride,
        );
        block += N;
    }
    while block < chunk.end {
        kv.score_blocks::<S, M, 1>(
            simd,
            block,
            blocks,
            queries,
            &mut out[block * BLOCK_TOKENS..],
            score_stride,
        );
        block += 1;
    }
}

/// Converts the first `kv_len` scores to weights relative to their maximum, and the rest to 0.
#[inline(always)]
fn softmax(scores: &mut [f32], kv_len: usize) -> SoftmaxStats {
    scores[kv_len..].fill(f32::NEG_INFINITY);
    let (vectors, _) = scores.as_chunks_mut::<LANES>();
    let mut max_score = [f32::NEG_INFINITY; LANES];
    for scores in vectors.iter() {
        (0..LANES).for_each(|i| {
            max_score[i] = if scores[i] > max_score[i] {
                scores[i]
            } else {
                max_score[i]
            }
        });
    }
    let max_score = max_score
        .into_iter()
        .fold(f32::NEG_INFINITY, |a, b| if b > a { b } else { a });
    let mut sum = [0.0; LANES];
    for scores in vectors {
        for i in 0..LANES {
            scores[i] = exp(scores[i] - max_score);
            sum[i] += scores[i];
        }
    }
    SoftmaxStats {
        max_score,
        weight_sum: horizontal_sum(&sum),
    }
}

/// Adds the weighted values of some positions to the sums of `M` queries, `[M, padded_value_dim]`, `N` vectors at once.
#[inline(always)]
fn accumulate_values<S: Simd, T: KvElement, const M: usize, const N: usize>(
    simd: S,
    kv: &PagedKvHead<'_, T>,
    positions: Range<usize>,
    blocks: usize,
    weights: &[f32],
    score_stride: usize,
    sums: &mut [f32],
) {
    let vectors = kv.padded_value_dim / LANES;
    let mut at = 0;
    while const { N > 1 } && at + N <= vectors {
        accumulate_value_vectors::<S, T, M, N>(
            simd,
            kv,
            positions.clone(),
            blocks,
            weights,
            score_stride,
            sums,
            at,
        );
        at += N;
    }
    // The heads of small encoders have two vectors.
    if const { M == 4 && N == 4 } && at + 2 <= vectors {
        accumulate_value_vectors::<S, T, M, 2>(
            simd,
            kv,
            positions.clone(),
            blocks,
            weights,
            score_stride,
            sums,
            at,
        );
        at += 2;
    }
    while at < vectors {
        accumulate_value_vectors::<S, T, M, 1>(
            simd,
            kv,
            positions.clone(),
            blocks,
            weights,
            score_stride,
            sums,
            at,
        );
        at += 1;
    }
}

/// [`accumulate_values`] for the vectors `at` to `at + N` of the values.
#[inline(always)]
#[allow(clippy::too_many_arguments)]
fn accumulate_value_vectors<S: Simd, T: KvElement, const M: usize, const N: usize>(
    simd: S,
    kv: &PagedKvHead<'_, T>,
    positions: Range<usize>,
    blocks: usize,
    weights: &[f32],
    score_stride: usize,
    sums: &mut [f32],
    at: usize,
) {
    let value_dim = kv.padded_value_dim;
    let weights: [&[f32]; M] =
        std::array::from_fn(|m| &weights[m * score_stride..][..positions.end]);
    let mut accumulators = [[simd.splat(0.0); N]; M];
    for (m, accumulators) in accumulators.iter_mut().enumerate() {
        let sums = sums[m * value_dim + at * LANES..][..N * LANES]
            .as_chunks::<LANES>()
            .0;
        for (accumulators, sum) in accumulators.iter_mut().zip(sums) {
            *accumulators = simd.load(sum);
        }
    }
    let mut position = positions.start;
    while position < positions.end {
        let values = kv.value_block(position / BLOCK_TOKENS);
        let stride = value_dim;
        let end = positions
            .end
            .min((position / BLOCK_TOKENS + 1) * BLOCK_TOKENS);
        // What to prefetch: later values, or the keys of the next KV split.
        let next = match position / BLOCK_TOKENS + prefetch_distance::<S>() {
            later if later < blocks => kv.value_block(later),
            later => kv.key_block(later.min(kv.block_table.len() - 1)),
        };
        let from = position % BLOCK_TOKENS * stride + at * LANES;
        let count = end - position;
        let last = from + (count - 1) * stride + N * LANES;
        let values = &values[from..last];
        let next = next.as_ptr().wrapping_add(from);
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
            let value: [S::RegisterVector; N] = load_widened(simd, |n| &value[n]);
            for (accumulators, weights) in accumulators.iter_mut().zip(weights) {
                let weight = simd.splat(weights[i]);
                for (accumulators, value) in accumulators.iter_mut().zip(value) {
                    *accumulators = simd.mul_add(weight, value, *accumulators);
                }
            }
        }
        position = end;
    }
    for (m, accumulators) in accumulators.into_iter().enumerate() {
        let sums = sums[m * value_dim + at * LANES..][..N * LANES]
            .as_chunks_mut::<LANES>()
            .0;
        for (sum, accumulators) in sums.iter_mut().zip(accumulators) {
            simd.store(accumulators, sum);
        }
    }
}

/// Loads `N` stored vectors into registers. `array::from_fn` is not always inlined, and outside of
/// the kernel it would be compiled without the kernel's instructions.
#[inline(always)]
fn load_widened<'a, S: Simd, T: KvElement + 'a, const N: usize>(
    simd: S,
    stored: impl Fn(usize) -> &'a [T; LANES],
) -> [S::RegisterVector; N] {
    let mut vectors = [simd.splat(0.0); N];
    for (n, vector) in vectors.iter_mut().enumerate() {
        *vector = T::widen(simd, stored(n));
    }
    vectors
}
