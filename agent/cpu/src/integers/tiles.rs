//! Kernels for AVX2 without VNNI that multiply a whole tile of rows.
//!
//! Unlike in `avx2`, half a block of weights stays in registers while the rows stream past. So the weights are unpacked
//! once for the tile, and are read from memory at a steady rate.

use std::arch::x86_64::*;

use super::avx2::{add_scaled, lanes, load, prefetch, scale_and_minimum, widen};
use super::subscaled::SubscaledQ8Block;
use super::{Q8ActivationBlock, four_bytes};
use crate::isa::{F32Lanes, INT8_PANEL_BLOCK_BYTES, Isa, LANES, QUANT_BLOCK_SIZE, dispatch};
use crate::pool::{self, DisjointSlice};
use crate::rounding::zero_padded;

/// The maximum number of rows in a tile.
pub const MAX_ACTIVATION_TILE_ROWS: usize = 24;

/// Quantized activations, in tiles of `[blocks, tile_rows]`. The last tile may have fewer rows.
pub struct ActivationTiles<T> {
    acts: Vec<T>,
    blocks: usize,
    tile_rows: usize,
}

/// One tile of [`ActivationTiles`].
pub struct ActivationTile<'a, T> {
    /// `[blocks, rows]`.
    pub acts: &'a [T],
    pub first_row: usize,
    pub rows: usize,
}

/// Quantizes `x`, `[rows, inputs]`, for int4 weights.
pub fn quantize_q8(x: &[f32], inputs: usize) -> ActivationTiles<Q8ActivationBlock> {
    ActivationTiles::new(
        x,
        inputs,
        #[inline(always)]
        |mut block| Q8ActivationBlock::quantize(&mut block),
    )
}

/// The same for int8 weights.
pub fn quantize_subscaled(x: &[f32], inputs: usize) -> ActivationTiles<SubscaledQ8Block> {
    ActivationTiles::new(
        x,
        inputs,
        #[inline(always)]
        |block| SubscaledQ8Block::quantize(&block),
    )
}

