//! One KV split of an MLA context in 16-bit integers, which x86 multiplies up to twice as fast as floats.
//!
//! Both products use the matmul of [`int16`](crate::int16). For the scores, the queries of a tile are its weights and
//! the keys its activations. For the result, the values are its weights and the softmax its activations. Keys and
//! values are rounded whenever they are read, each with the scale of its own token, so no token affects an earlier one.
//! The latent vector and the RoPE part have separate scales, because their sizes differ widely in trained models.

use std::ops::Range;

use super::MlaShape;
use super::kv_split::{
    MAX_QUERY_TILES_PER_GROUP, MLA_KV_SPLIT_TOKENS, MlaKvSplit, MlaValueBandCallback,
};
use crate::attention::KvElement;
use crate::attention::shared_keys::{
    ATTENTION_VALUE_VECTORS_PER_PASS, ValueBandAccumulators, ZERO_VECTOR, mul_scalar, softmax,
};
use crate::int16::{self, INT16_QUANT_BLOCK_SIZE, Int16ActivationsView, MAX_INT16_QUANT_VALUE};
use crate::isa::{LANES, Simd, dispatch};
use crate::memory::{CacheAlignedF32Lanes, ScratchBuffer, as_bytes, as_words};
use crate::rounding::ROUNDING_MAGIC;

/// The 16-bit integers in a vector.
const WORDS: usize = 2 * LANES;

/// The most channels in the latent vector or the RoPE part.
const MAX_PART_CHANNELS: usize = 2 * INT16_QUANT_BLOCK_SIZE;
const MAX_PART_BLOCKS: usize = MAX_PART_CHANNELS / INT16_QUANT_BLOCK_SIZE;

/// The keys that are rounded at once. They stay in L1 while every tile of a group reads them.
const KEYS_PER_PASS: usize = 12;

/// The limits of a head's rounded weights. With them, a weight plus a value fits into 16 bits, and the sum of their
/// products into 32.
const MAX_WEIGHT: f32 = 30_000.0;
const MAX_WEIGHT_SUM: f32 = 900_000.0;

// The weights of a KV split share a scale.
const _: () = assert!(MLA_KV_SPLIT_TOKENS <= INT16_QUANT_BLOCK_SIZE);

/// The size of a rounded number's unit, and the factor that rounds it.
#[derive(Clone, Copy, Default)]
struct Scale {
    unit: f32,
    inverse: f32,
}

/// The latent vectors or the RoPE parts of the keys of a pass, rounded.
struct RoundedKeys {
    channels: usize,
    words: ScratchBuffer,
    /// Both are `[keys, blocks]`.
    scales: [f32; KEYS_PER_PASS * MAX_PART_BLOCKS],
    corrections: [i32; KEYS_PER_PASS * MAX_PART_BLOCKS],
}

/// The weights of a tile's heads, each times the scale of its value, rounded.
struct RoundedWeights {
    /// `[heads, keys]`.
    words: ScratchBuffer,
    scales: [f32; LANES],
    corrections: [i32; LANES],
}

impl MlaShape {
    /// Whether this module can compute it: both parts of a key fill whole vectors of words, as in all published models.
    pub(super) fn suits_integers(&self) -> bool {
        [self.value_dim, self.key_dim - self.value_dim]
            .iter()
            .all(|channels| {
                channels.is_multiple_of(WORDS) && (1..=MAX_PART_CHANNELS).contains(channels)
            })
    }

    /// The size of a tile's queries after [`pack_queries`].
    pub(super) fn integer_query_vectors(&self) -> usize {
        panel_vectors(self.value_dim) + panel_vectors(self.key_dim - self.value_dim)
    }

    /// The vectors of a key that hold its latent vector, and its RoPE part.
    fn key_parts(&self) -> [Range<usize>; 2] {
        let latent = self.value_dim / LANES;
        [0..latent, latent..self.key_dim / LANES]
    }
}

/// Packs the `queries` of a tile, `[heads, key_dim]`, as one panel for each part of a key. Missing heads are zeros.
#[inline(always)]
pub fn pack_queries<S: Simd>(
    simd: S,
    shape: MlaShape,
    queries: &[f32],
    out: &mut [CacheAlignedF32Lanes],
) {
    if queries.len() < LANES * shape.key_dim {
        out.fill(ZERO_VECTOR);
    }
    let (latent, rope) = out.split_at_mut(panel_vectors(shape.value_dim));
    let mut words = [ZERO_VECTOR; MAX_PART_CHANNELS / WORDS];
    let mut corrections = [0; MAX_PART_BLOCKS];
    for (panel, part) in [latent, rope].into_iter().zip(shape.key_parts()) {
        let (pairs, rest) = panel.split_at_mut(part.len() * LANES / 2);
        let (block_scales, block_corrections) = rest.split_at_mut(rest.len() / 2);
        for (head, query) in queries.chunks(shape.key_dim).enumerate() {
            let query = &query.as_chunks().0[part.clone()];
            let scale = round_part(simd, query, &mut words, &mut corrections);
            // A panel has the second pair of each quad first.
            for (pairs, words) in pairs.as_chunks_mut::<LANES>().0.iter_mut().zip(&words) {
                for at in 0..LANES {
                    pairs[at ^ 1].0[head] = words.0[at];
                }
            }
            for (block, correction) in corrections[..block_scales.len()].iter().enumerate() {
                block_scales[block].0[head] = scale.unit;
                block_corrections[block].0[head] = f32::from_bits(correction.cast_unsigned());
            }
        }
    }
}

