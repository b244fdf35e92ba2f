//! Checks a product with the model's own matrix and seeded inputs.
//!
//! The card computes all of it. The CPU reads some rows of weights back, decodes them with code of
//! its own, and computes a sample of the results in f64.
//!
//! A long prompt has the tensor cores add a column's splits in one block, and a short batch in a second
//! kernel. The check takes one tile, and has some of its columns added in each way.

use half::{bf16, f16};
use izar_formats::model::minifloat::{e2m1, e4m3};

use super::card::Buffer;
use super::check::{Subject, compare, seeded};
use super::linear::{Epilogue, Rows};
use super::matrix::{Coding, Matrix, OCTET, stored_rows};
use crate::{Input, host, values};

/// The rows and the outputs in the sample: more than a tile of the tensor cores has.
const ROWS: usize = 17;
const OUTPUTS: usize = 33;

const EPSILON: f32 = 1e-6;

/// The limit of a gate, which seeded inputs sometimes reach.
const LIMIT: f32 = 2.0;

/// The kernel of a product.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Kernel {
    pub uses_tensor_cores: bool,
    /// Whether it takes [`Rows::Tiles`].
    pub has_table: bool,
    /// The rows that meet a matrix together.
    pub tile: usize,
}

/// What a model does around a product.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Usage {
    width: usize,
    has_norm: bool,
    has_residual: bool,
    has_gate: bool,
}

/// Products of one kind run the same code with the same sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Kind {
    coding: Coding,
    shape: [usize; 3],
    has_bias: bool,
    /// `None` looks up rows.
    product: Option<(Kernel, Usage)>,
}

/// An exact result, and how far rounding can move it.
#[derive(Clone, Copy)]
struct Expected {
    value: f64,
    bound: f64,
}

impl Usage {
    pub fn of(x: &Input, epilogue: &Epilogue) -> Self {
        Self {
            width: x.rows.dims()[1],
            has_norm: x.norm.is_some(),
            has_residual: matches!(epilogue, Epilogue::Residual(_)),
            has_gate: matches!(epilogue, Epilogue::Gate(_)),
        }
    }
}

impl Matrix {
    /// Returns whether tensor cores compute this product correctly. If not, the card stops using them.
    pub(super) fn check_tensor_cores(&self, kernel: Kernel, usage: Usage) -> bool {
        self.card.trusts_tensor_cores(
            self.kind(Some((kernel, usage))),
            format_args!("a product of {} rows with {self}", kernel.tile),
            || self.compare_product(kernel, usage),
        )
    }

    /// Leaves the step if the portable kernel is wrong, because nothing can replace it.
    pub(super) fn check_portable(&self, kernel: Kernel, usage: Usage) {
        let check = || self.compare_product(kernel, usage);
        if let Err(why) = self
            .card
            .check_once(self.kind(Some((kernel, usage))), check)
        {
            self.card
                .refuse(format!("a portable product with {self}"), why);
        }
    }

    /// Like [`Matrix::check_portable`], for embeddings.
    pub(super) fn check_look_up(&self) {
        let check = || {
            let rows = sample(self.outputs, ROWS);
            let tokens = self
                .card
                .words(rows.iter().map(|row| *row as u32).collect());
            let expected: Vec<_> = rows.iter().flat_map(|row| self.read_row(0, *row)).collect();
            compare(&values(self.look_up(&tokens, 0)), &expected, 1e-5)
        };
        if let Err(why) = self.card.check_once(self.kind(None), check) {
            self.card.refuse(format!("an embedding from {self}"), why);
        }
    }

    fn kind(&self, product: Option<(Kernel, Usage)>) -> Subject {
        Subject::Matrix(Kind {
            coding: self.coding,
            shape: [self.count, self.outputs, self.inputs],
            has_bias: self.bias.is_some(),
            product,
        })
    }

    fn compare_product(&self, kernel: Kernel, usage: Usage) -> Result<(), String> {
        if !kernel.uses_tensor_cores {
            return self.compare_launch(kernel, usage, None, &[]);
        }
        let (launches, outputs) = self.tensor_samples(kernel.has_table);
        launches
            .into_iter()
            .try_for_each(|whole| self.compare_launch(kernel, usage, Some(whole), &outputs))
    }

