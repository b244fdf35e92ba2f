//! The lifecycle of a turn: it waits, opens, generates and closes.
//!
//! Only [`TurnTask`] decides what comes next. The modules beside it each do one step and return.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future;
use izar_admin_types::TurnStage;
use izar_admin_types::trace::TraceEventKind;
use izar_cluster::agents::{JobEventStream, RoutingError};
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::clock::wall_ms;
use izar_common::tasks;
use izar_state::filter::CategoryHitCount;
use izar_state::sites::PartnerReplicationMode;
use izar_state::turns::TurnOutcome;

use super::client::ClientSink;
use super::holdback;
use super::jobs::{build_job, crash_watch, first_routing_error, resume_choices};
use super::outcome::{PendingTurnOutcome, TurnTotals};
use super::pump::pump_tokens;
use super::quota_wait;
use super::record::{self, TurnOpeningError};
use super::repeat::{self, OriginalAnswerAvailability};
use super::wait::{self, AnswerTokenSource};
use crate::admit::{AdmittedRequest, NewOrExistingTurn};
use crate::error::Error;
use crate::queues::{QueueWaitTrace, WorkerDispatchPermit};
use crate::running_turns::{self, RunningTurnDetails, RunningTurnHandle};
use crate::stream_buffer::StreamBufferWriter;
use crate::trace;
use crate::{InferenceService, audit_content, guards};

/// The task that drives a request from its admission until its end is recorded.
pub struct TurnTask {
    inference: Arc<InferenceService>,
    request: Box<AdmittedRequest>,
    client: ClientSink,
    running_turn: RunningTurnHandle,
    /// Becomes `ThisTask` as soon as this task's opening is committed, or may still be.
    end_recorder: TurnEndRecordingOwner,
}

/// Which task records the end of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TurnEndRecordingOwner {
    ThisTask,
    /// The task of an earlier request, which runs the same turn; or none, because the turn never
    /// began.
    EarlierTaskOrNone,
    /// The task that has resumed the turn on this same controller.
    ResumingTask,
}

impl TurnTask {
    /// Opens the turn, generates its answer, and closes it.
    pub async fn run(
        inference: Arc<InferenceService>,
        request: Box<AdmittedRequest>,
        client: ClientSink,
    ) {
        let _running = inference.metrics.running_requests.track();
        let mut task = Self {
            running_turn: register_running_turn(&inference, &request),
            inference,
            request,
            client,
            end_recorder: TurnEndRecordingOwner::EarlierTaskOrNone,
        };

        let answering = async {
            let opened = loop {
                let opened = task.open().await;
                if !quota_wait::must_wait_again(&mut task.request) {
                    break opened;
                }
            };
            task.trace_opening(opened.as_ref().err());
            match opened {
                Ok((job_streams, token_source)) => task.generate(job_streams, token_source).await,
                Err(pending_outcome) => (pending_outcome, TurnTotals::default()),
            }
        };
        // Also after a panic, the client gets an error, and the turn releases its quota.
        let (pending_outcome, totals) = tasks::catching_panic("answer", answering)
            .await
            .unwrap_or_else(|panicked| {
                (
                    PendingTurnOutcome::Failed(panicked.into()),
                    TurnTotals::default(),
                )
            });
        task.close(pending_outcome, totals).await;
    }

    /// Waits for capacity, records the opening, and returns the job stream of each choice.
    async fn open(
        &mut self,
    ) -> Result<(Vec<JobEventStream>, AnswerTokenSource), PendingTurnOutcome> {
        if self.request.answer_guard().is_none() {
            holdback::check_verdict_unchanged(&self.inference, &self.request, None)?;
        }
        let token_source = wait::wait_for_capacity(
            &self.inference,
            &mut self.request,
            &self.running_turn,
            &mut self.client,
        )
        .await?;
        if repeat::reads_first_answer(&self.request) {
            Box::pin(repeat::catch_up_and_recheck_key(
                &self.inference,
                &self.request,
            ))
            .await?;
        }
        if let AnswerTokenSource::Precomputed(_) | AnswerTokenSource::Hosted = token_source {
            if !repeat::reads_first_answer(&self.request) {
                Box::pin(self.record_opening()).await?;
            }
            return Ok((Vec::new(), token_source));
        }

        let job_streams = match &self.request.turn_kind {
            NewOrExistingTurn::New { .. } => self.open_new().await?,
            NewOrExistingTurn::Resume(_) => self.take_over().await?,
            NewOrExistingTurn::Repeat(first_turn) => {
                match repeat::find_first_answer(&self.inference, &self.request, first_turn).await? {
                    OriginalAnswerAvailability::Readable(job_streams) => job_streams,
                    OriginalAnswerAvailability::Abandoned => self.take_over().await?,
                }
            }
        };
        Ok((job_streams, token_source))
    }

