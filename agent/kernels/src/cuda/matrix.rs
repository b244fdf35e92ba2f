//! The weights of linear layers on a card, and how a kernel decodes them in its registers.
//!
//! Weights are `[outputs, inputs]`, row-major, and are read in *octets* of eight neighbours. Rows are
//! padded to whole groups of inputs that share a scale. An A100 has no units for FP8 or FP4, so
//! their bits are moved into place with integer instructions. The scales of eight neighbouring rows lie
//! side by side, because the tensor cores take those rows together.

use burn::tensor::DType;
use cubecl::prelude::*;
use half::slice::HalfFloatSliceExt;
use izar_formats::model::weights::Number;
use rayon::prelude::*;

use super::card::{Buffer, Card, element, grid};
use super::kept::Order;
use crate::cpu::isa::BLOCK;
use crate::cpu::pack::Packed;
use crate::{Format, Row, dry_run};

/// Weights that a thread reads at once.
pub const OCTET: usize = 8;

/// A larger matrix is stored in halves.
const WHOLE_BYTES: u64 = 512 << 20;

/// A matrix, or several of the same shape: those of a layer's experts, or of its heads.
#[derive(Debug, Clone)]
pub struct Matrix {
    pub(super) card: Card,
    pub(super) coding: Coding,
    pub(super) outputs: usize,
    pub(super) inputs: usize,
    pub(super) count: usize,
    /// One buffer, or one for each half of the outputs.
    pub(super) codes: Vec<Buffer>,
    pub(super) scales: Buffer,
    pub(super) bias: Option<Buffer>,
    /// The input that each column meets, unless they are in order.
    pub(super) order: Option<Order>,
}

/// Collects matrices of one shape and coding in one buffer, so that one launch can use them all.
#[derive(Debug)]
pub struct Stack {
    count: usize,
    filled: usize,
    all: Option<Matrix>,
}

/// How a matrix is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Coding {
    F32,
    F16,
    Bf16,
    /// Bytes that are 128 too large, and an f16 scale for every 32.
    Int8,
    /// Nibbles, and an f16 scale and minimum for every 32.
    Int4,
    /// E4M3, and an f32 scale for this many.
    Fp8(usize),
    /// E2M1, and an E8M0 scale for every 32.
    Fp4,
    /// Nibbles, and an f32 scale and offset for this many.
    Nibbles(usize),
    /// Bytes without a sign, and an f32 scale and offset for this many.
    Bytes(usize),
}

/// Writes the codes and the scales of an output.
type Put<'a> = dyn Fn(usize, &mut [u8], &mut [u8]) + Sync + 'a;

