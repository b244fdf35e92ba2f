//! The weights of linear layers, packed in the order in which the kernels read them. [`LANES`] outputs are interleaved
//! into a *panel*: a vector holds the weights of one input for all outputs of a panel, and memory is read sequentially.
//!
//! - f32 and f16: `[panels, inputs, LANES]`.
//! - int8: quantized blocks of [`QUANT_BLOCK_SIZE`] inputs, `[panels, blocks]`. Each block has values `[8, LANES, 4]`,
//!   followed by an f16 scale for each output.
//! - int4: like int8, but each block has nibbles `[4, LANES, 4]`, followed by an f16 scale and an
//!   f16 minimum for each output. The low nibbles belong to the first half of the block's inputs,
//!   the high ones to the second. If all minima are -8 times their scale, as in Q4_0 files, they
//!   are not stored.
//! - int16: see `int16`.
//! - as a checkpoint has quantized them: see `prequantized`.
//!
//! The last panel and the last block are padded with zeros.

mod int4;

use half::f16;
use izar_formats::model::quantized::QuantizedMatrix;
use izar_formats::model::weights::RawDtype;

use super::isa::{
    F32Lanes, INT4_PANEL_BLOCK_BYTES, INT8_PANEL_BLOCK_BYTES, LANES, QUANT_BLOCK_SIZE,
    SYMMETRIC_INT4_PANEL_BLOCK_BYTES, f16_at, weight_index,
};
use super::memory::HugePageBuffer;
use super::prequantized::PrequantizedLayout;
use super::{int16, pool};

/// The format of weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PackedWeightFormat {
    F32,
    F16,
    /// 16-bit integers, for weights and activations.
    Int16,
    Int8,
    Int4,
}

impl PackedWeightFormat {
    /// The size of a panel, in bytes.
    fn panel_bytes(self, inputs: usize, symmetric: bool) -> usize {
        let blocks = inputs.div_ceil(QUANT_BLOCK_SIZE);
        match self {
            Self::F32 => inputs * LANES * 4,
            Self::F16 => inputs * LANES * 2,
            Self::Int16 => int16::panel_bytes(inputs),
            Self::Int8 => blocks * INT8_PANEL_BLOCK_BYTES,
            Self::Int4 if symmetric => blocks * SYMMETRIC_INT4_PANEL_BLOCK_BYTES,
            Self::Int4 => blocks * INT4_PANEL_BLOCK_BYTES,
        }
    }
}

