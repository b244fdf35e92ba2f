//! The inner loops of attention in which all heads of a token read the same keys: latent and sparse.
//!
//! A tile is up to [`LANES`] heads of one token. In its scores and weights, the lanes of a vector are heads.
//! Keys are read from a panel: some channels of a few keys in f32, `[vectors of channels, keys]`. Every
//! number that is loaded goes into two registers of sums, because loads would otherwise be the limit.
//!
//! Sums run over channels and keys from first to last. So they have the same bits with any instruction
//! set, however many of them are in registers.

use crate::isa::{LANES, Lanes, Simd};
use crate::memory::{Aligned, Line};
use crate::rows::exp;

/// Vectors of channels whose weighted values are summed together.
pub const BAND: usize = 2;

pub const ZEROS: Line = Aligned([0.0; LANES]);

/// Two numbers for each head of a tile: those of an even channel and of the next.
pub type Pairs = [Line; 2];

/// A band of channels for each head of a tile.
pub type Band = [[Line; BAND]; LANES];

/// Copies the `queries` of a tile, `[heads, width]`, to [`Pairs`] of channels, from the `first` on. Missing
/// heads and channels are zeros.
pub fn pair_up(queries: &[f32], width: usize, first: usize, out: &mut [Line]) {
    for (first, out) in (first..).step_by(LANES).zip(out.as_chunks_mut::<LANES>().0) {
        for head in 0..LANES {
            let channels: Lanes = match queries.get(head * width + first..(head + 1) * width) {
                Some(channels) => crate::rounding::padded(channels),
                None => ZEROS.0,
            };
            for (at, pair) in channels.as_chunks::<2>().0.iter().enumerate() {
                out[2 * at + 2 * head / LANES].0.as_chunks_mut().0[head % (LANES / 2)] = *pair;
            }
        }
    }
}

/// Adds the products of a tile and at least `count` keys of a panel to `sums`. `KEYS` is a multiple of 12.
/// `between` is called at even intervals, with the number of the keys' vectors that follow.
#[inline(always)]
pub fn multiply<S: Simd, const KEYS: usize>(
    simd: S,
    queries: &[Line],
    panel: &[[Line; KEYS]],
    count: usize,
    sums: &mut [Pairs; KEYS],
    mut between: impl FnMut(usize),
) {
    macro_rules! in_registers {
        ($keys:literal, $halves:literal) => {
            for group in 0..count.min(KEYS).div_ceil($keys) {
                for first in (0..2).step_by($halves) {
                    let sums = &mut sums.as_chunks_mut::<$keys>().0[group];
                    let mut held = load::<S, $keys, $halves>(simd, sums, first);
                    for (queries, keys) in queries.as_chunks::<LANES>().0.iter().zip(panel) {
                        between($keys * $halves / 2);
                        let keys = &keys.as_chunks::<$keys>().0[group];
                        for (at, queries) in queries.as_chunks::<2>().0.iter().enumerate() {
                            let [heads] =
                                load::<S, 1, $halves>(simd, std::array::from_ref(queries), first);
                            for (held, key) in held.iter_mut().zip(keys) {
                                add(simd, held, simd.splat_pair(&key.0.as_chunks().0[at]), heads);
                            }
                        }
                    }
                    store(simd, held, sums, first);
                }
            }
        };
    }
    if const { S::SUMS >= LANES } {
        in_registers!(12, 2);
    } else {
        in_registers!(6, 1);
    }
}

/// Completes the `scores` from the `sums` of [`multiply`].
#[inline(always)]
pub fn scale<S: Simd>(simd: S, sums: &[Pairs], scale: f32, scores: &mut [Line]) {
    for (sums, score) in sums.iter().zip(scores) {
        simd.store(times(simd, simd.add_neighbours(sums), scale), &mut score.0);
    }
}

/// Turns scores into weights relative to each head's largest. Returns that score, and the sum of the weights.
#[inline(always)]
pub fn softmax(scores: &mut [Line]) -> [Line; 2] {
    let (mut largest, mut sum) = ([f32::NEG_INFINITY; LANES], [0.0; LANES]);
    for Aligned(scores) in scores.iter() {
        raise(&mut largest, scores);
    }
    for Aligned(scores) in scores {
        for head in 0..LANES {
            scores[head] = exp(scores[head] - largest[head]);
            sum[head] += scores[head];
        }
    }
    [Aligned(largest), Aligned(sum)]
}

