//! One segment of a context, for a group of tiles.
//!
//! Widening a vector costs as much as two multiplications, and fetching it from the second cache more. So
//! keys pass through small panels that stay in the first cache, and every tile of the group reads each.

use super::Latent;
use crate::attention::Stored;
use crate::attention::shared_keys::{BAND, Band, Pairs, ZEROS, mix, multiply, scale, softmax};
use crate::isa::{Isa, LANES, Simd, dispatch};
use crate::memory::{Line, Scratch};

/// Positions in a segment. Their rows stay in the second cache between their use as keys and as values.
pub const SEGMENT: usize = 288;

/// The most tiles in a group. Their queries and results must fit into the second cache too.
pub const GROUP: usize = 4;

/// The keys and the vectors of channels in a panel for scores.
const KEYS: usize = 24;
const DEPTH: usize = 6;

/// The keys in a panel of values.
const VALUES: usize = 96;

pub struct Segment<'a, T> {
    pub isa: Isa,
    pub shape: Latent,
    pub rows: Vec<&'a [[T; LANES]]>,
    /// How many of the rows each tile sees.
    pub counts: Vec<usize>,
}

/// Takes the numbers of a tile and of a band, the result of the tile's [`softmax`], and its weighted values.
pub type Take<'a> = dyn FnMut(usize, usize, &[Line; 2], &Band) + 'a;

impl<T: Stored> Segment<'_, T> {
    /// Passes the results to `take`, band after band, for the tiles that see any row.
    pub fn attend(&self, queries: &[Line], take: &mut Take<'_>) {
        let tiles = self.counts.len();
        let mut scratch = Scratch::new(
            tiles * (SEGMENT + 2 * KEYS.max(LANES)) + (KEYS * DEPTH).max(VALUES * BAND),
        );
        let (weights, rest) = scratch.split_at_mut(tiles * SEGMENT);
        let (sums, panel) = rest.split_at_mut(tiles * 2 * KEYS.max(LANES));
        let (weights, sums) = (weights.as_chunks_mut().0, sums.as_chunks_mut().0);

        dispatch!(self.isa, simd => self.score(simd, queries, panel.as_chunks_mut().0, sums.as_chunks_mut().0, weights));
        let mut softmaxes = [[ZEROS; 2]; GROUP];
        dispatch!(self.isa, _simd => for (tile, count) in self.counts.iter().enumerate() {
            softmaxes[tile] = softmax(&mut weights[tile][..*count]);
        });

        let sums = &mut sums.as_chunks_mut().0[..tiles];
        let panel = &mut panel.as_chunks_mut().0.as_chunks_mut().0[0];
        for band in 0..self.shape.bands() {
            dispatch!(self.isa, simd => self.sum(simd, band, weights, panel, sums));
            for tile in (0..tiles).filter(|tile| self.counts[*tile] > 0) {
                take(tile, band, &softmaxes[tile], &sums[tile]);
            }
        }
    }

    #[inline(always)]
    fn score<S: Simd>(
        &self,
        simd: S,
        queries: &[Line],
        panel: &mut [[Line; KEYS]],
        sums: &mut [[Pairs; KEYS]],
        scores: &mut [[Line; SEGMENT]],
    ) {
        let vectors = self.shape.stored() / LANES;
        // The next rows arrive from memory while these are multiplied.
        let (mut next_row, mut next_vector) = (KEYS, 0);
        for (first, rows) in (0..).step_by(KEYS).zip(self.rows.chunks(KEYS)) {
            sums.as_flattened_mut().fill([ZEROS; 2]);
            for from in (0..vectors).step_by(DEPTH) {
                let panel = &mut panel[..DEPTH.min(vectors - from)];
                for (key, row) in rows.iter().enumerate() {
                    for (lines, vector) in panel.iter_mut().zip(&row[from..]) {
                        simd.store(T::widen(simd, vector), &mut lines[key].0);
                    }
                }
                for (tile, sums) in sums.iter_mut().enumerate() {
                    let queries = &queries[(tile * vectors + from) * LANES..];
                    multiply(
                        simd,
                        queries,
                        panel,
                        rows.len(),
                        sums,
                        #[inline(always)]
                        |count| {
                            if let Some(row) = self.rows.get(next_row) {
                                for at in
                                    (0..count).step_by(size_of::<Line>() / size_of::<[T; LANES]>())
                                {
                                    simd.later(row.as_ptr().wrapping_add(next_vector + at));
                                }
                                next_vector += count;
                                if next_vector >= vectors {
                                    (next_row, next_vector) = (next_row + 1, 0);
                                }
                            }
                        },
                    );
                }
            }
            for (sums, scores) in sums.iter().zip(&mut *scores) {
                scale(
                    simd,
                    &sums[..rows.len()],
                    self.shape.scale,
                    &mut scores[first..],
                );
            }
        }
    }

    #[inline(always)]
    fn sum<S: Simd>(
        &self,
        simd: S,
        band: usize,
        weights: &[[Line; SEGMENT]],
        panel: &mut [[Line; VALUES]; BAND],
        sums: &mut [Band],
    ) {
        sums.as_flattened_mut().fill([ZEROS; BAND]);
        // The last vector stands in for a missing one.
        let vectors: [usize; BAND] =
            std::array::from_fn(|at| (band * BAND + at).min(self.shape.stored() / LANES - 1));
        for (first, rows) in (0..).step_by(VALUES).zip(self.rows.chunks(VALUES)) {
            for (key, row) in rows.iter().enumerate() {
                for (lines, vector) in panel.iter_mut().zip(vectors) {
                    simd.store(T::widen(simd, &row[vector]), &mut lines[key].0);
                }
            }
            for ((weights, count), sums) in weights.iter().zip(&self.counts).zip(&mut *sums) {
                let weights = &weights[first..(*count).clamp(first, first + VALUES)];
                mix(simd, weights, [&panel[0], &panel[1]], sums);
            }
        }
    }
}
