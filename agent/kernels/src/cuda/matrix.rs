//! The weights of linear layers on a GPU, and how a kernel dequantizes them in its registers.
//!
//! Weights are `[outputs, inputs]`, row-major, and are read in *packs* of eight consecutive weights. Rows are padded to
//! whole groups of inputs that share a scale. An A100 has no units for FP8 or FP4, so their bits are moved into place
//! with integer instructions. The scales of eight consecutive rows are interleaved, because the tensor cores take those
//! rows together. So are the codes within every 16 bytes: a word has the pair `2 t, 2 t + 1` of each of their packs, which
//! is what lane `t` of a fragment needs.

use burn::tensor::DType;
use cubecl::prelude::*;
use half::slice::HalfFloatSliceExt;
use izar_formats::model::quantized::GroupScale;
use izar_formats::model::weights::RawDtype;
use rayon::prelude::*;

use super::gpu::{Gpu, GpuBuffer, element_type, grid};
use super::prequantized::InputPermutation;
use crate::cpu::isa::QUANT_BLOCK_SIZE;
use crate::cpu::pack::{PackedWeights, QuantizedWeightBlock};
use crate::{PackedWeightFormat, WeightRow, dry_run};

/// The weights that a thread reads at once.
pub const WEIGHTS_PER_THREAD_LOAD: usize = 8;

/// A larger matrix is stored in halves.
const MAX_WEIGHT_BUFFER_BYTES: u64 = 512 << 20;

/// A matrix, or several of the same shape: those of a layer's experts, or of its heads.
#[derive(Debug, Clone)]
pub struct GpuMatrix {
    pub(super) gpu: Gpu,
    pub(super) encoding: WeightEncoding,
    pub(super) outputs: usize,
    pub(super) inputs: usize,
    pub(super) matrices: usize,
    /// About how many of them multiply one token.
    pub(super) token_matrices: usize,
    /// One buffer, or one for each half of the outputs.
    pub(super) codes: Vec<GpuBuffer>,
    pub(super) scales: GpuBuffer,
    pub(super) bias: Option<GpuBuffer>,
    /// The input that each column multiplies, unless the columns are in order.
    pub(super) permutation: Option<InputPermutation>,
}

/// The buffers with the first and the second half of a matrix's outputs, as arguments of a kernel.
pub(super) struct MatrixHalfBufferArgs {
    pub first: BufferArg,
    pub second: BufferArg,
    /// The packs that the second buffer lacks at its start.
    pub skipped_packs: usize,
}

/// Collects matrices of one shape and encoding in one buffer, so that one launch can use them all.
#[derive(Debug)]
pub struct MatrixStackBuilder {
    count: usize,
    filled: usize,
    stacked: Option<GpuMatrix>,
}

/// How the weights of a matrix are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WeightEncoding {
    F32,
    F16,
    Bf16,
    /// Bytes with a zero point of 128, and an f16 scale for every 32.
    Int8,
    /// Nibbles, and an f16 scale and minimum for every 32.
    Int4,
    /// E4M3, and an f32 scale for each group of this size.
    Fp8(usize),
    /// E2M1, and an E8M0 scale for every 32.
    Fp4,
    /// Nibbles, and an f32 scale and offset for each group of this size.
    Nibbles(usize),
    /// Unsigned bytes, and an f32 scale and offset for each group of this size.
    Bytes(usize),
    /// Nibbles, and an f32 scale for each group of this size. The scale's lowest byte is the zero point.
    ZeroPointNibbles(usize),
    /// Like [`WeightEncoding::ZeroPointNibbles`], with unsigned bytes.
    ZeroPointBytes(usize),
}

/// Writes the codes and the scales of an output.
type WeightRowEncoder<'a> = dyn Fn(usize, &mut [u8], &mut [u8]) + Sync + 'a;