    /// Records a new turn and submits its jobs at the same time.
    async fn open_new(&mut self) -> Result<Vec<JobEventStream>, PendingTurnOutcome> {
        let Self {
            inference,
            request,
            client,
            end_recorder,
            ..
        } = self;
        let agents = &inference.agents;
        let prepared = agents.prepare(build_job(inference, request, 0, 0));
        let watch = crash_watch(inference, request);
        let mut capacity = None;
        let mut submissions = loop {
            let mut submissions: Vec<_> = (0..request.job_spec.choice_count)
                .map(|choice| agents.submit_prepared(&prepared, choice, &[], watch))
                .map(|submitted| future::maybe_done(Box::pin(submitted)))
                .collect();
            let Some(routing_error) = first_routing_error(&mut submissions).await else {
                break submissions;
            };
            let may_wait = request
                .resources
                .queue_permit
                .as_ref()
                .is_some_and(WorkerDispatchPermit::may_retry);
            let is_transient = match routing_error {
                RoutingError::AllFull { .. } => true,
                RoutingError::NoSpareReplica {
                    is_replica_expected,
                    ..
                } => is_replica_expected,
                _ => false,
            };
            if !(may_wait && is_transient) {
                return Err(PendingTurnOutcome::Failed(routing_error.into()));
            }
            drop(submissions);
            // A suspect cannot use the free slots of the spared replica, so it must not keep others from them.
            if let RoutingError::NoSpareReplica { .. } = routing_error
                && let Some(queue_permit) = &request.resources.queue_permit
            {
                queue_permit.mark_counted_as_load();
            }
            // Another controller was faster and filled the worker, or a request that is suspected of crashing workers
            // waits for a second replica. This request keeps its queue position and tries again before later ones.
            let capacity =
                capacity.get_or_insert_with(|| agents.watch_capacity(request.deployment()));
            tokio::select! {
                () = capacity.changed(request.ctx.urgency.deadline) => {}
                () = client.disconnected() => return Err(PendingTurnOutcome::Cancelled),
                () = inference.abort.cancelled() => return Err(Error::ShuttingDown.into()),
            }
        };
        inference
            .metrics
            .admission_seconds
            .observe(request.ctx.arrived_at.elapsed());
        if let Some(queue_permit) = &request.resources.queue_permit {
            queue_permit.mark_counted_as_load();
        }

        let (opened, _) = tokio::join!(
            record::record_opening(inference, request),
            future::join_all(&mut submissions)
        );
        end_recorder.update(opened)?;
        let job_streams: Result<_, RoutingError> = submissions
            .iter_mut()
            .map(|job| {
                Pin::new(job)
                    .take_output()
                    .expect("all jobs were waited for")
            })
            .collect();
        job_streams.map_err(|routing_error| PendingTurnOutcome::Failed(routing_error.into()))
    }

    /// Makes this controller responsible for a turn and continues its answer.
    async fn take_over(&mut self) -> Result<Vec<JobEventStream>, Error> {
        if record::belongs_to_partner(&self.inference, self.request.ctx.turn_id) {
            return Box::pin(self.adopt_from_partner()).await;
        }
        self.record_opening().await?;
        resume_choices(&self.inference, &self.request).await
    }

    /// Continues a turn of the other site. Its tokens are not here, so the answer is computed from the start,
    /// and with other numerics it might not match what the client has.
    async fn adopt_from_partner(&mut self) -> Result<Vec<JobEventStream>, Error> {
        let job_streams = resume_choices(&self.inference, &self.request).await?;
        let cursor = &self.request.delivery.cursor;
        let has_begun = cursor.received_events.iter().any(|events| *events > 0);
        if has_begun
            && job_streams
                .iter()
                .any(|job| job.numerics != cursor.numerics)
        {
            return Err(Error::UnknownStream);
        }
        self.record_opening().await?;
        Ok(job_streams)
    }

    async fn record_opening(&mut self) -> Result<(), Error> {
        let opened = record::record_opening(&self.inference, &self.request).await;
        self.end_recorder.update(opened)
    }

