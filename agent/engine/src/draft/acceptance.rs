//! Turns a proposer's confidence into the probability that its token is accepted. Pure.
//!
//! Each answer counts its own outcomes, and begins with those of the whole worker.

/// Classes of confidence. One more counts all proposals, for those that are not made yet.
const CLASSES: usize = 10;

/// Optimistic, so that a new worker tries.
const FIRST_RATE: f64 = 0.7;

/// An estimate that comes from elsewhere counts as this many outcomes.
const WEIGHT: f64 = 8.0;

/// Each outcome weighs this much less with each later one of its class.
const FADE: f64 = 0.99;

/// And with each step that has none, so that a draft that was given up is tried again.
const AGEING: f64 = 0.9998;

/// Recent outcomes of proposals whose predecessors were all accepted.
#[derive(Debug, Clone, Default)]
pub struct Acceptance([Outcomes; CLASSES + 1]);

#[derive(Debug, Clone, Copy, Default)]
struct Outcomes {
    accepted: f64,
    all: f64,
}

impl Acceptance {
    pub fn learn(&mut self, confidence: f64, is_accepted: bool) {
        for class in [class(Some(confidence)), class(None)] {
            let outcomes = &mut self.0[class];
            outcomes.accepted = outcomes.accepted * FADE + f64::from(u8::from(is_accepted));
            outcomes.all = outcomes.all * FADE + 1.0;
        }
    }

    pub fn age(&mut self) {
        for outcomes in &mut self.0 {
            outcomes.accepted *= AGEING;
            outcomes.all *= AGEING;
        }
    }

    /// The probability for an answer with these outcomes, on a `worker` with those.
    pub fn chance(&self, worker: &Self, confidence: Option<f64>) -> f64 {
        let refine = |prior: f64, outcomes: &Self| {
            let Outcomes { accepted, all } = outcomes.0[class(confidence)];
            (accepted + WEIGHT * prior) / (all + WEIGHT)
        };
        [worker, self]
            .into_iter()
            .fold(confidence.unwrap_or(FIRST_RATE), refine)
    }
}

fn class(confidence: Option<f64>) -> usize {
    confidence.map_or(CLASSES, |confidence| {
        ((confidence * CLASSES as f64) as usize).min(CLASSES - 1)
    })
}
