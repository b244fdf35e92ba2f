//! Prequantized weights, which keep the codes and scales of their checkpoint, so that nothing is quantized twice.
//!
//! A panel of [`LANES`] outputs is a sequence of *spans*. A span is one quantization group: the inputs that share a
//! scale and an offset. It has a header and blocks of [`QUANT_BLOCK_SIZE`] inputs:
//!
//! - The header is an f32 scale and an f32 offset for each output. If the scales came from 16 bits, it
//!   is only the scales, with the zero points in their lowest bytes.
//! - A block of integers has their low nibbles, then their remaining bits. In both, 64 bytes hold quads `[LANES, 4]`,
//!   the first in the lowest bits. The multipliers of each *run* (a sub-block, as in K-quants) follow: an i8 for each
//!   scale and, after a long header, for each offset.
//! - A block of FP8 is `[QUANT_BLOCK_SIZE, LANES]`.

mod matmul;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
#[cfg(target_arch = "x86_64")]
mod x86;

use std::ops::Range;

use half::f16;
use izar_formats::model::minifloat::e4m3;
use izar_formats::model::quantized::{
    GroupScale, GroupScaleFormat, QuantCodeType, QuantScheme, QuantizedMatrix,
};

use super::integers::Q8ActivationBlock;
use super::isa::{F32Lanes, Isa, LANES, QUANT_BLOCK_SIZE, Simd};
use matmul::QuantSimdVector;

/// The size of a vector with 32 bits for each output of a panel.
const PREQUANTIZED_PANEL_VECTOR_BYTES: usize = 4 * LANES;

/// The byte layout of a panel of prequantized weights. It is the same for all panels of a matrix.
#[derive(Debug)]
pub struct PrequantizedLayout {
    scheme: QuantScheme,
    /// The columns of each span.
    spans: Vec<Range<usize>>,
    /// The input that each column reads, if the inputs are permuted (act-order).
    input_order: Option<Vec<u32>>,
}

/// The part of a panel that has one header.
struct PanelQuantGroup<'a> {
    columns: Range<usize>,
    header: &'a [u8],
    blocks: &'a [u8],
}

/// The position of some bits of a quad's codes in a block.
#[derive(Clone, Copy)]
struct QuantCodeBitPosition {
    /// The offset of their vector, in bytes.
    offset: usize,
    /// Their lowest bit in each byte.
    shift: usize,
}

impl PrequantizedLayout {
    /// The layout for a result of [`QuantizedMatrix::slice`].
    pub fn new(matrix: &QuantizedMatrix) -> Self {
        Self {
            scheme: matrix.scheme,
            spans: matrix.group_ranges(),
            input_order: matrix.permutation.clone(),
        }
    }

    pub fn is_fp8(&self) -> bool {
        self.scheme.code == QuantCodeType::E4m3
    }

    pub fn columns(&self) -> usize {
        self.spans.last().map_or(0, |span| span.end)
    }

    pub fn panel_bytes(&self) -> usize {
        self.spans.len() * self.header_bytes()
            + self.columns().div_ceil(QUANT_BLOCK_SIZE) * self.block_bytes()
    }

    /// Permutes `x`, `[rows, inputs]`, into `[rows, columns]`. Returns `None` if the inputs are not permuted.
    pub fn permute_inputs(&self, x: &[f32], inputs: usize) -> Option<Vec<f32>> {
        let order = self.input_order.as_ref()?;
        let mut out = Vec::with_capacity(x.len() / inputs * order.len());
        for row in x.chunks_exact(inputs) {
            out.extend(order.iter().map(|input| row[*input as usize]));
        }
        Some(out)
    }

    /// Writes a row of the matrix to its lane in a panel. The lane must be zeroed.
    pub fn pack_row(&self, panel: &mut [u8], matrix: &QuantizedMatrix, row: usize) {
        let lane = row % LANES;
        let (codes, factors, multipliers) = matrix.row(row);
        let mut multipliers = multipliers.iter();
        let mut at = 0;
        for (span, group_scale) in self.spans.iter().zip(factors) {
            let words = match *group_scale {
                GroupScale::ZeroPoint { scale, zero } if self.has_short_header() => {
                    [scale.to_bits() | u32::from(zero), 0]
                }
                _ => group_scale.scale_and_offset().map(f32::to_bits),
            };
            for word in &words[..self.factors_per_output()] {
                or_u32_at(&mut panel[at..], lane, *word);
                at += PREQUANTIZED_PANEL_VECTOR_BYTES;
            }
            for codes in codes[span.clone()].chunks(QUANT_BLOCK_SIZE) {
                self.pack_codes(&mut panel[at..], lane, codes);
                at += PREQUANTIZED_PANEL_VECTOR_BYTES * self.scheme.code.bits();
                for pair in multipliers.by_ref().take(self.runs_per_block()) {
                    for multiplier in &pair[..self.factors_per_output()] {
                        panel[at + lane] = multiplier.cast_unsigned();
                        at += LANES;
                    }
                }
            }
        }
    }

