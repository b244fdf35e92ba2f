//! Turns a proposer's confidence into the probability that its token is accepted. Pure.
//!
//! Each sequence counts its own outcomes, and uses those of the whole worker as its prior.

/// The number of equal ranges of confidence. One more bucket counts all draft tokens, and serves for those that are not
/// proposed yet.
const DRAFT_CONFIDENCE_BUCKETS: usize = 10;

/// Optimistic, so that a new worker tries drafting.
const INITIAL_ACCEPTANCE_RATE: f64 = 0.7;

/// A prior estimate counts as this many outcomes.
const ACCEPTANCE_PRIOR_WEIGHT: f64 = 8.0;

/// An outcome's weight shrinks by this factor with each later outcome in its bucket.
const ACCEPTANCE_DECAY_PER_OUTCOME: f64 = 0.99;

/// Weights also shrink by this factor with each step that has no outcome, so that an abandoned draft is tried again.
const ACCEPTANCE_DECAY_PER_IDLE_STEP: f64 = 0.9998;

/// Recent outcomes of draft tokens whose predecessors were all accepted, by confidence.
#[derive(Debug, Clone, Default)]
pub struct AcceptanceEstimator([AcceptanceCounts; DRAFT_CONFIDENCE_BUCKETS + 1]);

#[derive(Debug, Clone, Copy, Default)]
struct AcceptanceCounts {
    accepted: f64,
    total: f64,
}

impl AcceptanceEstimator {
    pub fn record(&mut self, confidence: f64, is_accepted: bool) {
        for bucket in [bucket_of(Some(confidence)), bucket_of(None)] {
            let counts = &mut self.0[bucket];
            counts.accepted =
                counts.accepted * ACCEPTANCE_DECAY_PER_OUTCOME + f64::from(u8::from(is_accepted));
            counts.total = counts.total * ACCEPTANCE_DECAY_PER_OUTCOME + 1.0;
        }
    }

    pub fn decay(&mut self) {
        for counts in &mut self.0 {
            counts.accepted *= ACCEPTANCE_DECAY_PER_IDLE_STEP;
            counts.total *= ACCEPTANCE_DECAY_PER_IDLE_STEP;
        }
    }

    /// The probability of acceptance in the sequence that `self` describes, with the whole `worker` as its prior.
    pub fn probability(&self, worker: &Self, confidence: Option<f64>) -> f64 {
        let refine = |prior: f64, estimator: &Self| {
            let AcceptanceCounts { accepted, total } = estimator.0[bucket_of(confidence)];
            (accepted + ACCEPTANCE_PRIOR_WEIGHT * prior) / (total + ACCEPTANCE_PRIOR_WEIGHT)
        };
        [worker, self]
            .into_iter()
            .fold(confidence.unwrap_or(INITIAL_ACCEPTANCE_RATE), refine)
    }
}

fn bucket_of(confidence: Option<f64>) -> usize {
    confidence.map_or(DRAFT_CONFIDENCE_BUCKETS, |confidence| {
        ((confidence * DRAFT_CONFIDENCE_BUCKETS as f64) as usize).min(DRAFT_CONFIDENCE_BUCKETS - 1)
    })
}
