//! Kernels for AVX2 without VNNI that multiply a whole tile of rows.
//!
//! Unlike in `avx2`, half a block of weights stays in registers while the rows pass. So the weights are
//! unpacked once for the tile, and come from memory at an even pace.

use std::arch::x86_64::*;

use super::avx2::{add_scaled, lanes, load, prefetch, scale_and_minimum, widen};
use super::bytes::Bytes;
use super::{Narrow, four_bytes};
use crate::isa::{BLOCK, INT8_BYTES, Isa, LANES, Lanes, dispatch};
use crate::pool::{self, Parts};
use crate::rounding::padded;

/// The most rows in a tile.
pub const TILE: usize = 24;

/// Rounded activations, in tiles of `[blocks, height]`. The last tile may have fewer rows.
pub struct Tiles<T> {
    acts: Vec<T>,
    blocks: usize,
    height: usize,
}

/// Rounds `x`, `[rows, inputs]`, for int4 weights.
pub fn narrow(x: &[f32], inputs: usize) -> Tiles<Narrow> {
    Tiles::new(
        x,
        inputs,
        #[inline(always)]
        |mut block| Narrow::take(&mut block),
    )
}

/// The same for int8 weights.
pub fn bytes(x: &[f32], inputs: usize) -> Tiles<Bytes> {
    Tiles::new(
        x,
        inputs,
        #[inline(always)]
        |block| Bytes::of(&block),
    )
}

impl<T: Copy + Default + Send + Sync> Tiles<T> {
    fn new(x: &[f32], inputs: usize, round: impl Fn([f32; BLOCK]) -> T + Sync) -> Self {
        let (rows, blocks) = (x.len() / inputs, inputs.div_ceil(BLOCK));
        // Of about equal heights, because a low tile is slow.
        let height = rows.div_ceil(rows.div_ceil(TILE).max(1)).max(1);
        let mut acts = Vec::new();
        crate::memory::resize(&mut acts, rows * blocks, T::default());
        let parts = Parts::new(&mut acts);
        // SAFETY: each block of each row has its own place, and one task rounds each row.
        let put = |at, block| unsafe { parts.part(at, 1)[0] = block };
        pool::split(rows, 8192_usize.div_ceil(inputs), |from, to| {
            dispatch!(Isa::Avx2, _simd => for row in from..to {
                let first = row / height * height;
                let height = height.min(rows - first);
                for (block, x) in x[row * inputs..][..inputs].chunks(BLOCK).enumerate() {
                    put(first * blocks + block * height + row - first, round(padded(x)));
                }
            })
        });
        Self {
            acts,
            blocks,
            height,
        }
    }

    /// Each tile with its first row and its number of rows.
    pub fn iter(&self) -> impl Iterator<Item = (&[T], usize, usize)> {
        let tiles = self.acts.chunks(self.height * self.blocks).enumerate();
        tiles.map(|(index, tile)| (tile, index * self.height, tile.len() / self.blocks))
    }
}

/// Adds the products of a tile and a group of int4 weights to `sums`, one for each row.
#[inline(never)]
#[target_feature(enable = "avx2,fma,f16c")]
pub fn int4<const BYTES: usize>(weights: &[[u8; BYTES]], tile: &[Narrow], sums: &mut [Lanes]) {
    let zeros = [_mm256_setzero_si256(); 2];
    // A pair is at most 2 * 15 * 127, so the eight of a block fit into 16 bits.
    let pairs = &mut [zeros; TILE][..sums.len()];
    for (block, acts) in weights.iter().zip(tile.chunks_exact(sums.len())) {
        prefetch(block);
        let w = nibbles::<0>(block);
        for (pairs, act) in pairs.iter_mut().zip(acts) {
            *pairs = add_pairs(zeros, &w, &act.values, 0);
        }
        // Otherwise the compiler keeps a copy of the block on the stack.
        let w = nibbles::<4>(std::hint::black_box(block));
        for (pairs, act) in pairs.iter_mut().zip(acts) {
            *pairs = add_pairs(*pairs, &w, &act.values, 1);
        }

        // In the loop above, these long chains of instructions would hold up the next rows.
        let lines = [scale_and_minimum(block, 0), scale_and_minimum(block, 1)];
        for ((sum, pairs), act) in sums.iter_mut().zip(&*pairs).zip(acts) {
            // SAFETY: both are 16 floats.
            let mut halves = unsafe { std::mem::transmute::<Lanes, [__m256; 2]>(*sum) };
            for (i, (scale, minimum)) in lines.into_iter().enumerate() {
                let exact = _mm256_madd_epi16(pairs[i], _mm256_set1_epi16(1));
                let scaled = add_scaled(halves[i], exact, scale, act.scale);
                halves[i] = _mm256_fmadd_ps(minimum, _mm256_set1_ps(act.sum), scaled);
            }
            *sum = lanes(halves);
        }
    }
}