/// The maximum in each lane.
#[inline(always)]
pub fn raise(largest: &mut Lanes, scores: &Lanes) {
    for (largest, score) in largest.iter_mut().zip(scores) {
        *largest = if score > largest { *score } else { *largest };
    }
}

/// Adds the weighted `values`, `[BAND, keys]`, to `sums`.
#[inline(always)]
pub fn mix<S: Simd>(simd: S, weights: &[Line], values: [&[Line]; BAND], sums: &mut Band) {
    if const { S::SUMS >= LANES } {
        mix_heads::<S, 8, BAND>(simd, weights, values, sums, (0, 0));
        mix_heads::<S, 8, BAND>(simd, weights, values, sums, (8, 0));
        return;
    }
    for (at, values) in values.into_iter().enumerate() {
        mix_heads::<S, 6, 1>(simd, weights, [values], sums, (0, at));
        mix_heads::<S, 5, 1>(simd, weights, [values], sums, (6, at));
        mix_heads::<S, 5, 1>(simd, weights, [values], sums, (11, at));
    }
}

/// Divides the `sums` of each head by its `weight`, and writes them to its part of the result, if it has one.
#[inline(always)]
pub fn finish<'a, S: Simd>(
    simd: S,
    sums: &Band,
    weight: &Lanes,
    out: impl Iterator<Item = &'a mut [f32]>,
) {
    let mut shares = *weight;
    for share in &mut shares {
        *share = 1.0 / *share;
    }
    for ((out, sums), share) in out.zip(sums).zip(shares) {
        let mut band = [ZEROS.0; BAND];
        for (band, sum) in band.iter_mut().zip(sums) {
            simd.store(times(simd, simd.load(&sum.0), share), band);
        }
        match out.first_chunk_mut::<{ BAND * LANES }>() {
            Some(whole) => whole.copy_from_slice(band.as_flattened()),
            None => out.copy_from_slice(&band.as_flattened()[..out.len()]),
        }
    }
}

#[inline(always)]
pub fn times<S: Simd>(simd: S, x: S::Vector, factor: f32) -> S::Vector {
    simd.fused(x, simd.splat(factor), simd.splat(0.0))
}

/// [`mix`] for `M` heads and `N` vectors, from the given ones on.
#[inline(always)]
fn mix_heads<S: Simd, const M: usize, const N: usize>(
    simd: S,
    weights: &[Line],
    mut values: [&[Line]; N],
    sums: &mut Band,
    (head, vector): (usize, usize),
) {
    for values in &mut values {
        *values = &values[..weights.len()];
    }
    let sums = sums[head..]
        .first_chunk_mut()
        .expect("the heads are in the tile");
    let mut held = load::<S, M, N>(simd, sums, vector);
    for (key, weights) in weights.iter().enumerate() {
        let mut value = [simd.splat(0.0); N];
        for (value, values) in value.iter_mut().zip(values) {
            // SAFETY: there are as many values as weights.
            *value = simd.load(&unsafe { values.get_unchecked(key) }.0);
        }
        for (held, weight) in held.iter_mut().zip(&weights.0[head..]) {
            add(simd, held, simd.splat(*weight), value);
        }
    }
    store(simd, held, sums, vector);
}

#[inline(always)]
fn add<S: Simd, const N: usize>(
    simd: S,
    sums: &mut [S::Vector; N],
    factor: S::Vector,
    x: [S::Vector; N],
) {
    for (sum, x) in sums.iter_mut().zip(x) {
        *sum = simd.fused(factor, x, *sum);
    }
}

/// Loads `N` vectors of each row, from the `first` on.
#[inline(always)]
fn load<S: Simd, const M: usize, const N: usize>(
    simd: S,
    rows: &[[Line; 2]; M],
    first: usize,
) -> [[S::Vector; N]; M] {
    let mut held = [[simd.splat(0.0); N]; M];
    for (held, row) in held.iter_mut().zip(rows) {
        for (held, line) in held.iter_mut().zip(&row[first..first + N]) {
            *held = simd.load(&line.0);
        }
    }
    held
}

#[inline(always)]
fn store<S: Simd, const M: usize, const N: usize>(
    simd: S,
    held: [[S::Vector; N]; M],
    rows: &mut [[Line; 2]; M],
    first: usize,
) {
    for (held, row) in held.iter().zip(rows) {
        for (held, line) in held.iter().zip(&mut row[first..first + N]) {
            simd.store(*held, &mut line.0);
        }
    }
}