impl Matrix {
    /// See [`crate::Ops::linear`]. Rows that are [`Row::Raw`] keep their format.
    pub fn new<'a>(
        card: &Card,
        format: Format,
        [outputs, inputs]: [usize; 2],
        row: impl Fn(usize) -> Row<'a> + Sync,
        bias: Option<Vec<f32>>,
    ) -> Self {
        let coding = Coding::of(format, row(0));
        let is_rounded = matches!(coding, Coding::Int8 | Coding::Int4) && !dry_run::is_on();
        let integers = is_rounded.then(|| Packed::new(format, outputs, inputs, &row));
        let put = |output, codes: &mut [u8], scales: &mut [u8]| match &integers {
            Some(packed) => put_integers(packed, output, codes, scales),
            None => put_floats(coding, row(output), codes, scales),
        };
        Self::encoded(card, coding, [outputs, inputs], &put, bias)
    }

    /// A matrix in [`Coding::Nibbles`] or [`Coding::Bytes`]. For each output, `row` fills in a code for each
    /// input, and a scale and an offset for each group.
    pub fn integers(
        card: &Card,
        coding: Coding,
        shape: [usize; 2],
        row: impl Fn(usize, &mut [u8], &mut [[f32; 2]]) + Sync,
        bias: Option<Vec<f32>>,
    ) -> Self {
        let put = |output, codes: &mut [u8], scales: &mut [u8]| {
            let mut factors = vec![[0.0; 2]; shape[1].div_ceil(coding.group())];
            let mut values = vec![0; factors.len() * coding.group()];
            row(output, &mut values[..shape[1]], &mut factors);
            match coding {
                Coding::Nibbles(_) => put_nibbles(&values, codes),
                _ => codes.copy_from_slice(&values),
            }
            scales.copy_from_slice(f32::as_bytes(factors.as_flattened()));
        };
        Self::encoded(card, coding, shape, &put, bias)
    }

    fn encoded(
        card: &Card,
        coding: Coding,
        [outputs, inputs]: [usize; 2],
        put: &Put<'_>,
        bias: Option<Vec<f32>>,
    ) -> Self {
        let padded = inputs.next_multiple_of(coding.group());
        let row_bytes = padded * coding.bits() / 8;
        let scale_bytes = padded / coding.group() * coding.scale_bytes();
        let mut codes = vec![0; stored_rows(outputs) * row_bytes];
        // Without scales, each row still needs a chunk.
        let mut scales = vec![0; stored_rows(outputs) * scale_bytes.max(1)];
        let filled = if dry_run::is_on() { 0 } else { outputs };
        codes
            .par_chunks_mut(row_bytes)
            .zip(scales.par_chunks_mut(scale_bytes.max(1)))
            .take(filled)
            .enumerate()
            .for_each(|(output, (codes, scales))| put(output, codes, scales));
        scales.truncate(stored_rows(outputs) * scale_bytes);
        scales
            .par_chunks_mut(OCTET * scale_bytes.max(1))
            .take(filled.div_ceil(OCTET))
            .for_each(|rows| interleave(rows, coding.scale_bytes()));
        let is_whole = codes.len() as u64 <= card.buffer_limit(4).min(WHOLE_BYTES);
        let (first, second) = codes.split_at(outputs.div_ceil(2) * row_bytes);
        let parts = match is_whole {
            true => vec![&codes[..]],
            false => vec![first, second],
        };
        Self {
            card: card.clone(),
            coding,
            outputs,
            inputs,
            count: 1,
            order: None,
            codes: parts.into_iter().map(|part| card.upload(part)).collect(),
            scales: card.upload(&scales),
            bias: bias.map(|bias| card.upload(f32::as_bytes(&bias))),
        }
    }

    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        self.codes.iter().map(|part| part.bytes).sum::<usize>() + self.scales.bytes
    }

    pub fn card(&self) -> &Card {
        &self.card
    }

    pub fn inputs(&self) -> usize {
        self.order
            .as_ref()
            .map_or(self.inputs, |order| order.inputs)
    }

    /// Octets in a stored row.
    pub(super) fn octets(&self) -> usize {
        self.inputs.next_multiple_of(self.coding.group()) / OCTET
    }

    /// The buffers with the first and the second half of the outputs, and the number of octets that
    /// the second one lacks at its start. A whole matrix is both.
    pub(super) fn halves(&self) -> (BufferArg, BufferArg, usize) {
        let arg = |part: &Buffer| part.arg_of(self.coding.types()[0].size());
        match &self.codes[..] {
            [first, second] => (
                arg(first),
                arg(second),
                self.outputs.div_ceil(2) * self.octets(),
            ),
            whole => (arg(&whole[0]), arg(&whole[0]), 0),
        }
    }

    pub(super) fn scales_arg(&self) -> BufferArg {
        self.scales.arg_of(self.coding.types()[1].size())
    }
}

impl std::fmt::Display for Matrix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let coding = format!("{:?}", self.coding).to_lowercase();
        write!(f, "{} x {} weights in {coding}", self.outputs, self.inputs)
    }
}

impl Stack {
    pub fn new(count: usize) -> Self {
        Self {
            count,
            filled: 0,
            all: None,
        }
    }

    /// Adds the next matrix. Fails if it does not match the others, or if they are too large.
    pub fn push(&mut self, one: &Matrix) -> Result<(), &'static str> {
        let card = &one.card;
        if one.codes.len() > 1 || (self.count * one.codes[0].bytes) as u64 > card.buffer_limit(4) {
            return Err(
                "are too large for one buffer of the device; use a smaller format or a split",
            );
        }
        let all = self.all.get_or_insert_with(|| Matrix {
            count: self.count,
            codes: vec![card.lasting(self.count * one.codes[0].bytes)],
            scales: card.lasting(self.count * one.scales.bytes),
            order: one.order.as_ref().map(|order| Order {
                sources: card.lasting(self.count * order.sources.bytes),
                inputs: order.inputs,
            }),
            ..one.clone()
        });
        let form = |matrix: &Matrix| (matrix.coding, matrix.inputs, matrix.order.is_some());
        if form(all) != form(one) {
            return Err("are stored in different formats; use the quant f16");
        }
        let orders = one
            .order
            .iter()
            .zip(&all.order)
            .map(|(from, to)| (&from.sources, &to.sources));
        for (from, to) in orders.chain([(&one.codes[0], &all.codes[0]), (&one.scales, &all.scales)])
        {
            let words = from.bytes / 4;
            append::launch(
                &card.client,
                grid(words.div_ceil(card.cube().x as usize).min(1 << 15), 1, 1),
                card.cube(),
                from.arg(),
                to.arg(),
                self.filled * words,
            );
        }
        self.filled += 1;
        Ok(())
    }

    /// Returns all matrices as one, or `None` if there are none.
    pub fn finish(self) -> Option<Matrix> {
        assert_eq!(self.filled, self.count, "the stack is full");
        self.all
    }
}

