//! The inner loops of attention in which all heads of a token read the same keys: MLA and sparse attention.
//!
//! A tile is up to [`LANES`] heads of one token. In its scores and weights, the lanes of a vector are heads. Keys are
//! read from a panel: some channels of a few keys in f32, `[vectors of channels, keys]`. Every number that is loaded
//! goes into two accumulator registers, because loads would otherwise be the bottleneck.
//!
//! Sums run over channels and keys from first to last. So they have the same bits with any instruction
//! set, however many of them are in registers.

use crate::isa::{F32Lanes, LANES, Simd};
use crate::memory::{CacheAligned, CacheAlignedF32Lanes};
use crate::rows::exp;

/// A band is a slice of the value channels that is accumulated in one pass. It has this many vectors.
pub const ATTENTION_VALUE_VECTORS_PER_PASS: usize = 2;

pub const ZERO_VECTOR: CacheAlignedF32Lanes = CacheAligned([0.0; LANES]);

/// Two numbers for each head of a tile: those of an even channel and of the next.
pub type EvenOddChannelVectors = [CacheAlignedF32Lanes; 2];

/// The accumulators of one band of value channels, for each head of a tile.
pub type ValueBandAccumulators = [[CacheAlignedF32Lanes; ATTENTION_VALUE_VECTORS_PER_PASS]; LANES];

/// Packs the `queries` of a tile, `[heads, key_dim]`, as [`EvenOddChannelVectors`], starting at channel `first`. Missing heads
/// and channels are zeros.
pub fn pack_queries(
    queries: &[f32],
    key_dim: usize,
    first: usize,
    out: &mut [CacheAlignedF32Lanes],
) {
    for (first, out) in (first..).step_by(LANES).zip(out.as_chunks_mut::<LANES>().0) {
        for head in 0..LANES {
            let channels: F32Lanes = match queries.get(head * key_dim + first..(head + 1) * key_dim)
            {
                Some(channels) => crate::rounding::zero_padded(channels),
                None => ZERO_VECTOR.0,
            };
            for (at, pair) in channels.as_chunks::<2>().0.iter().enumerate() {
                out[2 * at + 2 * head / LANES].0.as_chunks_mut().0[head % (LANES / 2)] = *pair;
            }
        }
    }
}

/// Adds the dot products of a tile's queries and at least `count` keys of a panel to `sums`. `KEYS` is a multiple of
/// 12. `prefetch` is called at even intervals, with the number of key vectors that follow.
#[inline(always)]
pub fn accumulate_qk<S: Simd, const KEYS: usize>(
    simd: S,
    queries: &[CacheAlignedF32Lanes],
    panel: &[[CacheAlignedF32Lanes; KEYS]],
    count: usize,
    sums: &mut [EvenOddChannelVectors; KEYS],
    mut prefetch: impl FnMut(usize),
) {
    macro_rules! in_registers {
        ($keys:literal, $halves:literal) => {
            for group in 0..count.min(KEYS).div_ceil($keys) {
                for first in (0..2).step_by($halves) {
                    let sums = &mut sums.as_chunks_mut::<$keys>().0[group];
                    let mut held = load_registers::<S, $keys, $halves>(simd, sums, first);
                    for (queries, keys) in queries.as_chunks::<LANES>().0.iter().zip(panel) {
                        prefetch($keys * $halves / 2);
                        let keys = &keys.as_chunks::<$keys>().0[group];
                        for (at, queries) in queries.as_chunks::<2>().0.iter().enumerate() {
                            let [heads] = load_registers::<S, 1, $halves>(
                                simd,
                                std::array::from_ref(queries),
                                first,
                            );
                            for (held, key) in held.iter_mut().zip(keys) {
                                mul_add_all(
                                    simd,
                                    held,
                                    simd.splat_pair(&key.0.as_chunks().0[at]),
                                    heads,
                                );
                            }
                        }
                    }
                    store_registers(simd, held, sums, first);
                }
            }
        };
    }
    if const { S::ACCUMULATOR_VECTORS >= LANES } {
        in_registers!(12, 2);
    } else {
        in_registers!(6, 1);
    }
}

/// Completes the `scores` from the `sums` of [`accumulate_qk`].
#[inline(always)]
pub fn finish_scores<S: Simd>(
    simd: S,
    sums: &[EvenOddChannelVectors],
    scale: f32,
    scores: &mut [CacheAlignedF32Lanes],
) {
    for (sums, score) in sums.iter().zip(scores) {
        simd.store(
            mul_scalar(simd, simd.pairwise_add(sums), scale),
            &mut score.0,
        );
    }
}

/// Turns scores into weights relative to each head's maximum. Returns that maximum, and the sum of the weights.
#[inline(always)]
pub fn softmax(scores: &mut [CacheAlignedF32Lanes]) -> [CacheAlignedF32Lanes; 2] {
    let mut max_score = [f32::NEG_INFINITY; LANES];
    let mut sum = [0.0; LANES];
    for CacheAligned(scores) in scores.iter() {
        update_max(&mut max_score, scores);
    }
    for CacheAligned(scores) in scores {
        for head in 0..LANES {
            scores[head] = exp(scores[head] - max_score[head]);
            sum[head] += scores[head];
        }
    }
    [CacheAligned(max_score), CacheAligned(sum)]
}

/// Updates `maxima` with `scores`, lane by lane.
#[inline(always)]
pub fn update_max(maxima: &mut F32Lanes, scores: &F32Lanes) {
    for (max, score) in maxima.iter_mut().zip(scores) {
        *max = if score > max { *score } else { *max };
    }
}