    /// Unpacks the weights of one output to `out`, `[inputs]`.
    pub fn unpack_row(&self, panel: &[u8], lane: usize, out: &mut [f32]) {
        out.fill(0.0);
        for span in self.iter_spans(panel) {
            let factors = self.header_factors(span.header, lane);
            for (index, column) in span.columns.enumerate() {
                let block = &span.blocks[index / QUANT_BLOCK_SIZE * self.block_bytes()..];
                let [scale, offset] =
                    self.run_factors(factors, block, lane, index % QUANT_BLOCK_SIZE);
                let code = if self.is_fp8() {
                    e4m3(block[index % QUANT_BLOCK_SIZE * LANES + lane])
                } else {
                    f32::from(self.code(block, lane, index % QUANT_BLOCK_SIZE))
                };
                let input = self
                    .input_order
                    .as_ref()
                    .map_or(column, |order| order[column] as usize);
                // Padding repeats an input, with a weight of zero.
                out[input] += code.mul_add(scale, offset);
            }
        }
    }

    /// Multiplies `M` rows of activations, starting at `row`, by a panel of integer weights.
    ///
    /// # Safety
    /// The processor has the instruction set.
    #[inline(always)]
    pub unsafe fn matmul_int<const M: usize>(
        &self,
        isa: Isa,
        panel: &[u8],
        acts: &[Q8ActivationBlock],
        row: usize,
    ) -> [F32Lanes; M] {
        let blocks = self.columns().div_ceil(QUANT_BLOCK_SIZE);
        let acts = &acts[row * blocks..];
        // SAFETY: by this function's condition.
        unsafe {
            match isa {
                #[cfg(target_arch = "x86_64")]
                Isa::Avx512 => x86::Avx512QuantVector::<true>::multiply(self, panel, acts),
                #[cfg(target_arch = "x86_64")]
                Isa::Avx512Bw => x86::Avx512QuantVector::<false>::multiply(self, panel, acts),
                #[cfg(target_arch = "x86_64")]
                Isa::AvxVnni if M <= 4 => x86::Avx2QuantVector::<true>::multiply(self, panel, acts),
                #[cfg(target_arch = "x86_64")]
                Isa::Avx2 if M <= 4 => x86::Avx2QuantVector::<false>::multiply(self, panel, acts),
                #[cfg(target_arch = "aarch64")]
                Isa::NeonI8mm | Isa::NeonDot => neon::NeonQuantVector::multiply(self, panel, acts),
                _ => std::array::from_fn(|m| portable::multiply(self, panel, &acts[m * blocks..])),
            }
        }
    }