/// Like [`int4`], for int8 weights.
#[inline(never)]
#[target_feature(enable = "avx2,fma,f16c")]
pub fn int8(weights: &[[u8; INT8_BYTES]], tile: &[Bytes], sums: &mut [Lanes]) {
    let mut firsts = [[_mm256_setzero_si256(); 2]; TILE];
    let firsts = &mut firsts[..sums.len()];
    for (block, acts) in weights.iter().zip(tile.chunks_exact(sums.len())) {
        prefetch(block);
        let w = shifted(block, 0);
        for (first, act) in firsts.iter_mut().zip(acts) {
            *first = half_block(&w, act, 0);
        }

        let w = shifted(block, 1);
        let scales = [
            widen(&block[LANES * BLOCK..]),
            widen(&block[LANES * BLOCK + LANES..]),
        ];
        for ((sum, first), act) in sums.iter_mut().zip(&*firsts).zip(acts) {
            let second = half_block(&w, act, 1);
            // SAFETY: both are 16 floats.
            let mut halves = unsafe { std::mem::transmute::<Lanes, [__m256; 2]>(*sum) };
            for i in 0..2 {
                let exact = _mm256_add_epi32(first[i], second[i]);
                halves[i] = add_scaled(halves[i], exact, scales[i], act.scale);
            }
            *sum = lanes(halves);
        }
    }
}

/// The weights for one half of a block's inputs, plus 128.
#[inline]
#[target_feature(enable = "avx2")]
fn shifted(block: &[u8; INT8_BYTES], half: usize) -> [[__m256i; 2]; 4] {
    let mut quads = [[_mm256_set1_epi8(i8::MIN); 2]; 4];
    for (quad, w) in quads.iter_mut().enumerate() {
        let signed = load(&block[(half * 4 + quad) * 64..]);
        *w = [
            _mm256_xor_si256(w[0], signed[0]),
            _mm256_xor_si256(w[1], signed[1]),
        ];
    }
    quads
}

/// The int4 weights for one half of a block's inputs.
#[inline]
#[target_feature(enable = "avx2")]
fn nibbles<const SHIFT: i32>(block: &[u8]) -> [[__m256i; 2]; 4] {
    let mut quads = [[_mm256_set1_epi8(15); 2]; 4];
    for (quad, w) in quads.iter_mut().enumerate() {
        for (w, both) in w.iter_mut().zip(load(&block[quad * 64..])) {
            *w = _mm256_and_si256(*w, _mm256_srli_epi16::<SHIFT>(both));
        }
    }
    quads
}

/// The exact sums of one half of a block. The 16-bit sums may wrap on the way, but their results fit.
#[inline]
#[target_feature(enable = "avx2")]
fn half_block(weights: &[[__m256i; 2]; 4], act: &Bytes, half: usize) -> [__m256i; 2] {
    let starts = [_mm256_set1_epi32(four_bytes(&act.starts[half], 0)); 2];
    let sets = add_pairs(starts, weights, &act.values, half);
    let factors = _mm256_set1_epi32(four_bytes(&act.factors[half], 0));
    [
        _mm256_madd_epi16(sets[0], factors),
        _mm256_madd_epi16(sets[1], factors),
    ]
}

/// Adds the products of one half of a block to two 16-bit sums for each output.
#[inline]
#[target_feature(enable = "avx2")]
fn add_pairs(
    mut sums: [__m256i; 2],
    weights: &[[__m256i; 2]; 4],
    acts: &[i8; BLOCK],
    half: usize,
) -> [__m256i; 2] {
    for (quad, w) in weights.iter().enumerate() {
        let values = _mm256_set1_epi32(four_bytes(acts, half * 4 + quad));
        for i in 0..2 {
            sums[i] = _mm256_add_epi16(sums[i], _mm256_maddubs_epi16(w[i], values));
        }
    }
    sums
}
