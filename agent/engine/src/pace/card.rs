//! The pace on a card, where a step with a prompt has a large fixed cost: it reads all weights, and is
//! launched kernel by kernel. Every further step pays that again, which delays the answers too. So chunks
//! are as large as a short pause allows.
//!
//! A step takes `fixed + a * rows + b * pairs + c * keys` seconds, with the counts of [`Work`]. The
//! four costs are learned from steps with prompt tokens, by a Kalman filter (Kalman 1960). It also knows
//! how uncertain each estimate is, so the first chunk after a start, or at a new length of context, is
//! smaller than later ones.

use std::array::from_fn;
use std::ops::Range;

use izar_sizing::{CARD_CHUNK, CARD_PAIRS};

use super::{CALM, Work};

/// The longest pause of an answer, in seconds.
const PAUSE: f64 = 0.25;

/// If the fixed cost takes most of [`PAUSE`], a prompt would starve. So a step may always take this many
/// times its fixed cost, for up to [`FAIR`] tokens.
const SLOWER: f64 = 1.75;
const FAIR: usize = 256;

/// Fewest prompt tokens beside answers. A card takes about as long for fewer.
const LEAST: usize = 16;

/// Beside answers, a chunk is at most this many times the largest so far. While the card is faster than
/// the launches, more tokens seem to cost nothing.
const GROWTH: usize = 2;

/// Without answers, chunks shrink until a step takes this many seconds, but not below [`LARGE`] tokens.
/// A new job waits for the end of the step, even if it is urgent.
const WAIT: f64 = 1.0;
const LARGE: usize = CARD_CHUNK / 4;

/// A card pads a step of more than [`LARGE`] rows to a multiple of this.
const PADDING: usize = 64;

/// The costs before any measurement, and their standard deviations, in the order of [`counts`]. They
/// are estimates for 32 billion parameters on an A100.
const FIRST_COSTS: Vector = [0.08, 3e-4, 5e-9, 1e-7];
const FIRST_DOUBTS: Vector = [0.07, 5e-4, 5e-9, 1e-7];

/// The standard deviation of a step's duration, and that of the change in each cost from one step to
/// the next, both relative.
const NOISE: f64 = 0.04;
const DRIFT: f64 = 0.005;

/// The true cost is no straight line: launching overlaps with computing, and a few rows reach only a few
/// experts. So a step that differs from the longest pause by more than [`NEAR`] of it gets this share of
/// the excess as further noise.
const BEND: f64 = 0.5;
const NEAR: f64 = 0.4;

/// A pause is planned with a margin of this many standard deviations.
const MARGIN: f64 = 1.75;

/// A duration that is this many standard deviations from its estimate is not noise.
const SURPRISE: f64 = 3.0;

/// This many surprisingly long steps in a row are taken for stalls, by other work on the server.
const STALLS: u32 = 2;

const COSTS: usize = 4;
type Vector = [f64; COSTS];

/// The costs of a step, in seconds.
#[derive(Debug, Clone)]
pub struct Pace {
    costs: Vector,
    covariance: [Vector; COSTS],
    /// The most prompt tokens in a step so far.
    largest: usize,
    /// How many steps in a row took surprisingly long.
    late: u32,
}

/// A duration in seconds.
struct Estimate {
    mean: f64,
    deviation: f64,
}

impl Default for Pace {
    fn default() -> Self {
        let mut pace = Self {
            costs: FIRST_COSTS,
            covariance: Default::default(),
            largest: 0,
            late: 0,
        };
        pace.doubt(FIRST_DOUBTS);
        pace
    }
}

impl Pace {
    /// Returns how many prompt tokens a step may compute beside running answers.
    pub fn beside(&self, answers: Work, prompts: &[Range<usize>]) -> usize {
        let fixed = self.estimate(answers).mean;
        let pause = PAUSE * (prompts.len() as f64 / CALM).max(1.0);
        most_tokens(answers, prompts, |work| {
            let Estimate { mean, deviation } = self.estimate(work);
            let longest = mean + MARGIN * deviation;
            let is_fair = work.tokens <= FAIR && longest <= SLOWER * fixed;
            let is_short = longest <= pause && work.tokens <= FAIR.max(GROWTH * self.largest);
            work.tokens <= LEAST || is_fair || is_short
        })
    }

    /// Like [`Pace::beside`], if nobody would notice a pause.
    pub fn alone(&self, answers: Work, prompts: &[Range<usize>]) -> usize {
        most_tokens(answers, prompts, |work| {
            work.tokens <= LARGE || self.estimate(work).mean <= WAIT
        })
    }

