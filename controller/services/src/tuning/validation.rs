//! The validation set of a job: its held-out examples. Their loss shows whether the adapter has learned anything beyond
//! its training file.

use std::collections::HashSet;

use izar_common::tune::TrainingExample;
use izar_inference::error::Error;
use izar_inference::gate::TrainingFileWordFilterHits;
use izar_inference::memory::MemoryReservation;
use serde::{Deserialize, Serialize};

use super::TokenizedDataset;

/// The most tokens of a validation file. A job keeps its slot while it measures them, and this many take
/// about as long as the largest step.
const MAX_VALIDATION_TOKENS: usize = 2 << 20;

/// A loss has risen if it exceeds the lowest one by this factor. Less is noise.
const VALIDATION_LOSS_RISE_THRESHOLD: f32 = 1.01;

/// What a job's log says about its validation file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TuningValidationSummary {
    pub examples: usize,
    /// How many of them the training file has too.
    pub shared: usize,
    pub screened: Option<TrainingFileWordFilterHits>,
    pub losses: Vec<ValidationLoss>,
    /// The number of steps after which the file was found to be deleted.
    pub deleted_after: Option<usize>,
}

/// One measurement of the whole file.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ValidationLoss {
    /// The steps and the epochs before it.
    pub step: usize,
    pub epoch: usize,
    /// The mean cross-entropy of all predicted tokens, in nats.
    pub value: f32,
}

/// A validation file in memory.
pub(super) struct ValidationSet {
    pub examples: Vec<TrainingExample>,
    pub tokens: usize,
    /// What a new log begins with.
    pub summary: TuningValidationSummary,
    _memory: MemoryReservation,
}

impl TuningValidationSummary {
    /// The losses to warn about, each after the lowest one before it: the first of every rise, and that of
    /// the job's `last_step`, which is the adapter's.
    pub fn loss_rises(&self, last_step: usize) -> Vec<(ValidationLoss, ValidationLoss)> {
        let mut rises = Vec::new();
        let Some(mut lowest) = self.losses.first().copied() else {
            return rises;
        };
        let mut has_warned = false;
        for &loss in &self.losses {
            if loss.value < lowest.value {
                lowest = loss;
                has_warned = false;
            } else if loss.value > VALIDATION_LOSS_RISE_THRESHOLD * lowest.value
                && (!has_warned || loss.step == last_step)
            {
                rises.push((lowest, loss));
                has_warned = true;
            }
        }
        rises
    }
}

impl ValidationSet {
    /// Counts the examples that are also in `training_examples`. It compares tokens, so the files' formats do not
    /// matter.
    pub fn new(
        file: TokenizedDataset,
        training_examples: &[TrainingExample],
    ) -> Result<Self, Error> {
        let sequences = file.examples.iter().map(|example| &example.tokens);
        let tokens: usize = sequences.clone().map(Vec::len).sum();
        if tokens > MAX_VALIDATION_TOKENS {
            let message = format!(
                "the validation file has more than {MAX_VALIDATION_TOKENS} tokens; a few hundred examples are enough"
            );
            return Err(Error::invalid("validation_file", message));
        }
        let mut unseen: HashSet<_> = sequences.clone().collect();
        for example in training_examples {
            unseen.remove(&example.tokens);
        }
        let summary = TuningValidationSummary {
            examples: file.examples.len(),
            shared: sequences.filter(|tokens| !unseen.contains(tokens)).count(),
            screened: file.file_findings,
            ..TuningValidationSummary::default()
        };
        Ok(Self {
            examples: file.examples,
            tokens,
            summary,
            _memory: file.memory,
        })
    }
}

/// Makes an error name the validation file. Both files of a job have one purpose, and one reader.
pub fn attribute_to_validation_file(error: Error) -> Error {
    match error {
        Error::Invalid { message, .. } => Error::invalid(
            "validation_file",
            message.replacen("training file", "validation file", 1),
        ),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rise_is_reported_once_and_again_if_it_lasts_to_the_end() {
        let values = [3.0, 2.0, 2.01, 2.1, 2.2, 1.0, 1.5, 1.6, 1.4].into_iter();
        let losses = values.enumerate().map(|(step, value)| ValidationLoss {
            step,
            epoch: step,
            value,
        });
        let validation = TuningValidationSummary {
            losses: losses.collect(),
            ..TuningValidationSummary::default()
        };
        let rises = validation.loss_rises(8).into_iter();
        let steps: Vec<_> = rises.map(|(from, to)| (from.step, to.step)).collect();
        assert_eq!(steps, [(1, 3), (5, 6), (5, 8)]);
    }
}