/// Adds the weighted `values`, `[ATTENTION_VALUE_VECTORS_PER_PASS, keys]`, to `sums`.
#[inline(always)]
pub fn accumulate_pv<S: Simd>(
    simd: S,
    weights: &[CacheAlignedF32Lanes],
    values: [&[CacheAlignedF32Lanes]; ATTENTION_VALUE_VECTORS_PER_PASS],
    sums: &mut ValueBandAccumulators,
) {
    if const { S::ACCUMULATOR_VECTORS >= LANES } {
        accumulate_pv_heads::<S, 8, ATTENTION_VALUE_VECTORS_PER_PASS>(
            simd, weights, values, sums, 0, 0,
        );
        accumulate_pv_heads::<S, 8, ATTENTION_VALUE_VECTORS_PER_PASS>(
            simd, weights, values, sums, 8, 0,
        );
        return;
    }
    for (at, values) in values.into_iter().enumerate() {
        accumulate_pv_heads::<S, 6, 1>(simd, weights, [values], sums, 0, at);
        accumulate_pv_heads::<S, 5, 1>(simd, weights, [values], sums, 6, at);
        accumulate_pv_heads::<S, 5, 1>(simd, weights, [values], sums, 11, at);
    }
}

/// Divides the `sums` of each head by its `weight_sum`, and writes them to the head's slice of the result, if it has
/// one.
#[inline(always)]
pub fn write_normalized<'a, S: Simd>(
    simd: S,
    sums: &ValueBandAccumulators,
    weight_sum: &F32Lanes,
    out: impl Iterator<Item = &'a mut [f32]>,
) {
    let mut inverse_sums = *weight_sum;
    for inverse_sum in &mut inverse_sums {
        *inverse_sum = 1.0 / *inverse_sum;
    }
    for ((out, sums), inverse_sum) in out.zip(sums).zip(inverse_sums) {
        let mut band = [ZERO_VECTOR.0; ATTENTION_VALUE_VECTORS_PER_PASS];
        for (band, sum) in band.iter_mut().zip(sums) {
            simd.store(mul_scalar(simd, simd.load(&sum.0), inverse_sum), band);
        }
        match out.first_chunk_mut::<{ ATTENTION_VALUE_VECTORS_PER_PASS * LANES }>() {
            Some(whole) => whole.copy_from_slice(band.as_flattened()),
            None => out.copy_from_slice(&band.as_flattened()[..out.len()]),
        }
    }
}

#[inline(always)]
pub fn mul_scalar<S: Simd>(simd: S, x: S::RegisterVector, factor: f32) -> S::RegisterVector {
    simd.mul_add(x, simd.splat(factor), simd.splat(0.0))
}

/// [`accumulate_pv`] for `M` heads and `N` vectors, starting at `head` and `vector`.
#[inline(always)]
fn accumulate_pv_heads<S: Simd, const M: usize, const N: usize>(
    simd: S,
    weights: &[CacheAlignedF32Lanes],
    mut values: [&[CacheAlignedF32Lanes]; N],
    sums: &mut ValueBandAccumulators,
    head: usize,
    vector: usize,
) {
    for values in &mut values {
        *values = &values[..weights.len()];
    }
    let sums = sums[head..]
        .first_chunk_mut()
        .expect("the heads are in the tile");
    let mut accumulators = load_registers::<S, M, N>(simd, sums, vector);
    for (key, weights) in weights.iter().enumerate() {
        let mut value = [simd.splat(0.0); N];
        for (value, values) in value.iter_mut().zip(values) {
            // SAFETY: there are as many values as weights.
            *value = simd.load(&unsafe { values.get_unchecked(key) }.0);
        }
        for (accumulators, weight) in accumulators.iter_mut().zip(&weights.0[head..]) {
            mul_add_all(simd, accumulators, simd.splat(*weight), value);
        }
    }
    store_registers(simd, accumulators, sums, vector);
}

#[inline(always)]
fn mul_add_all<S: Simd, const N: usize>(
    simd: S,
    sums: &mut [S::RegisterVector; N],
    factor: S::RegisterVector,
    x: [S::RegisterVector; N],
) {
    for (sum, x) in sums.iter_mut().zip(x) {
        *sum = simd.mul_add(factor, x, *sum);
    }
}

/// Loads `N` vectors of each row, from the `first` on.
#[inline(always)]
fn load_registers<S: Simd, const M: usize, const N: usize>(
    simd: S,
    rows: &[[CacheAlignedF32Lanes; 2]; M],
    first: usize,
) -> [[S::RegisterVector; N]; M] {
    let mut registers = [[simd.splat(0.0); N]; M];
    for (registers, row) in registers.iter_mut().zip(rows) {
        for (registers, line) in registers.iter_mut().zip(&row[first..first + N]) {
            *registers = simd.load(&line.0);
        }
    }
    registers
}

#[inline(always)]
fn store_registers<S: Simd, const M: usize, const N: usize>(
    simd: S,
    registers: [[S::RegisterVector; N]; M],
    rows: &mut [[CacheAlignedF32Lanes; 2]; M],
    first: usize,
) {
    for (registers, row) in registers.iter().zip(rows) {
        for (registers, line) in registers.iter().zip(&mut row[first..first + N]) {
            simd.store(*registers, &mut line.0);
        }
    }
}
