//! The weights of linear layers, in the order in which the kernels read them. Groups of [`LANES`]
//! outputs are interleaved: a vector holds the weights of one input for all outputs of a group, and
//! memory is read sequentially.
//!
//! - f32 and f16: `[groups, inputs, LANES]`.
//! - int8: blocks of [`BLOCK`] inputs, `[groups, blocks]`. Each block has values `[8, LANES, 4]`,
//!   followed by an f16 scale for each output.
//! - int4: like int8, but each block has nibbles `[4, LANES, 4]`, followed by an f16 scale and an
//!   f16 minimum for each output. The low nibbles belong to the first half of the block's inputs,
//!   the high ones to the second. If all minima are -8 times their scale, as in Q4_0 files, they
//!   are not stored.
//! - int16: see `words`.
//! - as a checkpoint has quantized them: see `kept`.
//!
//! The last group and the last block are padded with zeros.

use half::f16;
use izar_formats::model::quantized::Quantized;
use izar_formats::model::weights::Number;

use super::isa::{BLOCK, INT4_BYTES, INT8_BYTES, LANES, Lanes, SYMMETRIC_BYTES, half_at, position};
use super::kept::Layout;
use super::memory::Memory;
use super::rounding::{padded, round};
use super::{pool, words};

/// The format of weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Format {
    F32,
    F16,
    /// 16-bit integers, for weights and activations.
    Int16,
    Int8,
    Int4,
}

impl Format {
    /// The size of a group of outputs, in bytes.
    fn group_bytes(self, inputs: usize, symmetric: bool) -> usize {
        let blocks = inputs.div_ceil(BLOCK);
        match self {
            Self::F32 => inputs * LANES * 4,
            Self::F16 => inputs * LANES * 2,
            Self::Int16 => words::group_bytes(inputs),
            Self::Int8 => blocks * INT8_BYTES,
            Self::Int4 if symmetric => blocks * SYMMETRIC_BYTES,
            Self::Int4 => blocks * INT4_BYTES,
        }
    }
}

