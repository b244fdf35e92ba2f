//! Weights that keep the codes and factors of their checkpoint, so that nothing is rounded twice.
//!
//! A group of [`LANES`] outputs is a sequence of *spans*, the inputs that share a factor. A span has a
//! header and blocks of [`BLOCK`] inputs:
//!
//! - The header is an f32 scale and an f32 offset for each output. If the scales came from 16 bits, it
//!   is only the scales, with the zero points in their lowest bytes.
//! - A block of integers has their low nibbles, then their remaining bits. In both, 64 bytes hold quads
//!   `[LANES, 4]`, the first in the lowest bits. The multipliers of each run follow: an i8 for each scale
//!   and, after a long header, for each offset.
//! - A block of FP8 is `[BLOCK, LANES]`.

#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
mod product;
#[cfg(target_arch = "x86_64")]
mod x86;

use std::ops::Range;

use half::f16;
use izar_formats::model::minifloat::e4m3;
use izar_formats::model::quantized::{Code, Factor, Factors, Quantized, Scheme};

use super::integers::Narrow;
use super::isa::{BLOCK, Isa, LANES, Lanes, Simd};
use product::Kernel;

/// The bytes that have a word for each output.
const LINE: usize = 4 * LANES;

/// Where everything is in a group. All groups of a matrix are alike.
#[derive(Debug)]
pub struct Layout {
    scheme: Scheme,
    /// The columns of each span.
    spans: Vec<Range<usize>>,
    order: Option<Vec<u32>>,
}

impl Layout {
    /// The layout for a result of [`Quantized::cut`].
    pub fn of(matrix: &Quantized) -> Self {
        Self {
            scheme: matrix.scheme,
            spans: matrix.spans(),
            order: matrix.order.clone(),
        }
    }

    pub fn is_fp8(&self) -> bool {
        self.scheme.code == Code::E4m3
    }

    pub fn columns(&self) -> usize {
        self.spans.last().map_or(0, |span| span.end)
    }

    pub fn group_bytes(&self) -> usize {
        self.spans.len() * self.header_bytes() + self.columns().div_ceil(BLOCK) * self.block_bytes()
    }

    /// Turns `x`, `[rows, inputs]`, into `[rows, columns]`. Returns `None` if that is the same.
    pub fn gather(&self, x: &[f32], inputs: usize) -> Option<Vec<f32>> {
        let order = self.order.as_ref()?;
        let mut out = Vec::with_capacity(x.len() / inputs * order.len());
        for row in x.chunks_exact(inputs) {
            out.extend(order.iter().map(|input| row[*input as usize]));
        }
        Some(out)
    }

    /// Writes a row of the matrix to its lane in a group, which has zeros there.
    pub fn put(&self, group: &mut [u8], matrix: &Quantized, row: usize) {
        let lane = row % LANES;
        let (codes, factors, multipliers) = matrix.row(row);
        let mut multipliers = multipliers.iter();
        let mut at = 0;
        for (span, factor) in self.spans.iter().zip(factors) {
            let words = match *factor {
                Factor::Centered { scale, zero } if self.is_short() => {
                    [scale.to_bits() | u32::from(zero), 0]
                }
                _ => factor.line().map(f32::to_bits),
            };
            for word in &words[..self.lines()] {
                add_word(&mut group[at..], lane, *word);
                at += LINE;
            }
            for codes in codes[span.clone()].chunks(BLOCK) {
                self.put_codes(&mut group[at..], lane, codes);
                at += LINE * self.scheme.code.bits();
                for pair in multipliers.by_ref().take(self.runs()) {
                    for multiplier in &pair[..self.lines()] {
                        group[at + lane] = multiplier.cast_unsigned();
                        at += LANES;
                    }
                }
            }
        }
    }

