//! Learns how the duration of a step grows with its rows. Pure: times are arguments.
//!
//! Durations drift with the context and with other work on the machine. So only the last one is kept, and what is
//! learned is the ratio between two consecutive steps: for each range of rows, the exponent `e` in `time ~ rows^e`. It
//! is near 0 while memory bandwidth limits a step, and near 1 once arithmetic does. A Kalman filter with a diagonal
//! covariance spreads each residual over the ranges involved.

use std::array::from_fn;

/// Where each range begins. Kernels work on tiles of a few rows, so small steps differ one by one.
const COST_MODEL_ROW_BUCKETS: [usize; 20] = [
    1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 12, 14, 16, 20, 24, 32, 48, 64, 96, 128,
];

/// Until they are measured, this many rows are assumed to cost as much as reading the weights.
const INITIAL_COMPUTE_BOUND_ROWS: f64 = 8.0;

/// The variance of an exponent at first, and what it gains with each measurement, since machines change.
const INITIAL_COST_EXPONENT_VARIANCE: f64 = 0.2;
const COST_EXPONENT_DRIFT_VARIANCE: f64 = 0.00005;

/// The variance of the logarithm of a measured ratio.
const STEP_COST_LOG_NOISE_VARIANCE: f64 = 0.005;

/// The largest residual that counts in full, in standard deviations.
const FORWARD_COST_OUTLIER_SIGMAS: f64 = 2.0;

/// A step that takes this many times as long as expected was probably interrupted.
const INTERRUPTED_STEP_TIME_FACTOR: f64 = 2.0;

/// One more row can begin a tile, and then costs more than its share.
const MAX_STEP_COST_EXPONENT: f64 = 4.0;

/// Predicts the duration of one kind of forward pass from its rows.
#[derive(Debug, Clone)]
pub struct ForwardCostModel {
    exponents: [f64; COST_MODEL_ROW_BUCKETS.len()],
    variances: [f64; COST_MODEL_ROW_BUCKETS.len()],
    last_step: Option<MeasuredStep>,
    /// The highest range that was measured.
    highest_range: usize,
}

/// The size and the duration of a step.
#[derive(Debug, Clone, Copy)]
struct MeasuredStep {
    rows: usize,
    seconds: f64,
}

impl Default for ForwardCostModel {
    fn default() -> Self {
        Self {
            exponents: COST_MODEL_ROW_BUCKETS
                .map(|rows| rows as f64 / (rows as f64 + INITIAL_COMPUTE_BOUND_ROWS)),
            variances: [INITIAL_COST_EXPONENT_VARIANCE; COST_MODEL_ROW_BUCKETS.len()],
            last_step: None,
            highest_range: 0,
        }
    }
}

impl ForwardCostModel {
    /// Estimates the duration of a step; 0 before the first.
    pub fn estimate_seconds(&self, rows: usize) -> f64 {
        self.last_step.map_or(0.0, |last_step| {
            let terms = log_spans(last_step.rows, rows)
                .into_iter()
                .zip(self.exponents);
            last_step.seconds * terms.map(|(span, e)| span * e).sum::<f64>().exp()
        })
    }

    /// How many times as long a step takes with one row more than `rows`.
    pub fn growth_per_row(&self, rows: usize) -> f64 {
        let range = COST_MODEL_ROW_BUCKETS.partition_point(|first| *first <= rows) - 1;
        (1.0 + 1.0 / rows as f64).powf(self.exponents[range])
    }

    /// Records a step that differs from the last one in more than its rows, and so teaches no ratio.
    pub fn reset_baseline(&mut self, rows: usize, seconds: f64) {
        self.last_step = Some(MeasuredStep {
            rows,
            seconds: seconds.max(f64::MIN_POSITIVE),
        });
    }

    pub fn record(&mut self, rows: usize, seconds: f64) {
        let Some(last_step) = self.last_step else {
            return self.reset_baseline(rows, seconds);
        };
        let expected = self.estimate_seconds(rows);
        let spans = log_spans(last_step.rows, rows);
        let terms = spans.iter().zip(self.variances);
        let total_variance =
            STEP_COST_LOG_NOISE_VARIANCE + terms.map(|(span, v)| span * span * v).sum::<f64>();
        let residual = (seconds / expected).ln();
        // An outlier counts as a noisier measurement.
        let total_variance = total_variance
            .max(total_variance.sqrt() * residual.abs() / FORWARD_COST_OUTLIER_SIGMAS);
        for (range, span) in spans.into_iter().enumerate() {
            let exponent = &mut self.exponents[range];
            let variance = &mut self.variances[range];
            let gain = *variance * span / total_variance;
            *exponent = (*exponent + gain * residual).clamp(0.0, MAX_STEP_COST_EXPONENT);
            *variance = (*variance * (1.0 - gain * span) + COST_EXPONENT_DRIFT_VARIANCE)
                .min(INITIAL_COST_EXPONENT_VARIANCE);
        }
        if let Some(range) = spans.iter().rposition(|span| *span != 0.0) {
            self.highest_range = self.highest_range.max(range);
            self.extrapolate();
        }
        self.reset_baseline(
            rows,
            seconds.min(self.estimate_seconds(rows) * INTERRUPTED_STEP_TIME_FACTOR),
        );
    }

    /// Continues the highest measured range, as if each further row took the same time. Otherwise a GPU
    /// would never try steps that the first guess makes seem too long.
    fn extrapolate(&mut self) {
        let rows = COST_MODEL_ROW_BUCKETS[self.highest_range] as f64;
        let exponent = self.exponents[self.highest_range];
        let compute_bound_rows = rows * (1.0 / exponent.clamp(0.1, 1.0) - 1.0);
        for (exponent, rows) in self
            .exponents
            .iter_mut()
            .zip(COST_MODEL_ROW_BUCKETS)
            .skip(self.highest_range + 1)
        {
            *exponent = rows as f64 / (rows as f64 + compute_bound_rows);
        }
    }
}

/// The logarithm of `to / from`, divided among the ranges.
fn log_spans(from: usize, to: usize) -> [f64; COST_MODEL_ROW_BUCKETS.len()] {
    from_fn(|range| {
        let end = COST_MODEL_ROW_BUCKETS
            .get(range + 1)
            .copied()
            .unwrap_or(usize::MAX);
        match [from, to].map(|rows| rows.clamp(COST_MODEL_ROW_BUCKETS[range], end)) {
            [from, to] if from == to => 0.0,
            [from, to] => (to as f64 / from as f64).ln(),
        }
    })
}
