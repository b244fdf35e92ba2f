//! Sends the job of a choice to another worker after a failure, and continues with that worker's tokens.

use izar_cluster::agents::JobEventStream;
use izar_common::chat::{JobTask, WorkerJob};
use tokio::time::Instant;

use super::{ChoiceEventSource, TokenPump, generation_settings, record_agent};
use crate::answer::client::ClientSink;
use crate::answer::jobs::{JOB_RETRY_BACKOFF, build_job, resubmit};
use crate::answer::outcome::PendingTurnOutcome;
use crate::answer::repeat::no_exact_replica;
use crate::audit_content::AuditedAnswer;
use crate::contexts::StoredAnswerParts;
use crate::error::Error;
use crate::generation::{AnswerWordFilter, MAX_JOB_ATTEMPTS};

impl TokenPump<'_> {
    /// A choice that no new job can continue starts over, unless the client has seen a part of it.
    pub(super) fn restart_if_needed(
        &mut self,
        index: usize,
        attempt: u32,
        client: &mut ClientSink,
    ) -> Result<(), Error> {
        let request = self.request;
        let choice = &mut self.choices[index];
        if choice.can_continue_in_new_job(request) {
            return Ok(());
        }
        if attempt > MAX_JOB_ATTEMPTS
            || request.must_repeat_exactly()
            || !client.try_discard_text(choice.index)
        {
            let reason =
                "its engine failed, and cannot continue structured output or a forced tool call"
                    .to_owned();
            return Err(Error::Interrupted { reason });
        }
        choice.generation.restart(generation_settings(request));
        choice.word_filter = AnswerWordFilter::for_delivery(&request.delivery);
        choice.answer_audit = AuditedAnswer::new(&request.caller);
        choice.token_count = 0;
        self.pieces = StoredAnswerParts::default();
        self.cache_writer = None;
        Ok(())
    }

    /// Sends the job of a choice to another worker, to continue after the last token.
    pub(super) fn fail_over(&mut self, index: usize, attempt: u32, reason: &str) {
        let inference = self.inference;
        let request = self.request;
        let choice = &mut self.choices[index];
        if let ChoiceEventSource::Worker(stream) = &choice.source {
            log::debug!(turn:% = request.ctx.turn_id, worker:% = stream.worker, reason; "moving a job to another worker");
            self.running_turn
                .record_worker_loss(choice.index, &stream.worker, reason);
            choice.failed_workers.push(stream.worker.clone());
        }
        inference.metrics.redispatched_jobs.add(1);
        if let Some(queue_permit) = &request.resources.queue_permit {
            queue_permit.mark_failover();
        }
        let job = self.continuation_job(index, attempt);
        let choice = &mut self.choices[index];
        let failures = choice.generation.retries_without_progress() as usize;
        let backoff = JOB_RETRY_BACKOFF[(failures - 1).min(JOB_RETRY_BACKOFF.len() - 1)];
        choice.source = ChoiceEventSource::Resubmitting(Box::pin(resubmit(
            inference,
            request,
            job,
            choice.failed_workers.clone(),
            backoff,
        )));
    }

    /// The job for the rest of a choice.
    pub(super) fn continuation_job(&self, index: usize, attempt: u32) -> WorkerJob {
        let inference = self.inference;
        let request = self.request;
        let choice = &self.choices[index];
        let mut job = build_job(inference, request, choice.index, attempt);
        job.delivered = choice.generation.tokens_from_workers().to_vec();
        if let JobTask::Embed(inputs) = &mut job.task {
            inputs.delivered = choice.vector_count as u32;
        }
        job.numerics = choice.required_numerics(request);
        job
    }

    /// Continues a choice on its new worker. Fails the turn if there was none.
    pub(super) fn handle_resubmitted(
        &mut self,
        index: usize,
        submitted: Result<Box<JobEventStream>, Error>,
        client: &mut ClientSink,
    ) -> Option<PendingTurnOutcome> {
        let stream = match submitted {
            Ok(stream) => stream,
            Err(error) => {
                let error = self.choices[index].explain_failure(error);
                return Some(PendingTurnOutcome::Failed(error));
            }
        };
        self.running_turn.record_placement(
            self.choices[index].index,
            &stream.agent,
            &stream.worker,
            stream.decision.as_ref(),
        );
        let choice = &mut self.choices[index];
        if let Some(older) = choice.agent.replace(stream.agent.clone())
            && older != stream.agent
        {
            let turn = self.request.ctx.turn_id;
            (self.inference.agents).supersede_job(older, turn, choice.index);
        }
        // A job that only had to wait for its adapter has not moved.
        let was_stopped = std::mem::take(&mut choice.was_stopped);
        self.details.failovers += u32::from(stream.decision.is_some() && !was_stopped);
        record_agent(&mut self.details, &stream);
        if self.request.must_repeat_exactly()
            && stream.numerics != self.request.delivery.cursor.numerics
        {
            return Some(PendingTurnOutcome::Failed(no_exact_replica()));
        }
        if self.choices[index].switch_numerics(stream.numerics) {
            // No worker could continue or repeat such an answer exactly.
            self.is_inexact = true;
            self.cache_writer = None;
            self.inference.metrics.inexact_moves.add(1);
        }
        client.set_numerics(self.numerics());
        let choice = &mut self.choices[index];
        // The time limit for silence starts again.
        choice.last_event_at = Instant::now();
        choice.last_progress_at = choice.last_event_at;
        choice.source = ChoiceEventSource::Worker(stream);
        None
    }
}
