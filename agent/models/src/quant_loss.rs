//! Refuses a format whose quantization loses much of a matrix. A deployment without `limits_rounding_loss` gets a warning.
//!
//! Scales are f16, so very small weights vanish. And neighbouring columns share a scale, so a column vanishes beside
//! much larger ones. That matters if its input is as much larger, but not if training has left it unused. So the *loss*
//! is the relative error of a matmul whose inputs are independent and have their expected magnitudes. It is estimated
//! from a few rows, which adds little to the time of loading. With an importance matrix, they are rounded as they are
//! stored, and the magnitudes are the measured ones.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use izar_kernels::cpu::pack::PackedWeights;
use izar_kernels::cpu::pool;
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_kernels::{DeviceOps, PackedWeightFormat, WeightRow, dry_run};

use crate::Error;

/// The rows of a matrix from which its loss is estimated.
const QUANT_LOSS_SAMPLE_ROWS: usize = 32;

/// A prime that spreads the sampled rows over a matrix, and over the channels of its heads.
const QUANT_LOSS_ROW_STRIDE: usize = 1_000_003;

/// The columns that one task checks. They are whole blocks in every format.
const QUANT_LOSS_COLUMNS_PER_TASK: usize = 384;

/// The largest losses that are accepted. An ordinary matrix loses 0.6% in int8, and 8% in int4;
/// the worst of SmolLM2-135M loses three times as much.
const MAX_QUANT_LOSS: f64 = 0.04;
const MAX_INT4_LOSS: f64 = 0.35;

/// The most warnings of a process. A large model has tens of thousands of matrices.
const MAX_QUANT_WARNINGS: usize = 8;

static QUANT_WARNING_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Checks the matrices that are rounded to one format.
#[derive(Clone, Copy)]
pub(crate) struct QuantLossCheck<'a> {
    pub ops: &'a DeviceOps,
    pub format: PackedWeightFormat,
    /// Whether too large a loss is an error, or only a warning.
    pub is_enforced: bool,
}

/// Some rows of a matrix.
struct SampledWeightRows<'a> {
    /// `[rows, inputs]`.
    weights: Vec<f32>,
    inputs: usize,
    /// What weights their rounding to int4.
    importance: Option<&'a [f32]>,
}

impl QuantLossCheck<'_> {
    /// Checks `weights`, `[outputs, inputs]`. Without an `importance`, `input_magnitudes` is called if they could
    /// matter. Without those, all columns count as equally important.
    pub fn check(
        self,
        name: &str,
        weights: &[f32],
        inputs: usize,
        importance: Option<&[f32]>,
        input_magnitudes: impl FnOnce() -> Option<Vec<f32>>,
    ) -> Result<(), Error> {
        let format = self.format;
        let is_exact = format == PackedWeightFormat::F32 || weights.is_empty();
        let has_warned_enough =
            !self.is_enforced && QUANT_WARNING_COUNT.load(Relaxed) >= MAX_QUANT_WARNINGS;
        if is_exact || dry_run::is_on() || has_warned_enough {
            return Ok(());
        }
        let sample = SampledWeightRows::from_matrix(weights, inputs, importance);
        let magnitudes: Option<Vec<f32>> = match importance {
            Some(mean_squares) => Some(mean_squares.iter().map(|x| x.sqrt()).collect()),
            None if sample.excessive_loss(format, None).is_none() => return Ok(()),
            None => input_magnitudes(),
        };
        let loss_in = |format| sample.excessive_loss(format, magnitudes.as_deref());
        let Some(loss) = loss_in(format) else {
            return Ok(());
        };

        let remedy = match (
            loss_in(PackedWeightFormat::Int8),
            loss_in(PackedWeightFormat::F16),
        ) {
            (None, _) if format == PackedWeightFormat::Int4 => "int8",
            _ if self.ops.has_gpu() && format != PackedWeightFormat::F16 => "native",
            (_, None) => "f16",
            (_, Some(_)) => "f32",
        };
        let format = format!("{format:?}").to_lowercase();
        let reason = format!(
            "rounding to {format} changes the results of {name} by about {:.0}%: deploy with --quant {remedy}",
            100.0 * loss
        );
        if self.is_enforced {
            return Err(Error::RoundingLoss(reason));
        }
        QUANT_WARNING_COUNT.fetch_add(1, Relaxed);
        startup::report(ModelStartupEvent::Warning(reason));
        Ok(())
    }

    /// Like [`Self::check`], for inputs that are taken to have equal magnitudes.
    pub fn check_with_uniform_inputs(
        self,
        name: &str,
        weights: &[f32],
        inputs: usize,
    ) -> Result<(), Error> {
        self.check(name, weights, inputs, None, || Some(vec![1.0; inputs]))
    }
}

