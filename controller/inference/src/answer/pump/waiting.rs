//! Moves a job that waits at its worker to a replica with room. That is no failure, of the job or of the worker.

use std::time::Duration;

use izar_common::wire::work::JobStage;
use izar_scheduler::capacity;
use tokio::time::Instant;

use super::{ChoiceEventSource, TokenPump};
use crate::answer::jobs::{crash_watch, resubmit};

impl TokenPump<'_> {
    /// Handles a worker's report that a choice waits, or that its prompt is being read.
    pub(super) fn handle_progress(&mut self, index: usize, stage: JobStage, now: Instant) {
        let choice = &mut self.choices[index];
        choice.last_progress_at = now;
        let is_due =
            now - choice.last_event_at >= capacity::wait_before_move(choice.moves_for_room);
        // The choices of a request stay together until one has a token, so that a harmful one crashes one worker.
        let may_part = self.choices.len() == 1 || self.token_metrics.has_first_token;
        if stage == JobStage::Waiting && is_due && may_part {
            self.move_to_room(index);
        }
    }

    fn move_to_room(&mut self, index: usize) -> Option<()> {
        let inference = self.inference;
        let request = self.request;
        let choice = &self.choices[index];
        let ChoiceEventSource::Worker(stream) = &choice.source else {
            return None;
        };
        let known_tokens =
            request.job_spec.prompt.len() + choice.generation.tokens_from_workers().len();
        let avoid = inference.agents.workers_without_room(
            &stream.worker,
            known_tokens as u32,
            choice.required_numerics(request),
            crash_watch(inference, request),
        )?;

        let reason = "it had to wait there, and another replica has room";
        self.running_turn
            .record_worker_loss(choice.index, &stream.worker, reason);
        if let Some(queue_permit) = &request.resources.queue_permit {
            queue_permit.mark_failover();
        }
        let job = self.continuation_job(index, choice.generation.attempt());
        let choice = &mut self.choices[index];
        choice.moves_for_room += 1;
        let submission = resubmit(inference, request, job, avoid, Duration::ZERO);
        choice.source = ChoiceEventSource::Resubmitting(Box::pin(submission));
        Some(())
    }
}