impl GpuMatrix {
    /// See [`crate::DeviceOps::linear`]. Rows that are [`WeightRow::Raw`] keep their format.
    pub fn new<'a>(
        gpu: &Gpu,
        format: PackedWeightFormat,
        [outputs, inputs]: [usize; 2],
        row: impl Fn(usize) -> WeightRow<'a> + Sync,
        bias: Option<Vec<f32>>,
    ) -> Self {
        let encoding = WeightEncoding::for_row(format, row(0));
        let needs_quantizing =
            matches!(encoding, WeightEncoding::Int8 | WeightEncoding::Int4) && !dry_run::is_on();
        let quantized = needs_quantizing.then(|| PackedWeights::new(format, outputs, inputs, &row));
        let encode_row = |output, codes: &mut [u8], scales: &mut [u8]| match &quantized {
            Some(packed) => encode_integers(packed, output, codes, scales),
            None => encode_floats(encoding, row(output), codes, scales),
        };
        Self::encode_and_upload(gpu, encoding, [outputs, inputs], &encode_row, bias)
    }

    /// A matrix in one of the encodings for a checkpoint's integers. For each output, `row` fills in a code for each
    /// input, and a scale for each group.
    pub fn from_integers(
        gpu: &Gpu,
        encoding: WeightEncoding,
        shape: [usize; 2],
        row: impl Fn(usize, &mut [u8], &mut [GroupScale]) + Sync,
        bias: Option<Vec<f32>>,
    ) -> Self {
        let encode_row = |output, codes: &mut [u8], scales: &mut [u8]| {
            let zero = GroupScale::ZeroPoint {
                scale: 0.0,
                zero: 0,
            };
            let mut group_scales = vec![zero; shape[1].div_ceil(encoding.group_size())];
            let mut values = vec![0; group_scales.len() * encoding.group_size()];
            row(output, &mut values[..shape[1]], &mut group_scales);
            match encoding.bits() {
                4 => pack_nibbles(&values, codes),
                _ => codes.copy_from_slice(&values),
            }
            for (to, group_scale) in scales
                .chunks_exact_mut(encoding.scale_bytes())
                .zip(group_scales)
            {
                encode_scale(group_scale, to);
            }
        };
        Self::encode_and_upload(gpu, encoding, shape, &encode_row, bias)
    }

    fn encode_and_upload(
        gpu: &Gpu,
        encoding: WeightEncoding,
        [outputs, inputs]: [usize; 2],
        encode_row: &WeightRowEncoder<'_>,
        bias: Option<Vec<f32>>,
    ) -> Self {
        let padded = encoding.stored_inputs(inputs);
        let row_bytes = padded * encoding.bits() / 8;
        let scale_bytes = padded / encoding.group_size() * encoding.scale_bytes();
        let mut codes = vec![0; stored_rows(outputs) * row_bytes];
        // Without scales, each row still needs a chunk.
        let mut scales = vec![0; stored_rows(outputs) * scale_bytes.max(1)];
        let filled = if dry_run::is_on() { 0 } else { outputs };
        codes
            .par_chunks_mut(row_bytes)
            .zip(scales.par_chunks_mut(scale_bytes.max(1)))
            .take(filled)
            .enumerate()
            .for_each(|(output, (codes, scales))| {
                encode_row(output, codes, scales);
                interleave_codes(codes, encoding.bits());
            });
        scales.truncate(stored_rows(outputs) * scale_bytes);
        scales
            .par_chunks_mut(WEIGHTS_PER_THREAD_LOAD * scale_bytes.max(1))
            .take(filled.div_ceil(WEIGHTS_PER_THREAD_LOAD))
            .for_each(|rows| interleave_scales(rows, encoding.scale_bytes()));
        let fits_one_buffer =
            codes.len() as u64 <= gpu.max_buffer_bytes(4).min(MAX_WEIGHT_BUFFER_BYTES);
        let (first, second) = codes.split_at(outputs.div_ceil(2) * row_bytes);
        let parts = if fits_one_buffer {
            vec![&codes[..]]
        } else {
            vec![first, second]
        };
        Self {
            gpu: gpu.clone(),
            encoding,
            outputs,
            inputs,
            matrices: 1,
            token_matrices: 1,
            permutation: None,
            codes: parts.into_iter().map(|part| gpu.upload(part)).collect(),
            scales: gpu.upload(&scales),
            bias: bias.map(|bias| gpu.upload(f32::as_bytes(&bias))),
        }
    }

    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        self.codes.iter().map(|part| part.bytes).sum::<usize>() + self.scales.bytes
    }

    pub fn gpu(&self) -> &Gpu {
        &self.gpu
    }

    pub fn inputs(&self) -> usize {
        self.permutation
            .as_ref()
            .map_or(self.inputs, |permutation| permutation.inputs)
    }

    /// The weights in a stored row.
    pub(super) fn stored_inputs(&self) -> usize {
        self.encoding.stored_inputs(self.inputs)
    }

    /// The packs in a stored row.
    pub(super) fn row_packs(&self) -> usize {
        self.stored_inputs() / WEIGHTS_PER_THREAD_LOAD
    }

    /// A matrix in one buffer returns that buffer for both halves.
    pub(super) fn half_args(&self) -> MatrixHalfBufferArgs {
        let arg = |part: &GpuBuffer| part.sized_arg(self.encoding.element_types()[0].size());
        match &self.codes[..] {
            [first, second] => MatrixHalfBufferArgs {
                first: arg(first),
                second: arg(second),
                skipped_packs: self.outputs.div_ceil(2) * self.row_packs(),
            },
            whole => MatrixHalfBufferArgs {
                first: arg(&whole[0]),
                second: arg(&whole[0]),
                skipped_packs: 0,
            },
        }
    }

    pub(super) fn scales_arg(&self) -> BufferArg {
        self.scales
            .sized_arg(self.encoding.element_types()[1].size())
    }
}