    /// Multiplies the first `M` rows of `x`, `[rows, columns]`, by a panel of FP8 weights.
    #[inline(always)]
    pub fn matmul_fp8<S: Simd, const M: usize>(
        &self,
        simd: S,
        panel: &[u8],
        x: &[f32],
    ) -> [F32Lanes; M] {
        let columns = self.columns();
        let mut sums = [simd.splat(0.0); M];
        for span in self.iter_spans(panel) {
            // The codes are reinterpreted as f16 by shifting their bits, which makes them 256 times too small.
            let scales = simd.load(&std::array::from_fn(|lane| {
                256.0 * f32::from_bits(u32_at(span.header, lane))
            }));
            let blocks =
                span.blocks.as_chunks::<LANES>().0[..span.columns.len()].chunks(QUANT_BLOCK_SIZE);
            for (first, block) in span.columns.step_by(QUANT_BLOCK_SIZE).zip(blocks) {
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
                        partial[m] = simd.mul_add(simd.splat(x[m][k]), weights, partial[m]);
                    }
                }
                for m in 0..M {
                    sums[m] = simd.mul_add(partial[m], scales, sums[m]);
                }
            }
        }
        let mut out = [[0.0; LANES]; M];
        for m in 0..M {
            simd.store(sums[m], &mut out[m]);
        }
        out
    }

    fn has_short_header(&self) -> bool {
        self.scheme.scale_format == GroupScaleFormat::HalfAndZeroPoint
    }

    /// How many words a header has for each output. A run has as many multipliers.
    fn factors_per_output(&self) -> usize {
        if self.has_short_header() { 1 } else { 2 }
    }

    /// The runs with multipliers in a block.
    fn runs_per_block(&self) -> usize {
        self.scheme
            .sub_block_size
            .map_or(0, |run| QUANT_BLOCK_SIZE / run)
    }

    fn header_bytes(&self) -> usize {
        self.factors_per_output() * PREQUANTIZED_PANEL_VECTOR_BYTES
    }

    fn block_bytes(&self) -> usize {
        self.scheme.code.bits() * PREQUANTIZED_PANEL_VECTOR_BYTES
            + self.runs_per_block() * self.factors_per_output() * LANES
    }

    /// Divides a panel into its spans.
    #[inline(always)]
    fn iter_spans<'a>(&self, mut panel: &'a [u8]) -> impl Iterator<Item = PanelQuantGroup<'a>> {
        let header_bytes = self.header_bytes();
        let block_bytes = self.block_bytes();
        self.spans.iter().map(
            #[inline(always)]
            move |span| {
                let (header, rest) = panel.split_at(header_bytes);
                let (blocks, rest) =
                    rest.split_at(span.len().div_ceil(QUANT_BLOCK_SIZE) * block_bytes);
                panel = rest;
                PanelQuantGroup {
                    columns: span.clone(),
                    header,
                    blocks,
                }
            },
        )
    }

    fn pack_codes(&self, block: &mut [u8], lane: usize, codes: &[u8]) {
        let QuantCodeType::Integer(bits) = self.scheme.code else {
            for (to, code) in block.as_chunks_mut::<LANES>().0.iter_mut().zip(codes) {
                to[lane] = *code;
            }
            return;
        };
        let mut padded = [0; QUANT_BLOCK_SIZE];
        padded[..codes.len()].copy_from_slice(codes);
        for quad in 0..QUANT_BLOCK_SIZE / 4 {
            let codes = u32_at(&padded, quad);
            let [low, high] = quad_offsets(bits, quad);
            or_u32_at(
                &mut block[low.offset..],
                lane,
                (codes & 0x0f0f_0f0f) << low.shift,
            );
            if bits > 4 {
                or_u32_at(
                    &mut block[high.offset..],
                    lane,
                    (codes >> 4 & 0x0f0f_0f0f) << high.shift,
                );
            }
        }
    }

    /// The integer for input `k` of a block.
    #[inline(always)]
    fn code(&self, block: &[u8], lane: usize, k: usize) -> u8 {
        let bits = self.scheme.code.bits();
        let field = |at: QuantCodeBitPosition| block[at.offset + 4 * lane + k % 4] >> at.shift;
        let [low, high] = quad_offsets(bits, k / 4);
        match bits {
            4 => field(low) & 15,
            _ => (field(low) & 15 | field(high) << 4) & (u8::MAX >> (8 - bits)),
        }
    }

    /// The scale and the offset in a header.
    fn header_factors(&self, header: &[u8], lane: usize) -> [f32; 2] {
        let first = u32_at(header, lane);
        if !self.has_short_header() {
            return [
                first,
                u32_at(&header[PREQUANTIZED_PANEL_VECTOR_BYTES..], lane),
            ]
            .map(f32::from_bits);
        }
        let scale = f32::from_bits(first & !255);
        [scale, -f32::from(first as u8) * scale]
    }

    /// Applies the multipliers of the run that contains input `k` of a block.
    fn run_factors(&self, factors: [f32; 2], block: &[u8], lane: usize, k: usize) -> [f32; 2] {
        let Some(run) = self.scheme.sub_block_size else {
            return factors;
        };
        let offsets = self.multiplier_offsets(self.scheme.code.bits(), k / run);
        [0, 1].map(|i| factors[i] * f32::from(block[offsets[i] + lane].cast_signed()))
    }

    /// Where a block has the multipliers of a run's scales, and those of its offsets.
    #[inline(always)]
    fn multiplier_offsets(&self, bits: usize, run: usize) -> [usize; 2] {
        let first =
            bits * PREQUANTIZED_PANEL_VECTOR_BYTES + run * self.factors_per_output() * LANES;
        [first, first + (self.factors_per_output() - 1) * LANES]
    }
}

/// Where a block has a quad's low nibbles, and where it has the remaining bits.
#[inline(always)]
fn quad_offsets(bits: usize, quad: usize) -> [QuantCodeBitPosition; 2] {
    let low = 4 * quad;
    let high = 32 + (bits - 4) * quad;
    [
        QuantCodeBitPosition {
            offset: low / 8 * PREQUANTIZED_PANEL_VECTOR_BYTES,
            shift: low % 8,
        },
        QuantCodeBitPosition {
            offset: high / 8 * PREQUANTIZED_PANEL_VECTOR_BYTES,
            shift: high % 8,
        },
    ]
}

#[inline(always)]
fn u32_at(bytes: &[u8], index: usize) -> u32 {
    u32::from_le_bytes(bytes.as_chunks().0[index])
}

fn or_u32_at(bytes: &mut [u8], index: usize, bits: u32) {
    bytes.as_chunks_mut().0[index] = (u32_at(bytes, index) | bits).to_le_bytes();
}

#[cfg(test)]
mod tests;
