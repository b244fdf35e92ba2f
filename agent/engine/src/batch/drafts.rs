//! The batch scheduler's part of speculative decoding: it reserves capacity for draft tokens, and accepts several
//! tokens of a sequence from one step. Pure.
//!
//! Draft tokens are never among a sequence's tokens. Only what the model has sampled counts as computed, so a rejected
//! draft token cannot get into a block hash or a checkpoint.

use izar_common::chat::JobEvent;
use izar_common::draft::DraftTokenCounts;
use izar_common::wire::Extensible;
use izar_models::draft::MAX_SPECULATIVE_STEP_ROWS;

use super::{BatchScheduler, ScheduledSequence, URGENT_BATCH_SLOTS, push_chunk};
use crate::draft::DraftSchedulerFeedback;
use crate::sequence::SequenceId;
use crate::step::{SamplingResult, ScheduledStep, StepDraftTokenBudget};
use crate::token_budget::StepWorkload;

/// What the batch scheduler knows about drafting.
#[derive(Debug, Default)]
pub(super) struct DraftSchedulingState {
    /// Whether each draft token takes the state slot of a sequence.
    is_recurrent: bool,
    /// Whether the executor has asked for draft capacity.
    wants_capacity: bool,
    /// The sequences of the current step, if it has draft capacity, each with the number of its draft tokens.
    proposed_counts: Vec<(SequenceId, usize)>,
}

impl BatchScheduler {
    /// Makes the scheduler reserve draft capacity when a [`DraftSchedulerFeedback`] asks for it.
    pub fn with_drafts(mut self, is_recurrent: bool) -> Self {
        self.draft_state = Some(DraftSchedulingState {
            is_recurrent,
            ..DraftSchedulingState::default()
        });
        self
    }

    /// Records the draft report of the current step. Call it before [`BatchScheduler::finish_step`].
    pub fn record_draft_report(&mut self, report: &DraftSchedulerFeedback) {
        if let Some(draft_state) = &mut self.draft_state {
            draft_state.wants_capacity = report.wants_capacity;
            let ids = self.scheduled.iter().map(|scheduled| scheduled.id);
            draft_state.proposed_counts = ids.zip(report.proposed_counts.iter().copied()).collect();
        }
    }

    /// Whether the current step or the next one should have draft capacity.
    pub(super) fn wants_draft_capacity(&self) -> bool {
        self.draft_state
            .as_ref()
            .is_some_and(|draft_state| draft_state.wants_capacity)
    }

    /// Fills an empty step with the next token of each sequence and capacity for draft tokens after it. Returns false
    /// unless the drafter wants that and all sequences are decoding. Prefill makes better use of a step's rows.
    pub(super) fn try_schedule_draft_step(&mut self, step: &mut ScheduledStep) -> bool {
        let sequence_count = self.running.len();
        let Some(draft_state) = self
            .draft_state
            .as_ref()
            .filter(|draft_state| draft_state.wants_capacity)
        else {
            return false;
        };
        // Draft tokens borrow the state slots of urgent sequences. None is running, and one that arrives finds them
        // free again.
        let max_rows = if draft_state.is_recurrent {
            MAX_SPECULATIVE_STEP_ROWS.min(self.max_batch + URGENT_BATCH_SLOTS)
        } else {
            MAX_SPECULATIVE_STEP_ROWS
        };
        let is_decoding = self.running.iter().all(|sequence| sequence.is_decoding());
        if !is_decoding || self.has_urgent() || !(1..max_rows).contains(&sequence_count) {
            return false;
        }

        self.scheduled.clear();
        self.workload = StepWorkload::default();
        let mut per_chunk = Vec::new();
        for sequence in &mut self.running {
            self.workload.add_decode(sequence.computed_tokens());
            self.scheduled.push(ScheduledSequence::new(sequence));
            per_chunk.push(sequence.reserve_draft_capacity(
                &mut self.block_pool,
                sequence_count,
                &self.limits,
            ));
            let scheduled_chunk = sequence.next_chunk(1, 0, &self.limits);
            push_chunk(step, None, sequence, scheduled_chunk);
            let chunk = step.batch.chunks.last_mut().expect("it was just added");
            chunk.block_table = sequence.block_table().to_vec();
        }
        let total = max_rows - sequence_count;
        step.draft_capacity = Some(StepDraftTokenBudget { per_chunk, total });
        true
    }

    /// If the step had draft capacity, removes all tokens from `sampled` and appends them to their sequences.
    pub(super) fn apply_draft_step(
        &mut self,
        sampled: &mut Vec<SamplingResult>,
        events: &mut Vec<(u64, JobEvent)>,
    ) {
        let proposed_counts = self
            .draft_state
            .as_mut()
            .map(|draft_state| std::mem::take(&mut draft_state.proposed_counts));
        for (id, proposed_count) in proposed_counts.unwrap_or_default() {
            let sequence_tokens: Vec<_> = sampled
                .extract_if(.., |(sampled_id, _)| *sampled_id == id)
                .collect();
            if let Some(index) = self.running.iter().position(|s| s.id == id) {
                self.append_verified_tokens(index, proposed_count, sequence_tokens, events);
            }
        }
    }

    /// Appends the sampled tokens of one sequence. All but the last match its draft tokens, and so are already
    /// computed.
    fn append_verified_tokens(
        &mut self,
        running_index: usize,
        proposed_count: usize,
        sampled: Vec<SamplingResult>,
        events: &mut Vec<(u64, JobEvent)>,
    ) {
        let sequence = &mut self.running[running_index];
        let job_id = sequence.job_id;
        let start = sequence.computed_tokens() - 1;
        let mut job_events = Vec::new();
        let mut accepted = 0;
        for (index, (_, sampled)) in sampled.into_iter().enumerate() {
            if index > 0 {
                sequence.mark_computed(1);
                accepted += 1;
            }
            match sampled {
                Ok(sampled) => {
                    let update =
                        sequence.append_token(sampled.token, sampled.logprobs, &self.limits);
                    job_events.extend(update.events);
                }
                Err(failure) => job_events.push(failure.into()),
            }
            if job_events.last().is_some_and(JobEvent::is_last) {
                break;
            }
        }
        sequence.commit_accepted_drafts(&mut self.block_pool, start, proposed_count > 0);
        if job_events.last().is_some_and(JobEvent::is_last) {
            self.finish_sequence(running_index);
        }

        let rejected = proposed_count as u32 - accepted;
        let drafted = DraftTokenCounts { accepted, rejected }.non_zero();
        let drafted = drafted.map(|drafted| JobEvent::Drafted(Extensible(drafted)));
        events.extend(
            drafted
                .into_iter()
                .chain(job_events)
                .map(|event| (job_id, event)),
        );
    }
}
