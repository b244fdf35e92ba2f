//! One choice of an answer while it is generated, and where its events come from.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt};
use izar_cluster::agents::{JobEventStream, JobLostError};
use izar_common::chat::JobEvent;
use izar_common::id::{NodeId, NumericsId, WorkerId};
use tokio::time::Instant;

use crate::admit::AdmittedRequest;
use crate::audit_content::AuditedAnswer;
use crate::error::Error;
use crate::generation::{AnswerWordFilter, ChoiceGeneration};

/// One choice of a turn while it is generated.
pub(super) struct RunningChoice<'a> {
    pub index: u32,
    pub source: ChoiceEventSource<'a>,
    pub generation: ChoiceGeneration,
    /// Set if a word list applies to the answer.
    pub word_filter: Option<AnswerWordFilter>,
    pub answer_audit: AuditedAnswer,
    /// When its last event arrived, or its job was submitted.
    pub last_event_at: Instant,
    /// The same, but its worker's reports of progress count too.
    pub last_progress_at: Instant,
    /// How often it has left a worker at which it had to wait.
    pub moves_for_room: u32,
    /// How many tokens or vectors of the answer have arrived.
    pub token_count: u32,
    pub vector_count: usize,
    /// The numerics id of the worker that has computed the part that the client has, and computes the rest.
    pub numerics: Option<NumericsId>,
    /// The client has received a part of it in an earlier stream.
    pub is_resumed: bool,
    /// The agent of its newest job.
    pub agent: Option<NodeId>,
    /// That job had been stopped because nobody read it, so the next one is no failover.
    pub was_stopped: bool,
    /// Workers that have failed since the last token.
    pub failed_workers: Vec<WorkerId>,
    /// Planned work has stopped one of them.
    pub is_stopped_by_plan: bool,
    /// The workers that failed this choice's job although they were alive, with an error or without any output. Only
    /// the first `MAX_JOB_ATTEMPTS` are kept.
    pub failed_live_workers: Vec<WorkerId>,
    /// The workers that have lacked its adapter, once for each time.
    pub workers_lacking_adapter: Vec<WorkerId>,
}

/// Where a choice's events come from.
pub(super) enum ChoiceEventSource<'a> {
    Worker(Box<JobEventStream>),
    Cache(BoxStream<'static, JobEvent>),
    /// Its job failed and is being sent to another worker.
    Resubmitting(Pin<Box<dyn Future<Output = Result<Box<JobEventStream>, Error>> + Send + 'a>>),
    Ended,
}

/// What happened to a choice.
pub(super) enum ChoiceEvent {
    Job(Result<JobEvent, JobLostError>),
    Resubmitted(Result<Box<JobEventStream>, Error>),
}

impl RunningChoice<'_> {
    /// Sets the numerics id that computes the choice from now on. Returns whether that changes an answer that has
    /// already begun, so that it may differ from one that was never interrupted.
    pub(super) fn switch_numerics(&mut self, numerics: Option<NumericsId>) -> bool {
        let has_begun = self.is_resumed || self.token_count > 0 || self.vector_count > 0;
        let is_inexact = has_begun && !NumericsId::continues_exactly(self.numerics, numerics);
        self.numerics = if is_inexact {
            Some(NumericsId::NOT_REPRODUCIBLE)
        } else {
            numerics
        };
        is_inexact
    }

    /// Polls for the next event. Each call creates a new future, which is fine because
    /// `JobEventStream::next_or_progress` is cancellation-safe.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ChoiceEvent> {
        match &mut self.source {
            ChoiceEventSource::Worker(stream) => pin!(stream.next_or_progress())
                .poll(cx)
                .map(ChoiceEvent::Job),
            ChoiceEventSource::Cache(events) => events.poll_next_unpin(cx).map(|event| {
                let lost = || {
                    JobLostError("the equal request that computed the answer has ended".to_owned())
                };
                ChoiceEvent::Job(event.ok_or_else(lost))
            }),
            ChoiceEventSource::Resubmitting(submission) => {
                submission.as_mut().poll(cx).map(ChoiceEvent::Resubmitted)
            }
            ChoiceEventSource::Ended => Poll::Pending,
        }
    }

    /// A choice that has no tokens yet may start on any replica, whatever its numerics.
    pub(super) fn required_numerics(&self, request: &AdmittedRequest) -> Option<NumericsId> {
        let has_begun = !self.generation.tokens_from_workers().is_empty() || self.vector_count > 0;
        self.numerics
            .filter(|_| self.is_resumed || has_begun || request.must_repeat_exactly())
    }

    /// An external engine cannot start a grammar in its middle.
    pub(super) fn can_continue_in_new_job(&self, request: &AdmittedRequest) -> bool {
        request.model.engine.external.is_none()
            || request.job_spec.sampling.grammar.is_none()
            || self.token_count == 0
    }

    pub(super) fn is_running(&self) -> bool {
        !matches!(self.source, ChoiceEventSource::Ended)
    }

    /// Returns a failure if the worker has been silent for too long.
    pub(super) fn silence_failure(
        &self,
        silence_timeout: Duration,
        now: Instant,
    ) -> Option<JobEvent> {
        let ChoiceEventSource::Worker(stream) = &self.source else {
            return None;
        };
        let reason = || {
            format!(
                "worker {} sent nothing for {} ms",
                stream.worker,
                silence_timeout.as_millis()
            )
        };
        (self.last_progress_at + silence_timeout <= now).then(|| JobEvent::Failed {
            reason: reason(),
            retryable: true,
        })
    }
}
