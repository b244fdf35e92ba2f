//! One KV split of an MLA context, for a group of tiles.
//!
//! Converting a vector to f32 costs as much as two multiplications, and fetching it from the L2 cache more. So keys
//! pass through small panels that stay in L1, and every tile of the group reads each panel.

use super::MlaShape;
use crate::attention::KvElement;
use crate::attention::shared_keys::{
    ATTENTION_VALUE_VECTORS_PER_PASS, EvenOddChannelVectors, ValueBandAccumulators, ZERO_VECTOR,
    accumulate_pv, accumulate_qk, finish_scores, softmax,
};
use crate::isa::{Isa, LANES, Simd, dispatch};
use crate::memory::{CacheAlignedF32Lanes, ScratchBuffer};

/// Tokens in a KV split. Their rows stay in L2 between their use as keys and as values.
pub const MLA_KV_SPLIT_TOKENS: usize = 288;

/// The maximum number of tiles in a group. Their queries and results must fit into L2 too.
pub const MAX_QUERY_TILES_PER_GROUP: usize = 4;

/// The size of a key panel: this many tokens, and this many vectors of channels of each.
const MLA_KEY_PANEL_TOKENS: usize = 24;
const MLA_KEY_PANEL_DEPTH_VECTORS: usize = 6;

/// The tokens in a value panel.
const MLA_VALUE_PANEL_TOKENS: usize = 96;

pub struct MlaKvSplit<'a, T> {
    pub isa: Isa,
    pub shape: MlaShape,
    pub rows: Vec<&'a [[T; LANES]]>,
    /// How many of the rows each tile sees.
    pub kv_lens: Vec<usize>,
}

/// Receives the indexes of a tile and of a band, the result of the tile's [`softmax`], and its weighted values.
pub type MlaValueBandCallback<'a> =
    dyn FnMut(usize, usize, &[CacheAlignedF32Lanes; 2], &ValueBandAccumulators) + 'a;