    /// Unpacks the weights of one output to `out`, `[inputs]`.
    pub fn row(&self, group: &[u8], lane: usize, out: &mut [f32]) {
        out.fill(0.0);
        for (span, header, blocks) in self.parts(group) {
            let line = self.line(header, lane);
            for (index, column) in span.enumerate() {
                let block = &blocks[index / BLOCK * self.block_bytes()..];
                let [scale, offset] = self.of_run(line, block, lane, index % BLOCK);
                let code = match self.is_fp8() {
                    true => e4m3(block[index % BLOCK * LANES + lane]),
                    false => f32::from(self.code(block, lane, index % BLOCK)),
                };
                let input = self
                    .order
                    .as_ref()
                    .map_or(column, |order| order[column] as usize);
                // Padding repeats an input, with a weight of zero.
                out[input] += code.mul_add(scale, offset);
            }
        }
    }

    /// Multiplies `M` rows of activations, starting at `row`, by a group of integers.
    ///
    /// # Safety
    /// The processor has the instruction set.
    #[inline(always)]
    pub unsafe fn integers<const M: usize>(
        &self,
        isa: Isa,
        group: &[u8],
        acts: &[Narrow],
        row: usize,
    ) -> [Lanes; M] {
        let blocks = self.columns().div_ceil(BLOCK);
        let acts = &acts[row * blocks..];
        // SAFETY: by this function's condition.
        unsafe {
            match isa {
                #[cfg(target_arch = "x86_64")]
                Isa::Avx512 => x86::Avx512::<true>::multiply(self, group, acts),
                #[cfg(target_arch = "x86_64")]
                Isa::Avx512Bw => x86::Avx512::<false>::multiply(self, group, acts),
                #[cfg(target_arch = "x86_64")]
                Isa::AvxVnni if M <= 4 => x86::Avx2::<true>::multiply(self, group, acts),
                #[cfg(target_arch = "x86_64")]
                Isa::Avx2 if M <= 4 => x86::Avx2::<false>::multiply(self, group, acts),
                #[cfg(target_arch = "aarch64")]
                Isa::NeonI8mm | Isa::NeonDot => neon::Neon::multiply(self, group, acts),
                _ => std::array::from_fn(|m| portable::multiply(self, group, &acts[m * blocks..])),
            }
        }
    }

    /// Multiplies the first `M` rows of `x`, `[rows, columns]`, by a group of FP8 weights.
    #[inline(always)]
    pub fn fp8<S: Simd, const M: usize>(&self, simd: S, group: &[u8], x: &[f32]) -> [Lanes; M] {
        let columns = self.columns();
        let mut sums = [simd.splat(0.0); M];
        for (span, header, blocks) in self.parts(group) {
            // With its bits in the places of an f16, a code is 256 times too small.
            let scales = simd.load(&std::array::from_fn(|lane| {
                256.0 * f32::from_bits(word(header, lane))
            }));
            let blocks = blocks.as_chunks::<LANES>().0[..span.len()].chunks(BLOCK);
            for (first, block) in span.step_by(BLOCK).zip(blocks) {
                let x: [_; M] = std::array::from_fn(|m| &x[m * columns + first..][..block.len()]);
                let mut partial = [simd.splat(0.0); M];
                for (k, codes) in block.iter().enumerate() {
                    let mut halves = [f16::ZERO; LANES];
                    for (half, code) in halves.iter_mut().zip(codes) {
                        *half = f16::from_bits(
                            (i16::from(code.cast_signed()) << 7).cast_unsigned() & 0xbfff,
                        );
                    }
                    let weights = simd.widen(&halves);
                    for m in 0..M {
                        partial[m] = simd.fused(simd.splat(x[m][k]), weights, partial[m]);
                    }
                }
                for m in 0..M {
                    sums[m] = simd.fused(partial[m], scales, sums[m]);
                }
            }
        }
        let mut out = [[0.0; LANES]; M];
        for m in 0..M {
            simd.store(sums[m], &mut out[m]);
        }
        out
    }

    fn is_short(&self) -> bool {
        self.scheme.factors == Factors::Short
    }

    /// The words of a header, and the multipliers of a run, for each output.
    fn lines(&self) -> usize {
        if self.is_short() { 1 } else { 2 }
    }

    /// The runs with multipliers in a block.
    fn runs(&self) -> usize {
        self.scheme.run.map_or(0, |run| BLOCK / run)
    }

