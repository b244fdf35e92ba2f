//! Attention over keys that were chosen for one token, and the scores by which they are chosen.
//!
//! No two tokens have the same keys, but all heads of a token do. So the lanes of a vector are heads. Sums
//! run over channels and keys from first to last, which gives the same bits with any instruction set.

use std::array::from_fn;

use super::attention::Latent;
use super::isa::{Isa, LANES, Lanes, Simd, dispatch};
use super::pool;
use super::rounding::padded;
use super::rows::{exp, total};

/// Vectors of sums that are computed together: 12 of the 16 registers of AVX2.
const SUMS: usize = 6;

/// Keys that are multiplied together with AVX-512. It needs more than eight sums to keep both of its units
/// busy, and each key takes a register for its address.
const WIDE_KEYS: usize = 10;

/// See `Ops::attend_chosen`.
pub fn attend(
    isa: Isa,
    shape: Latent,
    queries: &[f32],
    keys: &[&[f32]],
    sinks: Option<&[f32]>,
    out: &mut [f32],
) {
    pool::chunks(out, LANES * shape.rank, |group, out| {
        let (first, heads) = (group * LANES, out.len() / shape.rank);
        let queries = &queries[first * shape.width..][..heads * shape.width];
        let sinks = sinks.map_or([f32::NEG_INFINITY; LANES], |sinks| padded(&sinks[first..]));
        let mut weights = products(isa, queries, keys);
        dispatch!(isa, simd => {
            softmax(&mut weights, shape.scale, sinks);
            mix(simd, &weights, keys, shape.rank, out);
        });
    });
}

/// See `Ops::index_scores`.
pub fn index_scores(isa: Isa, queries: &[f32], weights: &[f32], keys: &[f32]) -> Vec<f32> {
    let dim = queries.len() / weights.len();
    let keys: Vec<_> = keys.chunks_exact(dim).collect();
    let mut scores = vec![0.0; keys.len()];
    for (queries, weights) in queries.chunks(LANES * dim).zip(weights.chunks(LANES)) {
        let weights: Lanes = padded(weights);
        for (score, products) in scores.iter_mut().zip(products(isa, queries, &keys)) {
            *score += total(&from_fn(|head| weights[head] * products[head].max(0.0)));
        }
    }
    scores
}

/// The products of each key with up to [`LANES`] queries.
fn products(isa: Isa, queries: &[f32], keys: &[&[f32]]) -> Vec<Lanes> {
    let width = keys[0].len();
    let mut channels = vec![[0.0; LANES]; width];
    for (head, query) in queries.chunks_exact(width).enumerate() {
        channels
            .iter_mut()
            .zip(query)
            .for_each(|(lanes, x)| lanes[head] = *x);
    }
    let mut out = vec![[0.0; LANES]; keys.len()];
    dispatch!(isa, simd => multiply_all(simd, &channels, keys, &mut out));
    out
}

#[inline(always)]
fn multiply_all<S: Simd>(simd: S, channels: &[Lanes], keys: &[&[f32]], out: &mut [Lanes]) {
    let count = if S::SUMS >= WIDE_KEYS {
        WIDE_KEYS
    } else {
        SUMS
    };
    for (keys, out) in keys.chunks(count).zip(out.chunks_mut(count)) {
        if const { S::SUMS >= WIDE_KEYS } {
            multiply::<S, WIDE_KEYS>(simd, channels, keys, out);
        } else {
            multiply::<S, SUMS>(simd, channels, keys, out);
        }
    }
}

#[inline(always)]
fn multiply<S: Simd, const KEYS: usize>(
    simd: S,
    channels: &[Lanes],
    keys: &[&[f32]],
    out: &mut [Lanes],
) {
    // The last key stands in for missing ones.
    let keys: [&[f32]; KEYS] = from_fn(|key| &keys[key.min(keys.len() - 1)][..channels.len()]);
    let mut sums = [simd.splat(0.0); KEYS];
    for (channel, queries) in channels.iter().enumerate() {
        let queries = simd.load(queries);
        for (sum, key) in sums.iter_mut().zip(keys) {
            *sum = simd.fused(simd.splat(key[channel]), queries, *sum);
        }
    }
    for (out, sum) in out.iter_mut().zip(sums) {
        simd.store(sum, out);
    }
}

#[inline(always)]
fn softmax(logits: &mut [Lanes], scale: f32, sinks: Lanes) {
    let (mut largest, mut sum) = (sinks, [0.0; LANES]);
    for logits in logits.iter_mut() {
        for head in 0..LANES {
            logits[head] *= scale;
            largest[head] = largest[head].max(logits[head]);
        }
    }
    for logits in logits.iter_mut().chain([&mut { sinks }]) {
        for head in 0..LANES {
            logits[head] = exp(logits[head] - largest[head]);
            sum[head] += logits[head];
        }
    }
    for weights in logits {
        *weights = from_fn(|head| weights[head] / sum[head]);
    }
}

/// The weighted sums of the values, `[heads, rank]`. Here the lanes are channels.
#[inline(always)]
fn mix<S: Simd>(simd: S, weights: &[Lanes], keys: &[&[f32]], rank: usize, out: &mut [f32]) {
    let mut values = vec![[0.0; LANES]; keys.len()];
    for channel in (0..rank).step_by(LANES) {
        let mut sums = [[0.0; LANES]; LANES];
        if const { S::SUMS >= LANES } && keys[0].len() >= channel + LANES {
            // All heads fit into the registers, so each value is read only once, and needs no copy.
            let values = keys.iter().map(|key| {
                key[channel..]
                    .first_chunk()
                    .expect("all keys have the same width")
            });
            mix_heads::<S, 0, LANES>(simd, weights, values, &mut sums);
        } else {
            for (values, key) in values.iter_mut().zip(keys) {
                *values = padded(&key[channel..]);
            }
            mix_heads::<S, 0, SUMS>(simd, weights, values.iter(), &mut sums);
            if out.len() > SUMS * rank {
                mix_heads::<S, SUMS, 5>(simd, weights, values.iter(), &mut sums);
                mix_heads::<S, 11, 5>(simd, weights, values.iter(), &mut sums);
            }
        }
        for (out, sum) in out.chunks_exact_mut(rank).zip(sums) {
            match out[channel..].first_chunk_mut() {
                Some(whole) => *whole = sum,
                None => out[channel..].copy_from_slice(&sum[..rank - channel]),
            }
        }
    }
}

#[inline(always)]
fn mix_heads<'a, S: Simd, const FIRST: usize, const COUNT: usize>(
    simd: S,
    weights: &[Lanes],
    values: impl Iterator<Item = &'a Lanes>,
    out: &mut [Lanes; LANES],
) {
    let mut sums = [simd.splat(0.0); COUNT];
    for (weights, values) in weights.iter().zip(values) {
        let values = simd.load(values);
        for (head, sum) in sums.iter_mut().enumerate() {
            *sum = simd.fused(simd.splat(weights[FIRST + head]), values, *sum);
        }
    }
    for (out, sum) in out[FIRST..].iter_mut().zip(sums) {
        simd.store(sum, out);
    }
}