/// The rows that [`QuantLossCheck::check`] looks at in a matrix with this many `outputs`. It needs no others.
pub(crate) fn sampled_rows(outputs: usize) -> impl Iterator<Item = usize> {
    (0..QUANT_LOSS_SAMPLE_ROWS.min(outputs))
        .map(move |index| index * QUANT_LOSS_ROW_STRIDE % outputs)
}

impl<'a> SampledWeightRows<'a> {
    fn from_matrix(weights: &[f32], inputs: usize, importance: Option<&'a [f32]>) -> Self {
        let outputs = weights.len() / inputs;
        let row = |index: usize| &weights[index * inputs..][..inputs];
        let rows: Vec<_> = sampled_rows(outputs).map(row).collect();
        Self {
            weights: rows.concat(),
            inputs,
            importance,
        }
    }

    /// Returns the loss, at most 1, if it is above the format's limit.
    fn excessive_loss(
        &self,
        format: PackedWeightFormat,
        input_magnitudes: Option<&[f32]>,
    ) -> Option<f64> {
        let mut squared_error = 0.0;
        let mut squared_total = 0.0;
        for (input, [weights, errors]) in self.column_squares(format).into_iter().enumerate() {
            let importance = match input_magnitudes {
                Some(magnitudes) => f64::from(magnitudes[input]).powi(2),
                None if weights > 0.0 => 1.0 / weights,
                None => 0.0,
            };
            squared_error += importance * errors;
            squared_total += importance * weights;
        }
        // An overflow gives NaN, which `min` replaces.
        let loss = f64::sqrt(squared_error / squared_total).min(1.0);
        let limit = if format == PackedWeightFormat::Int4 {
            MAX_INT4_LOSS
        } else {
            MAX_QUANT_LOSS
        };
        (squared_total > 0.0 && loss > limit).then_some(loss)
    }

    /// For each column, the sums of squares of its weights and of their errors.
    fn column_squares(&self, format: PackedWeightFormat) -> Vec<[f64; 2]> {
        let starts = (0..self.inputs).step_by(QUANT_LOSS_COLUMNS_PER_TASK);
        let squares = pool::map(starts, |start| {
            let inputs = QUANT_LOSS_COLUMNS_PER_TASK.min(self.inputs - start);
            let rows = self.weights.chunks(self.inputs);
            let rows: Vec<_> = rows.map(|row| &row[start..][..inputs]).collect();
            let columns = Self {
                weights: rows.concat(),
                inputs,
                importance: self.importance.map(|all| &all[start..][..inputs]),
            };
            columns.column_squares_on_one_thread(format)
        });
        squares.concat()
    }

    fn column_squares_on_one_thread(&self, format: PackedWeightFormat) -> Vec<[f64; 2]> {
        let rows = self.weights.len() / self.inputs;
        let importance = self
            .importance
            .filter(|_| format == PackedWeightFormat::Int4);
        let row = |index: usize| {
            WeightRow::from_floats(
                &self.weights[index * self.inputs..][..self.inputs],
                importance,
            )
        };
        let quantized = PackedWeights::new(format, rows, self.inputs, row).unpacked();
        let mut columns = vec![[0.0; 2]; self.inputs];
        for (exact, quantized) in self
            .weights
            .chunks(self.inputs)
            .zip(quantized.chunks(self.inputs))
        {
            for (column, (exact, quantized)) in columns.iter_mut().zip(exact.iter().zip(quantized))
            {
                column[0] += f64::from(*exact).powi(2);
                column[1] += f64::from(exact - quantized).powi(2);
            }
        }
        columns
    }
}