    /// Records the duration of a step.
    pub fn learn(&mut self, work: Work, seconds: f64) {
        if work.tokens == 0 || seconds <= 0.0 {
            return;
        }
        self.largest = self.largest.max(work.tokens);
        let bend = |seconds: f64| BEND * ((seconds - PAUSE).abs() - NEAR * PAUSE).max(0.0);
        let Estimate { mean, deviation } = self.estimate(work);
        let surprise = (seconds - mean) / deviation.hypot(bend(mean));
        self.late = if surprise > SURPRISE {
            self.late.saturating_add(1)
        } else {
            0
        };
        if (1..=STALLS).contains(&self.late) {
            return;
        }
        // The costs are wrong, and the filter would be slow to give them up.
        if surprise.abs() > SURPRISE {
            let error = (seconds - mean).abs() / seconds.max(mean);
            self.doubt(from_fn(|i| error * FIRST_DOUBTS[i].max(self.costs[i])));
        }
        let noise = bend(seconds).max(bend(mean)).hypot(NOISE * seconds);
        self.update(counts(work), seconds, noise);
        for i in 0..COSTS {
            self.keep_positive(i);
        }
        self.costs = self.costs.map(|cost| cost.max(0.0));
        self.doubt(self.costs.map(|cost| DRIFT * cost));
    }

    fn estimate(&self, work: Work) -> Estimate {
        let counts = counts(work);
        let mean = dot(self.costs, counts);
        let variance = dot(self.covariance.map(|row| dot(row, counts)), counts);
        Estimate {
            mean,
            deviation: (variance.max(0.0) + (NOISE * mean).powi(2)).sqrt(),
        }
    }

    /// Makes each cost less certain, by these standard deviations.
    fn doubt(&mut self, deviations: Vector) {
        for (i, deviation) in deviations.into_iter().enumerate() {
            self.covariance[i][i] += deviation * deviation;
        }
    }

    /// The filter's step, for a duration with the standard deviation `noise`.
    fn update(&mut self, counts: Vector, seconds: f64, noise: f64) {
        let spread = self.covariance.map(|row| dot(row, counts));
        let variance = dot(spread, counts) + noise * noise;
        let error = seconds - dot(self.costs, counts);
        self.costs = from_fn(|i| self.costs[i] + spread[i] * error / variance);
        self.covariance =
            from_fn(|i| from_fn(|j| self.covariance[i][j] - spread[i] * spread[j] / variance));
    }

    /// Raises a negative cost to 0, and lowers the others so that they still explain the measurements.
    fn keep_positive(&mut self, cost: usize) {
        let row = self.covariance[cost];
        if self.costs[cost] < 0.0 && row[cost] > 0.0 {
            let shift = self.costs[cost] / row[cost];
            self.costs = from_fn(|i| self.costs[i] - shift * row[i]);
        }
    }
}

/// Returns the most prompt tokens with which a step `is_quick`, and fits into the memory for steps.
fn most_tokens(answers: Work, prompts: &[Range<usize>], is_quick: impl Fn(Work) -> bool) -> usize {
    let fits = |tokens: usize| {
        let (mut work, mut left) = (answers, tokens);
        for prompt in prompts {
            let taken = left.min(prompt.len());
            work.add_chunk(prompt.start..prompt.start + taken);
            left -= taken;
        }
        work.tokens * work.longest <= CARD_PAIRS && is_quick(work)
    };
    let waiting: usize = prompts.iter().map(Range::len).sum();
    // The warm-up has met no step with more rows than a chunk. Adapters cannot fuse the gate, which doubles
    // the largest tensor of a row. The allocator's pages would grow with it, beyond what a full card has left.
    let rows = match answers.has_adapters {
        true => CARD_CHUNK / 2,
        false => CARD_CHUNK,
    };
    let room = rows.saturating_sub(answers.answers).max(LARGE);
    let (mut most, mut too_many) = (1, waiting.min(room) + 1);
    while most + 1 < too_many {
        let middle = most.midpoint(too_many);
        match fits(middle) {
            true => most = middle,
            false => too_many = middle,
        }
    }
    match most < waiting && most >= LARGE + PADDING {
        true => most - (answers.answers + most) % PADDING,
        false => most,
    }
}

/// What each cost is multiplied by.
fn counts(work: Work) -> Vector {
    [1, work.answers + work.tokens, work.pairs, work.keys].map(|count| count as f64)
}

fn dot(a: Vector, b: Vector) -> f64 {
    a.into_iter().zip(b).map(|(a, b)| a * b).sum()
}
