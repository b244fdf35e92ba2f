//! Lists the jobs that wait or whose prompts are being read, for the worker's reports of progress.

use izar_common::wire::work::{JobProgress, JobStage};

use super::BatchScheduler;
use crate::sequence::Sequence;

impl BatchScheduler {
    /// The jobs that cannot have their next token yet.
    pub fn job_progress(&self) -> Vec<JobProgress> {
        let progress = |sequence: &Sequence, stage| JobProgress {
            job_id: sequence.job_id,
            stage,
            unread_tokens: self.unread_tokens(sequence) as u32,
        };
        let prefills: Vec<_> = (self.running.iter())
            .filter(|sequence| self.unread_tokens(sequence) > 1)
            .collect();
        let waiting = self.waiting.iter().map(|waiting| {
            let sequence = &waiting.sequence;
            // Another job is reading its prefix, which a move would throw away.
            let shares_prefill = (prefills.iter())
                .any(|other| sequence.should_wait_for_prefix(other, &self.block_pool));
            let stage = if shares_prefill {
                JobStage::Reading
            } else {
                JobStage::Waiting
            };
            progress(sequence, stage)
        });
        let reading = (prefills.iter()).map(|sequence| progress(sequence, JobStage::Reading));
        reading.chain(waiting).collect()
    }

    /// Includes the tokens of the current step.
    fn unread_tokens(&self, sequence: &Sequence) -> usize {
        let scheduled = self.scheduled.iter().find(|one| one.id == sequence.id);
        let in_step = scheduled.map_or(0, |scheduled| {
            (sequence.computed_tokens()).saturating_sub(scheduled.computed_tokens)
        });
        sequence.uncomputed_tokens().len() + in_step
    }
}