/// The weights of one output, as stored in a file.
#[derive(Debug, Clone, Copy)]
pub enum WeightRow<'a> {
    F32(&'a [f32]),
    /// Floats with the importance of each input: its mean square, in any unit. Only for int4, whose rounding it
    /// weights.
    Weighted {
        weights: &'a [f32],
        importance: &'a [f32],
    },
    /// Blocks with a scale d (f16) and nibbles q, for the weights d (q - 8). Used for int4 without
    /// conversion.
    Q4_0(&'a [u8]),
    /// Blocks with a scale d, a minimum m (f16) and nibbles q, for the weights d q + m. Used for
    /// int4 without conversion.
    Q4_1(&'a [u8]),
    /// Blocks with a scale d (f16) and bytes q, for the weights d q. Used for int8 without
    /// conversion.
    Q8_0(&'a [u8]),
    /// Floats, with a scale for each `group_size` values of FP8 or FP4. Only GPUs use them.
    Raw {
        number: RawDtype,
        bytes: &'a [u8],
        scales: &'a [f32],
        group_size: usize,
    },
}

impl<'a> WeightRow<'a> {
    /// [`WeightRow::Weighted`] if there is an `importance`, or else [`WeightRow::F32`].
    pub fn from_floats(weights: &'a [f32], importance: Option<&'a [f32]>) -> Self {
        match importance {
            Some(importance) => Self::Weighted {
                weights,
                importance,
            },
            None => Self::F32(weights),
        }
    }
}

/// The weights of a linear layer.
#[derive(Debug)]
pub struct PackedWeights {
    format: PackedWeightFormat,
    outputs: usize,
    inputs: usize,
    /// For int4: whether minima follow from the scales and are not stored.
    symmetric: bool,
    /// Set for prequantized weights. `format` then only says how activations are quantized.
    prequantized: Option<PrequantizedLayout>,
    panel_bytes: usize,
    memory: HugePageBuffer,
}

/// One block of an output's weights in int8 or int4.
pub struct QuantizedWeightBlock {
    pub values: [u8; QUANT_BLOCK_SIZE],
    pub scale: f32,
    /// 0 for int8.
    pub minimum: f32,
}

impl PackedWeights {
    /// Packs weights. `row` returns the weights of each output, `inputs` for each. A row that is
    /// not f32 must match `format`.
    pub fn new<'a>(
        format: PackedWeightFormat,
        outputs: usize,
        inputs: usize,
        row: impl Fn(usize) -> WeightRow<'a> + Sync,
    ) -> Self {
        Self::pack_rows(format, outputs, inputs, &row)
    }

    /// Not generic, so that it is compiled once, and with this crate's optimizations.
    fn pack_rows<'a>(
        format: PackedWeightFormat,
        outputs: usize,
        inputs: usize,
        row: &(dyn Fn(usize) -> WeightRow<'a> + Sync),
    ) -> Self {
        let symmetric = format == PackedWeightFormat::Int4
            && (0..outputs).all(|output| matches!(row(output), WeightRow::Q4_0(_)));
        let panel_bytes = format.panel_bytes(inputs, symmetric);
        let memory = fill_panels(outputs, panel_bytes, |panel, output| {
            pack_row(
                format,
                symmetric,
                panel,
                output % LANES,
                inputs,
                row(output),
            );
        });
        Self {
            format,
            outputs,
            inputs,
            symmetric,
            prequantized: None,
            panel_bytes,
            memory,
        }
    }

    /// Packs a result of [`QuantizedMatrix::slice`] without changing any weight.
    pub fn from_prequantized(matrix: &QuantizedMatrix) -> Self {
        let layout = PrequantizedLayout::new(matrix);
        let panel_bytes = layout.panel_bytes();
        Self {
            format: if layout.is_fp8() {
                PackedWeightFormat::F32
            } else {
                PackedWeightFormat::Int4
            },
            outputs: matrix.rows(),
            inputs: matrix.inputs(),
            symmetric: false,
            panel_bytes,
            memory: fill_panels(matrix.rows(), panel_bytes, |panel, output| {
                layout.pack_row(panel, matrix, output)
            }),
            prequantized: Some(layout),
        }
    }

    /// Packs `[outputs, inputs]` row-major weights.
    pub fn from_rows(
        format: PackedWeightFormat,
        rows: &[f32],
        outputs: usize,
        inputs: usize,
    ) -> Self {
        assert_eq!(rows.len(), outputs * inputs, "weights fill their shape");
        Self::new(format, outputs, inputs, |output| {
            WeightRow::F32(&rows[output * inputs..][..inputs])
        })
    }

    pub fn format(&self) -> PackedWeightFormat {
        self.format
    }
    /// Returns whether int4 weights are stored without minima.
    pub fn is_symmetric(&self) -> bool {
        self.symmetric
    }
    pub(super) fn prequantized(&self) -> Option<&PrequantizedLayout> {
        self.prequantized.as_ref()
    }
    pub fn outputs(&self) -> usize {
        self.outputs
    }
    pub fn inputs(&self) -> usize {
        self.inputs
    }
    pub fn panels(&self) -> usize {
        self.outputs.div_ceil(LANES)
    }
    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        self.memory.len()
    }
    /// The bytes of a panel.
    #[inline]
    pub fn panel(&self, panel: usize) -> &[u8] {
        &self.memory[panel * self.panel_bytes..][..self.panel_bytes]
    }
    /// A panel of f16 weights, `[inputs, LANES]`.
    pub fn panel_f16(&self, panel: usize) -> &[[f16; LANES]] {
        assert_eq!(
            self.format,
            PackedWeightFormat::F16,
            "the format is another"
        );
        let bytes = self.panel(panel);
        // SAFETY: any bits are a valid f16, and the panel starts at a multiple of 32 bytes in an aligned array.
        unsafe { std::slice::from_raw_parts(bytes.as_ptr().cast(), self.inputs) }
    }
    /// A panel of f32 weights, `[inputs, LANES]`.
    pub fn panel_f32(&self, panel: usize) -> &[F32Lanes] {
        assert_eq!(
            self.format,
            PackedWeightFormat::F32,
            "the format is another"
        );
        let bytes = self.panel(panel);
        // SAFETY: any bits are a valid f32, and the panel starts at a multiple of 64 bytes in an aligned array.
        unsafe { std::slice::from_raw_parts(bytes.as_ptr().cast(), self.inputs) }
    }

    /// Unpacks the weights of one output to `out`. Also used to look up embeddings.
    pub fn unpack_row(&self, output: usize, out: &mut [f32]) {
        assert!(
            output < self.outputs && out.len() == self.inputs,
            "a row of the weights"
        );
        let panel = output / LANES;
        let lane = output % LANES;
        if let Some(layout) = &self.prequantized {
            return layout.unpack_row(self.panel(panel), lane, out);
        }
        match self.format {
            PackedWeightFormat::F32 => out
                .iter_mut()
                .zip(self.panel_f32(panel))
                .for_each(|(out, w)| *out = w[lane]),
            PackedWeightFormat::F16 => {
                out.iter_mut()
                    .zip(self.panel_f16(panel))
                    .for_each(|(out, w)| *out = w[lane].to_f32_const());
            }
            PackedWeightFormat::Int16 => int16::unpack_row(self.panel(panel), lane, out),
            PackedWeightFormat::Int8 | PackedWeightFormat::Int4 => {
                for (block, out) in out.chunks_mut(QUANT_BLOCK_SIZE).enumerate() {
                    let QuantizedWeightBlock {
                        values,
                        scale,
                        minimum,
                    } = self.quantized_block(output, block);
                    for (out, value) in out.iter_mut().zip(values) {
                        *out = match self.format {
                            PackedWeightFormat::Int8 => f32::from(value.cast_signed()) * scale,
                            _ => f32::from(value).mul_add(scale, minimum),
                        };
                    }
                }
            }
        }
    }
    /// Unpacks one block of an output. The format must be int8 or int4.
    pub fn quantized_block(&self, output: usize, block: usize) -> QuantizedWeightBlock {
        let panel = self.panel(output / LANES);
        let lane = output % LANES;
        let size = self.format.panel_bytes(QUANT_BLOCK_SIZE, self.symmetric);
        let block = &panel[block * size..][..size];
        if self.format == PackedWeightFormat::Int8 {
            let values = std::array::from_fn(|k| block[weight_index(k, lane)]);
            return QuantizedWeightBlock {
                values,
                scale: f16_at(block, LANES * QUANT_BLOCK_SIZE + 2 * lane),
                minimum: 0.0,
            };
        }
        let scale = f16_at(block, LANES * QUANT_BLOCK_SIZE / 2 + 2 * lane);
        let minimum = if self.symmetric {
            -8.0 * scale
        } else {
            f16_at(block, LANES * QUANT_BLOCK_SIZE / 2 + 2 * LANES + 2 * lane)
        };
        let values =
            std::array::from_fn(|k| block[weight_index(k % 16, lane)] >> (k / 16 * 4) & 15);
        QuantizedWeightBlock {
            values,
            scale,
            minimum,
        }
    }
    /// Unpacks all weights, `[outputs, inputs]`.
    pub fn unpacked(&self) -> Vec<f32> {
        let mut out = vec![0.0; self.outputs * self.inputs];
        out.chunks_exact_mut(self.inputs)
            .enumerate()
            .for_each(|(i, out)| self.unpack_row(i, out));
        out
    }
}

/// Allocates panels, and calls `pack_output` to write each output to its panel, on all threads.
fn fill_panels(
    outputs: usize,
    panel_bytes: usize,
    pack_output: impl Fn(&mut [u8], usize) + Sync,
) -> HugePageBuffer {
    let panels = outputs.div_ceil(LANES);
    let mut memory = HugePageBuffer::zeroed(panels * panel_bytes);
    let parts = pool::DisjointSlice::new(&mut memory);
    pool::for_each_range(panels, 1, |from, to| {
        for panel in from..to {
            // SAFETY: panels do not overlap.
            let bytes = unsafe { parts.slice_mut(panel * panel_bytes, panel_bytes) };
            for output in panel * LANES..outputs.min((panel + 1) * LANES) {
                pack_output(bytes, output);
            }
        }
    });
    memory
}

/// Writes the weights of an output to its lane in a panel.
fn pack_row(
    format: PackedWeightFormat,
    symmetric: bool,
    panel: &mut [u8],
    lane: usize,
    inputs: usize,
    row: WeightRow<'_>,
) {
    match (format, row) {
        (PackedWeightFormat::F32, WeightRow::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            for (to, weight) in panel.as_chunks_mut::<{ LANES * 4 }>().0.iter_mut().zip(row) {
                to[lane * 4..][..4].copy_from_slice(&weight.to_le_bytes());
            }
        }
        (PackedWeightFormat::F16, WeightRow::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            for (to, weight) in panel.as_chunks_mut::<{ LANES * 2 }>().0.iter_mut().zip(row) {
                to[lane * 2..][..2].copy_from_slice(&f16::from_f32_const(*weight).to_le_bytes());
            }
        }
        (PackedWeightFormat::Int16, WeightRow::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            int16::pack_row(panel, lane, row);
        }
        (PackedWeightFormat::Int8, WeightRow::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            for (block, weights) in panel
                .as_chunks_mut::<INT8_PANEL_BLOCK_BYTES>()
                .0
                .iter_mut()
                .zip(row.chunks(QUANT_BLOCK_SIZE))
            {
                pack_int8_block(block, lane, weights);
            }
        }
        (PackedWeightFormat::Int4, WeightRow::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            for (block, weights) in panel
                .as_chunks_mut::<INT4_PANEL_BLOCK_BYTES>()
                .0
                .iter_mut()
                .zip(row.chunks(QUANT_BLOCK_SIZE))
            {
                let fit = int4::fit(weights);
                pack_int4_block(block, lane, fit.scale, Some(fit.minimum), |k| fit.values[k]);
            }
        }
        (
            PackedWeightFormat::Int4,
            WeightRow::Weighted {
                weights,
                importance,
            },
        ) => {
            assert!(
                weights.len() == inputs && importance.len() == inputs,
                "a row has a weight and an importance for each input"
            );
            for (block, (weights, importance)) in panel
                .as_chunks_mut::<INT4_PANEL_BLOCK_BYTES>()
                .0
                .iter_mut()
                .zip(
                    weights
                        .chunks(QUANT_BLOCK_SIZE)
                        .zip(importance.chunks(QUANT_BLOCK_SIZE)),
                )
            {
                let fit = int4::fit_weighted(weights, importance);
                pack_int4_block(block, lane, fit.scale, Some(fit.minimum), |k| fit.values[k]);
            }
        }
        (_, WeightRow::Weighted { .. }) => panic!("only int4 is rounded by importance"),
        (PackedWeightFormat::Int4, WeightRow::Q4_0(row)) => {
            assert_eq!(
                row.len(),
                inputs / QUANT_BLOCK_SIZE * 18,
                "a row has a weight for each input"
            );
            let size = if symmetric {
                SYMMETRIC_INT4_PANEL_BLOCK_BYTES
            } else {
                INT4_PANEL_BLOCK_BYTES
            };
            for (block, from) in panel.chunks_exact_mut(size).zip(row.as_chunks::<18>().0) {
                let scale = f16::from_le_bytes([from[0], from[1]]);
                let minimum =
                    (!symmetric).then(|| f16::from_f32_const(-8.0 * scale.to_f32_const()));
                pack_int4_block(block, lane, scale, minimum, |k| {
                    from[2 + k % 16] >> (k / 16 * 4) & 15
                });
            }
        }
        (PackedWeightFormat::Int4, WeightRow::Q4_1(row)) => {
            assert_eq!(
                row.len(),
                inputs / QUANT_BLOCK_SIZE * 20,
                "a row has a weight for each input"
            );
            for (block, from) in panel
                .as_chunks_mut::<INT4_PANEL_BLOCK_BYTES>()
                .0
                .iter_mut()
                .zip(row.as_chunks::<20>().0)
            {
                let scale = f16::from_le_bytes([from[0], from[1]]);
                let minimum = f16::from_le_bytes([from[2], from[3]]);
                pack_int4_block(block, lane, scale, Some(minimum), |k| {
                    from[4 + k % 16] >> (k / 16 * 4) & 15
                });
            }
        }
        (PackedWeightFormat::Int8, WeightRow::Q8_0(row)) => {
            assert_eq!(
                row.len(),
                inputs / QUANT_BLOCK_SIZE * 34,
                "a row has a weight for each input"
            );
            for (block, from) in panel
                .as_chunks_mut::<INT8_PANEL_BLOCK_BYTES>()
                .0
                .iter_mut()
                .zip(row.as_chunks::<34>().0)
            {
                (0..QUANT_BLOCK_SIZE).for_each(|k| block[weight_index(k, lane)] = from[2 + k]);
                block[LANES * QUANT_BLOCK_SIZE + 2 * lane..][..2].copy_from_slice(&from[..2]);
            }
        }
        (
            _,
            WeightRow::Q4_0(_) | WeightRow::Q4_1(_) | WeightRow::Q8_0(_) | WeightRow::Raw { .. },
        ) => {
            panic!("quantized rows must match the format")
        }
    }
}

fn pack_int8_block(block: &mut [u8], lane: usize, weights: &[f32]) {
    let max_abs = weights
        .iter()
        .fold(0.0_f32, |max_abs, w| max_abs.max(w.abs()));
    let scale = f16::from_f32_const(max_abs / 127.0);
    let inverse = inverse(scale.to_f32_const());
    for (k, weight) in weights.iter().enumerate() {
        let value = (weight * inverse).round_ties_even().clamp(-127.0, 127.0) as i8;
        block[weight_index(k, lane)] = value.cast_unsigned();
    }
    block[LANES * QUANT_BLOCK_SIZE + 2 * lane..][..2].copy_from_slice(&scale.to_le_bytes());
}

fn pack_int4_block(
    block: &mut [u8],
    lane: usize,
    scale: f16,
    minimum: Option<f16>,
    value: impl Fn(usize) -> u8,
) {
    for k in 0..QUANT_BLOCK_SIZE / 2 {
        block[weight_index(k, lane)] = value(k) | value(k + QUANT_BLOCK_SIZE / 2) << 4;
    }
    block[LANES * QUANT_BLOCK_SIZE / 2 + 2 * lane..][..2].copy_from_slice(&scale.to_le_bytes());
    if let Some(minimum) = minimum {
        block[LANES * QUANT_BLOCK_SIZE / 2 + 2 * LANES + 2 * lane..][..2]
            .copy_from_slice(&minimum.to_le_bytes());
    }
}

fn inverse(x: f32) -> f32 {
    if x > 0.0 { 1.0 / x } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::super::tests::numbers;
    use super::*;

    fn largest_error(format: PackedWeightFormat, outputs: usize, inputs: usize) -> f32 {
        let rows = numbers(outputs * inputs, 1);
        let packed = PackedWeights::from_rows(format, &rows, outputs, inputs);
        packed
            .unpacked()
            .iter()
            .zip(&rows)
            .fold(0.0, |largest, (a, b)| largest.max((a - b).abs()))
    }

    #[test]
    fn what_is_packed_comes_back_within_the_format() {
        for (outputs, inputs) in [(16, 32), (33, 100), (1, 7), (48, 64)] {
            assert_eq!(largest_error(PackedWeightFormat::F32, outputs, inputs), 0.0);
            assert!(largest_error(PackedWeightFormat::F16, outputs, inputs) < 1.0 / 2048.0);
            assert!(largest_error(PackedWeightFormat::Int16, outputs, inputs) < 1.0 / 2364.0);
            assert!(largest_error(PackedWeightFormat::Int8, outputs, inputs) < 1.0 / 127.0);
            assert!(largest_error(PackedWeightFormat::Int4, outputs, inputs) < 1.3 / 15.0);
        }
    }

    #[test]
    fn int8_takes_about_half_of_f16() {
        let bytes = |format| {
            PackedWeights::from_rows(format, &numbers(64 * 256, 1), 64, 256).bytes() as f32
        };
        let share = bytes(PackedWeightFormat::Int8) / bytes(PackedWeightFormat::F16);
        assert!(share < 0.54, "{share}");
    }

    #[test]
    fn quantized_blocks_of_files_are_used_without_conversion() {
        let nibbles: Vec<u8> = (0..16).map(|i: u8| i.wrapping_mul(37)).collect();
        let scale = f16::from_f32(0.37);
        let minimum = f16::from_f32(-1.5);
        let q4_0: Vec<u8> = scale
            .to_le_bytes()
            .into_iter()
            .chain(nibbles.clone())
            .collect();
        let q4_1: Vec<u8> = scale
            .to_le_bytes()
            .into_iter()
            .chain(minimum.to_le_bytes())
            .chain(nibbles.clone())
            .collect();
        let value = |k: usize| f32::from(nibbles[k % 16] >> (k / 16 * 4) & 15);
        let packed =
            PackedWeights::new(PackedWeightFormat::Int4, 1, 32, |_| WeightRow::Q4_0(&q4_0));
        let expected: Vec<f32> = (0..32).map(|k| (value(k) - 8.0) * scale.to_f32()).collect();
        assert_eq!(packed.unpacked(), expected);
        let packed =
            PackedWeights::new(PackedWeightFormat::Int4, 1, 32, |_| WeightRow::Q4_1(&q4_1));
        let expected: Vec<f32> = (0..32)
            .map(|k| value(k).mul_add(scale.to_f32(), minimum.to_f32()))
            .collect();
        assert_eq!(packed.unpacked(), expected);
        let bytes: Vec<u8> = (0..32).map(|i: u8| i.wrapping_mul(91)).collect();
        let q8_0: Vec<u8> = scale
            .to_le_bytes()
            .into_iter()
            .chain(bytes.clone())
            .collect();
        let packed =
            PackedWeights::new(PackedWeightFormat::Int8, 1, 32, |_| WeightRow::Q8_0(&q8_0));
        let expected: Vec<f32> = bytes
            .iter()
            .map(|b| f32::from(b.cast_signed()) * scale.to_f32())
            .collect();
        assert_eq!(packed.unpacked(), expected);
    }

    #[test]
    fn a_shard_is_rounded_like_its_part_of_the_whole_with_any_threads() {
        let outputs = 5 * LANES;
        let inputs = 100;
        let rows = numbers(outputs * inputs, 1);
        let importance: Vec<_> = numbers(inputs, 2)
            .iter()
            .map(|x| (8.0_f32 * x).exp())
            .collect();
        let rounded_from = |first: usize| {
            let row = |output: usize| {
                let weights = &rows[output * inputs..][first..inputs];
                WeightRow::from_floats(weights, Some(&importance[first..]))
            };
            PackedWeights::new(PackedWeightFormat::Int4, outputs, inputs - first, row).unpacked()
        };
        let whole = rounded_from(0);
        let plain = PackedWeights::from_rows(PackedWeightFormat::Int4, &rows, outputs, inputs);
        assert_ne!(whole, plain.unpacked());

        // Inside a task of the pool, one thread packs everything.
        let firsts = [0, QUANT_BLOCK_SIZE];
        let shards = pool::map(firsts.into_iter(), rounded_from);
        for (first, shard) in firsts.into_iter().zip(shards) {
            let expected = whole.chunks(inputs).flat_map(|row| &row[first..]);
            assert!(shard.iter().eq(expected), "from input {first}");
        }
    }
}