    /// `whole` is for [`Matrix::on_tensor_cores`]. The sample includes the outputs in `wanted`.
    fn compare_launch(
        &self,
        kernel: Kernel,
        usage: Usage,
        whole: Option<usize>,
        wanted: &[usize],
    ) -> Result<(), String> {
        let rows = kernel.tile * if kernel.has_table { 2 } else { self.count };
        let (card, width) = (&self.card, usage.width);
        let outputs = self.outputs / if usage.has_gate { 2 } else { 1 };
        let mut x = seeded(rows * width, 1);
        let gain = usage.has_norm.then(|| seeded(width, 2));
        let residual = usage.has_residual.then(|| seeded(rows * outputs, 3));
        let input = Input {
            rows: card.tensor(x.clone(), [rows, width]),
            norm: gain
                .clone()
                .map(|gain| (card.tensor(gain, [width]), EPSILON)),
        };
        let epilogue = match residual.clone() {
            Some(residual) => Epilogue::Residual(card.tensor(residual, [rows, outputs])),
            None if usage.has_gate => Epilogue::Gate(Some(LIMIT)),
            None => Epilogue::None,
        };
        let result = self.launch_sample(kernel, input, epilogue, whole);

        if let Some(gain) = gain {
            host::rms_norm(&mut x, &gain, EPSILON);
        }
        let bias = self.bias.as_ref().map(|bias| card.read(bias));
        let mut weights = std::collections::HashMap::new();
        for row in sample(rows, ROWS) {
            let got = card.read_bytes(&result, 4 * row * outputs, 4 * outputs);
            let matrix = self.matrix_of(kernel, row);
            let mut sum = |output: usize| {
                let read = || self.read_row(matrix, output);
                let weights = weights.entry((matrix, output)).or_insert_with(read);
                Expected::dot(weights, &x[row * width..], self.tolerance(kernel))
                    .plus(
                        bias.as_ref()
                            .map_or(0.0, |bias| f32::from_bits(bias[output])),
                    )
                    .plus(
                        residual
                            .as_ref()
                            .map_or(0.0, |all| all[row * outputs + output]),
                    )
            };
            for output in sample(outputs, OUTPUTS)
                .into_iter()
                .chain(wanted.iter().copied())
            {
                let expected = match usage.has_gate {
                    true => sum(output).gate(sum(outputs + output)),
                    false => sum(output),
                };
                let got = f32::from_le_bytes(got.as_chunks().0[output]);
                if !expected.allows(got) {
                    let expected = expected.value as f32;
                    return Err(format!(
                        "output {output} of row {row} is {got:?}, not {expected:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn launch_sample(
        &self,
        kernel: Kernel,
        x: Input,
        epilogue: Epilogue,
        whole: Option<usize>,
    ) -> Buffer {
        let size = kernel.tile;
        let tile =
            |first| std::iter::once(self.matrix_of(kernel, first)).chain(first..first + size);
        let words = [size, 0].into_iter().flat_map(tile);
        let table = &self.card.words(words.map(|word| word as u32).collect());
        let order = match kernel.has_table {
            true => Rows::Tiles {
                table,
                size,
                repeats: 1,
                load: 0.0,
            },
            false => Rows::InTurn,
        };
        Buffer::of(match whole {
            Some(_) => self.on_tensor_cores(x, order, epilogue, size, whole),
            None => self.launch(kernel, x, order, epilogue),
        })
    }

    /// The matrix of a stack that a row meets. The two tiles take the first and the last.
    fn matrix_of(&self, kernel: Kernel, row: usize) -> usize {
        match kernel.has_table {
            true => row / kernel.tile * (self.count - 1),
            false => row % self.count,
        }
    }

    /// The largest error of a sum, relative to the root of its squared terms. Rounding the input to bf16
    /// has a standard deviation of about 0.002, and to f16 an eighth of that. Tensor cores truncate their sums.
    fn tolerance(&self, kernel: Kernel) -> f64 {
        match (kernel.uses_tensor_cores, self.coding) {
            (false, _) => 0.0002,
            (true, Coding::F32 | Coding::F16) => 0.005,
            (true, _) => 0.02,
        }
    }

    /// Reads the weights of one output from the card.
    fn read_row(&self, matrix: usize, output: usize) -> Vec<f32> {
        let (coding, padded) = (self.coding, self.octets() * OCTET);
        let row = matrix * stored_rows(self.outputs) + output;
        let (part, skipped) = match self.outputs.div_ceil(2) {
            half if self.codes.len() > 1 && output >= half => (1, half),
            _ => (0, 0),
        };
        let read = |buffer, row: usize, bytes| self.card.read_bytes(buffer, row * bytes, bytes);
        let codes = read(&self.codes[part], row - skipped, padded * coding.bits() / 8);
        let scales = read(
            &self.scales,
            row / OCTET,
            OCTET * padded / coding.group() * coding.scale_bytes(),
        );

        let single = |bytes: &[u8], at: usize| f32::from_le_bytes(bytes.as_chunks().0[at]);
        let half = |bytes: &[u8], at: usize| f16::from_le_bytes(bytes.as_chunks().0[at]).to_f32();
        let weight = |at: usize| {
            let group = at / coding.group() * OCTET + row % OCTET;
            let nibble = || f32::from(codes[at / 2] >> (4 * (at % 2)) & 15);
            let exact =
                |code: f32| code * single(&scales, 2 * group) + single(&scales, 2 * group + 1);
            match coding {
                Coding::F32 => single(&codes, at),
                Coding::F16 => half(&codes, at),
                Coding::Bf16 => bf16::from_le_bytes(codes.as_chunks().0[at]).to_f32(),
                Coding::Int8 => (f32::from(codes[at]) - 128.0) * half(&scales, group),
                Coding::Int4 => nibble() * half(&scales, 2 * group) + half(&scales, 2 * group + 1),
                Coding::Nibbles(_) => exact(nibble()),
                Coding::Bytes(_) => exact(codes[at].into()),
                Coding::Fp8(_) => e4m3(codes[at]) * single(&scales, group),
                Coding::Fp4 => {
                    e2m1(codes[at / 2])[at % 2] * f32::from_bits(u32::from(scales[group]) << 23)
                }
            }
        };
        (0..self.inputs).map(weight).collect()
    }
}

impl Expected {
    fn dot(weights: &[f32], x: &[f32], tolerance: f64) -> Self {
        let (mut value, mut squares) = (0.0, 0.0);
        for (weight, x) in weights.iter().zip(x) {
            let term = f64::from(*weight) * f64::from(*x);
            value += term;
            squares += term * term;
        }
        // The constant covers weights so small that 16 bits round them to zero.
        let bound = tolerance * squares.sqrt() + 1e-5;
        Self { value, bound }
    }

    fn plus(self, term: f32) -> Self {
        Self {
            value: self.value + f64::from(term),
            bound: self.bound + 1e-6 * f64::from(term.abs()),
        }
    }

    fn gate(self, partner: Self) -> Self {
        let limit = f64::from(LIMIT);
        let (gate, up) = (
            self.value.clamp(f64::MIN, limit),
            partner.value.clamp(-limit, limit),
        );
        let silu = gate / (1.0 + (-gate).exp());
        Self {
            value: silu * up,
            // The slope of silu is below 1.1.
            bound: 1.1 * self.bound * (up.abs() + partner.bound) + silu.abs() * partner.bound,
        }
    }

    /// Weights that are not finite say nothing about the card.
    fn allows(self, got: f32) -> bool {
        !self.bound.is_finite() || (f64::from(got) - self.value).abs() <= self.bound
    }
}

/// Up to `most` of `count` indexes, with the first and the last. An odd stride reaches every place
/// within a tile.
fn sample(count: usize, most: usize) -> Vec<usize> {
    let stride = (count / (most - 1)).saturating_sub(1) | 1;
    let spread = (0..count - 1).step_by(stride).take(most - 1);
    spread.chain([count - 1]).collect()
}
