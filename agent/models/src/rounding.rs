//! Warns when the deployment's format loses much of a matrix.
//!
//! Scales are f16, so very small weights vanish. And neighbouring columns share a scale, so a column vanishes
//! beside much larger ones. That matters if its input is as much larger, but not if training has left it unused.
//! So the *loss* is the relative error of a product whose inputs are independent and have their expected sizes.
//! It is estimated from a few rows, which adds little to the time of loading.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use izar_kernels::cpu::pack::Packed;
use izar_kernels::startup::{self, Event};
use izar_kernels::{Format, Ops, dry_run};

/// The rows of a sample.
const ROWS: usize = 32;

/// A prime that spreads them over a matrix, and over the channels of its heads.
const ROW_STRIDE: usize = 1_000_003;

/// The largest losses without a warning. An ordinary matrix loses 0.6% in int8, and 8% in int4;
/// the worst of SmolLM2-135M loses three times as much.
const LIMIT: f64 = 0.04;
const INT4_LIMIT: f64 = 0.35;

/// The most warnings of a process. A large model has tens of thousands of matrices.
const WARNINGS: usize = 8;

static WARNED: AtomicUsize = AtomicUsize::new(0);

/// Some rows of a matrix.
struct Sample {
    /// `[rows, inputs]`.
    weights: Vec<f32>,
    inputs: usize,
}

/// Checks `weights`, `[outputs, inputs]`. `input_sizes` is called only if they could matter. Without
/// them, all columns count as equally important.
pub(crate) fn check(
    ops: &Ops,
    name: &str,
    format: Format,
    weights: &[f32],
    inputs: usize,
    input_sizes: impl FnOnce() -> Option<Vec<f32>>,
) {
    let is_exact = format == Format::F32 || weights.is_empty();
    if is_exact || dry_run::is_on() || WARNED.load(Relaxed) >= WARNINGS {
        return;
    }
    let sample = Sample::of(weights, inputs);
    if sample.excessive_loss(format, None).is_none() {
        return;
    }
    let sizes = input_sizes();
    let loss_in = |format| sample.excessive_loss(format, sizes.as_deref());
    let Some(loss) = loss_in(format) else { return };

    let remedy = match (loss_in(Format::Int8), loss_in(Format::F16)) {
        (None, _) if format == Format::Int4 => "int8",
        _ if ops.has_card() && format != Format::F16 => "native",
        (_, None) => "f16",
        (_, Some(_)) => "f32",
    };
    let format = format!("{format:?}").to_lowercase();
    WARNED.fetch_add(1, Relaxed);
    startup::report(Event::Warning(format!(
        "rounding to {format} changes the results of {name} by about {:.0}%: deploy with --quant {remedy}",
        100.0 * loss
    )));
}

/// Like [`check`], for inputs that are taken to have one size.
pub(crate) fn check_plain(ops: &Ops, name: &str, format: Format, weights: &[f32], inputs: usize) {
    check(ops, name, format, weights, inputs, || {
        Some(vec![1.0; inputs])
    });
}

impl Sample {
    fn of(weights: &[f32], inputs: usize) -> Self {
        let outputs = weights.len() / inputs;
        let row = |index| &weights[index * ROW_STRIDE % outputs * inputs..][..inputs];
        let rows: Vec<_> = (0..ROWS.min(outputs)).map(row).collect();
        Self {
            weights: rows.concat(),
            inputs,
        }
    }

    /// Returns the loss, at most 1, if it is above the format's limit.
    fn excessive_loss(&self, format: Format, input_sizes: Option<&[f32]>) -> Option<f64> {
        let mut lost = 0.0;
        let mut whole = 0.0;
        for (input, [weights, errors]) in self.squares(format).into_iter().enumerate() {
            let importance = match input_sizes {
                Some(sizes) => f64::from(sizes[input]).powi(2),
                None if weights > 0.0 => 1.0 / weights,
                None => 0.0,
            };
            lost += importance * errors;
            whole += importance * weights;
        }
        // An overflow gives NaN, which `min` replaces.
        let loss = f64::sqrt(lost / whole).min(1.0);
        let limit = if format == Format::Int4 {
            INT4_LIMIT
        } else {
            LIMIT
        };
        (whole > 0.0 && loss > limit).then_some(loss)
    }

    /// For each column, the sums of squares of its weights and of their errors.
    fn squares(&self, format: Format) -> Vec<[f64; 2]> {
        let rows = self.weights.len() / self.inputs;
        let rounded = Packed::from_rows(format, &self.weights, rows, self.inputs).unpacked();
        let mut columns = vec![[0.0; 2]; self.inputs];
        for (exact, rounded) in self
            .weights
            .chunks(self.inputs)
            .zip(rounded.chunks(self.inputs))
        {
            for (column, (exact, rounded)) in columns.iter_mut().zip(exact.iter().zip(rounded)) {
                column[0] += f64::from(*exact).powi(2);
                column[1] += f64::from(exact - rounded).powi(2);
            }
        }
        columns
    }
}