impl<T: Copy + Default + Send + Sync> ActivationTiles<T> {
    fn new(
        x: &[f32],
        inputs: usize,
        quantize: impl Fn([f32; QUANT_BLOCK_SIZE]) -> T + Sync,
    ) -> Self {
        let rows = x.len() / inputs;
        let blocks = inputs.div_ceil(QUANT_BLOCK_SIZE);
        // Tiles have about equally many rows, because a tile with few rows is slow.
        let tile_rows = rows
            .div_ceil(rows.div_ceil(MAX_ACTIVATION_TILE_ROWS).max(1))
            .max(1);
        let mut acts = Vec::new();
        crate::memory::parallel_resize(&mut acts, rows * blocks, T::default());
        let parts = DisjointSlice::new(&mut acts);
        // SAFETY: each block of each row has its own index, and one task quantizes each row.
        let put = |at, block| unsafe { parts.slice_mut(at, 1)[0] = block };
        pool::for_each_range(rows, 8192_usize.div_ceil(inputs), |from, to| {
            dispatch!(Isa::Avx2, _simd => for row in from..to {
                let first = row / tile_rows * tile_rows;
                let tile_rows = tile_rows.min(rows - first);
                for (block, x) in x[row * inputs..][..inputs].chunks(QUANT_BLOCK_SIZE).enumerate() {
                    put(first * blocks + block * tile_rows + row - first, quantize(zero_padded(x)));
                }
            })
        });
        Self {
            acts,
            blocks,
            tile_rows,
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = ActivationTile<'_, T>> {
        let tiles = self.acts.chunks(self.tile_rows * self.blocks).enumerate();
        tiles.map(|(index, tile)| ActivationTile {
            acts: tile,
            first_row: index * self.tile_rows,
            rows: tile.len() / self.blocks,
        })
    }
}

/// Adds the matmul of a tile and a panel of int4 weights to `sums`, one for each row.
#[inline(never)]
#[target_feature(enable = "avx2,fma,f16c")]
pub fn int4<const BYTES: usize>(
    weights: &[[u8; BYTES]],
    tile: &[Q8ActivationBlock],
    sums: &mut [F32Lanes],
) {
    let zeros = [_mm256_setzero_si256(); 2];
    // A pair is at most 2 * 15 * 127, so the eight of a block fit into 16 bits.
    let pairs = &mut [zeros; MAX_ACTIVATION_TILE_ROWS][..sums.len()];
    for (block, acts) in weights.iter().zip(tile.chunks_exact(sums.len())) {
        prefetch(block);
        let w = load_nibbles::<0>(block);
        for (pairs, act) in pairs.iter_mut().zip(acts) {
            *pairs = add_pairs(zeros, &w, &act.values, 0);
        }
        // Otherwise the compiler keeps a copy of the block on the stack.
        let w = load_nibbles::<4>(std::hint::black_box(block));
        for (pairs, act) in pairs.iter_mut().zip(acts) {
            *pairs = add_pairs(*pairs, &w, &act.values, 1);
        }

        // In the loop above, these long chains of instructions would hold up the next rows.
        let scales_and_minima = [scale_and_minimum(block, 0), scale_and_minimum(block, 1)];
        for ((sum, pairs), act) in sums.iter_mut().zip(&*pairs).zip(acts) {
            // SAFETY: both are 16 floats.
            let mut halves = unsafe { std::mem::transmute::<F32Lanes, [__m256; 2]>(*sum) };
            for (i, (scale, minimum)) in scales_and_minima.into_iter().enumerate() {
                let int_sums = _mm256_madd_epi16(pairs[i], _mm256_set1_epi16(1));
                let scaled = add_scaled(halves[i], int_sums, scale, act.scale);
                halves[i] = _mm256_fmadd_ps(minimum, _mm256_set1_ps(act.sum), scaled);
            }
            *sum = lanes(halves);
        }
    }
}

/// Like [`int4`], for int8 weights.
#[inline(never)]
#[target_feature(enable = "avx2,fma,f16c")]
pub fn int8(
    weights: &[[u8; INT8_PANEL_BLOCK_BYTES]],
    tile: &[SubscaledQ8Block],
    sums: &mut [F32Lanes],
) {
    let mut firsts = [[_mm256_setzero_si256(); 2]; MAX_ACTIVATION_TILE_ROWS];
    let firsts = &mut firsts[..sums.len()];
    for (block, acts) in weights.iter().zip(tile.chunks_exact(sums.len())) {
        prefetch(block);
        let w = load_unsigned(block, 0);
        for (first, act) in firsts.iter_mut().zip(acts) {
            *first = half_block_sums(&w, act, 0);
        }

        let w = load_unsigned(block, 1);
        let scales = [
            widen(&block[LANES * QUANT_BLOCK_SIZE..]),
            widen(&block[LANES * QUANT_BLOCK_SIZE + LANES..]),
        ];
        for ((sum, first), act) in sums.iter_mut().zip(&*firsts).zip(acts) {
            let second = half_block_sums(&w, act, 1);
            // SAFETY: both are 16 floats.
            let mut halves = unsafe { std::mem::transmute::<F32Lanes, [__m256; 2]>(*sum) };
            for i in 0..2 {
                let int_sums = _mm256_add_epi32(first[i], second[i]);
                halves[i] = add_scaled(halves[i], int_sums, scales[i], act.scale);
            }
            *sum = lanes(halves);
        }
    }
}

/// The weights for one half of a block's inputs, plus 128.
#[inline]
#[target_feature(enable = "avx2")]
fn load_unsigned(block: &[u8; INT8_PANEL_BLOCK_BYTES], half: usize) -> [[__m256i; 2]; 4] {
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
fn load_nibbles<const SHIFT: i32>(block: &[u8]) -> [[__m256i; 2]; 4] {
    let mut quads = [[_mm256_set1_epi8(15); 2]; 4];
    for (quad, w) in quads.iter_mut().enumerate() {
        for (w, packed) in w.iter_mut().zip(load(&block[quad * 64..])) {
            *w = _mm256_and_si256(*w, _mm256_srli_epi16::<SHIFT>(packed));
        }
    }
    quads
}

/// The exact sums of one half of a block. The 16-bit sums may wrap on the way, but their results fit.
#[inline]
#[target_feature(enable = "avx2")]
fn half_block_sums(
    weights: &[[__m256i; 2]; 4],
    act: &SubscaledQ8Block,
    half: usize,
) -> [__m256i; 2] {
    let shift_corrections = [_mm256_set1_epi32(four_bytes(&act.shift_corrections[half], 0)); 2];
    let sets = add_pairs(shift_corrections, weights, &act.values, half);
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
    acts: &[i8; QUANT_BLOCK_SIZE],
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