    /// Traces for `izar explain` how long the turn waited, and why it did not open.
    fn trace_opening(&self, pending_outcome: Option<&PendingTurnOutcome>) {
        if let Some(queue_wait) = self
            .request
            .resources
            .queue_wait
            .filter(QueueWaitTrace::has_waited)
        {
            self.running_turn.record_event(TraceEventKind::Waited {
                class: queue_wait.class,
                ahead: queue_wait.ahead,
                waited_ms: queue_wait.waited_ms,
            });
        }
        if let Some(PendingTurnOutcome::Failed(error)) = pending_outcome {
            self.running_turn.record_event(TraceEventKind::Refused {
                code: error.http_spec().code.to_owned(),
                reason: trace::shorten_reason(&error.to_string()),
            });
        }
    }

    /// Sends the answer to the client, up to but without its last event.
    async fn generate(
        &mut self,
        job_streams: Vec<JobEventStream>,
        token_source: AnswerTokenSource,
    ) -> (PendingTurnOutcome, TurnTotals) {
        if let Err(error) = self.record_body_then_reject_if_blocked().await {
            return (error.into(), TurnTotals::default());
        }
        if self.request.answer_guard().is_some() {
            let request = &mut self.request;
            let client = &mut self.client;
            let guarded = holdback::pump_and_check(
                &self.inference,
                request,
                &self.running_turn,
                job_streams,
                token_source,
                client,
            );
            return Box::pin(guarded).await;
        }
        pump_tokens(
            &self.inference,
            &self.request,
            &self.running_turn,
            job_streams,
            token_source,
            &mut self.client,
        )
        .await
    }

    /// Records the request's body and waits for the other site, if the project wants that. Only then is a blocked
    /// prompt rejected, so that it is recorded like any other.
    async fn record_body_then_reject_if_blocked(&self) -> Result<(), Error> {
        let Self {
            inference, request, ..
        } = self;
        let turn = request.ctx.turn_id;
        if let Some(body) = request
            .record
            .audited_body
            .text
            .as_ref()
            .filter(|_| request.is_new_turn())
        {
            audit_content::record_audit_text(inference, &request.caller, turn, false, body).await?;
        }
        record::wait_for_replication(inference, turn, request.replication()).await?;
        request.blocked_error().map_or(Ok(()), Err)
    }

    /// Releases the queue permit, sends the last event, and records the turn's end.
    async fn close(mut self, mut pending_outcome: PendingTurnOutcome, mut totals: TurnTotals) {
        match (self.request.resources.queue_permit.take(), &pending_outcome) {
            (Some(queue_permit), PendingTurnOutcome::Finished { .. }) => {
                queue_permit.finish(Some(totals.usage))
            }
            (Some(queue_permit), PendingTurnOutcome::Failed(_)) => queue_permit.finish(None),
            _ => {}
        }
        if let PendingTurnOutcome::Finished {
            overall_finish: FinishReason::Length,
            ..
        } = pending_outcome
            && let Err(error) = self.request.check_shortened(&self.inference, totals.usage)
        {
            pending_outcome = error.into();
        }
        self.running_turn.set_stage(TurnStage::Closing);
        let closing_started = Instant::now();
        if self.end_recorder == TurnEndRecordingOwner::ThisTask && !self.running_turn.is_current() {
            self.end_recorder = TurnEndRecordingOwner::ResumingTask;
        }
        totals.details.total_ms = self.request.ctx.arrived_at.elapsed().as_millis() as u32;
        let has_output = totals.usage.completion_tokens > 0;
        if !has_output
            && pending_outcome.is_server_failure()
            && self.request.job_spec.hosted_request.is_none()
        {
            totals.usage = TokenUsage::default();
        }

        // Read this first. The tenant's replication mode applies only to a request with a `pending_exchange`, and
        // `record_before_last_event` takes that out of the request.
        let replication = self.request.replication();
        let is_recorded = self
            .record_before_last_event(&mut pending_outcome, &mut totals)
            .await;
        // The record stands even if the other site does not confirm it.
        let outcome = pending_outcome.to_outcome(&totals);
        let outcome_label = pending_outcome.label();
        if let Err(error) = self.wait_for_end_replication(&outcome, replication).await {
            pending_outcome = error.into();
        }
        self.running_turn.record_event(TraceEventKind::Ended {
            outcome: outcome_label.to_owned(),
            tokens: totals.usage.completion_tokens,
        });

        // The key's permit is released before the client knows that its answer has ended.
        self.request.resources.key_permit = None;
        let Self {
            inference, request, ..
        } = self;
        let falls_back = request.may_fall_back()
            && matches!(&pending_outcome, PendingTurnOutcome::Failed(error) if crate::routes::allows_fallback(error));
        let unsent = send_last_event(
            &inference,
            &request,
            self.client,
            pending_outcome,
            &totals,
            closing_started,
        );

        match self.end_recorder {
            TurnEndRecordingOwner::ThisTask => {
                inference.metrics.turns.with_labels(&[outcome_label]).add(1);
                record_filter_metrics(&inference, &request, &totals.details.hits);
                record_route_metrics(&inference, &request, &outcome, falls_back);
                if !is_recorded {
                    record::record_end(&inference, request.ctx.turn_id, outcome).await;
                }
            }
            TurnEndRecordingOwner::EarlierTaskOrNone => {
                repeat::ensure_end_recorded(&inference, &request, outcome).await
            }
            TurnEndRecordingOwner::ResumingTask => {}
        }
        drop((self.running_turn, request));
        if let Some(unsent) = unsent {
            unsent.drain(inference.limits.write_stall_timeout()).await;
        }
    }