impl std::fmt::Display for GpuMatrix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let coding = format!("{:?}", self.encoding).to_lowercase();
        write!(f, "{} x {} weights in {coding}", self.outputs, self.inputs)
    }
}

impl MatrixStackBuilder {
    pub fn new(count: usize) -> Self {
        Self {
            count,
            filled: 0,
            stacked: None,
        }
    }

    /// Adds the next matrix. Fails if it does not match the others, or if they are too large.
    pub fn push(&mut self, matrix: &GpuMatrix) -> Result<(), &'static str> {
        let gpu = &matrix.gpu;
        if matrix.codes.len() > 1
            || (self.count * matrix.codes[0].bytes) as u64 > gpu.max_buffer_bytes(4)
        {
            return Err(
                "are too large for one buffer of the device; use a smaller format or a split",
            );
        }
        let stacked = self.stacked.get_or_insert_with(|| GpuMatrix {
            matrices: self.count,
            token_matrices: self.count,
            codes: vec![gpu.alloc_persistent(self.count * matrix.codes[0].bytes)],
            scales: gpu.alloc_persistent(self.count * matrix.scales.bytes),
            permutation: matrix
                .permutation
                .as_ref()
                .map(|permutation| InputPermutation {
                    sources: gpu.alloc_persistent(self.count * permutation.sources.bytes),
                    inputs: permutation.inputs,
                }),
            ..matrix.clone()
        });
        let format_of =
            |other: &GpuMatrix| (other.encoding, other.inputs, other.permutation.is_some());
        if format_of(stacked) != format_of(matrix) {
            return Err("are stored in different formats; use the quant f16");
        }
        let permutations = matrix
            .permutation
            .iter()
            .zip(&stacked.permutation)
            .map(|(from, to)| (&from.sources, &to.sources));
        for (from, to) in permutations.chain([
            (&matrix.codes[0], &stacked.codes[0]),
            (&matrix.scales, &stacked.scales),
        ]) {
            let words = from.bytes / 4;
            append::launch(
                &gpu.client,
                grid(
                    words.div_ceil(gpu.block_dim().x as usize).min(1 << 15),
                    1,
                    1,
                ),
                gpu.block_dim(),
                from.arg(),
                to.arg(),
                self.filled * words,
            );
        }
        self.filled += 1;
        Ok(())
    }

    /// Returns all matrices as one, or `None` if there are none.
    pub fn finish(self) -> Option<GpuMatrix> {
        assert_eq!(self.filled, self.count, "the stack is full");
        self.stacked
    }
}

impl WeightEncoding {
    fn for_row(format: PackedWeightFormat, row: WeightRow<'_>) -> Self {
        match (row, format) {
            (
                WeightRow::Raw {
                    number: dtype,
                    group_size,
                    ..
                },
                _,
            ) => match dtype {
                RawDtype::F32 => Self::F32,
                RawDtype::F16 => Self::F16,
                RawDtype::Bf16 => Self::Bf16,
                RawDtype::E4m3 => Self::Fp8(group_size),
                RawDtype::E2m1 => Self::Fp4,
            },
            (_, PackedWeightFormat::F32) => Self::F32,
            (_, PackedWeightFormat::F16 | PackedWeightFormat::Int16) => Self::F16,
            (_, PackedWeightFormat::Int8) => Self::Int8,
            (_, PackedWeightFormat::Int4) => Self::Int4,
        }
    }