impl Coding {
    fn of(format: Format, row: Row<'_>) -> Self {
        match (row, format) {
            (Row::Raw { number, group, .. }, _) => match number {
                Number::F32 => Self::F32,
                Number::F16 => Self::F16,
                Number::Bf16 => Self::Bf16,
                Number::E4m3 => Self::Fp8(group),
                Number::E2m1 => Self::Fp4,
            },
            (_, Format::F32) => Self::F32,
            (_, Format::F16 | Format::Int16) => Self::F16,
            (_, Format::Int8) => Self::Int8,
            (_, Format::Int4) => Self::Int4,
        }
    }

    /// The types in which kernels read codes and scales.
    pub(super) fn types(self) -> [ElemType; 2] {
        let types = match self {
            Self::F32 => [DType::F32, DType::U32],
            Self::F16 => [DType::F16, DType::U32],
            Self::Bf16 | Self::Fp4 => [DType::U32, DType::U32],
            Self::Int8 | Self::Int4 => [DType::U32, DType::F16],
            Self::Fp8(_) | Self::Nibbles(_) | Self::Bytes(_) => [DType::U32, DType::F32],
        };
        types.map(element)
    }

    /// How many numbers of the first of [`Coding::types`] hold an octet.
    pub(super) fn width(self) -> usize {
        self.bits() / self.types()[0].size()
    }

    pub(super) fn bits(self) -> usize {
        match self {
            Self::F32 => 32,
            Self::F16 | Self::Bf16 => 16,
            Self::Int8 | Self::Fp8(_) | Self::Bytes(_) => 8,
            Self::Int4 | Self::Fp4 | Self::Nibbles(_) => 4,
        }
    }

    /// Inputs that share a scale.
    pub(super) fn group(self) -> usize {
        match self {
            Self::F32 | Self::F16 | Self::Bf16 => OCTET,
            Self::Int8 | Self::Int4 | Self::Fp4 => BLOCK,
            Self::Fp8(group) | Self::Nibbles(group) | Self::Bytes(group) => group,
        }
    }

    pub(super) fn scale_bytes(self) -> usize {
        match self {
            Self::F32 | Self::F16 | Self::Bf16 => 0,
            Self::Fp4 => 1,
            Self::Int8 => 2,
            Self::Int4 | Self::Fp8(_) => 4,
            Self::Nibbles(_) | Self::Bytes(_) => 8,
        }
    }
}

/// Rows are added so that their scales can lie side by side.
pub fn stored_rows(outputs: usize) -> usize {
    outputs.next_multiple_of(OCTET)
}

/// Turns the scales of eight rows, each of `size` bytes, from `[rows, groups]` into `[groups, rows]`.
fn interleave(scales: &mut [u8], size: usize) {
    let (rows, groups) = (scales.to_vec(), scales.len() / size / OCTET);
    for (at, scale) in scales.chunks_exact_mut(size).enumerate() {
        scale.copy_from_slice(&rows[(at % OCTET * groups + at / OCTET) * size..][..size]);
    }
}

fn put_nibbles(values: &[u8], codes: &mut [u8]) {
    for (to, [low, high]) in codes.iter_mut().zip(values.as_chunks().0) {
        *to = low | high << 4;
    }
}

fn put_floats(coding: Coding, row: Row<'_>, codes: &mut [u8], scales: &mut [u8]) {
    let mut put = |bytes: &[u8]| codes[..bytes.len()].copy_from_slice(bytes);
    match (coding, row) {
        (Coding::F32, Row::F32(row)) => put(f32::as_bytes(row)),
        (Coding::F16, Row::F32(row)) => {
            let mut halves = vec![half::f16::ZERO; row.len()];
            halves.convert_from_f32_slice(row);
            put(half::f16::as_bytes(&halves));
        }
        (
            _,
            Row::Raw {
                bytes, scales: own, ..
            },
        ) => {
            put(bytes);
            match coding {
                Coding::Fp8(_) => scales.copy_from_slice(f32::as_bytes(own)),
                Coding::Fp4 => {
                    for (to, scale) in scales.iter_mut().zip(own) {
                        *to = (scale.to_bits() >> 23) as u8;
                    }
                }
                _ => {}
            }
        }
        _ => panic!("quantized rows must match the format"),
    }
}

/// Copies a row from the CPU's layout, so that both compute with the same integers.
fn put_integers(packed: &Packed, output: usize, codes: &mut [u8], scales: &mut [u8]) {
    for block in 0..packed.inputs().div_ceil(BLOCK) {
        let (values, scale, minimum) = packed.integers(output, block);
        let [scale, minimum] = [scale, minimum].map(half::f16::from_f32);
        if packed.format() == Format::Int8 {
            codes[block * BLOCK..][..BLOCK].copy_from_slice(&values.map(|value| value ^ 128));
            scales[2 * block..][..2].copy_from_slice(&scale.to_le_bytes());
        } else {
            put_nibbles(&values, &mut codes[block * BLOCK / 2..]);
            scales[4 * block..][..4].copy_from_slice(half::f16::as_bytes(&[scale, minimum]));
        }
    }
}