impl<T: KvElement> MlaKvSplit<'_, T> {
    /// Like [`MlaKvSplit::attend`], with `queries` from [`pack_queries`].
    pub fn attend_in_integers(
        &self,
        queries: &[CacheAlignedF32Lanes],
        on_band: &mut MlaValueBandCallback<'_>,
    ) {
        let mut scores = ScratchBuffer::new(self.kv_lens.len() * MLA_KV_SPLIT_TOKENS);
        let scores = scores.as_chunks_mut().0;
        // Beyond the rows, they round everything to zero.
        let mut value_scales = [Scale::default(); MLA_KV_SPLIT_TOKENS];
        dispatch!(self.isa, simd => self.compute_integer_scores(simd, queries, scores, &mut value_scales));

        let keys = self.rows.len().next_multiple_of(8);
        let mut tiles = Vec::with_capacity(MAX_QUERY_TILES_PER_GROUP);
        dispatch!(self.isa, simd => for (tile, count) in self.kv_lens.iter().enumerate() {
            if *count > 0 {
                let weights = &mut scores[tile][..keys];
                let softmax = softmax(&mut weights[..*count]);
                weights[*count..].fill(ZERO_VECTOR);
                tiles.push((tile, softmax, RoundedWeights::new(simd, weights, &value_scales[..*count])));
            }
        });

        let mut panels = ScratchBuffer::new(ATTENTION_VALUE_VECTORS_PER_PASS * panel_vectors(keys));
        let mut sums = [[ZERO_VECTOR; ATTENTION_VALUE_VECTORS_PER_PASS]; LANES];
        for band in 0..self.shape.bands() {
            dispatch!(self.isa, simd => self.pack_values(simd, band, &value_scales[..keys], &mut panels));
            for (tile, softmax, weights) in &tiles {
                dispatch!(self.isa, simd => weights.multiply(simd, &panels, keys, &mut sums));
                on_band(*tile, band, softmax, &sums);
            }
        }
    }

    #[inline(always)]
    fn compute_integer_scores<S: Simd>(
        &self,
        simd: S,
        queries: &[CacheAlignedF32Lanes],
        scores: &mut [[CacheAlignedF32Lanes; MLA_KV_SPLIT_TOKENS]],
        value_scales: &mut [Scale],
    ) {
        let [latent_part, rope_part] = self.shape.key_parts();
        let mut latents = RoundedKeys::new(latent_part.len() * LANES);
        let mut ropes = RoundedKeys::new(rope_part.len() * LANES);
        for (pass, rows) in self.rows.chunks(KEYS_PER_PASS).enumerate() {
            let first = pass * KEYS_PER_PASS;
            for (key, row) in rows.iter().enumerate() {
                // The rows of the next pass arrive from memory meanwhile.
                if let Some(next) = self.rows.get(first + KEYS_PER_PASS + key) {
                    let line = size_of::<CacheAlignedF32Lanes>() / size_of::<[T; LANES]>();
                    next.iter()
                        .step_by(line)
                        .for_each(|vector| simd.prefetch_l2(vector));
                }
                value_scales[first + key] = latents.set(simd, key, &row[latent_part.clone()]);
                ropes.set(simd, key, &row[rope_part.clone()]);
            }

            let tiles = queries.chunks(self.shape.integer_query_vectors());
            for (scores, queries) in scores.iter_mut().zip(tiles) {
                let (latent, rope) = queries.split_at(panel_vectors(latents.channels));
                macro_rules! in_registers {
                    ($keys:literal) => {
                        for key in (0..rows.len()).step_by($keys) {
                            let a =
                                simd.matmul_int16::<$keys>(as_bytes(latent), &latents.view(), key);
                            let b = simd.matmul_int16::<$keys>(as_bytes(rope), &ropes.view(), key);
                            for ((score, a), b) in scores[first + key..].iter_mut().zip(&a).zip(&b)
                            {
                                let sum = simd.add(simd.load(a), simd.load(b));
                                simd.store(mul_scalar(simd, sum, self.shape.scale), &mut score.0);
                            }
                        }
                    };
                }
                if const { S::ACCUMULATOR_VECTORS >= LANES } {
                    in_registers!(12);
                } else {
                    in_registers!(3);
                }
            }
        }
    }

    /// Rounds a band of the values, as one panel for each of its vectors.
    #[inline(always)]
    fn pack_values<S: Simd>(
        &self,
        simd: S,
        band: usize,
        scales: &[Scale],
        panels: &mut [CacheAlignedF32Lanes],
    ) {
        let (first, second) = panels.split_at_mut(panels.len() / 2);
        let panels = [first.as_chunks_mut::<2>().0, second.as_chunks_mut().0];
        let mut corrections = [simd.splat(0.0); ATTENTION_VALUE_VECTORS_PER_PASS];
        for (quad, scales) in scales.as_chunks::<4>().0.iter().enumerate() {
            let mut rounded = [[simd.splat(0.0); 4]; ATTENTION_VALUE_VECTORS_PER_PASS];
            for (at, scale) in scales.iter().enumerate() {
                let row = self.rows.get(4 * quad + at).unwrap_or(&self.rows[0]);
                let values: &[_; ATTENTION_VALUE_VECTORS_PER_PASS] = &row.as_chunks().0[band];
                for (rounded, values) in rounded.iter_mut().zip(values) {
                    rounded[at] = round(simd, T::widen(simd, values), simd.splat(scale.inverse));
                }
            }
            for (at, [a, b, c, d]) in rounded.into_iter().enumerate() {
                let [second, first] = &mut panels[at][quad];
                let pairs = [simd.pair_words(a, b), simd.pair_words(c, d)];
                simd.store(pairs[0], &mut first.0);
                simd.store(pairs[1], &mut second.0);
                corrections[at] = simd.sub_word_products(corrections[at], pairs[0], pairs[1]);
            }
        }
        for (panel, correction) in panels.into_iter().zip(corrections) {
            let [scale, to] = &mut panel[scales.len() / 4];
            scale.0 = [1.0; LANES];
            simd.store(correction, &mut to.0);
        }
    }
}

