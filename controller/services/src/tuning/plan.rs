//! Decides which examples each step of a job gets. Only the order of one epoch is in memory.

use izar_common::blob;
use izar_common::tune::Example;
use izar_inference::error::Error;

use super::{BATCH_LIMIT, Job, STEP_LIMIT};

/// The most examples of a job. Shuffling this many takes about a second.
const EXAMPLE_LIMIT: usize = 1_000_000;

/// The most tokens of a step, so that it fits into a job.
const STEP_TOKENS: usize = 1 << 20;

/// The examples of a job, in the order in which they are learned.
pub struct Plan {
    examples: Vec<Example>,
    epochs: usize,
    batch: usize,
    seed: u64,
    /// The epoch that `order` belongs to.
    epoch: Option<usize>,
    /// Indexes of examples.
    order: Vec<usize>,
    tokens: u64,
}

impl Plan {
    pub fn new(examples: Vec<Example>, job: &Job) -> Result<Self, Error> {
        check_size(examples.len(), job)?;
        let lengths = examples.iter().map(|example| example.tokens.len());
        if lengths.clone().max().unwrap_or(0) * job.batch > STEP_TOKENS {
            let message =
                format!("a step could have more than {STEP_TOKENS} tokens; use a lower batch_size");
            return Err(Error::invalid("batch_size", message));
        }
        Ok(Self {
            tokens: (lengths.sum::<usize>() * job.epochs) as u64,
            examples,
            epochs: job.epochs,
            batch: job.batch,
            seed: job.seed,
            epoch: None,
            order: Vec::new(),
        })
    }

    pub fn steps(&self) -> usize {
        (self.examples.len() * self.epochs).div_ceil(self.batch)
    }

    /// The number of examples, and that of the tokens of all epochs.
    pub fn size(&self) -> (u64, u64) {
        (self.examples.len() as u64, self.tokens)
    }

    /// All examples, in the order of their file.
    pub fn all(&self) -> &[Example] {
        &self.examples
    }

    /// How many epochs are complete after this many steps. A step can reach into the next epoch.
    pub fn epochs_after(&self, steps: usize) -> usize {
        (steps * self.batch / self.examples.len()).min(self.epochs)
    }

    /// Those of a step, from 0. This shuffles all examples if the step begins an epoch.
    pub fn examples(&mut self, step: usize) -> Vec<Example> {
        let count = self.examples.len();
        let places = (step * self.batch..count * self.epochs).take(self.batch);
        let example = |place: usize| {
            self.shuffle(place / count);
            self.examples[self.order[place % count]].clone()
        };
        places.map(example).collect()
    }

    /// Stored checkpoints continue in this order, so it must not change.
    fn shuffle(&mut self, epoch: usize) {
        if self.epoch.replace(epoch) != Some(epoch) {
            self.order = (0..self.examples.len()).collect();
            self.order.sort_by_cached_key(|at| {
                blob::hash(format!("{} {epoch} {at}", self.seed).as_bytes()).short()
            });
        }
    }
}

/// Checks that a job with this many examples is not too large.
pub fn check_size(examples: usize, job: &Job) -> Result<(), Error> {
    if examples > EXAMPLE_LIMIT {
        let message =
            format!("the file has {examples} examples, and the limit is {EXAMPLE_LIMIT}; split it");
        return Err(Error::invalid("training_file", message));
    }
    let (learned, most) = (examples * job.epochs, STEP_LIMIT * BATCH_LIMIT);
    if learned > most {
        let message = format!(
            "examples times epochs is {learned}, and the limit is {most}; use fewer epochs"
        );
        return Err(Error::invalid("n_epochs", message));
    }
    let steps = learned.div_ceil(job.batch);
    if steps > STEP_LIMIT {
        let message = format!(
            "the job would take {steps} steps, and the limit is {STEP_LIMIT}; use a higher batch_size or fewer epochs"
        );
        return Err(Error::invalid("batch_size", message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(epochs: usize, batch: usize) -> Job {
        Job {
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
            let examples = (0..5).map(|at| Example {
                tokens: vec![at, 9],
                prompt: 1,
            });
            let mut plan = Plan::new(examples.collect(), &job(3, batch)).unwrap();
            assert_eq!(
                (plan.steps(), plan.size()),
                (released.chunks(batch).len(), (5, 30))
            );
            for (step, expected) in released.chunks(batch).enumerate().rev() {
                let found: Vec<_> = plan
                    .examples(step)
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
            (EXAMPLE_LIMIT, job(1, BATCH_LIMIT), "training_file"),
            (20_480, job(1000, BATCH_LIMIT), "n_epochs"),
            (STEP_LIMIT, job(1, 1), "batch_size"),
        ] {
            assert_eq!(check_size(examples, &job), Ok(()));
            assert_eq!(
                check_size(examples + 1, &job).unwrap_err().field(),
                Some(field)
            );
        }
    }
}