/// Decodes an octet of a row that has `octets`. `codes` lacks the first `skipped` octets.
#[cube]
pub fn decode<W: Numeric, N: Size, S: Numeric>(
    codes: &[Vector<W, N>],
    scales: &[S],
    row: usize,
    octet: usize,
    octets: usize,
    skipped: usize,
    #[comptime] coding: Coding,
) -> Array<f32> {
    let code = codes[row * octets + octet - skipped];
    let each = comptime!(coding.group() / OCTET);
    let group = (row / OCTET * (octets / each) + octet / each) * OCTET + row % OCTET;
    let mut weights = Array::<f32>::new(OCTET);
    if comptime!(matches!(coding, Coding::F32 | Coding::F16)) {
        #[unroll]
        for k in 0..OCTET {
            weights[k] = f32::cast_from(code.extract(k));
        }
    } else if comptime!(coding == Coding::Bf16) {
        #[unroll]
        for k in 0..OCTET {
            weights[k] = f32::reinterpret(field(code, k, 16usize) << 16);
        }
    } else if comptime!(coding == Coding::Int8) {
        let scale = f32::cast_from(scales[group]);
        #[unroll]
        for k in 0..OCTET {
            // These are the bits of 2^23 plus the byte; a conversion would take four times as long.
            let shifted = f32::reinterpret(field(code, k, 8usize) | 0x4b00_0000);
            weights[k] = (shifted - 8_388_736.0) * scale;
        }
    } else if comptime!(coding == Coding::Int4) {
        let scale = 16.0 * f32::cast_from(scales[2 * group]);
        let minimum = f32::cast_from(scales[2 * group + 1]) - scale;
        #[unroll]
        for k in 0..OCTET {
            // These are the bits of 1 plus a sixteenth of the nibble.
            let shifted = f32::reinterpret((field(code, k, 4usize) << 19) | 0x3f80_0000);
            weights[k] = fma(shifted, scale, minimum);
        }
    } else if comptime!(matches!(coding, Coding::Nibbles(_) | Coding::Bytes(_))) {
        let scale = f32::cast_from(scales[2 * group]);
        let offset = f32::cast_from(scales[2 * group + 1]);
        #[unroll]
        for k in 0..OCTET {
            weights[k] = fma(
                field(code, k, comptime!(coding.bits())) as f32,
                scale,
                offset,
            );
        }
    } else if comptime!(coding == Coding::Fp4) {
        let exponents = u32::cast_from(scales[group / 4]);
        let scale = f32::reinterpret(((exponents >> (8 * (group % 4) as u32)) & 255) << 23);
        #[unroll]
        for k in 0..OCTET {
            weights[k] = minifloat(field(code, k, 4usize), 2u32, 1u32) * scale;
        }
    } else {
        let scale = f32::cast_from(scales[group]);
        #[unroll]
        for k in 0..OCTET {
            weights[k] = minifloat(field(code, k, 8usize), 4u32, 3u32) * scale;
        }
    }
    weights
}

/// The `k`th field of `bits` bits.
#[cube]
fn field<W: Numeric, N: Size>(
    code: Vector<W, N>,
    #[comptime] k: usize,
    #[comptime] bits: usize,
) -> u32 {
    let word = u32::cast_from(code.extract(comptime!(k * bits / 32)));
    (word >> comptime!((k * bits % 32) as u32)) & comptime!((1u32 << bits) - 1)
}

/// The value of a finite float with a sign, and these bits of exponent and mantissa.
///
/// A subnormal code that is read as a normal one gives `n`, but means `2 n - smallest`. For a normal
/// code that is at least `n`, so the minimum is right for both, and no subnormal f32 occurs.
#[cube]
fn minifloat(code: u32, #[comptime] exponent: u32, #[comptime] mantissa: u32) -> f32 {
    let bits = comptime!(exponent + mantissa);
    let bias = comptime!((1u32 << (exponent - 1)) - 1);
    let magnitude = (code & comptime!((1u32 << bits) - 1)) << comptime!(23 - mantissa);
    let normal = f32::reinterpret(magnitude + comptime!((127 - bias) << 23));
    let smallest = comptime!(2f32.powi(1 - bias as i32));
    let value = normal.min(2.0 * normal - smallest);
    f32::reinterpret(u32::reinterpret(value) | ((code >> bits) << 31))
}

#[cube(launch)]
fn append(from: &[u32], to: &mut [u32], at: usize) {
    for word in range_stepped(ABSOLUTE_POS, from.len(), CUBE_COUNT * CUBE_DIM as usize) {
        to[at + word] = from[word];
    }
}