    fn header_bytes(&self) -> usize {
        self.lines() * LINE
    }

    fn block_bytes(&self) -> usize {
        self.scheme.code.bits() * LINE + self.runs() * self.lines() * LANES
    }

    /// The columns, the header and the blocks of each span.
    #[inline(always)]
    fn parts<'a>(
        &self,
        mut group: &'a [u8],
    ) -> impl Iterator<Item = (Range<usize>, &'a [u8], &'a [u8])> {
        let header_bytes = self.header_bytes();
        let block_bytes = self.block_bytes();
        self.spans.iter().map(
            #[inline(always)]
            move |span| {
                let (header, rest) = group.split_at(header_bytes);
                let (blocks, rest) = rest.split_at(span.len().div_ceil(BLOCK) * block_bytes);
                group = rest;
                (span.clone(), header, blocks)
            },
        )
    }

    fn put_codes(&self, block: &mut [u8], lane: usize, codes: &[u8]) {
        let Code::Integer(bits) = self.scheme.code else {
            for (to, code) in block.chunks_exact_mut(LANES).zip(codes) {
                to[lane] = *code;
            }
            return;
        };
        let mut padded = [0; BLOCK];
        padded[..codes.len()].copy_from_slice(codes);
        for quad in 0..BLOCK / 4 {
            let codes = word(&padded, quad);
            let [(low, low_shift), (high, high_shift)] = places(bits, quad);
            add_word(&mut block[low..], lane, (codes & 0x0f0f_0f0f) << low_shift);
            if bits > 4 {
                add_word(
                    &mut block[high..],
                    lane,
                    (codes >> 4 & 0x0f0f_0f0f) << high_shift,
                );
            }
        }
    }

    /// The integer for input `k` of a block.
    #[inline(always)]
    fn code(&self, block: &[u8], lane: usize, k: usize) -> u8 {
        let bits = self.scheme.code.bits();
        let field = |(at, shift): (usize, usize)| block[at + 4 * lane + k % 4] >> shift;
        let [low, high] = places(bits, k / 4);
        match bits {
            4 => field(low) & 15,
            _ => (field(low) & 15 | field(high) << 4) & (u8::MAX >> (8 - bits)),
        }
    }

    /// The scale and the offset in a header.
    fn line(&self, header: &[u8], lane: usize) -> [f32; 2] {
        let first = word(header, lane);
        if !self.is_short() {
            return [first, word(&header[LINE..], lane)].map(f32::from_bits);
        }
        let scale = f32::from_bits(first & !255);
        [scale, -f32::from(first as u8) * scale]
    }

    /// Applies the multipliers for input `k` of a block.
    fn of_run(&self, line: [f32; 2], block: &[u8], lane: usize, k: usize) -> [f32; 2] {
        let Some(run) = self.scheme.run else {
            return line;
        };
        let places = self.multipliers(self.scheme.code.bits(), k / run);
        [0, 1].map(|i| line[i] * f32::from(block[places[i] + lane].cast_signed()))
    }

    /// Where a block has the multipliers of a run's scales, and those of its offsets.
    #[inline(always)]
    fn multipliers(&self, bits: usize, run: usize) -> [usize; 2] {
        let first = bits * LINE + run * self.lines() * LANES;
        [first, first + (self.lines() - 1) * LANES]
    }
}

/// The offset in a block and the shift of a quad's low nibbles, and those of its remaining bits.
#[inline(always)]
fn places(bits: usize, quad: usize) -> [(usize, usize); 2] {
    let low = 4 * quad;
    let high = 32 + (bits - 4) * quad;
    [(low / 8 * LINE, low % 8), (high / 8 * LINE, high % 8)]
}

#[inline(always)]
fn word(bytes: &[u8], index: usize) -> u32 {
    u32::from_le_bytes(bytes.as_chunks().0[index])
}

fn add_word(bytes: &mut [u8], index: usize, bits: u32) {
    bytes.as_chunks_mut().0[index] = (word(bytes, index) | bits).to_le_bytes();
}

#[cfg(test)]
mod tests;