impl RoundedKeys {
    fn new(channels: usize) -> Self {
        Self {
            channels,
            words: ScratchBuffer::new(KEYS_PER_PASS * channels / WORDS),
            scales: [0.0; _],
            corrections: [0; _],
        }
    }

    /// Replaces a key, and returns its scale.
    #[inline(always)]
    fn set<S: Simd, T: KvElement>(&mut self, simd: S, key: usize, x: &[[T; LANES]]) -> Scale {
        let blocks = self.channels.div_ceil(INT16_QUANT_BLOCK_SIZE);
        let words = &mut self.words[key * self.channels / WORDS..];
        let scale = round_part(simd, x, words, &mut self.corrections[key * blocks..]);
        self.scales[key * blocks] = scale.unit;
        self.scales[(key + 1) * blocks - 1] = scale.unit;
        scale
    }

    #[inline(always)]
    fn view(&self) -> Int16ActivationsView<'_> {
        let words = as_words(&self.words);
        Int16ActivationsView::new(words, &self.scales, &self.corrections, self.channels)
    }
}

impl RoundedWeights {
    /// `weights` has a vector of heads for each key, and zeros beyond `value_scales`.
    #[inline(always)]
    fn new<S: Simd>(simd: S, weights: &mut [CacheAlignedF32Lanes], value_scales: &[Scale]) -> Self {
        let [mut largest, mut sum] = [simd.splat(0.0); 2];
        for (weights, scale) in weights.iter_mut().zip(value_scales) {
            let scaled = mul_scalar(simd, simd.load(&weights.0), scale.unit);
            simd.store(scaled, &mut weights.0);
            largest = simd.max_magnitude(largest, scaled);
            sum = simd.add(sum, scaled);
        }
        let [mut scales, mut inverses] = [[0.0; LANES]; 2];
        simd.store(largest, &mut scales);
        simd.store(sum, &mut inverses);
        for (largest, sum) in scales.iter_mut().zip(&mut inverses) {
            let size = (*sum * (MAX_WEIGHT / MAX_WEIGHT_SUM)).max(*largest);
            let scale = Scale::new(size, MAX_WEIGHT);
            (*largest, *sum) = (scale.unit, scale.inverse);
        }

        let inverses = simd.load(&inverses);
        let pairs_per_head = weights.len() / 2;
        let mut words = ScratchBuffer::new(pairs_per_head);
        let rows = words.floats();
        let mut corrections = simd.splat(0.0);
        let mut lanes = [[0.0; LANES]; 2];
        for (quad, weights) in weights.as_chunks::<4>().0.iter().enumerate() {
            let mut pairs = [simd.splat(0.0); 2];
            for (at, [low, high]) in weights.as_chunks().0.iter().enumerate() {
                let low = round(simd, simd.load(&low.0), inverses);
                pairs[at] = simd.pair_words(low, round(simd, simd.load(&high.0), inverses));
                simd.store(pairs[at], &mut lanes[at]);
            }
            corrections = simd.sub_word_products(corrections, pairs[0], pairs[1]);
            for head in 0..LANES {
                rows[head * pairs_per_head + 2 * quad..][..2]
                    .copy_from_slice(&[lanes[0][head], lanes[1][head]]);
            }
        }
        simd.store(corrections, &mut lanes[0]);
        Self {
            words,
            scales,
            corrections: lanes[0].map(|lane| lane.to_bits().cast_signed()),
        }
    }

