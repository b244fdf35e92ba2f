//! Decides which examples each step of a job gets. Only the order of one epoch is in memory.

use izar_common::blob;
use izar_common::tune::TrainingExample;
use izar_inference::error::Error;

use super::{MAX_TRAINING_BATCH_SIZE, MAX_TRAINING_STEPS, TuningJobSpec};

/// The most examples of a job. Shuffling this many takes about a second.
const MAX_TRAINING_EXAMPLES: usize = 1_000_000;

/// The most tokens of a step, so that it fits into one job for a worker.
const MAX_TOKENS_PER_TRAINING_STEP: usize = 1 << 20;

/// The examples of a job, in the order in which they are trained on.
pub struct TrainingExampleSchedule {
    examples: Vec<TrainingExample>,
    epochs: usize,
    batch_size: usize,
    seed: u64,
    /// The epoch that `shuffled_indexes` belongs to.
    shuffled_epoch: Option<usize>,
    /// Indexes of examples.
    shuffled_indexes: Vec<usize>,
    total_tokens: u64,
}

impl TrainingExampleSchedule {
    pub fn new(examples: Vec<TrainingExample>, job: &TuningJobSpec) -> Result<Self, Error> {
        check_size(examples.len(), job)?;
        let lengths = examples.iter().map(|example| example.tokens.len());
        if lengths.clone().max().unwrap_or(0) * job.batch > MAX_TOKENS_PER_TRAINING_STEP {
            let message = format!(
                "a step could have more than {MAX_TOKENS_PER_TRAINING_STEP} tokens; use a lower batch_size"
            );
            return Err(Error::invalid("batch_size", message));
        }
        Ok(Self {
            total_tokens: (lengths.sum::<usize>() * job.epochs) as u64,
            examples,
            epochs: job.epochs,
            batch_size: job.batch,
            seed: job.seed,
            shuffled_epoch: None,
            shuffled_indexes: Vec::new(),
        })
    }

    pub fn step_count(&self) -> usize {
        (self.examples.len() * self.epochs).div_ceil(self.batch_size)
    }

    /// The number of examples, and that of the tokens of all epochs.
    pub fn example_and_token_counts(&self) -> (u64, u64) {
        (self.examples.len() as u64, self.total_tokens)
    }

    /// All examples, in the order of their file.
    pub fn all_examples(&self) -> &[TrainingExample] {
        &self.examples
    }

    /// How many epochs are complete after this many steps. A step can reach into the next epoch.
    pub fn epochs_after(&self, steps: usize) -> usize {
        (steps * self.batch_size / self.examples.len()).min(self.epochs)
    }

    /// The examples of a step, counted from 0. This shuffles all examples if the step begins an epoch.
    pub fn examples_for_step(&mut self, step: usize) -> Vec<TrainingExample> {
        let count = self.examples.len();
        let positions = (step * self.batch_size..count * self.epochs).take(self.batch_size);
        let example = |position: usize| {
            self.shuffle(position / count);
            self.examples[self.shuffled_indexes[position % count]].clone()
        };
        positions.map(example).collect()
    }

    /// Stored checkpoints continue in this order, so it must not change.
    fn shuffle(&mut self, epoch: usize) {
        if self.shuffled_epoch.replace(epoch) != Some(epoch) {
            self.shuffled_indexes = (0..self.examples.len()).collect();
            self.shuffled_indexes.sort_by_cached_key(|at| {
                blob::hash(format!("{} {epoch} {at}", self.seed).as_bytes()).short()
            });
        }
    }
}

/// Checks that a job with this many examples is not too large.
pub fn check_size(examples: usize, job: &TuningJobSpec) -> Result<(), Error> {
    if examples > MAX_TRAINING_EXAMPLES {
        let message = format!(
            "the file has {examples} examples, and the limit is {MAX_TRAINING_EXAMPLES}; split it"
        );
        return Err(Error::invalid("training_file", message));
    }
    let total_examples = examples * job.epochs;
    let max_examples = MAX_TRAINING_STEPS * MAX_TRAINING_BATCH_SIZE;
    if total_examples > max_examples {
        let message = format!(
            "examples times epochs is {total_examples}, and the limit is {max_examples}; use fewer epochs"
        );
        return Err(Error::invalid("n_epochs", message));
    }
    let steps = total_examples.div_ceil(job.batch);
    if steps > MAX_TRAINING_STEPS {
        let message = format!(
            "the job would take {steps} steps, and the limit is {MAX_TRAINING_STEPS}; use a higher batch_size or fewer epochs"
        );
        return Err(Error::invalid("batch_size", message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(epochs: usize, batch: usize) -> TuningJobSpec {
        TuningJobSpec {
            model: "m".parse().unwrap(),
            suffix: None,
            seed: 7,
            epochs,
            batch,
            multiplier: 1.0,
            rank: 1,
            metadata: None,
            validation_file: None,
        }
    }

    #[test]
    fn a_step_has_the_released_examples_wherever_the_job_resumes() {
        let released = [0, 2, 4, 3, 1, 0, 1, 4, 3, 2, 2, 3, 0, 4, 1];
        for batch in [1, 2, 7, 100] {
            let examples = (0..5).map(|at| TrainingExample {
                tokens: vec![at, 9],
                prompt: 1,
            });
            let mut plan =
                TrainingExampleSchedule::new(examples.collect(), &job(3, batch)).unwrap();
            assert_eq!(
                (plan.step_count(), plan.example_and_token_counts()),
                (released.chunks(batch).len(), (5, 30))
            );
            for (step, expected) in released.chunks(batch).enumerate().rev() {
                let found: Vec<_> = plan
                    .examples_for_step(step)
                    .iter()
                    .map(|one| one.tokens[0])
                    .collect();
                assert_eq!(found, expected);
            }
        }
    }

    #[test]
    fn one_example_beyond_each_limit_is_refused() {
        for (examples, job, field) in [
            (
                MAX_TRAINING_EXAMPLES,
                job(1, MAX_TRAINING_BATCH_SIZE),
                "training_file",
            ),
            (20_480, job(1000, MAX_TRAINING_BATCH_SIZE), "n_epochs"),
            (MAX_TRAINING_STEPS, job(1, 1), "batch_size"),
        ] {
            assert_eq!(check_size(examples, &job), Ok(()));
            assert_eq!(
                check_size(examples + 1, &job).unwrap_err().field(),
                Some(field)
            );
        }
    }
}