/// The weights of one output, as stored in a file.
#[derive(Debug, Clone, Copy)]
pub enum Row<'a> {
    F32(&'a [f32]),
    /// Blocks with a scale d (f16) and nibbles q, for the weights d (q - 8). Used for int4 without
    /// conversion.
    Q4_0(&'a [u8]),
    /// Blocks with a scale d, a minimum m (f16) and nibbles q, for the weights d q + m. Used for
    /// int4 without conversion.
    Q4_1(&'a [u8]),
    /// Blocks with a scale d (f16) and bytes q, for the weights d q. Used for int8 without
    /// conversion.
    Q8_0(&'a [u8]),
    /// Floats, with a scale for each `group` of FP8 or FP4. Only cards use them.
    Raw {
        number: Number,
        bytes: &'a [u8],
        scales: &'a [f32],
        group: usize,
    },
}

/// The weights of a linear layer.
#[derive(Debug)]
pub struct Packed {
    format: Format,
    outputs: usize,
    inputs: usize,
    /// For int4: whether minima follow from the scales and are not stored.
    symmetric: bool,
    /// For weights that are kept. `format` then only says how activations are rounded.
    kept: Option<Layout>,
    group_bytes: usize,
    memory: Memory,
}

impl Packed {
    /// Packs weights. `row` returns the weights of each output, `inputs` for each. A row that is
    /// not f32 must match `format`.
    pub fn new<'a>(
        format: Format,
        outputs: usize,
        inputs: usize,
        row: impl Fn(usize) -> Row<'a> + Sync,
    ) -> Self {
        Self::of_rows(format, outputs, inputs, &row)
    }

    /// Not generic, so that it is compiled once, and with this crate's optimizations.
    fn of_rows<'a>(
        format: Format,
        outputs: usize,
        inputs: usize,
        row: &(dyn Fn(usize) -> Row<'a> + Sync),
    ) -> Self {
        let symmetric = format == Format::Int4
            && (0..outputs).all(|output| matches!(row(output), Row::Q4_0(_)));
        let group_bytes = format.group_bytes(inputs, symmetric);
        let memory = fill(outputs, group_bytes, |group, output| {
            put(
                format,
                symmetric,
                group,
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
            kept: None,
            group_bytes,
            memory,
        }
    }

    /// Packs a result of [`Quantized::cut`] without changing any weight.
    pub fn keep(matrix: &Quantized) -> Self {
        let layout = Layout::of(matrix);
        let group_bytes = layout.group_bytes();
        Self {
            format: if layout.is_fp8() {
                Format::F32
            } else {
                Format::Int4
            },
            outputs: matrix.rows(),
            inputs: matrix.inputs(),
            symmetric: false,
            group_bytes,
            memory: fill(matrix.rows(), group_bytes, |group, output| {
                layout.put(group, matrix, output)
            }),
            kept: Some(layout),
        }
    }

    /// Packs `[outputs, inputs]` row-major weights.
    pub fn from_rows(format: Format, rows: &[f32], outputs: usize, inputs: usize) -> Self {
        assert_eq!(rows.len(), outputs * inputs, "weights fill their shape");
        Self::new(format, outputs, inputs, |output| {
            Row::F32(&rows[output * inputs..][..inputs])
        })
    }

    pub fn format(&self) -> Format {
        self.format
    }
    /// Returns whether int4 weights are stored without minima.
    pub fn symmetric(&self) -> bool {
        self.symmetric
    }
    pub(super) fn kept(&self) -> Option<&Layout> {
        self.kept.as_ref()
    }
    pub fn outputs(&self) -> usize {
        self.outputs
    }
    pub fn inputs(&self) -> usize {
        self.inputs
    }
    pub fn groups(&self) -> usize {
        self.outputs.div_ceil(LANES)
    }
    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        self.memory.len()
    }
    /// The bytes of a group.
    #[inline]
    pub fn group(&self, group: usize) -> &[u8] {
        &self.memory[group * self.group_bytes..][..self.group_bytes]
    }
    /// A group of f16 weights, `[inputs, LANES]`.
    pub fn group_f16(&self, group: usize) -> &[[f16; LANES]] {
        assert_eq!(self.format, Format::F16, "the format is another");
        let bytes = self.group(group);
        // SAFETY: any bits are a valid f16, and the group starts at a multiple of 32 bytes in an
        // aligned array.
        unsafe { std::slice::from_raw_parts(bytes.as_ptr().cast(), self.inputs) }
    }
    /// A group of f32 weights, `[inputs, LANES]`.
    pub fn group_f32(&self, group: usize) -> &[Lanes] {
        assert_eq!(self.format, Format::F32, "the format is another");
        let bytes = self.group(group);
        // SAFETY: any bits are a valid f32, and the group starts at a multiple of 64 bytes in an
        // aligned array.
        unsafe { std::slice::from_raw_parts(bytes.as_ptr().cast(), self.inputs) }
    }

    /// Unpacks the weights of one output to `out`. Also used to look up embeddings.
    pub fn row(&self, output: usize, out: &mut [f32]) {
        assert!(
            output < self.outputs && out.len() == self.inputs,
            "a row of the weights"
        );
        let (group, lane) = (output / LANES, output % LANES);
        if let Some(layout) = &self.kept {
            return layout.row(self.group(group), lane, out);
        }
        match self.format {
            Format::F32 => out
                .iter_mut()
                .zip(self.group_f32(group))
                .for_each(|(out, w)| *out = w[lane]),
            Format::F16 => {
                out.iter_mut()
                    .zip(self.group_f16(group))
                    .for_each(|(out, w)| *out = w[lane].to_f32_const());
            }
            Format::Int16 => words::row(self.group(group), lane, out),
            Format::Int8 | Format::Int4 => {
                for (block, out) in out.chunks_mut(BLOCK).enumerate() {
                    let (values, scale, minimum) = self.integers(output, block);
                    for (out, value) in out.iter_mut().zip(values) {
                        *out = match self.format {
                            Format::Int8 => f32::from(value.cast_signed()) * scale,
                            _ => f32::from(value).mul_add(scale, minimum),
                        };
                    }
                }
            }
        }
    }
    /// One block of an output in int8 or int4: its values, its scale and, for int4, its minimum.
    pub fn integers(&self, output: usize, block: usize) -> ([u8; BLOCK], f32, f32) {
        let (group, lane) = (self.group(output / LANES), output % LANES);
        let size = self.format.group_bytes(BLOCK, self.symmetric);
        let block = &group[block * size..][..size];
        if self.format == Format::Int8 {
            let values = std::array::from_fn(|k| block[position(k, lane)]);
            return (values, half_at(block, LANES * BLOCK + 2 * lane), 0.0);
        }
        let scale = half_at(block, LANES * BLOCK / 2 + 2 * lane);
        let minimum = match self.symmetric {
            true => -8.0 * scale,
            false => half_at(block, LANES * BLOCK / 2 + 2 * LANES + 2 * lane),
        };
        let values = std::array::from_fn(|k| block[position(k % 16, lane)] >> (k / 16 * 4) & 15);
        (values, scale, minimum)
    }
    /// Unpacks all weights, `[outputs, inputs]`.
    pub fn unpacked(&self) -> Vec<f32> {
        let mut out = vec![0.0; self.outputs * self.inputs];
        out.chunks_exact_mut(self.inputs)
            .enumerate()
            .for_each(|(i, out)| self.row(i, out));
        out
    }
}

/// Allocates groups, and lets `put` write each output to its group, on all threads.
fn fill(outputs: usize, group_bytes: usize, put: impl Fn(&mut [u8], usize) + Sync) -> Memory {
    let groups = outputs.div_ceil(LANES);
    let mut memory = Memory::zeroed(groups * group_bytes);
    let parts = pool::Parts::new(&mut memory);
    pool::split(groups, 1, |from, to| {
        for group in from..to {
            // SAFETY: groups do not overlap.
            let bytes = unsafe { parts.part(group * group_bytes, group_bytes) };
            for output in group * LANES..outputs.min((group + 1) * LANES) {
                put(bytes, output);
            }
        }
    });
    memory
}

/// Writes the weights of an output to its lane in a group.
fn put(
    format: Format,
    symmetric: bool,
    group: &mut [u8],
    lane: usize,
    inputs: usize,
    row: Row<'_>,
) {
    match (format, row) {
        (Format::F32, Row::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            for (to, weight) in group.chunks_exact_mut(LANES * 4).zip(row) {
                to[lane * 4..][..4].copy_from_slice(&weight.to_le_bytes());
            }
        }
        (Format::F16, Row::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            for (to, weight) in group.chunks_exact_mut(LANES * 2).zip(row) {
                to[lane * 2..][..2].copy_from_slice(&f16::from_f32_const(*weight).to_le_bytes());
            }
        }
        (Format::Int16, Row::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            words::put(group, lane, row);
        }
        (Format::Int8, Row::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            for (block, weights) in group.chunks_exact_mut(INT8_BYTES).zip(row.chunks(BLOCK)) {
                put_int8(block, lane, weights);
            }
        }
        (Format::Int4, Row::F32(row)) => {
            assert_eq!(row.len(), inputs, "a row has a weight for each input");
            for (block, weights) in group.chunks_exact_mut(INT4_BYTES).zip(row.chunks(BLOCK)) {
                let (scale, minimum, values) = quantize_int4(weights);
                put_int4(block, lane, scale, Some(minimum), |k| values[k]);
            }
        }
        (Format::Int4, Row::Q4_0(row)) => {
            assert_eq!(
                row.len(),
                inputs / BLOCK * 18,
                "a row has a weight for each input"
            );
            let size = if symmetric {
                SYMMETRIC_BYTES
            } else {
                INT4_BYTES
            };
            for (block, from) in group.chunks_exact_mut(size).zip(row.chunks_exact(18)) {
                let scale = f16::from_le_bytes([from[0], from[1]]);
                let minimum =
                    (!symmetric).then(|| f16::from_f32_const(-8.0 * scale.to_f32_const()));
                put_int4(block, lane, scale, minimum, |k| {
                    from[2 + k % 16] >> (k / 16 * 4) & 15
                });
            }
        }
        (Format::Int4, Row::Q4_1(row)) => {
            assert_eq!(
                row.len(),
                inputs / BLOCK * 20,
                "a row has a weight for each input"
            );
            for (block, from) in group.chunks_exact_mut(INT4_BYTES).zip(row.chunks_exact(20)) {
                let (scale, minimum) = (
                    f16::from_le_bytes([from[0], from[1]]),
                    f16::from_le_bytes([from[2], from[3]]),
                );
                put_int4(block, lane, scale, Some(minimum), |k| {
                    from[4 + k % 16] >> (k / 16 * 4) & 15
                });
            }
        }
        (Format::Int8, Row::Q8_0(row)) => {
            assert_eq!(
                row.len(),
                inputs / BLOCK * 34,
                "a row has a weight for each input"
            );
            for (block, from) in group.chunks_exact_mut(INT8_BYTES).zip(row.chunks_exact(34)) {
                (0..BLOCK).for_each(|k| block[position(k, lane)] = from[2 + k]);
                block[LANES * BLOCK + 2 * lane..][..2].copy_from_slice(&from[..2]);
            }
        }
        (_, Row::Q4_0(_) | Row::Q4_1(_) | Row::Q8_0(_) | Row::Raw { .. }) => {
            panic!("quantized rows must match the format")
        }
    }
}

fn put_int8(block: &mut [u8], lane: usize, weights: &[f32]) {
    let largest = weights
        .iter()
        .fold(0.0_f32, |largest, w| largest.max(w.abs()));
    let scale = f16::from_f32_const(largest / 127.0);
    let inverse = inverse(scale.to_f32_const());
    for (k, weight) in weights.iter().enumerate() {
        let value = (weight * inverse).round_ties_even().clamp(-127.0, 127.0) as i8;
        block[position(k, lane)] = value.cast_unsigned();
    }
    block[LANES * BLOCK + 2 * lane..][..2].copy_from_slice(&scale.to_le_bytes());
}

fn put_int4(
    block: &mut [u8],
    lane: usize,
    scale: f16,
    minimum: Option<f16>,
    value: impl Fn(usize) -> u8,
) {
    for k in 0..BLOCK / 2 {
        block[position(k, lane)] = value(k) | value(k + BLOCK / 2) << 4;
    }
    block[LANES * BLOCK / 2 + 2 * lane..][..2].copy_from_slice(&scale.to_le_bytes());
    if let Some(minimum) = minimum {
        block[LANES * BLOCK / 2 + 2 * LANES + 2 * lane..][..2]
            .copy_from_slice(&minimum.to_le_bytes());
    }
}

fn inverse(x: f32) -> f32 {
    if x > 0.0 { 1.0 / x } else { 0.0 }
}

/// Rounds of fitting scale and minimum to the values that they gave.
const FITS: usize = 4;

/// Finds a scale, a minimum and values 0 to 15 for up to [`BLOCK`] weights.
///
/// Starts from the extremes; then values and the least-squares line through them improve each other
/// as long as the squared error falls.
fn quantize_int4(weights: &[f32]) -> (f16, f16, [u8; BLOCK]) {
    let (low, high) = weights
        .iter()
        .fold((f32::MAX, f32::MIN), |(low, high), weight| {
            (low.min(*weight), high.max(*weight))
        });
    let mut best = round_int4(weights, (high - low) / 15.0, low);
    for _ in 0..FITS {
        let Some((scale, minimum)) = fit(weights, &best.values) else {
            break;
        };
        let next = round_int4(weights, scale, minimum);
        if next.error >= best.error {
            break;
        }
        best = next;
    }
    (best.scale, best.minimum, best.values)
}

struct Int4 {
    scale: f16,
    minimum: f16,
    values: [u8; BLOCK],
    /// Sum of squares.
    error: f32,
}

fn round_int4(weights: &[f32], scale: f32, minimum: f32) -> Int4 {
    let (scale, minimum) = (f16::from_f32_const(scale), f16::from_f32_const(minimum));
    let (d, m) = (scale.to_f32_const(), minimum.to_f32_const());
    let inverse = inverse(d);
    // Loading a model spends most of its time here. The errors are added up afterwards, so that this loop
    // can use vectors.
    let (mut values, mut squares, padded) = ([0; BLOCK], [0.0; BLOCK], padded::<BLOCK>(weights));
    for i in 0..BLOCK {
        let value = round(((padded[i] - m) * inverse).clamp(0.0, 15.0));
        let off = value as f32 * d + m - padded[i];
        (values[i], squares[i]) = (value as u8, off * off);
    }
    values[weights.len()..].fill(0);
    let error = squares[..weights.len()].iter().sum();
    Int4 {
        scale,
        minimum,
        values,
        error,
    }
}

/// The line (slope, start) through values and weights; `None` if the values are all equal or it
/// falls.
fn fit(weights: &[f32], values: &[u8; BLOCK]) -> Option<(f32, f32)> {
    let count = weights.len() as f32;
    let (mut x, mut y, mut xx, mut xy) = (0.0_f32, 0.0_f32, 0.0_f32, 0.0_f32);
    for (weight, value) in weights.iter().zip(values) {
        let value = f32::from(*value);
        (x, y, xx, xy) = (
            x + value,
            y + weight,
            xx + value * value,
            xy + value * weight,
        );
    }
    let spread = count * xx - x * x;
    let slope = (count * xy - x * y) / spread;
    (spread > 0.0 && slope > 0.0).then(|| (slope, (y - slope * x) / count))
}

#[cfg(test)]
mod tests {
    use super::super::tests::numbers;
    use super::*;

    fn largest_error(format: Format, outputs: usize, inputs: usize) -> f32 {
        let rows = numbers(outputs * inputs, 1);
        let packed = Packed::from_rows(format, &rows, outputs, inputs);
        packed
            .unpacked()
            .iter()
            .zip(&rows)
            .fold(0.0, |largest, (a, b)| largest.max((a - b).abs()))
    }

    #[test]
    fn what_is_packed_comes_back_within_the_format() {
        for (outputs, inputs) in [(16, 32), (33, 100), (1, 7), (48, 64)] {
            assert_eq!(largest_error(Format::F32, outputs, inputs), 0.0);
            assert!(largest_error(Format::F16, outputs, inputs) < 1.0 / 2048.0);
            assert!(largest_error(Format::Int16, outputs, inputs) < 1.0 / 2364.0);
            assert!(largest_error(Format::Int8, outputs, inputs) < 1.0 / 127.0);
            assert!(largest_error(Format::Int4, outputs, inputs) < 1.3 / 15.0);
        }
    }

    #[test]
    fn int8_takes_about_half_of_f16() {
        let bytes =
            |format| Packed::from_rows(format, &numbers(64 * 256, 1), 64, 256).bytes() as f32;
        let share = bytes(Format::Int8) / bytes(Format::F16);
        assert!(share < 0.54, "{share}");
    }

    #[test]
    fn quantized_blocks_of_files_are_used_without_conversion() {
        let nibbles: Vec<u8> = (0..16).map(|i: u8| i.wrapping_mul(37)).collect();
        let (scale, minimum) = (f16::from_f32(0.37), f16::from_f32(-1.5));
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
        let packed = Packed::new(Format::Int4, 1, 32, |_| Row::Q4_0(&q4_0));
        let expected: Vec<f32> = (0..32).map(|k| (value(k) - 8.0) * scale.to_f32()).collect();
        assert_eq!(packed.unpacked(), expected);
        let packed = Packed::new(Format::Int4, 1, 32, |_| Row::Q4_1(&q4_1));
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
        let packed = Packed::new(Format::Int8, 1, 32, |_| Row::Q8_0(&q8_0));
        let expected: Vec<f32> = bytes
            .iter()
            .map(|b| f32::from(b.cast_signed()) * scale.to_f32())
            .collect();
        assert_eq!(packed.unpacked(), expected);
    }

    #[test]
    fn fitting_never_makes_it_worse() {
        let squares =
            |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| (a - b) * (a - b)).sum::<f32>();
        for seed in 0..50 {
            let weights = numbers(32, seed);
            let low = weights.iter().copied().fold(f32::MAX, f32::min);
            let high = weights.iter().copied().fold(f32::MIN, f32::max);
            let plain = round_int4(&weights, (high - low) / 15.0, low).error;
            let packed = Packed::from_rows(Format::Int4, &weights, 1, 32);
            assert!(squares(&packed.unpacked(), &weights) <= plain * 1.0001);
        }
    }
}