impl<T: KvElement> MlaKvSplit<'_, T> {
    /// Passes the results to `on_band`, band after band, for the tiles that see any row.
    pub fn attend(&self, queries: &[CacheAlignedF32Lanes], on_band: &mut MlaValueBandCallback<'_>) {
        let tiles = self.kv_lens.len();
        let mut scratch = ScratchBuffer::new(
            tiles * (MLA_KV_SPLIT_TOKENS + 2 * MLA_KEY_PANEL_TOKENS.max(LANES))
                + (MLA_KEY_PANEL_TOKENS * MLA_KEY_PANEL_DEPTH_VECTORS)
                    .max(MLA_VALUE_PANEL_TOKENS * ATTENTION_VALUE_VECTORS_PER_PASS),
        );
        let (weights, rest) = scratch.split_at_mut(tiles * MLA_KV_SPLIT_TOKENS);
        let (sums, panel) = rest.split_at_mut(tiles * 2 * MLA_KEY_PANEL_TOKENS.max(LANES));
        let weights = weights.as_chunks_mut().0;
        let sums = sums.as_chunks_mut().0;

        dispatch!(self.isa, simd => self.compute_scores(simd, queries, panel.as_chunks_mut().0, sums.as_chunks_mut().0, weights));
        let mut softmaxes = [[ZERO_VECTOR; 2]; MAX_QUERY_TILES_PER_GROUP];
        dispatch!(self.isa, _simd => for (tile, count) in self.kv_lens.iter().enumerate() {
            softmaxes[tile] = softmax(&mut weights[tile][..*count]);
        });

        let sums = &mut sums.as_chunks_mut().0[..tiles];
        let panel = &mut panel.as_chunks_mut().0.as_chunks_mut().0[0];
        for band in 0..self.shape.bands() {
            dispatch!(self.isa, simd => self.accumulate_values(simd, band, weights, panel, sums));
            for tile in (0..tiles).filter(|tile| self.kv_lens[*tile] > 0) {
                on_band(tile, band, &softmaxes[tile], &sums[tile]);
            }
        }
    }

    #[inline(always)]
    fn compute_scores<S: Simd>(
        &self,
        simd: S,
        queries: &[CacheAlignedF32Lanes],
        panel: &mut [[CacheAlignedF32Lanes; MLA_KEY_PANEL_TOKENS]],
        sums: &mut [[EvenOddChannelVectors; MLA_KEY_PANEL_TOKENS]],
        scores: &mut [[CacheAlignedF32Lanes; MLA_KV_SPLIT_TOKENS]],
    ) {
        let vectors = self.shape.padded_key_dim() / LANES;
        // The next rows arrive from memory while these are multiplied.
        let mut next_row = MLA_KEY_PANEL_TOKENS;
        let mut next_vector = 0;
        for (first, rows) in (0..)
            .step_by(MLA_KEY_PANEL_TOKENS)
            .zip(self.rows.chunks(MLA_KEY_PANEL_TOKENS))
        {
            sums.as_flattened_mut().fill([ZERO_VECTOR; 2]);
            for from in (0..vectors).step_by(MLA_KEY_PANEL_DEPTH_VECTORS) {
                let panel = &mut panel[..MLA_KEY_PANEL_DEPTH_VECTORS.min(vectors - from)];
                for (key, row) in rows.iter().enumerate() {
                    for (lines, vector) in panel.iter_mut().zip(&row[from..]) {
                        simd.store(T::widen(simd, vector), &mut lines[key].0);
                    }
                }
                for (tile, sums) in sums.iter_mut().enumerate() {
                    let queries = &queries[(tile * vectors + from) * LANES..];
                    accumulate_qk(
                        simd,
                        queries,
                        panel,
                        rows.len(),
                        sums,
                        #[inline(always)]
                        |count| {
                            if let Some(row) = self.rows.get(next_row) {
                                for at in (0..count).step_by(
                                    size_of::<CacheAlignedF32Lanes>() / size_of::<[T; LANES]>(),
                                ) {
                                    simd.prefetch_l2(row.as_ptr().wrapping_add(next_vector + at));
                                }
                                next_vector += count;
                                if next_vector >= vectors {
                                    next_row += 1;
                                    next_vector = 0;
                                }
                            }
                        },
                    );
                }
            }
            for (sums, scores) in sums.iter().zip(&mut *scores) {
                finish_scores(
                    simd,
                    &sums[..rows.len()],
                    self.shape.scale,
                    &mut scores[first..],
                );
            }
        }
    }

    #[inline(always)]
    fn accumulate_values<S: Simd>(
        &self,
        simd: S,
        band: usize,
        weights: &[[CacheAlignedF32Lanes; MLA_KV_SPLIT_TOKENS]],
        panel: &mut [[CacheAlignedF32Lanes; MLA_VALUE_PANEL_TOKENS];
                 ATTENTION_VALUE_VECTORS_PER_PASS],
        sums: &mut [ValueBandAccumulators],
    ) {
        sums.as_flattened_mut()
            .fill([ZERO_VECTOR; ATTENTION_VALUE_VECTORS_PER_PASS]);
        // The last vector stands in for a missing one.
        let vectors: [usize; ATTENTION_VALUE_VECTORS_PER_PASS] = std::array::from_fn(|at| {
            (band * ATTENTION_VALUE_VECTORS_PER_PASS + at)
                .min(self.shape.padded_key_dim() / LANES - 1)
        });
        for (first, rows) in (0..)
            .step_by(MLA_VALUE_PANEL_TOKENS)
            .zip(self.rows.chunks(MLA_VALUE_PANEL_TOKENS))
        {
            for (key, row) in rows.iter().enumerate() {
                for (lines, vector) in panel.iter_mut().zip(vectors) {
                    simd.store(T::widen(simd, &row[vector]), &mut lines[key].0);
                }
            }
            for ((weights, count), sums) in weights.iter().zip(&self.kv_lens).zip(&mut *sums) {
                let weights =
                    &weights[first..(*count).clamp(first, first + MLA_VALUE_PANEL_TOKENS)];
                accumulate_pv(simd, weights, [&panel[0], &panel[1]], sums);
            }
        }
    }
}
