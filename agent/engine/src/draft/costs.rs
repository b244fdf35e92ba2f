//! Learns how the duration of a step grows with its rows. Pure: times are arguments.
//!
//! Durations drift with the context and with other work on the machine. So only the last one is kept, and
//! what is learned is the ratio between two steps in a row: for each range of rows, the exponent `e` in
//! `time ~ rows^e`. It is near 0 while the memory's bandwidth limits a step, and near 1 once arithmetic
//! does. A Kalman filter with a diagonal covariance spreads each surprise over the ranges involved.

use std::array::from_fn;

/// Where each range begins. Kernels work on tiles of a few rows, so small steps differ one by one.
const RANGES: [usize; 20] = [
    1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 12, 14, 16, 20, 24, 32, 48, 64, 96, 128,
];

/// Until they are measured, this many rows are assumed to cost as much as reading the weights.
const BALANCE_ROWS: f64 = 8.0;

/// The variance of an exponent at first, and what it gains with each measurement, since machines change.
const FIRST_VARIANCE: f64 = 0.2;
const DRIFT: f64 = 0.00005;

/// The variance of the logarithm of a measured ratio.
const NOISE: f64 = 0.005;

/// The largest surprise that counts in full, in standard deviations.
const DEVIATIONS: f64 = 2.0;

/// A step that takes this many times as long as expected was probably interrupted.
const STALL: f64 = 2.0;

/// One more row can begin a tile, and then costs more than its share.
const MOST_EXPONENT: f64 = 4.0;

/// The durations of one kind of step.
#[derive(Debug, Clone)]
pub struct Costs {
    exponents: [f64; RANGES.len()],
    variances: [f64; RANGES.len()],
    /// The rows and the seconds of the last step.
    last: Option<(usize, f64)>,
    /// The highest range that was measured.
    highest: usize,
}

impl Default for Costs {
    fn default() -> Self {
        Self {
            exponents: RANGES.map(|rows| rows as f64 / (rows as f64 + BALANCE_ROWS)),
            variances: [FIRST_VARIANCE; RANGES.len()],
            last: None,
            highest: 0,
        }
    }
}

impl Costs {
    /// Estimates the duration of a step; 0 before the first.
    pub fn seconds(&self, rows: usize) -> f64 {
        self.last.map_or(0.0, |(last, seconds)| {
            let terms = spans(last, rows).into_iter().zip(self.exponents);
            seconds * terms.map(|(span, e)| span * e).sum::<f64>().exp()
        })
    }

    /// How many times as long a step takes with one row more than `rows`.
    pub fn growth(&self, rows: usize) -> f64 {
        let range = RANGES.partition_point(|first| *first <= rows) - 1;
        (1.0 + 1.0 / rows as f64).powf(self.exponents[range])
    }

    /// Takes a step that differs from the last one in more than its rows.
    pub fn restart(&mut self, rows: usize, seconds: f64) {
        self.last = Some((rows, seconds.max(f64::MIN_POSITIVE)));
    }

    pub fn learn(&mut self, rows: usize, seconds: f64) {
        let Some((last, _)) = self.last else {
            return self.restart(rows, seconds);
        };
        let expected = self.seconds(rows);
        let spans = spans(last, rows);
        let terms = spans.iter().zip(self.variances);
        let total = NOISE + terms.map(|(span, v)| span * span * v).sum::<f64>();
        let surprise = (seconds / expected).ln();
        // An outlier counts as a noisier measurement.
        let total = total.max(total.sqrt() * surprise.abs() / DEVIATIONS);
        for (range, span) in spans.into_iter().enumerate() {
            let (exponent, variance) = (&mut self.exponents[range], &mut self.variances[range]);
            let gain = *variance * span / total;
            *exponent = (*exponent + gain * surprise).clamp(0.0, MOST_EXPONENT);
            *variance = (*variance * (1.0 - gain * span) + DRIFT).min(FIRST_VARIANCE);
        }
        if let Some(range) = spans.iter().rposition(|span| *span != 0.0) {
            self.highest = self.highest.max(range);
            self.extrapolate();
        }
        self.restart(rows, seconds.min(self.seconds(rows) * STALL));
    }

    /// Continues the highest measured range, as if each further row took the same time. Otherwise a card
    /// would never try steps that the first guess makes seem too long.
    fn extrapolate(&mut self) {
        let (rows, exponent) = (RANGES[self.highest] as f64, self.exponents[self.highest]);
        let balance = rows * (1.0 / exponent.clamp(0.1, 1.0) - 1.0);
        for (exponent, rows) in self.exponents.iter_mut().zip(RANGES).skip(self.highest + 1) {
            *exponent = rows as f64 / (rows as f64 + balance);
        }
    }
}

/// The logarithm of `to / from`, divided among the ranges.
fn spans(from: usize, to: usize) -> [f64; RANGES.len()] {
    from_fn(|range| {
        let end = RANGES.get(range + 1).copied().unwrap_or(usize::MAX);
        match [from, to].map(|rows| rows.clamp(RANGES[range], end)) {
            [from, to] if from == to => 0.0,
            [from, to] => (to as f64 / from as f64).ln(),
        }
    })
}