    /// The types in which kernels read codes and scales.
    pub(super) fn element_types(self) -> [ElemType; 2] {
        let types = match self {
            Self::F32 => [DType::F32, DType::U32],
            Self::F16 => [DType::F16, DType::U32],
            Self::Bf16 | Self::Fp4 | Self::ZeroPointNibbles(_) | Self::ZeroPointBytes(_) => {
                [DType::U32, DType::U32]
            }
            Self::Int8 | Self::Int4 => [DType::U32, DType::F16],
            Self::Fp8(_) | Self::Nibbles(_) | Self::Bytes(_) => [DType::U32, DType::F32],
        };
        types.map(element_type)
    }

    /// How many elements of the first of [`WeightEncoding::element_types`] a kernel reads for a pack.
    pub(super) fn pack_elements(self) -> usize {
        self.bits().max(16) / self.element_types()[0].size()
    }

    /// A row is padded to whole groups, and to a multiple of 16 bytes.
    fn stored_inputs(self, inputs: usize) -> usize {
        let groups = if (self.group_size() * self.bits()).is_multiple_of(128) {
            1
        } else {
            2
        };
        inputs.next_multiple_of(groups * self.group_size())
    }

    pub(super) fn bits(self) -> usize {
        match self {
            Self::F32 => 32,
            Self::F16 | Self::Bf16 => 16,
            Self::Int8 | Self::Fp8(_) | Self::Bytes(_) | Self::ZeroPointBytes(_) => 8,
            Self::Int4 | Self::Fp4 | Self::Nibbles(_) | Self::ZeroPointNibbles(_) => 4,
        }
    }

    /// The inputs that share a scale.
    pub(super) fn group_size(self) -> usize {
        match self {
            Self::F32 | Self::F16 | Self::Bf16 => WEIGHTS_PER_THREAD_LOAD,
            Self::Int8 | Self::Int4 | Self::Fp4 => QUANT_BLOCK_SIZE,
            Self::Fp8(group)
            | Self::Nibbles(group)
            | Self::Bytes(group)
            | Self::ZeroPointNibbles(group)
            | Self::ZeroPointBytes(group) => group,
        }
    }

    pub(super) fn scale_bytes(self) -> usize {
        match self {
            Self::F32 | Self::F16 | Self::Bf16 => 0,
            Self::Fp4 => 1,
            Self::Int8 => 2,
            Self::Int4 | Self::Fp8(_) | Self::ZeroPointNibbles(_) | Self::ZeroPointBytes(_) => 4,
            Self::Nibbles(_) | Self::Bytes(_) => 8,
        }
    }
}

/// Rows are padded to a multiple of eight, so that their scales can be interleaved.
pub fn stored_rows(outputs: usize) -> usize {
    outputs.next_multiple_of(WEIGHTS_PER_THREAD_LOAD)
}

/// Turns the scales of eight rows, each of `size` bytes, from `[rows, groups]` into `[groups, rows]`.
fn interleave_scales(scales: &mut [u8], size: usize) {
    let rows = scales.to_vec();
    let groups = scales.len() / size / WEIGHTS_PER_THREAD_LOAD;
    for (at, scale) in scales.chunks_exact_mut(size).enumerate() {
        scale.copy_from_slice(
            &rows[(at % WEIGHTS_PER_THREAD_LOAD * groups + at / WEIGHTS_PER_THREAD_LOAD) * size..]
                [..size],
        );
    }
}

/// Puts the codes of a row from their natural order into that of fragments.
fn interleave_codes(codes: &mut [u8], bits: usize) {
    let units = codes.as_chunks_mut::<16>().0.iter_mut();
    match bits {
        8 => units.for_each(|unit| *unit = std::array::from_fn(|at| unit[at % 2 * 8 + at / 2])),
        4 => units.for_each(|unit| {
            let nibble =
                |pack: usize, at: usize| unit[4 * pack + at / 4] >> (4 * (at / 2 % 2)) & 15;
            *unit =
                std::array::from_fn(|at| nibble(at % 2 * 2, at) | nibble(at % 2 * 2 + 1, at) << 4);
        }),
        _ => {}
    }
}