    /// Records what a client may rely on once it has the whole answer; a failure to do so fails the turn.
    /// Returns whether that included the turn's end.
    async fn record_before_last_event(
        &mut self,
        pending_outcome: &mut PendingTurnOutcome,
        totals: &mut TurnTotals,
    ) -> bool {
        let is_recorder = self.end_recorder == TurnEndRecordingOwner::ThisTask;
        let Self {
            inference, request, ..
        } = self;
        if let Some(text) = totals.audit_text.take().filter(|_| is_recorder) {
            let recorded = audit_content::record_audit_text(
                inference,
                &request.caller,
                request.ctx.turn_id,
                true,
                text.as_bytes(),
            )
            .await;
            if let (Err(error), PendingTurnOutcome::Finished { .. }) = (recorded, &pending_outcome)
            {
                *pending_outcome = error.into();
            }
        }

        let is_stored = request.record.pending_exchange.is_some();
        let outcome = pending_outcome.to_outcome(totals);
        if let (Some(pending_exchange), PendingTurnOutcome::Finished { pieces, ending, .. }) = (
            request.record.pending_exchange.take(),
            &mut *pending_outcome,
        ) {
            let link = pending_exchange.link;
            let usage = request.usage_for_client(totals.usage);
            let exchange = pending_exchange.into_stored(std::mem::take(pieces), ending, usage);
            match record::append_exchange(inference, request, link, exchange, outcome).await {
                Ok(()) => return true,
                Err(error) => *pending_outcome = error.into(),
            }
        }
        is_recorder
            && must_record_end_first(inference, request, pending_outcome, is_stored)
            && record::try_record_end(
                inference,
                request.ctx.turn_id,
                &pending_outcome.to_outcome(totals),
            )
            .await
    }

    /// Waits until the other site has a finished turn, if that is wanted.
    async fn wait_for_end_replication(
        &self,
        outcome: &TurnOutcome,
        replication: PartnerReplicationMode,
    ) -> Result<(), Error> {
        if replication == PartnerReplicationMode::Async
            || !matches!(outcome, TurnOutcome::Finished { .. })
        {
            return Ok(());
        }
        if self.end_recorder == TurnEndRecordingOwner::EarlierTaskOrNone {
            Box::pin(repeat::ensure_end_recorded(
                &self.inference,
                &self.request,
                outcome.clone(),
            ))
            .await;
        }
        record::wait_for_end_replication(&self.inference, self.request.ctx.turn_id, replication)
            .await
    }
}

impl TurnEndRecordingOwner {
    /// Makes this task the recorder if the opening is committed, or may still be.
    fn update(&mut self, opened: Result<(), TurnOpeningError>) -> Result<(), Error> {
        if opened
            .as_ref()
            .err()
            .is_none_or(|failure| failure.may_commit)
        {
            *self = Self::ThisTask;
        }
        opened.map_err(|failure| failure.error)
    }
}

/// Ends the client's answer. Returns its buffer if that may hold unsent events.
fn send_last_event(
    inference: &InferenceService,
    request: &AdmittedRequest,
    client: ClientSink,
    pending_outcome: PendingTurnOutcome,
    totals: &TurnTotals,
    closing_started: Instant,
) -> Option<StreamBufferWriter> {
    let metrics = &inference.metrics;
    let unsent = match pending_outcome {
        PendingTurnOutcome::Finished {
            last_choice,
            ending,
            ..
        } => {
            let unsent = client.finish(last_choice, ending, request.usage_for_client(totals.usage));
            metrics.ending_seconds.observe(closing_started.elapsed());
            unsent
        }
        PendingTurnOutcome::Cancelled => None,
        PendingTurnOutcome::Failed(error) => {
            log::debug!(turn:% = request.ctx.turn_id, error:%; "a turn failed");
            if client.has_sent_status() {
                metrics.failed_streams.add(1);
            }
            client.fail(error)
        }
    };
    if request.delivery.stream {
        let label = request.ctx.metric_labels;
        metrics
            .request_seconds
            .with_labels(&[label.dialect, label.route])
            .observe(request.ctx.arrived_at.elapsed());
    }
    unsent
}