    /// Multiplies by the two `panels` of a band of values.
    #[inline(always)]
    fn multiply<S: Simd>(
        &self,
        simd: S,
        panels: &[CacheAlignedF32Lanes],
        keys: usize,
        sums: &mut ValueBandAccumulators,
    ) {
        let weights =
            Int16ActivationsView::new(as_words(&self.words), &self.scales, &self.corrections, keys);
        let (first, second) = panels.split_at(panels.len() / 2);
        macro_rules! in_registers {
            ($heads:literal, $range:expr) => {
                for head in $range.step_by($heads) {
                    let [a, b] = simd.matmul_int16_pair::<$heads>(
                        [as_bytes(first), as_bytes(second)],
                        &weights,
                        head,
                    );
                    for ((sums, a), b) in sums[head..].iter_mut().zip(a).zip(b) {
                        (sums[0].0, sums[1].0) = (a, b);
                    }
                }
            };
        }
        if const { S::ACCUMULATOR_VECTORS >= LANES } {
            in_registers!(8, (0..LANES));
        } else {
            in_registers!(3, (0..12));
            in_registers!(2, (12..LANES));
        }
    }
}

impl Scale {
    /// The scale that rounds `largest` to `limit`. If that is infinite or NaN, results become NaN.
    #[inline(always)]
    fn new(largest: f32, limit: f32) -> Self {
        let (unit, inverse) = match largest {
            // The factor would overflow.
            ..1e-30 => (0.0, 0.0),
            _ if largest.is_finite() => (largest / limit, limit / largest),
            _ => (f32::NAN, 0.0),
        };
        Self { unit, inverse }
    }
}

/// The size of a panel of weights for so many inputs.
#[inline(always)]
fn panel_vectors(inputs: usize) -> usize {
    int16::panel_bytes(inputs) / size_of::<CacheAlignedF32Lanes>()
}

/// Rounds `x * inverse` to the low word of each lane.
#[inline(always)]
fn round<S: Simd>(simd: S, x: S::RegisterVector, inverse: S::RegisterVector) -> S::RegisterVector {
    simd.mul_add(x, inverse, simd.splat(ROUNDING_MAGIC))
}

/// Rounds a part of a key or query to `words`, with one scale, and writes the correction of each block. Two vectors
/// of channels share one of words, so the channels change their order, in the same way for keys and queries.
#[inline(always)]
fn round_part<S: Simd, T: KvElement>(
    simd: S,
    x: &[[T; LANES]],
    words: &mut [CacheAlignedF32Lanes],
    corrections: &mut [i32],
) -> Scale {
    let x = x.as_chunks::<2>().0;
    let mut largest = [simd.splat(0.0); 2];
    for [low, high] in x {
        largest[0] = simd.max_magnitude(largest[0], T::widen(simd, low));
        largest[1] = simd.max_magnitude(largest[1], T::widen(simd, high));
    }
    let mut lanes = [0.0; LANES];
    simd.store(simd.max_magnitude(largest[0], largest[1]), &mut lanes);
    let largest = lanes.iter().fold(0, |largest, x| x.to_bits().max(largest));
    let scale = Scale::new(f32::from_bits(largest), MAX_INT16_QUANT_VALUE);

    let inverse = simd.splat(scale.inverse);
    let block = INT16_QUANT_BLOCK_SIZE / WORDS;
    for ((x, words), correction) in x
        .chunks(block)
        .zip(words.chunks_mut(block))
        .zip(corrections)
    {
        let mut sums = simd.splat(0.0);
        for ([low, high], words) in x.iter().zip(words) {
            let low = round(simd, T::widen(simd, low), inverse);
            let pairs = simd.pair_words(low, round(simd, T::widen(simd, high), inverse));
            simd.store(pairs, &mut words.0);
            sums = simd.sub_word_products(sums, pairs, simd.odd_lanes(pairs));
        }
        simd.store(sums, &mut lanes);
        *correction = lanes
            .iter()
            .fold(0, |sum, x| x.to_bits().cast_signed().wrapping_add(sum));
    }
    scale
}
