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
        let reading = (self.running.iter())
            .filter(|sequence| self.unread_tokens(sequence) > 1)
            .map(|sequence| progress(sequence, JobStage::Reading));
        let waiting = self.waiting.iter().map(|waiting| {
            let stage = if waiting.lacks_room {
                JobStage::Waiting
            } else {
                JobStage::Reading
            };
            progress(&waiting.sequence, stage)
        });
        reading.chain(waiting).collect()
    }

    /// Decides which of the jobs that a step leaves out are reported as waiting, which makes them move. One whose prefix
    /// another job is reading is not, because a move would compute that prefix again.
    ///
    /// A report cannot decide this by itself: between steps, it would also find jobs that the next step admits.
    pub(super) fn mark_those_without_room(&mut self) {
        for waiting in &mut self.waiting {
            waiting.lacks_room = !(self.running.iter())
                .filter(|other| other.uncomputed_tokens().len() > 1)
                .any(|other| (waiting.sequence).should_wait_for_prefix(other, &self.block_pool));
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sampler::GrammarMaskService;
    use crate::sequence::SequenceLimits;
    use crate::sequence::tests::job;

    #[test]
    fn a_prompt_is_unread_until_its_step_ends_and_a_job_without_a_slot_waits() {
        let limits = SequenceLimits {
            max_context: 1_000,
            vocab_size: 100,
            eos_tokens: vec![2],
        };
        let mut scheduler = BatchScheduler::new(limits, 1, 640, GrammarMaskService::new(None));
        for (job_id, token) in [(1, 7), (2, 8)] {
            scheduler.submit(job_id, job(&[token; 900], &[], 5));
        }
        scheduler.schedule().unwrap();
        let progress = scheduler.job_progress();
        assert!(progress.iter().all(|job| job.unread_tokens == 900));
        assert_eq!(progress[0].stage, JobStage::Reading);
        assert_eq!(progress[1].stage, JobStage::Waiting);
        assert_eq!(progress.len(), 2);
    }
}