/// Writes a scale and a zero point into one word, or else a scale and an offset into two.
fn encode_scale(group_scale: GroupScale, to: &mut [u8]) {
    match group_scale {
        GroupScale::ZeroPoint { scale, zero } if to.len() == 4 => {
            to.copy_from_slice(&(scale.to_bits() | u32::from(zero)).to_le_bytes());
        }
        _ => to.copy_from_slice(f32::as_bytes(&group_scale.scale_and_offset())),
    }
}

fn pack_nibbles(values: &[u8], codes: &mut [u8]) {
    for (to, [low, high]) in codes.iter_mut().zip(values.as_chunks().0) {
        *to = low | high << 4;
    }
}

fn encode_floats(
    encoding: WeightEncoding,
    row: WeightRow<'_>,
    codes: &mut [u8],
    scales: &mut [u8],
) {
    let mut write_codes = |bytes: &[u8]| codes[..bytes.len()].copy_from_slice(bytes);
    match (encoding, row) {
        (WeightEncoding::F32, WeightRow::F32(row)) => write_codes(f32::as_bytes(row)),
        (WeightEncoding::F16, WeightRow::F32(row)) => {
            let mut halves = vec![half::f16::ZERO; row.len()];
            halves.convert_from_f32_slice(row);
            write_codes(half::f16::as_bytes(&halves));
        }
        (
            _,
            WeightRow::Raw {
                bytes,
                scales: row_scales,
                ..
            },
        ) => {
            write_codes(bytes);
            match encoding {
                WeightEncoding::Fp8(_) => {
                    scales[..4 * row_scales.len()].copy_from_slice(f32::as_bytes(row_scales))
                }
                WeightEncoding::Fp4 => {
                    for (to, scale) in scales.iter_mut().zip(row_scales) {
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
fn encode_integers(packed: &PackedWeights, output: usize, codes: &mut [u8], scales: &mut [u8]) {
    for block in 0..packed.inputs().div_ceil(QUANT_BLOCK_SIZE) {
        let QuantizedWeightBlock {
            values,
            scale,
            minimum,
        } = packed.quantized_block(output, block);
        let [scale, minimum] = [scale, minimum].map(half::f16::from_f32);
        if packed.format() == PackedWeightFormat::Int8 {
            codes[block * QUANT_BLOCK_SIZE..][..QUANT_BLOCK_SIZE]
                .copy_from_slice(&values.map(|value| value ^ 128));
            scales[2 * block..][..2].copy_from_slice(&scale.to_le_bytes());
        } else {
            pack_nibbles(&values, &mut codes[block * QUANT_BLOCK_SIZE / 2..]);
            scales[4 * block..][..4].copy_from_slice(half::f16::as_bytes(&[scale, minimum]));
        }
    }
}

/// Dequantizes a pack of a row that has `row_packs`. `codes` lacks the first `skipped_packs`.
#[cube]
pub fn dequantize<W: Numeric, N: Size, S: Numeric>(
    codes: &[Vector<W, N>],
    scales: &[S],
    row: usize,
    pack: usize,
    row_packs: usize,
    skipped_packs: usize,
    #[comptime] encoding: WeightEncoding,
) -> Array<f32> {
    let unit_packs = comptime!(16usize.div_ceil(encoding.bits()));
    let code = codes[(row * row_packs + pack - skipped_packs) / unit_packs];
    let shift = (pack % unit_packs * comptime!(encoding.bits())) as u32;
    let group_packs = comptime!(encoding.group_size() / WEIGHTS_PER_THREAD_LOAD);
    let group = (row / WEIGHTS_PER_THREAD_LOAD * (row_packs / group_packs) + pack / group_packs)
        * WEIGHTS_PER_THREAD_LOAD
        + row % WEIGHTS_PER_THREAD_LOAD;
    let mut weights = Array::<f32>::new(WEIGHTS_PER_THREAD_LOAD);
    if comptime!(matches!(
        encoding,
        WeightEncoding::F32 | WeightEncoding::F16
    )) {
        #[unroll]
        for k in 0..WEIGHTS_PER_THREAD_LOAD {
            weights[k] = f32::cast_from(code.extract(k));
        }
    } else if comptime!(encoding == WeightEncoding::Bf16) {
        #[unroll]
        for k in 0..WEIGHTS_PER_THREAD_LOAD {
            weights[k] = f32::reinterpret(bit_field(code, shift, k, 16usize) << 16);
        }
    } else if comptime!(encoding == WeightEncoding::Int8) {
        let scale = f32::cast_from(scales[group]);
        #[unroll]
        for k in 0..WEIGHTS_PER_THREAD_LOAD {
            // These are the bits of 2^23 plus the byte; a conversion would take four times as long.
            let shifted = f32::reinterpret(bit_field(code, shift, k, 8usize) | 0x4b00_0000);
            weights[k] = (shifted - 8_388_736.0) * scale;
        }
    } else if comptime!(encoding == WeightEncoding::Int4) {
        let scale = 16.0 * f32::cast_from(scales[2 * group]);
        let minimum = f32::cast_from(scales[2 * group + 1]) - scale;
        #[unroll]
        for k in 0..WEIGHTS_PER_THREAD_LOAD {
            // These are the bits of 1 plus a sixteenth of the nibble.
            let shifted = f32::reinterpret((bit_field(code, shift, k, 4usize) << 19) | 0x3f80_0000);
            weights[k] = fma(shifted, scale, minimum);
        }
    } else if comptime!(matches!(
        encoding,
        WeightEncoding::Nibbles(_) | WeightEncoding::Bytes(_)
    )) {
        let scale = f32::cast_from(scales[2 * group]);
        let offset = f32::cast_from(scales[2 * group + 1]);
        #[unroll]
        for k in 0..WEIGHTS_PER_THREAD_LOAD {
            weights[k] = fma(
                bit_field(code, shift, k, comptime!(encoding.bits())) as f32,
                scale,
                offset,
            );
        }
    } else if comptime!(matches!(
        encoding,
        WeightEncoding::ZeroPointNibbles(_) | WeightEncoding::ZeroPointBytes(_)
    )) {
        let word = u32::cast_from(scales[group]);
        let scale = f32::reinterpret(word & 0xffff_ff00u32);
        let zero = (word & 0xffu32) as f32;
        #[unroll]
        for k in 0..WEIGHTS_PER_THREAD_LOAD {
            weights[k] =
                (bit_field(code, shift, k, comptime!(encoding.bits())) as f32 - zero) * scale;
        }
    } else if comptime!(encoding == WeightEncoding::Fp4) {
        let exponents = u32::cast_from(scales[group / 4]);
        let scale = f32::reinterpret(((exponents >> (8 * (group % 4) as u32)) & 255) << 23);
        #[unroll]
        for k in 0..WEIGHTS_PER_THREAD_LOAD {
            weights[k] = decode_minifloat(bit_field(code, shift, k, 4usize), 2u32, 1u32) * scale;
        }
    } else {
        let scale = f32::cast_from(scales[group]);
        #[unroll]
        for k in 0..WEIGHTS_PER_THREAD_LOAD {
            weights[k] = decode_minifloat(bit_field(code, shift, k, 8usize), 4u32, 3u32) * scale;
        }
    }
    weights
}

/// The `k`th code of the pack whose codes begin at bit `shift` of each half of a word.
#[cube]
fn bit_field<W: Numeric, N: Size>(
    code: Vector<W, N>,
    shift: u32,
    #[comptime] k: usize,
    #[comptime] bits: usize,
) -> u32 {
    let word = u32::cast_from(code.extract(comptime!(k / 2)));
    (word >> (shift + comptime!((k % 2 * 16) as u32))) & comptime!((1u32 << bits) - 1)
}

/// The value of a finite float with a sign, and these bits of exponent and mantissa.
///
/// A subnormal code that is read as a normal one gives `n`, but means `2 n - smallest`. For a normal
/// code that is at least `n`, so the minimum is right for both, and no subnormal f32 occurs.
#[cube]
fn decode_minifloat(code: u32, #[comptime] exponent: u32, #[comptime] mantissa: u32) -> f32 {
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