/// Puts the turn on the list of running requests.
fn register_running_turn(
    inference: &InferenceService,
    request: &AdmittedRequest,
) -> RunningTurnHandle {
    let details = RunningTurnDetails {
        turn: request.ctx.turn_id,
        key: request.caller.key.id.clone(),
        deployment: request.model.deployment.clone(),
        stream: request.delivery.stream,
        prompt_tokens: request.job_spec.prompt.len() as u32,
        // The time in its record. For a turn that is resumed here: now.
        started_ms: if request.is_new_turn() {
            request.ctx.turn_id.ms()
        } else {
            wall_ms()
        },
    };
    // A request that only reads what an earlier one computes is not listed: the turn already is.
    let running_turn = if repeat::reads_first_answer(request) {
        running_turns::RunningTurnRegistry::unregistered(details)
    } else {
        inference.turns.running.register(details)
    };
    if !request.is_new_turn() {
        running_turn.record_event(TraceEventKind::Resumed);
    }
    running_turn.set_omissions(request.delivery.omissions.entries());
    running_turn
}

fn record_route_metrics(
    inference: &InferenceService,
    request: &AdmittedRequest,
    outcome: &TurnOutcome,
    falls_back: bool,
) {
    let Some(route_choice) = &request.model.route_choice else {
        return;
    };
    let outcome_label = match outcome {
        TurnOutcome::Finished { .. } => "finished",
        TurnOutcome::Cancelled { .. } => "cancelled",
        TurnOutcome::Failed { .. } if falls_back => "passed_on",
        TurnOutcome::Failed { status: 429, .. } if request.model.hosted.is_some() => "failed",
        TurnOutcome::Failed { status: ..500, .. } => "refused",
        TurnOutcome::Failed { .. } | TurnOutcome::Abandoned => "failed",
    };
    route_choice.count_request(&inference.metrics, outcome_label);
    if let Some(ms) = outcome
        .answer_details()
        .and_then(|answer_details| answer_details.first_token_ms)
    {
        let labels = [route_choice.route.as_str(), route_choice.model.as_str()];
        let histogram = inference
            .metrics
            .route_first_token_seconds
            .with_labels(&labels);
        histogram.observe(Duration::from_millis(ms.into()));
    }
}

fn record_filter_metrics(
    inference: &InferenceService,
    request: &AdmittedRequest,
    output_hits: &[CategoryHitCount],
) {
    let Some(word_list_check) = &request.delivery.word_list_check else {
        return;
    };
    for (direction, hits) in [
        ("input", &word_list_check.hits()[..]),
        ("output", output_hits),
    ] {
        for hit in hits
            .iter()
            .filter(|hit| !hit.category.starts_with(guards::GUARD_CATEGORY_PREFIX))
        {
            let counter = inference
                .metrics
                .filter_hits
                .with_labels(&[direction, hit.verdict.as_str()]);
            counter.add(hit.count.into());
        }
    }
}

/// Whether the client's next request depends on this end being recorded. A repeated request needs the numerics id of
/// the answer. A new request may need this turn's slot in a concurrency quota, or continue its stored conversation.
fn must_record_end_first(
    inference: &InferenceService,
    request: &AdmittedRequest,
    pending_outcome: &PendingTurnOutcome,
    is_stored: bool,
) -> bool {
    let is_replicated = request.replication() != PartnerReplicationMode::Async
        && !inference.provisional_log.contains(request.ctx.turn_id);
    let policies = request.caller.policies();
    let holds_quota_slot = policies
        .iter()
        .any(|policy| policy.concurrent_requests.is_some());
    match pending_outcome {
        PendingTurnOutcome::Finished { .. } => {
            holds_quota_slot || request.turn_kind.is_idempotent() || is_replicated
        }
        PendingTurnOutcome::Cancelled | PendingTurnOutcome::Failed(Error::Unavailable { .. }) => {
            false
        }
        // The request may go on to another model, with the same quota and idempotency key.
        PendingTurnOutcome::Failed(Error::Provider { .. }) => true,
        PendingTurnOutcome::Failed(_) => holds_quota_slot || is_stored,
    }
}
